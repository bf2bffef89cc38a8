"""Plain functions: their middleware, the bound of a worker, and what happens if they compute or hang."""

from __future__ import annotations

import asyncio
import ctypes
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import quorate.aio
import quorate.app as q
from app.support.event_loop import LONGEST_WAIT
from app.support.scenario import play
from quorate import ConfigError, RequestTimeout
from quorate.app.delivery import poison
from quorate.app.health.status import judge
from quorate.app.model import threads
from quorate.testing import run_app

needs_gil = pytest.mark.skipif(not sys._is_gil_enabled(), reason="there is no GIL")
each_kind = pytest.mark.parametrize("kind", ["step", "method", "job"])


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


def declare(app: q.App, kind: str, name: str, work: Callable[[], None]) -> Callable[[int], Awaitable[object]]:
    """Declare a plain function of some kind, and return what starts it under a number."""
    if kind == "step":
        task = app.task(name=name)(work)
        return lambda _: task.at(timeout=LONGEST_WAIT).start()
    if kind == "job":
        app.every(3600, name=name, overlap="allow")(work)
        return lambda _: app.trigger(name)

    def method(self: object) -> None:
        work()

    component: Any = app.sharded(slots=2, state="memory", name=name)(
        type(name, (Keyed,), {"method": q.cast(method), "__module__": __name__})
    )
    return lambda number: component.at(number, timeout=LONGEST_WAIT).method()


class Keyed(q.Component[int]):
    @q.call
    async def ping(self) -> None: ...

    @q.call
    def plain(self) -> None: ...


def declare_echo(app: q.App) -> Any:
    return app.sharded(slots=1, state="memory")(type("Echo", (Keyed,), {}))


def test_thread_middleware_runs_in_the_thread_of_each_plain_function() -> None:
    app, seen, local = q.App("wrapped"), [], threading.local()

    @app.thread_middleware
    def outer(call: q.CallInfo, proceed: Callable[[], Any]) -> Any:
        local.path = "outer"
        try:
            return proceed()
        finally:
            seen.append((call.kind, call.component, call.method, local.path))

    @app.thread_middleware
    def inner(call: q.CallInfo, proceed: Callable[[], Any]) -> Any:
        local.path += " inner"
        return proceed()

    def work() -> None:
        local.path += " work"

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        def plain(self) -> None:
            work()

        @q.call
        async def other(self) -> None: ...

    @app.workflow
    class Order(q.Workflow[None, None]):
        async def run(self) -> None:
            await self.ship()

        @q.step
        def ship(self) -> None:
            work()

    task = app.task(work)
    app.every(3600, name="sweep")(work)

    async def main() -> None:
        async with run_app(app) as rig:
            await Cart.at("a").other()
            await Cart.at("a").plain()
            await Order.at("o").execute(None)
            await task.execute()
            await app.trigger("sweep")
            await rig.settle()

    asyncio.run(main())
    calls = [("call", "Cart", "plain"), ("step", "Order", "ship"), ("step", "work", "work"), ("job", "jobs", "sweep")]
    assert seen == [(*call, "outer inner work") for call in calls]


def test_invalid_thread_middleware_and_bounds_are_refused() -> None:
    async def waits(call: q.CallInfo, proceed: Any) -> None: ...

    app = q.App("refusing")
    for function in (waits, lambda call: None):
        with pytest.raises(ConfigError, match="expected a plain `def name"):
            app.thread_middleware(function)  # type: ignore[type-var]
    for count in (0, 1.5, True):
        with pytest.raises(ConfigError, match="invalid threads="):
            app.run(threads=count)  # type: ignore[arg-type]


@needs_gil
@pytest.mark.parametrize(("kind", "count"), [("step", 200), ("method", 40), ("job", 40)])
def test_worker_starts_few_threads_while_they_compute_and_repeats_none(kind: str, count: int) -> None:
    app, began, ended, may_end = q.App("computing"), [], [], threading.Event()

    def compute() -> None:
        began.append(None)
        while not may_end.is_set():
            sum(range(100))
        ended.append(None)

    start, echo = declare(app, kind, "Heavy", compute), declare_echo(app)

    async def scenario() -> None:
        starts = asyncio.gather(*map(start, range(count)))
        try:
            await until(lambda: len(began) > 1)
            for _ in range(3):
                await echo.at(0, timeout=LONGEST_WAIT).ping()
                await echo.at(0, timeout=LONGEST_WAIT).plain()
            assert len(began) < 32
        finally:
            may_end.set()
        await starts
        await until(lambda: len(ended) == count)

    play(app, scenario, remote=False)
    assert len(began) == count


@needs_gil
@pytest.mark.slow
def test_workers_of_a_process_keep_their_slots_if_many_threads_begin_to_compute_after_their_start() -> None:
    app, idle, began, together = q.App("late"), q.App("idle"), [], threading.Barrier(64)
    declare_echo(idle)

    @app.task
    def compute() -> None:
        began.append(None)
        together.wait(LONGEST_WAIT)
        end = time.monotonic() + 8
        while time.monotonic() < end:
            sum(range(100))

    async def scenario() -> None:
        async with quorate.aio.local() as client, idle.run(client):
            sessions = [one.running.membership._session for one in (app, idle)]
            await asyncio.gather(*(compute.at(timeout=LONGEST_WAIT).execute() for _ in range(64)))
            assert [one.running.membership._session for one in (app, idle)] == sessions

    play(app, scenario, remote=False, threads=64)
    assert len(began) == 64


@needs_gil
@pytest.mark.slow
def test_compiled_code_that_holds_the_gil_fails_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poison, "VERDICT_SECONDS", 0.0)
    app = q.App("holding")

    @app.task(retry=q.Retry(attempts=1))
    def hold() -> None:
        ctypes.PyDLL(None).sleep(2)

    async def scenario() -> None:
        with pytest.raises(q.StepFailed, match=r"WorkerLost.*holds the GIL to a task with process=True"):
            await hold.execute()

    play(app, scenario, remote=False, ttl=1, frozen_seconds=0)  # by default, the task would outlast the session


@each_kind
def test_threads_and_their_connections_are_bounded_and_end_when_idle(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Connection: ...

    monkeypatch.setattr(threads, "IDLE_SECONDS", 0.1)
    app, local, may_end = q.App("bounded"), threading.local(), threading.Event()
    connections, running, counts = weakref.WeakSet[Connection](), [], []

    def query() -> None:
        if not hasattr(local, "connection"):
            local.connection = Connection()
            connections.add(local.connection)
        running.append(None)
        counts.append(len(running))
        may_end.wait(LONGEST_WAIT)
        running.pop()

    starts = [declare(app, kind, f"Shop{number}", query) for number in range(4)]

    async def scenario() -> None:
        await asyncio.gather(*(start(number) for start in starts for number in range(10)))
        await until(lambda: len(connections) == 6)
        may_end.set()
        await until(lambda: len(counts) == 40 and not connections)

    play(app, scenario, threads=6)
    assert max(counts) == 6


def test_components_take_turns_and_the_wait_is_no_part_of_a_timeout() -> None:
    app, order, may_end = q.App("turns"), [], threading.Event()

    class Noting(q.Workflow[str, None]):
        async def run(self, name: str) -> None:
            await self.note(name)

        @q.step
        def note(self, name: str) -> None:
            order.append(name)
            may_end.wait(LONGEST_WAIT)

    @app.workflow(slots=1)
    class Many(Noting): ...

    @app.workflow(slots=1)
    class One(Noting): ...

    async def scenario() -> None:
        queues = app.running.runtime.threads._queues
        runs = [*(Many.at(str(number)) for number in range(6)), One.at("0")]
        for run in runs:
            await run.start("one" if run is runs[-1] else "many")
        await until(lambda: [len(places) for places in queues.values()] == [5, 1])
        await until(lambda: order)
        assert sum(attempts.total for attempts in app.running.engine.step_failures.values()) == 1, "only one is timed"
        may_end.set()
        await asyncio.gather(*(run.result() for run in runs))

    play(app, scenario, remote=False, threads=1, stop_seconds=1)
    assert order == ["many", "many", "one", "many", "many", "many", "many"]


def test_thread_that_waits_for_quorate_does_not_count() -> None:
    app = q.App("nested")
    echo = declare_echo(app)

    @app.task
    def descend(depth: int) -> int:
        q.wait(echo.at(0).plain())
        return depth and 1 + q.wait(descend.execute(depth - 1))

    assert play(app, lambda: descend.execute(3), threads=1) == 3


def test_step_that_waits_for_its_transaction_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "UNUSED_PLACE_SECONDS", 10 * LONGEST_WAIT)
    app, may_end = q.App("writing"), threading.Event()
    shop, echo = app.database("shop"), declare_echo(app)
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.sqlite3")
    shop.create_tables_sync(engine)

    @app.task(transaction=shop)
    def book(connection: Any) -> None:
        may_end.wait(LONGEST_WAIT)

    async def scenario() -> None:
        runs = [await book.start() for _ in range(4)]
        try:
            await until(lambda: sum(attempts.total for attempts in app.running.engine.step_failures.values()) > 1)
            await echo.at(0).plain()
        finally:
            may_end.set()
        await asyncio.gather(*(run.result() for run in runs))

    play(app, scenario, remote=False, threads=2, provide={"shop": engine})
    engine.dispose()


@pytest.mark.parametrize("kind", ["step", "method"])
def test_thread_that_outlives_its_time_limit_is_shown_until_it_returns(kind: str) -> None:
    app, may_end, has_begun = q.App("hanging"), threading.Event(), threading.Event()

    @app.task(timeout=0.05, retry=q.Retry(attempts=None, pause=0.01))
    def fetch() -> None:
        has_begun.set()
        may_end.wait(LONGEST_WAIT)

    @app.sharded(slots=1)
    class Page(q.Component[str]):
        @q.call(timeout=0.05)
        def fetch(self) -> None:
            fetch()

    async def reasons() -> list[str]:
        monitor = app.running.monitor
        health = judge(monitor.table, {"w": await monitor.report(0, for_app=False)})
        return [reason.text for reason in health.reasons if reason.kind == "threads_overdue"]

    async def scenario() -> None:
        if kind == "step":
            await fetch.at("a").start()
        while kind == "method" and not has_begun.is_set():
            with pytest.raises(RequestTimeout):
                await Page.at("a").fetch()
        await until(app.running.runtime.threads.overdue)
        [text] = await reasons()
        assert text.startswith(f"on w, {'fetch' if kind == 'step' else 'Page'} 'a': the thread of fetch() still runs")
        if kind == "step":
            assert "after its time limit" in (await fetch.at("a").status()).reason
        may_end.set()
        await until(lambda: not app.running.runtime.threads.overdue())
        assert await reasons() == []
        if kind == "step":
            assert (await fetch.at("a").status()).reason == ""

    try:
        play(app, scenario, remote=False)
    finally:
        may_end.set()
