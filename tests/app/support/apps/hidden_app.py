"""An app that passes generated values with hidden parts through every place where an app can put a value."""

from collections.abc import AsyncIterator
from typing import Any

from pydantic import BaseModel, Field, SecretStr

import quorate.app as q
from app.support.hidden_values import VISIBLE, WORD, generate

SEEDS = range(4)


class User(BaseModel):
    name: str = VISIBLE
    password: SecretStr = SecretStr(WORD)
    note: str = Field(WORD, exclude=True)


USER = User()
app = q.App("vault")
schedules = app.schedules()
cases = [(User, USER), (Any, USER), *map(generate, SEEDS)]
components, workflows, errors = [], [], []


@app.error
class Refused(Exception):
    pass


def answer(how):
    if how == "refuse":
        raise Refused(USER, USER.password)
    return {"user": USER, "token": USER.password}


@app.task
async def untyped(how, given):
    return answer(how)


@app.task
def untyped_variadic(how, *given, **named) -> dict[str, Any]:
    return answer(how)


@app.task(process=True)
def untyped_in_child(how, given):
    return answer(how)


@app.workflow(slots=1)
class Parent(q.Workflow[None, None]):
    async def run(self, input: None) -> None:
        await untyped.at("child").execute("answer", USER)


tasks = [(task, [USER, USER.password]) for task in (untyped, untyped_variadic, untyped_in_child)]


def declare(number, annotation, value):
    class Locked(Exception):
        def __init__(self, typed: annotation):
            self.typed = typed

    Locked.__name__ = f"Locked{number}"
    errors.append(app.error(Locked))

    @app.sharded(slots=1, name=f"Safe{number}")
    class Safe(q.Component[str]):
        everything = q.Index(annotation, lambda _: 1)

        @q.call(idempotent=True)
        async def keep(self, given: annotation) -> annotation:
            await self.state.get(annotation, default=None)
            await self.state.put(value)
            await self.state.map("items", annotation).put("a", value)
            return value

        @q.call
        async def forward(self) -> None:
            await self.send(Safe.at("other").refuse, value)

        @q.call(idempotent=True)
        async def refuse(self, given: annotation) -> None:
            raise Locked(value)

        @q.read
        async def show(self, is_locked: bool = False) -> annotation:
            if is_locked:
                raise Locked(value)
            return value

        @q.read
        async def untyped(self) -> dict[str, Any]:
            return {"user": USER, "token": USER.password}

        @q.stream
        async def watch(self) -> AsyncIterator[annotation]:
            yield value

    @app.workflow(slots=1, name=f"Trip{number}")
    class Trip(q.Workflow[annotation, annotation]):
        arrived = q.Signal(annotation)
        unread = q.Signal(annotation)
        progress = q.Output(annotation)

        async def run(self, input: annotation) -> annotation:
            await self.progress.emit(value)
            await self.echo(value)
            await Safe.at("a").keep(value)
            await self.arrived.wait()
            if self.id == "failed":
                await self.fail()
            return value

        @q.step
        async def echo(self, given: annotation) -> annotation:
            return value

        @q.step
        async def fail(self) -> None:
            raise Locked(value)

    @app.task(name=f"typed{number}")
    async def typed(how: str, given: annotation) -> annotation:
        if how == "refuse":
            raise Locked(value)
        return value

    tasks.append((typed, value))
    components.append(Safe)
    workflows.append(Trip)


for number, case in enumerate(cases):
    declare(number, *case)
