"""The timer heap, and the helper for background loops."""

import asyncio
import math
import random

import pytest

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate.app.runtime import tasks, timer_heap
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.testing.apps import ManualClock


class Timers:
    """A heap on a test clock, and the items that have become due, each with its time and the clock's."""

    def __init__(self, **options):
        self.clock, self.rung = ManualClock(0.0, self.settle), []
        self.heap = TimerHeap(self.clock, self.on_due, **options)

    def on_due(self, item, due):
        self.rung.append((item, due, self.clock.now()))

    async def settle(self):
        while not self.heap.is_idle:
            await asyncio.sleep(0)


@pytest.mark.parametrize("seed", range(20))
@in_event_loop
async def test_heap_agrees_with_a_dict_of_due_times(seed):
    timers, model, chance = Timers(), {}, random.Random(seed)
    for _ in range(1500):
        item, now = chance.randrange(40), timers.clock.now()
        match chance.choices(["add", "discard", "trim", "advance"], [30, 20, 1, 1])[0]:
            case "add":
                timers.heap.add(item, due := now + chance.uniform(0.1, 10))
                model[item] = min(model.get(item, math.inf), due)
            case "discard":
                timers.heap.discard(item)
                model.pop(item, None)
            case "trim":
                latest = sorted(model, key=model.get)[-3:]
                assert timers.heap.pop_latest(3) == latest
                model = {item: due for item, due in model.items() if item not in latest}
            case "advance":
                await timers.clock.advance(2)
                due_items = [item for item in sorted(model, key=model.get) if model[item] <= now + 2]
                assert timers.rung == [(item, model[item], pytest.approx(model.pop(item))) for item in due_items]
                timers.rung.clear()
        assert len(timers.heap) == len(model)


@in_event_loop
async def test_discarded_items_do_not_pile_up():
    timers = Timers()
    for number in range(10_000):
        timers.heap.add(number, 1e6)
        timers.heap.discard(number)
    assert len(timers.heap._heap) <= timer_heap.PASS_ITEMS + 2


@in_event_loop
async def test_items_within_the_slack_share_an_alarm():
    timers = Timers(slack=1.0)
    for item, due in ("a", 5.0), ("b", 5.5), ("c", 6.5):
        timers.heap.add(item, due)
    await timers.clock.advance(10)
    assert timers.rung == [("a", 5.0, 6.0), ("b", 5.5, 6.0), ("c", 6.5, 7.5)]


@in_event_loop
async def test_many_due_items_let_the_loop_run_in_between():
    timers = Timers()
    for number in range(1000):
        timers.heap.add(number, 0.0)
    await asyncio.sleep(0)
    assert len(timers.rung) == timer_heap.PASS_ITEMS
    await timers.settle()
    assert len(timers.rung) == 1000


@in_event_loop
async def test_item_that_raises_does_not_stop_the_others_but_closing_does():
    rung, errors = [], []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))

    def on_due(item, due):
        rung.append(item)
        heap.close() if item == "close" else {"fine": None}[item]

    heap = TimerHeap(ManualClock(9.0, None), on_due)
    for due, item in enumerate(["broken", "fine", "close", "late"]):
        heap.add(item, due)
    await until(lambda: heap.is_idle)
    heap.add("later", 0.0)
    assert heap.is_idle
    assert (rung, list(map(type, errors))) == (["broken", "fine", "close"], [KeyError])


@in_event_loop
async def test_background_loop_survives_an_exception_and_sleeps_until_it_is_woken(monkeypatch, caplog):
    monkeypatch.setattr(tasks, "FAILURE_SECONDS", 0.001)
    worker, wake, runs = tasks.Tasks(), asyncio.Event(), []

    def step():
        runs.append(len(runs))
        return math.inf / runs[-1]  # the first run divides by zero

    task = worker.repeat(step, wake=wake)
    await until(lambda: runs, [0, 1])
    assert "ZeroDivisionError" in caplog.text
    wake.set()
    await until(lambda: runs, [0, 1, 2])
    await worker.close()
    assert task.cancelled()


@in_event_loop
async def test_task_that_a_canceled_one_starts_does_not_outlive_the_worker():
    worker, begun = tasks.Tasks(), []

    async def commit():
        try:
            await asyncio.Event().wait()
        finally:
            begun.append(worker.start(asyncio.Event().wait()))  # like the fence for a commit with an unknown outcome

    worker.start(commit())
    await asyncio.sleep(0)
    await worker.close()
    assert [task.cancelled() for task in begun] == [True]
