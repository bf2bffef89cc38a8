"""The rig for users' apps: its clock, crashes and isolation."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate import ConfigError, InvalidArgument, QuorateError, RequestTimeout
from quorate.testing import run_app

START = datetime(2030, 1, 1, tzinfo=UTC)
app = q.App("rigged")


@app.sharded(slots=4, where=["gpu"], passivate=timedelta(minutes=10))
class Order(q.Component[str]):
    log: list

    @q.call(idempotent=True)
    def place(self, name: str, after: timedelta) -> None:
        q.wait(self.remind(name, after=after))
        q.wait(self.state.put(q.wait(self.state.get(int, default=0)) + 1))

    @q.call(idempotent=True)
    async def add(self) -> int:
        await self.state.put(total := await self.state.get(int, default=0) + 1)
        if not self.log:
            self.log.append("hangs")
            await asyncio.Future()
        return total

    @q.call
    async def start_timer(self) -> None:
        self.every(timedelta(minutes=4), lambda: self.on_reminder("tick"))

    @q.call
    async def touch(self) -> None: ...

    @q.stream
    async def follow(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.Future()

    @q.cast
    async def pass_on(self, load: bytes) -> None:
        if self.key in ("40", "a"):
            self.log.append("arrived")
        else:
            await Order.at(str(int(self.key) - 1)).pass_on(load)

    async def on_reminder(self, name):
        self.log.append((name, q.now() - START))
        assert name != "failing"

    async def on_deactivate(self, reason, deadline):
        self.log.append(reason)


@in_event_loop
async def test_reminder_of_a_def_method_survives_a_crash_and_runs_on_time(quorate_app, monkeypatch):
    monkeypatch.setenv("QUORATE_APP_STORE", "not a store")
    async with quorate_app(app, provide={"log": (log := [])}, start=START) as rig:
        await Order.at("a").place("unpaid", timedelta(days=3))
        await rig.crash(Order.at("a"))
        await rig.clock.advance(timedelta(days=3, seconds=-1))
        assert log == []
        await rig.clock.advance(1)
        assert log == [("unpaid", timedelta(days=3))]
        assert await Order.at("a").add() == 2


@in_event_loop
async def test_retries_follow_the_clock():
    async with run_app(app, provide={"log": (log := [])}, start=START) as rig:
        await Order.at("a").place("failing", timedelta(seconds=1))
        await rig.clock.advance(10)
        assert [at.seconds for _, at in log] == [1, 2, 4, 8]


@in_event_loop
async def test_timer_runs_until_its_key_is_idle():
    async with run_app(app, provide={"log": (log := [])}, start=START) as rig:
        await Order.at("a").start_timer()
        await rig.clock.advance(timedelta(hours=1))
        assert log == [("tick", timedelta(minutes=4)), ("tick", timedelta(minutes=8)), "idle"]


@in_event_loop
async def test_job_runs_at_each_due_time_and_singleton_returns_after_a_crash():
    app, times = q.App("nightly"), []

    @app.cron("0 3 * * *")
    async def report() -> None:
        times.append(q.now() - START)

    @app.singleton
    class Keeper(q.Component[None]):
        async def on_activate(self):
            await report()

    async with run_app(app, start=START) as rig:
        await rig.clock.advance(timedelta(days=2))
        await rig.crash(Keeper.at())
        await rig.settle()
    assert times == [timedelta(hours=hours) for hours in (0, 3, 27, 48)]


@in_event_loop
async def test_call_that_a_crash_interrupts_takes_effect_once():
    async with run_app(app, provide={"log": (log := [])}) as rig:
        call = asyncio.ensure_future(Order.at("a", timeout=60).add())
        while not log:
            await asyncio.sleep(0.001)
        with pytest.raises(RequestTimeout, match="Order 'a' is still busy"):
            await rig.settle(0)
        await rig.crash(Order.at("a"))
        assert await call == 1


@in_event_loop
async def test_mistakes_are_explained():
    with pytest.raises(InvalidArgument, match="invalid workers=0"):
        await run_app(app, workers=0).__aenter__()
    with pytest.raises(ConfigError, match="invalid store"):
        await run_app(app, store="mysql://db").__aenter__()
    async with run_app(app) as rig:
        with pytest.raises(InvalidArgument, match="expected a reference"):
            await rig.crash(Order)
        with pytest.raises(ConfigError, match="pass workers=1"):
            await rig.kill(rig.running)
        with pytest.raises(InvalidArgument, match="invalid duration"):
            await rig.clock.advance(-1)
        with pytest.raises(ConfigError, match="use `await` in `async def`"):
            q.wait(rig.settle())


@in_event_loop
async def test_now_follows_the_clock_in_the_test_and_its_threads():
    async def own_time(start):
        async with run_app(q.App("timeless"), start=start) as rig:
            started.append(start)
            while len(started) < 2:
                await asyncio.sleep(0.001)
            await rig.clock.advance(60)
            return q.now() - start

    async with run_app(app, start=START) as rig:
        await rig.clock.advance(90)
        assert q.now() == START + timedelta(seconds=90)
        assert await asyncio.get_running_loop().run_in_executor(None, q.now) == q.now()
        started = []
        times = await asyncio.gather(own_time(START - timedelta(days=1)), own_time(START + timedelta(days=1)))
        assert times == [timedelta(seconds=60)] * 2
    assert abs(q.now() - datetime.now(UTC)) < timedelta(hours=1)


def count_calls(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(None) or function(*arguments))
    return calls


@in_event_loop
async def test_year_with_one_reminder_takes_a_few_steps(monkeypatch):
    async with run_app(app, provide={"log": (log := [])}, start=START) as rig:
        await Order.at("a").place("renew", timedelta(days=365))
        steps = count_calls(monkeypatch, rig.clock, "_settle")
        await rig.clock.advance(timedelta(days=365))
        assert log == ["idle", ("renew", timedelta(days=365))]
        assert len(steps) < 20


@in_event_loop
async def test_job_that_is_due_with_another_alarm_needs_no_real_time(monkeypatch):
    monkeypatch.setattr("quorate.app.jobs.scheduler.POLL_SECONDS", 3600.0)
    app, runs, ticks = q.App("busy"), [], []

    @app.every(30)
    async def count() -> None:
        runs.append(q.now() - START)

    @app.singleton
    class Ticker(q.Component[None]):
        async def on_activate(self):
            self.every(60, lambda: ticks.append(None))

    async with run_app(app, start=START) as rig:
        steps = count_calls(monkeypatch, rig.clock, "_settle")
        await rig.clock.advance(timedelta(minutes=20))
    assert runs == [timedelta(seconds=30 * number) for number in range(1, 41)]
    assert len(steps) <= len(runs) + len(ticks) + 2


@in_event_loop
async def test_idle_keys_add_nothing_to_the_cost_of_an_event(monkeypatch):
    async with run_app(app, provide={"log": (log := [])}, start=START) as rig:
        await asyncio.gather(*(Order.at(str(number)).touch() for number in range(200)))
        await Order.at("a").start_timer()
        await rig.settle()
        checks = count_calls(monkeypatch, rig, "_host_of")
        await rig.clock.advance(timedelta(minutes=9))
        assert len(log) == 2
        assert len(checks) < 50
        await rig.clock.advance(timedelta(minutes=1))
        assert log.count("idle") == 201


@in_event_loop
async def test_settle_waits_for_casts_between_workers():
    async with run_app(app, provide={"log": (log := [])}, workers=3) as rig:
        # A worker that joins last gets none of the four slots, because the others have no more than their share.
        assert len({rig.worker_of(Order.at(str(number))) for number in range(50)}) > 1
        await Order.at("50").pass_on(bytes(2_000_000))
        await rig.settle()
        assert log == ["arrived"]


@in_event_loop
async def test_call_and_reminder_survive_the_death_of_their_worker():
    async with run_app(app, provide={"log": (log := [])}, start=START, workers=2) as rig:
        order = Order.at("a", timeout=60)
        await order.place("unpaid", timedelta(minutes=5))
        call = asyncio.ensure_future(order.add())
        while not log:
            await asyncio.sleep(0.001)
        await order.pass_on(b"")
        await rig.kill(victim := rig.worker_of(order))
        assert rig.workers == [rig.worker_of(order)] == [rig.running]
        assert await call == 2
        await rig.clock.advance(timedelta(minutes=5))
        assert log == ["hangs", ("unpaid", timedelta(minutes=5))]
        with pytest.raises(InvalidArgument, match=r"expected one of rig\.workers"):
            await rig.kill(victim)


@in_event_loop
async def test_new_worker_repeats_what_the_last_one_died_in():
    app, log = q.App("restarted"), []

    @app.every(3600)
    async def report(run: q.Run) -> None:
        log.append(run.attempt)
        if run.attempt == 1:
            await asyncio.Future()

    @app.daemon()
    class Agent(q.Component[None]):
        async def on_activate(self):
            log.append("activated")

        async def on_deactivate(self, reason, deadline):
            log.append(reason)

    @app.lifespan
    async def resources():
        yield {}
        log.append("closed")

    async with run_app(app, start=START, workers=1) as rig:
        await app.trigger("report")
        while 1 not in log:
            await asyncio.sleep(0.001)
        await rig.kill(rig.running)
        await rig.clock.advance(60)
        assert log == ["activated", 1, "closed"]
        await rig.start_worker()
        await rig.settle()
        assert sorted(log[3:], key=str) == [2, "activated"]


@in_event_loop
async def test_key_is_idle_only_after_its_stream_has_ended():
    async with run_app(app, provide={"log": (log := [])}) as rig:
        async with contextlib.aclosing(Order.at("a").follow()) as stream:
            await anext(stream)
            await rig.clock.advance(timedelta(minutes=25))
        await rig.clock.advance(timedelta(minutes=9))
        assert log == []
        await rig.clock.advance(timedelta(minutes=1))
        assert log == ["idle"]


@in_event_loop
async def test_thread_of_a_killed_worker_can_neither_write_nor_call():
    app, log, is_killed = q.App("zombie"), [], threading.Event()

    @app.sharded(slots=2)
    class Slow(q.Component[str]):
        @q.call
        def work(self) -> None:
            log.append("started")
            is_killed.wait(60)
            for effect in self.state.put(1), Slow.at("other").stored():
                try:
                    log.append(q.wait(effect))
                except QuorateError:
                    log.append("refused")

        @q.read
        async def stored(self) -> int:
            return await self.state.get(int, default=0)

    async with run_app(app, workers=2) as rig:
        call = asyncio.ensure_future(Slow.at("a", timeout=60).work())
        while not log:
            await asyncio.sleep(0.001)
        await rig.kill(rig.worker_of(Slow.at("a")))
        is_killed.set()
        with pytest.raises(QuorateError, match="may have happened"):
            await call
        while len(log) < 3:
            await asyncio.sleep(0.001)
        assert (log, await Slow.at("a").stored()) == (["started", "refused", "refused"], 0)


def declare_booking(book):
    """Return an app, and its workflow whose step awaits ``book()`` twice at most. The result names the step's error."""
    travel = q.App("travel")

    @travel.workflow
    class Trip(q.Workflow[None, str]):
        async def run(self, input: None) -> str:
            try:
                await self.book()
            except q.StepFailed as error:
                return error.type
            return "booked"

        @q.step(retry=q.Retry(attempts=2), timeout=0.05)
        async def book(self) -> None:
            await book()

    return travel, Trip


async def raise_timeout():
    raise TimeoutError


@pytest.mark.parametrize("book", [asyncio.Future, raise_timeout], ids=["hangs", "raises"])
@in_event_loop
async def test_fake_that_raises_timeout_error_is_like_a_step_that_hangs(book):
    travel, trip = declare_booking(book)
    async with run_app(travel) as rig:
        await trip.at("t1").start(None)
        await rig.clock.advance(60)
        assert await trip.at("t1").result(timeout=30) == "TimeoutError"


@in_event_loop
async def test_result_that_times_out_says_that_the_clock_stands_still():
    async def has_hint():
        with pytest.raises(RequestTimeout) as raised:
            await trip.at("t1").result(timeout=0.01)
        return "; if it sleeps or waits for a retry, advance the test's clock" in str(raised.value)

    travel, trip = declare_booking(raise_timeout)
    async with run_app(travel) as rig:
        await trip.at("t1").start(None)
        await rig.settle()
        await until(has_hint)  # on a slow machine, the request itself may time out
