"""A caller paces a burst of requests to runs and schedules, if they have the default timeout."""

import asyncio
import collections
import types

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Overloaded, RequestTimeout, Unreachable
from quorate.app.calling import pacing
from quorate.app.calling.caller import Caller
from quorate.app.tasks.service.server import TaskService
from quorate.testing import run_app

WINDOW, BURST = 4, 30


@pytest.fixture
def shop(monkeypatch):
    """An app whose caller has a small window. The starts of ``slow`` wait in the worker until ``gate`` is set."""
    monkeypatch.setattr(pacing, "IN_FLIGHT", WINDOW)
    monkeypatch.setattr(pacing, "EXECUTES_MAX", WINDOW)
    app, gate, arrived = q.App("shop"), asyncio.Event(), []

    async def double(number: int) -> int:
        return 2 * number

    @app.middleware
    async def hold(call, proceed):
        if (call.component, call.method) == ("slow", "start"):
            arrived.append(call.key)
            await gate.wait()
        return await proceed()

    slow, quick = (app.task(double, name=name) for name in ("slow", "quick"))
    return types.SimpleNamespace(app=app, gate=gate, arrived=arrived, slow=slow, quick=quick)


def burst(request):
    return [asyncio.ensure_future(request(number)) for number in range(BURST)]


def waiting(running):
    pacers = running.caller._pacer, running.caller._pacer_of_attempts
    return sum(len(line.waiting) for pacer in pacers for line in pacer._lines.values())


def assert_nothing_is_left(running):
    pacer = running.caller._pacer
    assert (pacer._lines, pacer._open_count, pacer._execute_count, pacer.burst_deadline) == ({}, 0, 0, 0)
    assert not pacer._last_turns


@pytest.mark.parametrize("workers", [None, 1])
@in_event_loop
async def test_burst_is_sent_a_window_at_a_time_and_holds_up_no_other_task(shop, workers):
    async with run_app(shop.app, workers=workers) as rig:
        starts = burst(shop.slow.start)
        await until(lambda: len(shop.arrived) >= WINDOW)
        await asyncio.gather(*burst(shop.quick.start))
        with pytest.raises(q.NoSuchRun):  # other requests do not wait behind the starts
            await shop.slow.at("other").status()
        assert len(shop.arrived) == WINDOW
        shop.gate.set()
        assert [await run.result() for run in await asyncio.gather(*starts)] == list(range(0, 2 * BURST, 2))
        assert_nothing_is_left(rig._callers[0])


@in_event_loop
async def test_request_does_not_pass_the_waiting_start_of_its_run(shop):
    async with run_app(shop.app) as rig:
        last = shop.quick.at("last")
        await asyncio.gather(*burst(shop.quick.start), last.start(1), last.cancel())
        assert_nothing_is_left(rig.running)


@in_event_loop
async def test_requests_with_an_explicit_timeout_are_sent_at_once(shop):
    async with run_app(shop.app):
        starts = burst(lambda number: shop.slow.at(timeout=PATIENCE).start(number))
        await until(lambda: len(shop.arrived), BURST)
        shop.gate.set()
        await asyncio.gather(*starts)


@in_event_loop
async def test_executes_beyond_their_limit_are_paced_as_starts(shop):
    async with run_app(shop.app) as rig:
        results = burst(shop.slow.execute)
        await until(lambda: waiting(rig.running), BURST - 2 * WINDOW)
        shop.gate.set()
        assert await asyncio.gather(*results) == list(range(0, 2 * BURST, 2))
        assert_nothing_is_left(rig.running)


@in_event_loop
async def test_starts_inside_a_step_are_paced(shop):
    @shop.app.task
    async def fan_out() -> int:
        return len({run.id for run in await asyncio.gather(*burst(shop.slow.start))})

    async with run_app(shop.app) as rig:
        run = await fan_out.start()
        await until(lambda: waiting(rig.running) >= BURST - WINDOW)
        shop.gate.set()
        assert await run.result() == BURST


@in_event_loop
async def test_signals_keep_their_order_and_schedules_are_paced_too(shop):
    schedules = shop.app.schedules()

    @shop.app.workflow(slots=1)
    class Collect(q.Workflow[None, list[int]]):
        number = q.Signal(int)

        async def run(self, input):
            return [await self.number.wait() for _ in range(BURST)]

    async with run_app(shop.app) as rig:
        await (run := Collect.at("run")).start(None)
        for request in (
            lambda number: run.signal(Collect.number, number),
            lambda number: schedules.set(f"s{number}", q.Every(60), shop.quick, number),
        ):
            requests = burst(request)
            await asyncio.sleep(0)
            assert waiting(rig.running) == BURST - WINDOW
            await asyncio.gather(*requests)
        assert await run.result() == list(range(BURST))
        assert len([schedule async for schedule in schedules.list()]) == BURST


@pytest.mark.parametrize("order", [list, reversed])
@in_event_loop
async def test_canceled_requests_are_not_sent_and_free_their_places(shop, order):
    async with run_app(shop.app) as rig:
        *canceled, last = burst(shop.slow.start)
        await until(lambda: len(shop.arrived), WINDOW)
        for start in order(canceled):
            start.cancel()
        await asyncio.wait(canceled)
        shop.gate.set()
        await last
        assert len(shop.arrived) == WINDOW + 1
        assert_nothing_is_left(rig.running)


@in_event_loop
async def test_refused_start_is_sent_again_only_in_a_burst(shop, monkeypatch):
    refused, receive = set(), TaskService.receive

    def refuse_once(service, incoming):
        if incoming.call.key in refused:
            return receive(service, incoming)
        refused.add(incoming.call.key)
        raise incoming.overloaded("the run", "the test says so")

    monkeypatch.setattr(TaskService, "receive", refuse_once)
    async with run_app(shop.app, workers=1):
        await asyncio.gather(*burst(shop.quick.start))
        assert len(refused) == BURST
        with pytest.raises(Overloaded):
            await shop.quick.start(0)


@in_event_loop
async def test_burst_survives_the_death_of_its_worker(shop):
    async with run_app(shop.app, workers=2) as rig:
        starts = burst(shop.slow.start)
        await until(lambda: len(shop.arrived) >= WINDOW)
        await rig.kill(rig.worker_of(shop.slow.at(shop.arrived[0])))
        shop.gate.set()
        assert [await run.result() for run in await asyncio.gather(*starts)] == list(range(0, 2 * BURST, 2))


@in_event_loop
async def test_without_answers_the_waiting_requests_get_no_new_timeout(shop, monkeypatch):
    monkeypatch.setattr(pacing, "CALL_TIMEOUT", 1.0)  # so that they expire well before the requests in flight
    seconds_left, wait_for_turn = [], Caller._wait_for_turn

    async def wait_and_note(caller, outgoing, turn):
        await wait_for_turn(caller, outgoing, turn)
        seconds_left.append(outgoing.call.seconds)

    monkeypatch.setattr(Caller, "_wait_for_turn", wait_and_note)
    unserved = q.App("unserved")
    absent = unserved.task(shop.quick.function)
    async with run_app(shop.app) as rig, quorate.aio.local() as client, unserved.connect(client):
        errors = await asyncio.gather(*burst(shop.slow.start), *burst(absent.start), return_exceptions=True)
        shop.gate.set()
        assert collections.Counter(map(type, errors[:BURST])) == {RequestTimeout: WINDOW, Unreachable: BURST - WINDOW}
        assert all("no worker of the app unserved hosts double" in str(error) for error in errors[BURST:])
        assert len(shop.arrived) == WINDOW
        assert max(seconds_left) <= 0
        assert_nothing_is_left(rig.running)
