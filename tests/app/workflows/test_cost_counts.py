"""The work of each kind of run, as counts that do not depend on the machine. A change that adds work must raise one."""

import asyncio
import collections
import functools
import os
import sys
from typing import NamedTuple

import pytest
from msgspec.msgpack import decode

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.workflows.machine import commits
from quorate.app.workflows.operations import answers

PACKAGE = os.path.dirname(q.__file__)
TRIES_MAX = 200
"""The lowest counts of all tries count. Timers of the worker may add to those of one, and on a busy machine, the store
often answers too late for commits to be shared."""
CHILDREN = 10


class Cost(NamedTuple):
    requests: int
    reads: int
    commits: int
    rows: int
    python_calls: int

    def is_within(self, budget):
        return all(used <= allowed for used, allowed in zip(self, budget, strict=True))


class Meter:
    """Counts what a worker does, from a run's start until all keys are out of memory again."""

    def __init__(self, worker):
        self.worker, self.counts = worker, collections.Counter()
        for name in "load", "get", "scan":
            setattr(worker.store, name, functools.partial(self._read, getattr(worker.store, name)))
        worker.store.commit = functools.partial(self._commit, worker.store.commit)

    def _read(self, read, *arguments):
        self.counts["reads"] += 1
        return read(*arguments)

    def _commit(self, write, commit):
        self.counts.update(commits=1, rows=len(commit.entries) + (commit.head is not None))
        return write(commit)

    def _note_call(self, frame, event, argument):
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(PACKAGE) and not code.co_name.startswith("<"):
            self.counts["python_calls"] += 1

    def _count_requests(self):
        return sum(outcomes.total for outcomes in self.worker.host.environment.problems.outcomes.values())

    def _has_ended(self):
        keys = [key for owned in self.worker.host.owned.values() for key in owned.state.keys.values()]
        is_open = (key.queue or key.latest.unsent or not decode(key.latest.value[0]).get("ended") for key in keys)
        return all(key.latest.value for key in keys) and not (any(is_open) or self.worker.engine.busy)

    async def _measure_once(self, run):
        self.counts, requests = collections.Counter(), self._count_requests()
        sys.setprofile(self._note_call)
        try:
            await run
            await until(self._has_ended)
            assert all([activation.end_if_idle() for activation in self.worker.host.activations()])  # noqa: C419
        finally:
            sys.setprofile(None)
        return Cost(**self.counts, requests=self._count_requests() - requests)

    async def measure(self, start, budget):
        lowest = await self._measure_once(start("run-0"))
        for number in range(1, TRIES_MAX):
            if lowest.is_within(budget):
                break
            lowest = Cost(*map(min, lowest, await self._measure_once(start(f"run-{number}")), strict=False))
        return lowest


def declare_kinds():
    app = q.App("costs")

    @app.workflow(slots=1)
    class Count(q.Workflow[int, int]):
        async def run(self, steps: int) -> int:
            total = 0
            for _ in range(steps):
                total = await self.add(total)
            return total

        @q.step
        async def add(self, total: int) -> int:
            return total + 1

    @app.workflow(slots=1)
    class Parent(q.Workflow[int, int]):
        async def run(self, children: int) -> int:
            return sum(await asyncio.gather(*(Count.at(f"{self.id}-{n}").execute(1) for n in range(children))))

    return app, {
        "one step": lambda id: Count.at(id, timeout=PATIENCE).execute(1),
        "three steps": lambda id: Count.at(id, timeout=PATIENCE).execute(3),
        "one child": lambda id: Parent.at(id, timeout=PATIENCE).execute(1),
        "ten children": lambda id: Parent.at(id, timeout=PATIENCE).execute(CHILDREN),
    }


# Python calls have about 5% of room, because their number depends a little on the event loop's timing. Up to
# seven starts of children fit into the parent's head, but each needs a row if a child ends before they are stored.
BUDGETS = {
    "one step": Cost(1, 1, 2, 8, 93),
    "three steps": Cost(1, 1, 4, 10, 116),
    "one child": Cost(3, 3, 9, 28, 500),
    "ten children": Cost(21, 21, 45, 153 + 7, 3300),
}


@pytest.mark.parametrize("kind", BUDGETS)
@in_event_loop
async def test_run_stays_within_its_budget(kind, monkeypatch):
    monkeypatch.setattr(answers, "HOLD_SECONDS", PATIENCE)
    monkeypatch.setattr(answers, "DEACTIVATION_DELAY_SECONDS", PATIENCE)
    monkeypatch.setattr(commits, "CHILD_LINGER_SECONDS", PATIENCE)
    app, kinds = declare_kinds()
    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE) as worker:
        await until(lambda: all(indexer.written for indexer in worker.host.storage.indexers.values()))
        cost = await Meter(worker).measure(kinds[kind], BUDGETS[kind])
    assert cost.is_within(BUDGETS[kind]), cost


@in_event_loop
async def test_executing_a_task_takes_one_request_and_three_commits():
    app = q.App("costs")

    @app.task
    async def note(cents: int) -> None:
        pass

    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE) as worker:
        await note.at(timeout=PATIENCE).execute(1)
        requests, revisions = Meter(worker)._count_requests(), set()
        async with worker.client.watch("", prefix=True) as watch:
            await note.at(timeout=PATIENCE).execute(2)
            await worker.client.put("end", b"")
            async for event in watch:
                if event.key == b"end":
                    break
                if event.key.startswith(b"task-"):
                    revisions.add(event.revision)
        assert (Meter(worker)._count_requests() - requests, len(revisions)) == (1, 3)  # the start, its claim, its end
