"""The rig for users' apps: its clock, crashes and isolation."""

import asyncio
from datetime import datetime, timedelta, timezone

import pytest

import quorate.app as q
from app.event_loop import in_event_loop
from quorate import ConfigError, InvalidArgument, RequestTimeout
from quorate.testing import run_app

START = datetime(2030, 1, 1, tzinfo=timezone.utc)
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
    async with run_app(app) as rig:
        with pytest.raises(InvalidArgument, match="expected a reference"):
            await rig.crash(Order)
        with pytest.raises(InvalidArgument, match="invalid duration"):
            await rig.clock.advance(-1)
        with pytest.raises(ConfigError, match="use `await` in `async def`"):
            q.wait(rig.settle())
