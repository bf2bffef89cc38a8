"""An app with a limit on a step and one on a workflow. Its workflows run whatever functions a test gives them."""

import asyncio
import contextlib
import functools
from collections import Counter, defaultdict
from typing import Any

import quorate.app as q
from app.support.apps import streaming_app
from app.support.fault_rig import PATIENCE, Gate, until
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health


class Declined(Exception):
    pass


class Limited:
    """``model`` and ``jobs`` are the options of the two limits. Another version of the app may share ``outside``."""

    def __init__(self, model=None, jobs=None, *, names=("model", "jobs"), outside=None):
        self.app = app = q.App("limited")
        self.log, self.times, self.scripts, self.acts, self.gates = [], [], {}, {}, defaultdict(Gate)
        self.inside, self.most = Counter(), Counter()
        world = outside or self
        app.error(Declined)
        self.model = model = model and app.limit(names[0], **model)
        self.jobs = jobs = jobs and app.limit(names[1], **jobs)

        class Scripted(q.Workflow[Any, Any]):
            go = q.Signal(Any)

            async def run(self, input: Any) -> Any:
                return await world.scripts.get(self.id, ask_once)(self, input)

            @q.step(limit=model, retry=q.Retry(attempts=2, pause=10), timeout=PATIENCE)
            async def ask(self, name: str) -> Any:
                return await world.act(name)

            @q.step(limit=model, timeout=0.2, retry=q.Retry(attempts=1))
            async def hurry(self, name: str) -> Any:
                return await world.act(name)

            @q.step(concurrency=1)
            async def alone(self, name: str) -> Any:
                return await world.act(name)

            @q.step(concurrency=1, limit=model)
            async def ask_alone(self, name: str) -> Any:
                return await world.act(name)

            @q.step(concurrency=4, limit=model)
            async def ask_beside_three(self, name: str) -> Any:
                return await world.act(name)

            @q.step(retry=q.Retry(attempts=1))
            async def do(self, name: str) -> Any:
                return await world.act(name)

        @app.workflow(slots=4)
        class Flow(Scripted):
            pass

        @app.workflow(slots=4, limit=jobs)
        class Job(Scripted):
            pass

        @app.workflow(slots=1)
        class Plain(q.Workflow[Any, Any]):
            go = q.Signal(Any)

            async def run(self, input: Any) -> Any:
                return await world.scripts[self.id](self, input)

        @app.sharded(slots=2)
        class Desk(q.Component[str]):
            @q.call(timeout=PATIENCE)
            async def ask(self, name: str, seconds: float | None = None) -> str:
                async with model.acquire(timeout=seconds):
                    return await world.act(name)

            @q.call
            def ask_in_thread(self, name: str) -> str:
                with model.acquire(group="threads", priority=1):
                    return q.wait(world.act(name))

            @q.call(idempotent=True)
            async def order(self, id: str) -> None:
                await self.send(Job.at(id).start, "ordered", group=self.key, priority=3)

            @q.call(idempotent=True)
            async def note(self, name: str) -> None:
                await world.act(name)

        self.Flow, self.Job, self.Plain, self.Desk = Flow, Job, Plain, Desk

    async def act(self, name):
        """Count for the provider. A name begins with its group, and one with "gate" waits for the test."""
        self.log.append(name)
        self.times.append(q.now().timestamp())
        for counter in ("", name[0]):
            self.inside[counter] += 1
            self.most[counter] = max(self.most[counter], self.inside[counter])
        try:
            if name in self.acts:
                return await self.acts[name]()
            await (self.gates[name].wait() if "gate" in name else asyncio.sleep(0))
        finally:
            self.inside.subtract(("", name[0]))
        return name

    async def start(self, workflow, id, input=None, script=None, **options):
        """Start a run, which by default asks the model with its input or its id."""
        if script is not None:
            self.scripts[id] = script
        run = workflow.at(id, timeout=PATIENCE)
        await run.start(input or id, **options)
        return run

    async def expect(self, limit, **numbers):
        """Wait until the status of a limit has some numbers."""

        async def read():
            status = await limit.status()
            return {name: getattr(status, name) for name in numbers}

        await until(read, numbers)

    async def health(self):
        """Return the texts of the reasons why the app is not healthy, by kind."""
        async with open_admin(self.rig.client, "limited") as admin:
            reasons = (await read_health(admin, PATIENCE))["health"]["reasons"]
        return {reason["kind"]: reason["text"] for reason in reasons if reason["kind"] != "unknown"}

    @contextlib.asynccontextmanager
    async def deployed(self, *bounds, **options):
        """Run a worker with another version of the app."""
        other = Limited(*bounds, outside=self, **options)
        worker = other.app.run(self.rig.client, name="deployed", node="deployed", store=self.rig.store)
        worker.clock = self.rig.clock
        async with worker:
            worker.engine.waits_for_attempts = False
            yield other


def ask_once(self, input):
    return self.ask(input)


def wait_for_go(self, input):
    return self.go.wait()


def limited(model=None, jobs=None, **options):
    """Turn a coroutine function into a test. Its first parameter receives a running :class:`Limited`."""
    return streaming_app.scenario(functools.partial(Limited, model, jobs), **options)


async def results(runs):
    return [await run.result(timeout=PATIENCE) for run in runs]
