"""An app whose workflow runs whatever function a test gives it, so that a test can also deploy new code."""

import asyncio
import contextlib
import functools
import inspect
import os
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import msgspec

import quorate.app as q
from app.support.event_loop import LONGEST_WAIT
from app.support.fault_rig import PATIENCE, Gate, row_keys
from quorate.app.workflows.operations.control import RunControl
from quorate.testing import run_app

DAY = 86_400.0


class Payment(msgspec.Struct):
    id: str


class Declined(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class World:
    """The app, its rig, and all that has happened outside of it."""

    def __init__(self):
        self.log, self.ids, self.gates, self.failures = [], [], defaultdict(Gate), Counter()
        self.scripts = {}
        self.app = q.App("flows")
        self.app.error(Declined)
        self.Flow, self.Stock = declare(self)

    async def start(self, script, id="run", input=None):
        """Start a run with the code ``script(self, input)``, and return its handle."""
        self.scripts[id] = script
        run = self.Flow.at(id, timeout=PATIENCE)
        await run.start(input)
        return run

    async def run(self, script, id="run", input=None):
        """Start a run, and wait until it has nothing to do."""
        run = await self.start(script, id, input)
        await self.rig.settle()
        return run

    async def status_of(self, run):
        return (await run.status()).status

    async def act(self, name):
        """Do what the name of a step says."""
        self.log.append(name)
        if name.startswith("gate"):
            await self.gates[name].wait()
        if self.failures[name]:
            self.failures[name] -= 1
            raise ConnectionError(f"{name} is away")
        if name.startswith("decline"):
            raise Declined(402)
        return name.upper()

    @property
    def control(self):
        running = self.rig._callers[0]
        return RunControl("flows", running.caller, running.watcher.table, PATIENCE)

    async def assert_stuck(self, run, text):
        """Check that a run is stuck for a reason, at the line of the calling test that ends with ``# here``."""
        caller = inspect.stack()[1]
        lines, first = inspect.getsourcelines(caller.frame)
        marked = [number for number, line in enumerate(lines, first) if line.rstrip().endswith("# here")]
        await self.rig.settle()
        status = await run.status()
        assert status.status == "stuck", status
        assert text in status.reason, status.reason
        if marked:
            assert status.line in [f"{Path(caller.filename).name}:{number}" for number in marked], status


def declare(world):
    @world.app.sharded(slots=2)
    class Stock(q.Component[str]):
        @q.call(idempotent=True, retry=q.Retry(attempts=3, pause=5))
        async def add(self, amount: int, name: str = "") -> int:
            total = await self.state.get(int, default=0) + amount
            if name:
                await world.act(name)
            await self.state.put(total)
            return total

        @q.call(idempotent=True)
        async def pass_on(self, key: str, name: str) -> int:
            total = await Stock.at(key).add(1)
            await world.act(name)
            return total

        @q.call(idempotent=True)
        async def remove(self) -> None:
            await self.state.erase()

        @q.call(idempotent=True)
        async def order(self, id: str) -> None:
            await self.send(Flow.at(id).start, None)
            await self.send(Flow.at(id).signal, Flow.paid, Payment("by message"))

        @q.call
        async def plain(self) -> int:
            return 1

        @q.read
        async def total(self) -> int:
            return await self.state.get(int, default=0)

    @world.app.workflow(slots=2, retention=DAY)
    class Flow(q.Workflow[Any, Any]):
        paid = q.Signal(Payment)
        go = q.Signal(Any)

        async def run(self, input: Any) -> Any:
            return await world.scripts[self.id](self, input)

        @q.step(retry=q.Retry(attempts=3, pause=10))
        async def do(self, name: str, extra: Any = None) -> str:
            world.ids.append(q.step_id())
            return await world.act(name)

        @q.step(retry=q.Retry(attempts=1), timeout=0.01)
        async def hurry(self, name: str) -> str:
            return await world.act(name)

        @q.step(concurrency=2)
        async def limited(self, name: str) -> str:
            return await world.act(name)

        @q.step(retry=q.Retry(attempts=1))
        async def evaluate(self, name: str) -> Any:
            return await world.scripts[name](self)

        @q.step(retry=q.Retry(attempts=2, pause=10), on_exhausted="stuck")
        async def insist(self, name: str) -> Any:
            world.ids.append(q.step_id())
            return await world.scripts[name](self)

        @q.step(retry=q.Retry(attempts=3, pause=10))
        async def retried(self, name: str) -> Any:
            return await world.scripts[name](self)

        @q.step(retry=q.Retry(attempts=1))
        def block(self, name: str) -> Any:
            return world.scripts[name](self)

        @q.step
        def in_thread(self) -> bool:
            return asyncio._get_running_loop() is None and bool(q.step_id())

    Flow.__quorate__.cls.__quorate_program__._modules.clear()  # the line of a mistake is that of the script
    return Flow, Stock


def in_world(test=None, /, **options):
    """Turn a coroutine function into a test. Its first parameter receives a running :class:`World`."""
    if test is None:
        return functools.partial(in_world, **options)

    async def main(arguments):
        async with running(World(), **options) as world:
            await test(world, **arguments)

    @functools.wraps(test)
    def run(**arguments):
        asyncio.run(asyncio.wait_for(main(arguments), LONGEST_WAIT))

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


@contextlib.asynccontextmanager
async def running(world, **options):
    options.setdefault("store", os.environ.get("QUORATE_APP_STORE", "cluster"))
    async with run_app(world.app, **options) as world.rig:
        yield world


async def wait_for_payment(self, input):
    return (await self.paid.wait()).id


async def count_rows(world):
    worker = world.rig.running
    return set(await row_keys(worker.client, worker.store, "state", "reminders", "timed", "entries"))
