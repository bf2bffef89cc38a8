"""An app with schedules. A run of ``Digest`` does what its input says."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime

import quorate.app as q
from quorate.testing import run_app

START = datetime(2030, 1, 1, 0, 0, 30, tzinfo=UTC)


class Numbers(q.Workflow[int, None]):
    """``Digest`` in a version whose input has another type."""

    async def run(self, number: int) -> None:
        pass


class World:
    """One version of the program. ``begun`` has the input and the time of day of each run that has begun."""

    def __init__(self, *, has_digest: bool = True, has_numbers: bool = False) -> None:
        self.app = app = q.App("scheduled")
        self.schedules = app.schedules()
        self.begun: list[tuple[str, str]] = []
        begun = self.begun

        @app.error
        class Declined(Exception):
            pass

        class Digest(q.Workflow[str, None]):
            go = q.Signal()

            async def run(self, what: str) -> None:
                await self.note(what)
                if what == "wait":
                    await self.go.wait()
                elif what == "decline":
                    raise Declined("not today")
                elif what == "bug":
                    raise KeyError(what)

            @q.step
            async def note(self, what: str) -> None:
                begun.append((what, f"{q.now():%H:%M:%S}"))

        @app.task
        async def greet(name: str, *, when: str = "today", target: int = 1) -> None:
            begun.append((f"{name} {when} {target}", f"{q.now():%H:%M:%S}"))

        self.greet = greet
        self.Digest = app.workflow(slots=4)(Digest) if has_digest else None
        if has_numbers:
            self.Digest = app.workflow(slots=4, name="Digest")(Numbers)
        self.Other = app.workflow(slots=4, name="Other")(type("Other", (Digest,), {}))

    @contextlib.asynccontextmanager
    async def run(self, start: datetime = START, **options):
        async with run_app(self.app, start=start, **options) as self.rig:
            self.advance = self.rig.clock.advance
            yield self

    @property
    def times(self) -> list[str]:
        return [time for _, time in self.begun]


world = World()
app = world.app
