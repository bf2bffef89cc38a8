"""Random writes, verdicts, holds and moves neither lose nor leak an item, even if the bounds are tiny."""

import asyncio
import contextlib
import random
from collections import Counter
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from app.support.event_loop import in_event_loop
from quorate import Overloaded, Rejected
from quorate.app.delivery import dispatcher, fair_queue, scheduler, work
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.store import Address, Due, Entry

POLICIES = fair_queue.QueuePolicy(3, 2, keeps_task=True), fair_queue.QueuePolicy(2, 1, is_retry=True)
IN_ATTEMPT = ("starting", "running")
RECEIVERS = [Address("Receiver", 0, bytes([number])) for number in range(7)]


class World(work.WorkKind):
    """A kind of work that is also its own store and clock. ``rows`` has the due time of each key's only entry."""

    entry_kinds, can_jump = ("message",), False

    def __init__(self, seed):
        self.random, self.time, self.is_faulty, self.is_replaced = random.Random(seed), 1000.0, True, seed % 2
        self.rows, self.alarms, self.busy, self.slots, self.errors = {}, {}, set(), {}, []
        table = SimpleNamespace(workers={}, declarations={}, claim=lambda *_: self.claim)
        self.tasks, self.watcher = Tasks(), Mock(table=table)
        self.tasks.loop.set_exception_handler(lambda _, context: self.errors.append(context))
        deadlines = SimpleNamespace(add=self.add_deadline, remove=self.alarms.pop)
        environment = Mock(tasks=self.tasks, deadlines=deadlines, runtime=Mock(clock=self))
        self.dispatcher = dispatcher.Dispatcher(environment, self.watcher, SimpleNamespace(requests=0, size=64))
        self.scheduler = self.dispatcher.scheduler
        self.scheduler.register(self)

    def now(self):
        return self.time

    def call_later(self, seconds, function):
        self.alarms[id := object()] = self.time + seconds, function
        return SimpleNamespace(cancel=lambda: self.alarms.pop(id, None))

    def add_deadline(self, at, function, item):
        self.alarms[item] = self.time + 2, lambda: function(item)

    async def due(self, slot_id, until):
        for key, due in list(self.rows.items()):
            if key[0] % 2 == slot_id[1]:
                await asyncio.sleep(0)
                yield Due(key, "message", b"", due)

    def label(self, name, receiver):
        return "work"

    def choose_queue(self, item, receiver, has_failed):
        return (POLICIES[has_failed], "Receiver", receiver) if receiver else (work.ROUTING, "Sender", None)

    async def attempt(self, item):
        due, receiver = self.rows.get(item.key), RECEIVERS[item.key[0] % len(RECEIVERS)]
        with self.alone(item.owned, item.key):
            await self.take_time()
        if due is None or (due > self.time and not item.is_urgent):
            return work.Done() if due is None else work.Later(due)
        if self.is_faulty and self.random.random() < 0.4:
            error, at = Overloaded("busy"), self.time + self.random.choice([0, 2, 200])
            verdicts = [work.Prevented(error), work.Prevented(error, self.claim), work.Failed("error", 1, at)]
            return self.random.choice([*verdicts, work.Absent(("Receiver", 0), "method", "no worker")])
        if item.queue.receiver != receiver:
            return work.Routed(receiver, False)
        if self.rows.get(item.key) == due and not item.owned.closing:
            del self.rows[item.key]
        return work.Done(self.random.random() < 0.2)

    async def take_time(self):
        for _ in range(self.random.choice([1, 1, 3, 20])):
            await asyncio.sleep(0)

    @contextlib.contextmanager
    def alone(self, *id):
        if id in self.busy:
            self.errors.append(f"{id} is attempted or held twice at once")
        self.busy.add(id)
        yield
        self.busy.discard(id)

    async def hold(self, owned, key):
        with contextlib.suppress(Rejected):
            async with self.dispatcher.hold((owned, key, "message", b""), self.random.choice([0, float("inf")])):
                with self.alone(owned, key):
                    await self.take_time()

    def move(self, slot):
        if slot in self.slots:
            self.slots[slot].closing = True
            self.scheduler.disown(self.slots[slot])
        state = SimpleNamespace(take=AsyncMock(), storage=SimpleNamespace(store=self))
        self.slots[slot], self.claim = Mock(slot_id=("Sender", slot), closing=False, state=state), Mock()
        self.scheduler.own(self.slots[slot])
        self.watcher.listen.call_args[0][0]()

    async def step(self, seconds):
        self.time += seconds
        for id in [id for id, (at, _) in self.alarms.items() if at <= self.time]:
            self.alarms.pop(id, (0, int))[1]()  # an earlier alarm may have canceled it
        await asyncio.sleep(0)
        items, fair_queues = list(self.scheduler.items.values()), self.dispatcher._fair_queues.values()
        queues = [queue for fair in fair_queues for queue in fair.queues.values()]
        assert (self.errors, [item for item in items if item.state == "stored"]) == ([], [])
        assert all(item.is_held == (item.state == "held") for item in items if item.state not in IN_ATTEMPT)
        assert {item for item in items if item.state == "scheduled"} == set(self.scheduler._scheduled._rows)
        queued = Counter((item, item.queue) for item in items if item.state == "queued")
        assert queued == Counter((item, queue) for queue in queues for item in queue.waiting)
        running = Counter(item.queue for item in items if item.state in IN_ATTEMPT)
        assert running == Counter({queue: queue.running for queue in queues})
        assert sum(fair.size for fair in fair_queues) == queued.total()
        assert sum(fair.running for fair in fair_queues) == running.total()
        assert sum(fair._blocked for fair in fair_queues) == sum(bool(queue.obstacle) for queue in queues)


@pytest.mark.parametrize("seed", range(4))
@in_event_loop
async def test_all_work_is_done_and_forgotten_after_random_faults(seed, monkeypatch):
    monkeypatch.setattr(scheduler, "SCHEDULED_MAX", 8)
    monkeypatch.setattr(fair_queue, "QUEUED_MAX", 8)
    monkeypatch.setattr(dispatcher, "FAILURE_SECONDS", 0)
    monkeypatch.setattr(dispatcher, "HOLD_POLL_SECONDS", 0)
    world = World(seed)
    world.move(0)
    world.move(1)
    for _ in range(1500):
        key, chance = bytes([world.random.randrange(60)]), world.random.random()
        if chance < 0.4 and (world.is_replaced or key not in world.rows):
            due = world.rows[key] = world.random.choice([0, 0, world.time + 3, world.time + 60, world.time + 300])
            world.scheduler.written(world.slots[key[0] % 2], key, [Entry("message", b"", b"", due)], True)
        elif chance > 0.995:
            world.move(key[0] % 2)
        elif chance > 0.9:
            world.tasks.start(world.hold(world.slots[key[0] % 2], key))
        await world.step(world.random.choice([0, 0, 0, 1]))
    world.is_faulty, world.claim = False, Mock()
    world.watcher.listen.call_args[0][0]()
    for _ in range(3000):
        world.dispatcher.report_stalls()
        await world.step(1)
    assert (world.rows, world.scheduler.items, world.dispatcher.is_idle) == ({}, {}, True)
    assert not any(fair.queues or fair.starting for fair in world.dispatcher._fair_queues.values())
