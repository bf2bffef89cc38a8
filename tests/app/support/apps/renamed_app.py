"""Versions of an app. ``extended`` and ``reduced``, which ignores stored values, fit the journals of ``first``."""

from types import SimpleNamespace

import msgspec

import quorate.app as q


def build(fields: list[str], signal: str = "note", count_type: type = int) -> SimpleNamespace:
    app = q.App("mail")
    Address = msgspec.defstruct("Address", [(field, str, "") for field in fields])
    Letter = msgspec.defstruct("Letter", [("to", list[Address])])

    def letter() -> Letter:
        return Letter([Address("Rome")])

    @app.sharded(slots=1)
    class Office(q.Component[str]):
        @q.call(idempotent=True)
        async def fetch(self) -> Letter:
            return letter()

        @q.read
        async def peek(self) -> Letter:
            return letter()

    @app.workflow(slots=1)
    class Draft(q.Workflow[None, Letter]):
        async def run(self, _: None) -> Letter:
            return letter()

    class Signals:
        reply = q.Signal(Letter)
        later = q.Signal(Letter)
        count = q.Signal(count_type)
        done = q.Signal(bool)

    @app.workflow(slots=2)
    class Post(type("Note", (Signals,), {signal: q.Signal(str)}), q.Workflow[Letter | None, None]):
        async def run(self, first: Letter | None) -> None:
            if first is not None:
                await self.write()
                await Office.at("1").fetch()
                await Office.at("1").peek()
                await Draft.at(self.id).execute(None)
                await self.reply.wait()
            await self.done.wait()

        @q.step
        async def write(self) -> Letter:
            return letter()

    return SimpleNamespace(app=app, Post=Post, Letter=Letter, letter=letter)


first = build(["city"])
extended = build(["city", "street"]).app
reduced = build([], "remark", str).app
renamed = build(["town"]).app
