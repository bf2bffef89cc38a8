"""Consumers that wait on a queue are served in order, at a cost per item that does not depend on their number."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator

import pytest

from quorate.recipes.consumer_line import FRONT
from quorate.recipes.work_queue import ACKNOWLEDGED, BEHIND_SECONDS, TURN_SECONDS, WorkQueue
from quorate.store import commands
from quorate.testing.flows import FlowRig

LINE = (b".quorate/queue/q/w/", b".quorate/queue/q/w0")


@pytest.fixture
def rig() -> Iterator[FlowRig]:
    with FlowRig() as rig:
        yield rig


def wait_in_line(rig, count, client=None, timeout=1000.0):
    """Start consumers one after the other, by default each on a client of its own, and return their tasks."""
    tasks = []
    for _ in range(count):
        own = client or rig.client()
        tasks.append(rig.spawn(WorkQueue(own, "q", 10.0).take(timeout), own))
        rig.settle()
    return tasks


def put(rig, count):
    producer = rig.client()
    rig.run(WorkQueue(producer, "q", 10.0).put([b"%d" % number for number in range(count)], 5.0), producer)


def race(rig):
    """Run all clients until they wait, in a random order."""
    choose = random.Random(1).randrange
    while rig.step(choose):
        pass


def received(tasks):
    return [int(task.value.value) for task in tasks]


@pytest.fixture
def cost(rig, monkeypatch):
    """Counts the requests of all clients, and the rows and events in the answers."""
    counts = Counter()
    backend = type(rig.client().backend)

    def count_calls(method):
        def counted(*arguments, **options):
            counts["requests"] += 1
            answer = yield from method(*arguments, **options)
            counts["rows"] += len(getattr(answer, "rows", ())) + len(getattr(answer, "events", ()))
            return answer

        return counted

    for name in ("write", "get", "range", "count", "events"):
        monkeypatch.setattr(backend, name, count_calls(getattr(backend, name)))
    return counts


@pytest.mark.parametrize("consumers", [15, 60])
def test_burst_of_items_has_a_constant_cost_per_item(rig, cost, consumers):
    """Each consumer keeps its item, so the claimed items at the front of the queue become more and more."""
    tasks = wait_in_line(rig, consumers)
    cost.clear()
    put(rig, consumers)
    race(rig)
    assert received(tasks) == list(range(consumers))
    assert cost["requests"] <= 14 * consumers
    assert cost["rows"] <= 130 * consumers


@pytest.mark.parametrize("consumers", [15, 60])
def test_single_item_has_a_constant_cost(rig, cost, consumers):
    tasks = wait_in_line(rig, consumers)
    rig.advance(2 * TURN_SECONDS)
    rig.settle()
    cost.clear()
    put(rig, 1)
    rig.settle()
    assert [task.done for task in tasks] == [True] + [False] * (consumers - 1)
    tasks += wait_in_line(rig, 1)
    assert cost["requests"] <= 22
    assert cost["rows"] <= 40


@pytest.mark.parametrize("consumers", [10, 40])
def test_backlog_has_a_constant_cost_per_item(rig, cost, consumers):
    """All consumers ask for the next item at the same time."""
    items = 3 * consumers
    put(rig, items)
    values = []

    def consume(queue):
        for _ in range(3):
            delivery = yield from queue.take(1000.0)
            values.append(int(delivery.value))
            yield from delivery.finish(ACKNOWLEDGED, 5.0)

    cost.clear()
    for client in [rig.client() for _ in range(consumers)]:
        rig.spawn(consume(WorkQueue(client, "q", 10.0)), client)
    race(rig)
    assert sorted(values) == list(range(items))
    assert cost["requests"] <= 11 * items


def test_consumers_keep_their_order_in_a_busy_cluster(rig):
    """Other writes put many revisions between the places in the line."""
    tasks = []
    for _ in range(3 * FRONT):
        tasks += wait_in_line(rig, 1)
        for _ in range(50):
            rig.apply(commands.put("other", b""))
    put(rig, len(tasks))
    rig.settle()
    assert received(tasks) == list(range(len(tasks)))


def test_line_moves_up_when_consumers_time_out(rig):
    impatient = wait_in_line(rig, 2 * FRONT, timeout=1.0)
    patient = wait_in_line(rig, 2 * FRONT)
    rig.drive(lambda: all(task.done for task in impatient))
    rig.settle()
    put(rig, len(patient))
    rig.settle()
    assert [task.value for task in impatient] == [None] * len(impatient)
    assert received(patient) == list(range(len(patient)))


@pytest.mark.parametrize("count", [1, FRONT - 1, FRONT, 3 * FRONT])
def test_paused_consumers_delay_a_burst_only_once(rig, count):
    paused = rig.client()
    sleepers = wait_in_line(rig, count, paused)
    tasks = wait_in_line(rig, 20)
    paused.stopped = True
    start = rig.now
    put(rig, count + 20)
    rig.drive(lambda: all(task.done for task in tasks))
    assert sorted(received(tasks)) == list(range(20))
    patience = TURN_SECONDS if count < FRONT else BEHIND_SECONDS
    assert rig.now - start <= patience + TURN_SECONDS * FRONT * (1 + count // FRONT)

    paused.stopped = False
    rig.drive(lambda: all(task.done for task in sleepers))
    assert sorted(received(sleepers)) == list(range(20, count + 20))
    assert rig.store.reader.count(*LINE) == 0


def test_consumer_behind_a_paused_one_takes_a_free_item_at_its_timeout(rig):
    paused = rig.client()
    wait_in_line(rig, FRONT, paused)
    (task,) = wait_in_line(rig, 1, timeout=1.0)
    paused.stopped = True
    put(rig, 1)
    rig.drive(lambda: task.done)
    assert received([task]) == [0]
