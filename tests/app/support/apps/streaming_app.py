"""An app whose workflow has outputs, and runs whatever functions a test gives it."""

import asyncio
import functools
import inspect
import os
from collections import defaultdict
from typing import Any

import msgspec

import quorate.app as q
from app.support.event_loop import LONGEST_WAIT
from app.support.fault_rig import PATIENCE, Gate
from quorate.testing import run_app


class Event(msgspec.Struct, frozen=True):
    text: str


class Streaming:
    def __init__(self):
        self.app, self.scripts, self.gates = q.App("streaming"), {}, defaultdict(Gate)
        scripts = self.scripts

        @self.app.workflow(slots=2)
        class Flow(q.Workflow[Any, Any]):
            words = q.Output(str)
            progress = q.Output(Event)
            go = q.Signal(Any)

            async def run(self, input: Any) -> Any:
                return await scripts[self.id](self, input)

            @q.step(retry=q.Retry(attempts=2, pause=10))
            async def do(self, name: str) -> Any:
                return await scripts[name](self)

            @q.step
            def in_thread(self, word: str) -> None:
                q.wait(self.words.emit(word))

            @q.step
            async def events(self) -> None:
                """A step may have the name of the handle's method."""

        self.Flow = Flow

    async def start(self, script, id="run", input=None):
        self.scripts[id] = script
        run = self.Flow.at(id, timeout=PATIENCE)
        await run.start(input)
        return run

    async def words(self, run, **options):
        return [pair async for pair in run.events(self.Flow.words, **options)]


def scenario(world_class, **options):
    """Turn a coroutine function into a test. Its first parameter receives a running instance of a class."""

    def decorate(test):
        async def main(arguments):
            world, store = world_class(), os.environ.get("QUORATE_APP_STORE", "cluster")
            async with run_app(world.app, store=store, **options) as world.rig:
                await test(world, **arguments)

        @functools.wraps(test)
        def run(**arguments):
            asyncio.run(asyncio.wait_for(main(arguments), LONGEST_WAIT))

        run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
        return run

    return decorate
