"""`quorate app status` shows each failing action until it succeeds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from quorate import CallFailed
from quorate.app.delivery import scheduler
from quorate.app.jobs.record import JobPolicy, Record, advance
from quorate.app.jobs.schedule import IntervalRule
from quorate.app.runtime import host
from quorate.app.stats import problems
from quorate.app.stats.problems import KEPT_MAX, Problem, read_problems

app = q.App("problems")
broken: set[str] = set()


def fail_if_broken(name: str) -> None:
    if name in broken:
        raise ConnectionError(f"no {name}\nand no second line")


@app.singleton
class Billing(q.Component[None]):
    def __init__(self) -> None:
        fail_if_broken("settings")

    async def on_activate(self) -> None:
        fail_if_broken("bank")


@app.sharded(slots=4, state="memory")
class Cart(q.Component[str]):
    async def on_activate(self) -> None:
        fail_if_broken("carts")
        self.timer = self.every(0.01, self.collect)

    @q.call
    async def collect_twice(self) -> None:
        self.every(0.01, self.collect)

    @q.call
    async def stop_collecting(self) -> None:
        self.timer.cancel()

    async def collect(self) -> None:
        fail_if_broken("collector")

    @q.call
    async def later(self, after: float) -> None:
        await self.remind("pay", after=after)

    @q.call
    async def pay(self) -> None:
        await self.forget("pay")

    async def on_reminder(self, name: str) -> None:
        fail_if_broken("mail")


@app.every(1e9)
async def report() -> None:
    fail_if_broken("printer")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "RESTART_SECONDS", 0.01)
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(problems, "WRITE_SECONDS", 0.01)
    broken.clear()


def play(scenario: Callable[[Callable[[str], Any], q.Running], Any]) -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1") as running:

            async def shown(subject: str, is_shown: Callable[[Problem], bool] = lambda problem: True) -> Problem:
                """Wait until the problem of a subject is shown."""
                while True:
                    for problem in (await read_problems(running.client)).get("w1", []):
                        if problem.subject == subject and is_shown(problem):
                            return problem
                    await asyncio.sleep(0.01)

            await scenario(shown, running)
            broken.clear()
            while await read_problems(running.client):
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize(("what", "action"), [("settings", "__init__"), ("bank", "on_activate")])
def test_failing_singleton_is_shown_until_its_activation_succeeds(what: str, action: str) -> None:
    broken.add(what)
    begun = time.time()

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        problem = await shown("Billing", lambda problem: problem.failures > 2)
        assert (problem.component, problem.action, problem.error) == (
            "Billing", action, f"ConnectionError: no {what}",
        )  # fmt: skip
        assert begun <= problem.failed_at <= time.time()

    play(scenario)


def test_number_of_failing_keys_shown_is_limited() -> None:
    broken.add("carts")

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        for number in range(KEPT_MAX + 5):
            with pytest.raises(CallFailed, match="no carts"):
                await Cart.at(f"c{number}").pay()
        await shown(f"Cart 'c{KEPT_MAX + 4}'")
        assert len((await read_problems(running.client))["w1"]) == KEPT_MAX
        broken.clear()
        for number in range(KEPT_MAX + 5):
            await Cart.at(f"c{number}").pay()

    play(scenario)


def test_failing_timer_is_shown_with_its_next_call() -> None:
    broken.add("collector")

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        await Cart.at("anna").pay()
        problem = await shown("Cart 'anna'", lambda problem: problem.failures > 1)
        assert (problem.action, problem.error) == ("collect", "ConnectionError: no collector")
        assert problem.retry_at > problem.failed_at
        await Cart.at("anna").stop_collecting()
        while await read_problems(running.client):
            await asyncio.sleep(0.01)

    play(scenario)


def test_timers_with_the_same_name_are_shown_separately() -> None:
    broken.add("collector")

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        await Cart.at("anna").collect_twice()
        await shown("Cart 'anna'", lambda problem: problem.action == "collect #2")
        await shown("Cart 'anna'", lambda problem: problem.action == "collect")
        problems = (await read_problems(running.client))["w1"]
        actions = [problem.action for problem in problems if problem.subject == "Cart 'anna'"]
        assert sorted(actions) == ["collect", "collect #2"]

    play(scenario)


def test_failing_reminder_is_shown_with_its_next_attempt() -> None:
    broken.add("mail")

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        for key in ("anna", "bert", "cleo"):
            await Cart.at(key).later(0.0)
            problem = await shown(f"Cart {key!r}", lambda problem: problem.failures > 1)
            assert (problem.action, problem.error) == ("on_reminder('pay')", "ConnectionError: no mail")
            assert problem.retry_at > problem.failed_at
        await Cart.at("bert").pay()
        await Cart.at("cleo").later(1000.0)
        while len((await read_problems(running.client))["w1"]) > 1:
            await asyncio.sleep(0.01)

    play(scenario)


def test_failed_job_is_shown_with_its_error_and_next_attempt() -> None:
    broken.add("printer")

    async def scenario(shown: Callable[..., Any], running: q.Running) -> None:
        id = await app.trigger("report")
        problem = await shown("jobs 'report'")
        assert (problem.action, problem.error, problem.failures) == ("run", "ConnectionError: no printer", 1)
        assert 0.5 < problem.retry_at - problem.failed_at <= 1.0
        (run,) = (await app.record("report")).active
        assert (run.id, run.attempts, run.starts) == (id, 1, problem.retry_at)
        assert run.error.startswith("ConnectionError: no printer")

    play(scenario)


def test_finally_failed_job_is_shown_until_a_later_run_succeeds() -> None:
    record, schedule, policy = Record(after=0), IntervalRule(60), JobPolicy(retry=0)
    ((run,), _) = advance(record, "job", schedule, policy, 60, {}, set())
    advance(record, "job", schedule, policy, 61, {run.id: "Oops"}, set())
    ((later,), _) = advance(record, "job", schedule, policy, 120, {}, set())
    failure = record.last_failure()
    assert failure is not None
    assert (failure.run, failure.error, failure.attempts, failure.failed_at) == (run.id, "Oops", 1, 61)
    advance(record, "job", schedule, policy, 121, {later.id: ""}, set())
    assert record.last_failure() is None


def test_problems_disappear_with_their_slots_and_a_healthy_worker_writes_none() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1") as running:
            await Cart.at("anna").pay()
            assert not await client.range(prefix=".quorate/app/problems/problems/")
            broken.add("carts")
            with pytest.raises(CallFailed):
                await Cart.at("bert").pay()
            while not await read_problems(running.client):
                await asyncio.sleep(0.01)
            async with app.run(client, name="w2") as other:
                assert running.membership is not None
                await running.membership.stop(30.0)
                while await read_problems(other.client):
                    await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), 60))
