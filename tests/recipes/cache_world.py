"""Processes with a cache in simulated time, and a judge of its laws. A seed repeats a run.

The processes run the real flows and tables over a real store. They crash, pause and are cut off, their clocks drift,
and answers come late or never. Loads take time, and some fail. In some runs, watches report only the latest state of a
key, as on ZooKeeper and Consul, or the history is too short for them. The laws:

1. When an invalidation returns, no process returns a value whose load began before the call.
2. A process answers from memory only while its lease lasts. An invalidation waits for each process to confirm it, or
   for that one's lease to end. With ``wait=False``, it returns after its commit.
3. Concurrent misses share one load. An error is passed to all of them, and not kept. A canceled caller cancels no load.
4. Values never enter the cluster, and what invalidations leave in the store is bounded.
5. A cache slows no other write. Its counts are right.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from quorate.client.flow import Flow, Pause
from quorate.errors import QuorateError
from quorate.recipes import cache_state
from quorate.recipes.cache_state import LOADS_MAX, CacheState
from quorate.recipes.names import Name
from quorate.store import commands
from quorate.store.views import Limit
from quorate.testing.flows import FlowRig
from recipes.request_world import DRIFT, TIMEOUT, World, require
from recipes.storm import seeded

LEASE = 3.0
TTL = 60.0
KEYS = (1, 2, "three", b"four")
MAX_SIZE = 3


@dataclass(frozen=True)
class Value:
    key: Any
    began: int  # in the order of events
    began_at: float
    is_leased: bool


class Loader:
    """The loader of one get. Its loads are flows of their own, as tasks are."""

    def __init__(self, process: Process, seconds: float, fails: bool) -> None:
        self.process, self.seconds, self.fails = process, seconds, fails
        self.attempts = 0

    def caller(self) -> object:
        self.attempts += 1
        return self

    def start(self, load: Any, finish: Any) -> None:
        world = self.process.world
        value = Value(load.key, world.tick(), world.rig.now, self.process.state.entries.is_leased)
        self.attempts += 1
        self.process.loads += 1
        load.runner = value

        def run() -> Flow[None]:
            yield Pause(self.seconds)
            finish(load, *((None, OSError("no database")) if self.fails else (value, None)))

        self.process.client.spawn(run(), "a load")


class Process:
    def __init__(self, world: CacheWorld) -> None:
        self.world = world
        self.client = client = world.new_client()
        self.gets = self.loads = 0
        with mock.patch.object(cache_state, "new_token", return_value=b"%016x" % world.random.getrandbits(64)):
            self.state = CacheState(Name(client, "cache", "users"), self, MAX_SIZE, TTL, LEASE, self.now)
        if world.has_latest_state:
            events = client.backend.events

            def latest_events(*arguments: Any) -> Flow[Any]:
                page = yield from events(*arguments)
                latest = {event.name: event for event in page.events}
                world.seen["missed event"] += len(page.events) - len(latest)
                return replace(page, events=sorted(latest.values(), key=lambda event: event.revision))

            client.backend.events = latest_events

    def now(self) -> float:
        return self.client.rig.now * self.client.clock_rate


class CacheWorld(World):
    def __init__(self, rig: FlowRig, seed: int, drift: float) -> None:
        super().__init__(rig, seed, drift)
        self.has_latest_state = seed % 3 == 1
        self.invalidated = dict.fromkeys(KEYS, -1)  # the latest call of an invalidation that has returned
        rig.apply(commands.set_version(7))
        if seed % 3 == 2:
            rig.apply(commands.set_limits({Limit.HISTORY_EVENTS: 4}))

    def start(self) -> Process:
        self.processes.append(Process(self))
        return self.processes[-1]

    # Requests

    def get(self, process: Process, key: Any, seconds: float = 0.01, fails: bool = False) -> Flow[Any]:
        """Do what a cache's method does, and judge it."""
        state, loader, invalidated = process.state, Loader(process, seconds, fails), self.invalidated[key]
        process.gets += 1
        if (entry := state.entries.hit(key)) is not None:
            is_member = self.rig.store.reader.count(state.lease.member_prefix, state.lease.member_prefix + b"\xff")
            require((self.rig.now - entry.value.began_at) * process.client.clock_rate < TTL, 2, "a value is too old")
            self.seen["hit while cut off" if process.client.cut_off else "hit"] += 1
        else:
            is_member = True
            entry = yield from state.fetch(key, loader)
            if entry.error is not None:
                return entry.error
        value = entry.value
        require(value.key == key and value.began > invalidated, 1, f"{value} is stale")
        # A process without a lease cannot know of an invalidation during its load, and a get does not load forever.
        may_be_overtaken = not value.is_leased or loader.attempts >= LOADS_MAX
        require(value.began > self.invalidated[key] or may_be_overtaken, 1, f"{value} became stale in its load")
        require(is_member, 2, "a process without a lease answers from memory")
        self.seen["repeated load"] += loader.attempts > 1
        self.seen["load without a lease"] += not value.is_leased
        return value

    def invalidate(self, process: Process, keys: list[Any] | None, waits: bool = True) -> Flow[None]:
        called, began_at = self.tick(), self.rig.now
        encoded = None if keys is None else [cache_state.encode_key(key) for key in keys]
        yield from process.state.invalidations.invalidate(encoded, waits, None)
        if waits:
            self.invalidated |= {key: max(self.invalidated[key], called) for key in keys or KEYS}
            self.seen["wait for a lease" if self.rig.now - began_at > 1 else "invalidation"] += 1

    def _invalidate_in_storm(self, process: Process, keys: list[Any] | None, waits: bool, times: int) -> Flow[None]:
        with contextlib.suppress(QuorateError):
            for number in range(times):
                yield from self.invalidate(process, keys if number == 0 else [KEYS[0]], waits and number == 0)

    def request(self, process: Process) -> None:
        choices = self.random
        if choices.random() < 0.85:
            seconds = choices.choice((0.0, 0.01, 0.01, 0.5, 5.0))
            self.spawn(process, self.get(process, choices.choice(KEYS), seconds, choices.random() < 0.05))
        else:
            keys = None if choices.random() < 0.05 else choices.sample(KEYS, choices.choice((1, 1, 2)))
            times = choices.choice((1,) * 9 + (20,))  # enough to overwrite a slot
            self.spawn(process, self._invalidate_in_storm(process, keys, choices.random() < 0.8, times))

    def call(self, process: Process, flow: Flow[Any]) -> Any:
        return self.finish(self.spawn(process, flow))

    # The laws that need a healthy cluster

    def calm_down(self) -> None:
        self.heal_all()
        self.rig.apply(commands.set_limits({Limit.HISTORY_EVENTS: 1000}))
        while len(self.processes) < 3:
            self.start()
        self.wait(10 * LEASE)
        self.fill()
        for process in self.processes:
            entries = process.state.entries
            require(entries.is_leased, 2, "a healthy process has no lease")
            require(entries.hits + entries.misses == process.gets and len(entries) <= MAX_SIZE, 5, "wrong counts")
        rows, _ = self.rig.store.reader.range()
        require(len(rows) <= 16 + len(self.processes), 4, f"the store has {len(rows)} rows")
        require(all(len(row.value) <= 128 for row in rows), 4, "a row has more than keys and revisions")

    def fill(self) -> None:
        for process in self.processes * 2:
            self.call(process, self.get(process, KEYS[0]))

    def judge_shared_loads(self) -> None:
        process, key = self.processes[0], KEYS[0]
        self.call(process, self.invalidate(process, [key]))
        for fails in (True, False):
            loads = process.loads
            first, *others = [self.spawn(process, self.get(process, key, 1.0, fails)) for _ in range(4)]
            self.wait(0.5)
            first.cancel()
            outcomes = {self.finish(task) for task in others}
            require(process.loads == loads + 1 and len(outcomes) == 1, 3, f"misses have the outcomes {outcomes}")
            require(isinstance(outcomes.pop(), OSError) == fails, 3, "an error was kept, or not passed on")

    def judge_overwritten_slot(self) -> None:
        """Overwrite an invalidation while a process is paused, for less than its lease."""
        writer, reader, *_ = self.processes
        self.call(reader, self.get(reader, KEYS[1]))
        reader.client.stop()
        self.call(writer, self.invalidate(writer, [KEYS[0]], waits=False))  # the answer to the watch has only this one
        waiting = self.spawn(writer, self.invalidate(writer, [KEYS[1]]))
        for _ in range(17):
            self.call(writer, self.invalidate(writer, [KEYS[0]], waits=False))
        reader.client.go_on()
        self.finish(waiting)
        self.call(reader, self.get(reader, KEYS[1]))

    def judge_waits(self) -> None:
        writer, reader, *_ = self.processes
        self.fill()
        began_at = self.rig.now
        self.call(writer, self.invalidate(writer, [KEYS[0]]))
        require(self.rig.now - began_at < 0.1, 2, "an invalidation waits although all have confirmed it")
        self.fill()
        reader.client.stop() if self.random.random() < 0.5 else reader.client.cut()
        began_at = self.rig.now
        waiting = self.spawn(writer, self.invalidate(writer, [KEYS[0]]))
        self.call(writer, self.invalidate(writer, [KEYS[1]], waits=False))
        self.call(writer, writer.client.backend.write(commands.put("other", b""), TIMEOUT))
        require(self.rig.now - began_at < 0.1, 5, "a write waits for a cache")
        self.finish(waiting)
        require(LEASE / 2 < self.rig.now - began_at < LEASE + 0.1, 2, f"a wait of {self.rig.now - began_at:.2f} s")
        reader.client.go_on()
        loads = reader.loads
        self.call(reader, self.get(reader, KEYS[0]))
        require(reader.loads > loads, 2, "a process answers from memory after its lease")


def simulate(seed: int, steps: int = 3000, drift: float = DRIFT) -> Counter[str]:
    """Run one seed, and return the situations that have come up. Raises LawBroken."""
    with seeded(seed), FlowRig() as rig:
        world = CacheWorld(rig, seed, drift)
        try:
            world.storm(steps)
            world.calm_down()
            world.judge_shared_loads()
            world.judge_overwritten_slot()
            world.judge_waits()
        except AssertionError:
            if not rig.errors:  # a law that was broken inside a flow came first
                raise
    return +world.seen
