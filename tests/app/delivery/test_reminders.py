"""Reminders are delivered when they are due, even if the activation and the worker that set them have ended."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from app.placement.test_worker_processes import spread
from app.support.apps.cart_worker import Cart
from app.support.apps.cart_worker import app as shop
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, Indeterminate
from quorate.app.delivery import fair_queue, scheduler
from quorate.app.runtime import host
from quorate.testing import run_app

app = q.App("reminders")
story: list[str] = []


@app.sharded(slots=4, passivate=0.0)
class Order(q.Component[str]):
    async def on_deactivate(self, reason: str, deadline: float) -> None:
        story.append(reason)

    async def on_reminder(self, name: str) -> None:
        story.append(name)
        if name == "fails twice" and story.count(name) < 3:
            raise ConnectionError("no bank yet")
        if name == "three times" and story.count(name) < 3:
            await self.remind(name, after=0)

    @q.call
    async def later(self, name: str, after: float | None = None, at: datetime | None = None) -> None:
        await self.remind(name, after=after, at=at)

    @q.call
    async def drop(self, name: str) -> None:
        await self.forget(name)


@app.sharded(slots=1)
class Deaf(q.Component[str]):
    @q.call
    async def later(self) -> None:
        await self.remind("pay", after=1)


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "IDLE_SLACK_SECONDS", 0.01)
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.01)
    story.clear()


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


def test_reminder_survives_the_activation_and_a_restart_of_the_app() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client:
            async with app.run(client):
                order = Order.at("customers/anna")
                await order.later("ship it/now", after=0.2)
                await until(lambda: "ship it/now" in story)
                assert story[0] == "idle"
                due = datetime.now(UTC) + timedelta(seconds=1)
                await order.later("pay", at=due)
            assert "pay" not in story
            async with app.run(client):
                await until(lambda: "pay" in story)
                assert datetime.now(UTC) >= due
                await until(lambda: story[-1] == "idle")
            assert not await client.range(prefix=".quorate/app/reminders/reminders/"), "it is deleted when delivered"

    asyncio.run(asyncio.wait_for(main(), 60))
    assert story.count("pay") == 1


def test_reminder_is_replaced_forgotten_and_repeated_if_it_fails() -> None:
    async def scenario() -> None:
        order = Order.at("a")
        await order.later("forgotten", after=0.1)
        await order.drop("forgotten")
        await order.drop("never set")
        await order.later("replaced by a later time", after=0.1)
        await order.later("replaced by a later time", after=1000)
        await order.later("replaced by an earlier time", after=1000)
        await order.later("replaced by an earlier time", after=0.3)
        await order.later("fails twice", after=0)
        await order.later("three times", after=0)
        await until(lambda: "replaced by an earlier time" in story)
        await until(lambda: story.count("fails twice") == story.count("three times") == 3)

    play(app, scenario)
    assert "forgotten" not in story
    assert "replaced by a later time" not in story


def test_reminder_survives_the_death_of_its_worker(url: str, start_workers: Callable[..., list[Any]]) -> None:
    w1, _ = start_workers("w1", "w2")

    async def main() -> None:
        async with shop.connect(url):
            owners = await spread({"w1", "w2"})
            key = next(key for key, (worker, _) in owners.items() if worker == "w1")
            await Cart.at(key).add_by_reminder(1000, 1.0)
            due = time.time() + 0.9
            w1.kill()
            total = 0
            while not total:
                with contextlib.suppress(Indeterminate):  # the call that hears of the end of w1
                    total = await Cart.at(key, timeout=20).add(0)
            assert total == 1000
            assert time.time() >= due
            assert (await Cart.at(key).where())[0] == "w2"

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize(
    ("name", "after", "at", "words"),
    [
        ("pay", None, None, "takes one time"),
        ("pay", 1.0, datetime.now(UTC), "takes one time"),
        ("pay", -1.0, None, "invalid after=-1.0: expected a number of seconds"),
        ("pay", None, datetime(2030, 1, 1), "expected a datetime with a time zone"),
        ("", 1.0, None, "invalid name of a reminder ''"),
    ],
)
def test_wrong_reminder_is_refused(name: str, after: float | None, at: datetime | None, words: str) -> None:
    async def scenario() -> None:
        with pytest.raises(CallFailed, match=words):
            await Order.at("a").later(name, after, at)

    play(app, scenario)


def test_component_without_on_reminder_raises_a_clear_error() -> None:
    async def scenario() -> None:
        with pytest.raises(CallFailed, match=r"Deaf cannot be reminded: define `async def on_reminder"):
            await Deaf.at("a").later()

    play(app, scenario)


@in_event_loop
async def test_clock_of_a_test_passes_a_timer_and_a_reminder_of_the_same_moment() -> None:
    app, events = q.App("same-moment"), []

    @app.sharded(slots=1)
    class Oven(q.Component[str]):
        @q.call
        async def start(self) -> None:
            self.every(10, self.tick)
            await self.remind("ring", after=10)

        async def tick(self) -> None:
            events.append("tick")

        async def on_reminder(self, name: str) -> None:
            events.append(name)

    async with run_app(app) as rig:
        await Oven.at("a").start()
        await rig.clock.advance(10)
        assert events == ["tick", "ring"]


@pytest.mark.parametrize(("keys", "names"), [(60, 1), (1, 60)], ids=["many keys", "one key"])
@in_event_loop
async def test_worker_keeps_few_reminders_in_memory_and_delivers_all_on_time(
    keys: int, names: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "SCHEDULED_MAX", 8)
    monkeypatch.setattr(fair_queue, "QUEUED_MAX", 8)
    app, delivered, sizes = q.App("many"), [], []
    delays = (10, 100, 86_400)

    @app.sharded(slots=2)
    class Loan(q.Component[int]):
        @q.call(idempotent=True)
        async def plan(self, seconds: int) -> None:
            await self.state.put(seconds)  # a key without a value would also have a sweep
            for number in range(names):
                await self.remind(f"{seconds}/{number}", after=seconds)

        async def on_reminder(self, name: str) -> None:
            delivered.append((self.key, name, rig.clock.now() - start))
            sizes.extend(sum(item.state == state for item in items.values()) for state in ("scheduled", "queued"))

    async with run_app(app) as rig:
        start, items = rig.clock.now(), rig.running.dispatcher.scheduler.items
        await asyncio.gather(*(Loan.at(key, timeout=60).plan(delays[-1]) for key in range(keys)))
        assert not any(item.state == "scheduled" for item in items.values())
        await asyncio.gather(*(Loan.at(key, timeout=60).plan(delay) for key in range(keys) for delay in delays[:-1]))
        await rig.clock.advance(delays[-1])
    expected = [(key, f"{delay}/{number}", delay) for key in range(keys) for delay in delays for number in range(names)]
    assert sorted(delivered) == sorted(expected)
    assert max(sizes) <= 8
