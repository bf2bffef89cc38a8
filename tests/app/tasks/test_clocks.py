"""Real workers, of which one has a wrong clock. ``tests/simulator/test_clocks.py`` checks the exact times."""

import contextlib
import time

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.health.status import Report, judge
from quorate.app.model.clock import Clock
from quorate.app.placement.table import Table

HOUR = 3600.0
"""The error of the clock. No machine is so slow that it could be mistaken for a delay."""


class WrongClock(Clock):
    def __init__(self, error):
        self.error = error

    def now(self):
        return time.time() + self.error


def complaints(table, reports):
    return [reason.text.partition(":")[0] for reason in judge(table, reports).reasons if reason.kind == "clock_off"]


@pytest.mark.parametrize("error", [HOUR, -HOUR])
@pytest.mark.parametrize("wrong", ["a", *(pytest.param(name, marks=pytest.mark.slow) for name in "bc")])
@in_event_loop
async def test_times_of_tasks_do_not_depend_on_one_wrong_clock(wrong, error):
    app, asked, done = q.App("clocks"), set(), set()
    queue = app.queue("jobs", concurrency=1)

    @app.task(queue=queue, retry=q.Retry(attempts=2, pause=0.1))
    async def work(name: str) -> None:
        if name not in asked:
            asked.add(name)
            raise q.RetryAfter(HOUR / 2 if name.startswith("later") else 0.1)
        if q.attempt() == 1:
            raise OSError("try again")
        done.add(name)

    async def clock_reasons():
        reports = {one.name: await one.monitor.report(time.monotonic(), for_app=False) for one in workers.values()}
        return complaints(table, reports)

    async def counts():
        status = await queue.status()
        return status.delayed, status.retrying, status.waiting, status.oldest_wait < HOUR / 2

    async with quorate.aio.local() as client, contextlib.AsyncExitStack() as stack:
        workers = {name: app.run(client, name=name, ttl=30) for name in "abc"}
        workers[wrong].clock = clock = WrongClock(error)
        for worker in workers.values():
            await stack.enter_async_context(worker)
        table = workers["a"].watcher.table
        await until(lambda: all(len(one.host.environment.clock_offsets.by_worker) == 2 for one in workers.values()))
        [reason] = await clock_reasons()
        assert reason.startswith(f"the clock of {wrong} is 60 minutes {'ahead of' if error > 0 else 'behind'}")

        await stack.enter_async_context(app.connect(client))
        for number in range(12):
            await work.at(f"later{number}", timeout=PATIENCE).start(f"later{number}")
            await work.at(f"started{number}", after=0.1, timeout=PATIENCE).start(f"started{number}")
            await work.at(f"enqueued{number}", deadline=HOUR / 2).aenqueue(f"enqueued{number}")
            await work.at(f"delayed{number}", after=HOUR / 2).aenqueue(f"delayed{number}")
        await until(lambda: done, {f"{kind}{number}" for kind in ("started", "enqueued") for number in range(12)})

        await queue.pause()
        await until(lambda: all(one.watcher.table.pauses for one in workers.values()))
        for number in range(12):
            await work.at(f"paused{number}", timeout=PATIENCE).start("paused")
        await until(counts, (12, 12, 12, True))
        clock.error = 0.0
        await until(clock_reasons, [])


def test_one_reason_names_both_of_two_clocks():
    reports = {"a": Report(clock_offsets={"b": 45.0}), "b": Report(clock_offsets={"a": -45.0})}
    assert complaints(Table(), reports) == ["the clock of a is 45 s behind that of b"]
