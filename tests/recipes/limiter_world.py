"""Processes with a rate limiter in simulated time, and a judge of its laws. A seed repeats a run.

The processes run the real flows and tables over a real store. They crash, pause and are cut off, their clocks drift,
and answers come late or never. Leaders change, each with a clock of its own. Some runs change the figures. The laws:

1. In any t seconds, all processes together admit at most burst + rate * t.
2. Only a key near its limit is refused. Processes hold at most a quarter of the burst. A steady caller gets its whole
   rate, and one process alone the whole burst.
3. Most hits are decided in the process. A small limit is exact, at one commit for each allowed hit. Refused hits cost
   none. A reset reaches all processes within a second.
4. Without a majority, a process spends what it holds, and then follows ``when_cut_off``. Only its first hits wait.
5. A full bucket takes no room in the store.
"""

from __future__ import annotations

import contextlib
import struct
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from quorate.client.flow import Flow
from quorate.errors import NoQuorum, QuorateError
from quorate.recipes.names import Name
from quorate.recipes.refills import Figures, Refills
from quorate.store import commands
from quorate.store._store import KeyDeadlines
from quorate.testing.flows import FlowRig
from recipes.request_world import DRIFT, FAULTS, TIMEOUT, World, require
from recipes.storm import seeded

FIGURES = [Figures(100, 1, 200), Figures(20, 1, 20), Figures(5, 60, 5), Figures(600, 60, 300), Figures(500, 1, 64)]
KEYS = ("anna", "ben")
LEADER_DRIFT = 0.01
NEAR = 3 / 8
"""A key is near its limit below this part of its burst: a quarter may be held, and an eighth gathers under a flood."""
TAKE = 18
REST_SECONDS = 450.0
"""Time enough for the longest holding to expire, and for its bucket to fill."""


class Leader:
    """Stamps takes and expires keys, by a clock that no other leader shares."""

    def __init__(self, world: LimiterWorld, former: Leader | None) -> None:
        self.rig = world.rig
        self.number = world.tick() + 1
        self.clock_rate = 1 + world.random.choice((-LEADER_DRIFT, 0.0, LEADER_DRIFT))
        self.offset = world.random.uniform(0, 10**6)
        self.deadlines = KeyDeadlines(self.rig.store)
        if former is not None and world.random.random() < 0.8:  # otherwise the ages are lost with their members
            self.deadlines.adopt(former.deadlines.ages(former.now_us() // 1000), self.now_us() // 1000 + 1)
        self.note_writes()

    def now_us(self) -> int:
        return int((self.offset + self.rig.now * self.clock_rate) * 1e6)

    def note_writes(self) -> None:
        while self.deadlines.update(self.now_us() // 1000 + 1):
            pass

    def stamp(self, take: bytes) -> bytes:
        return self.deadlines.stamp(take, self.number, self.now_us())


@dataclass
class Windows:
    """The windows of law 1 for one key. Each begins with a hit, and has the hits that began and ended in it."""

    rate: float
    burst: int
    # When it began in the order of events, and its tokens plus what the rate allowed before it.
    sums: list[list[float]] = field(default_factory=list)
    open_hits: set[int] = field(default_factory=set)

    def begin(self, tick: int, now: float) -> None:
        # Windows that began before every open hit get the same hits from now on, so only the fullest one matters.
        first_open = min(self.open_hits, default=tick)
        closed = [window for window in self.sums if window[0] < first_open]
        self.sums[: len(closed)] = [max(closed, key=lambda window: window[1])] if closed else []
        self.sums.append([tick, self.rate * now])
        self.open_hits.add(tick)

    def end(self, tick: int, now: float, cost: int) -> None:
        self.open_hits.discard(tick)
        for window in self.sums:
            window[1] += cost * (window[0] <= tick)
        excess = self.used(now) - self.burst
        require(excess < 1e-6, 1, f"{excess:.3f} tokens too many were admitted at {now:.3f}")

    def used(self, now: float) -> float:
        """Return how many tokens a perfect bucket lacks."""
        return max([0.0, *(total - self.rate * now for _, total in self.sums)])


def reset_keys(take: bytes) -> list[str]:
    """Return the keys that a take resets."""
    keys, offset = [], 24 + 32 + 24
    offset += 2 + struct.unpack_from("<H", take, offset)[0] + 2
    while offset < len(take):
        resets, length = struct.unpack_from("<BH", take, offset + 52)
        offset += 55 + length
        if resets:
            keys.append(take[offset - length : offset].decode())
        offset += 2 + 8 * struct.unpack_from("<H", take, offset)[0]
    return keys


class Process:
    def __init__(self, world: LimiterWorld, figures: Figures) -> None:
        self.client = client = world.new_client()
        self.figures = figures
        self.refills = Refills(Name(client, "limiter", "api"), figures, TIMEOUT, self.now)

    def now(self) -> float:
        return self.client.rig.now * self.client.clock_rate


class LimiterWorld(World):
    faults = (*FAULTS, "election")

    def __init__(self, rig: FlowRig, seed: int, drift: float) -> None:
        super().__init__(rig, seed, drift)
        self.figures = [FIGURES[seed % len(FIGURES)]]
        if self.random.random() < 0.25:  # a deployment that changes the figures, and never ends
            self.figures.append(self.random.choice(FIGURES))
        self.burst = max(figures.burst for figures in self.figures)
        rate = max(figures.rate / figures.per for figures in self.figures) * (1 + LEADER_DRIFT)
        self.windows = {key: Windows(rate, self.burst) for key in KEYS}
        self.all_processes: list[Process] = []
        self.takes = 0
        self._apply = rig.apply
        rig.apply(commands.set_version(7))
        rig.apply = self._append
        self.leader = Leader(self, None)

    def start(self, figures: Figures | None = None) -> Process:
        self.processes.append(Process(self, figures or self.random.choice(self.figures)))
        self.all_processes.append(self.processes[-1])
        return self.processes[-1]

    # The cluster

    def _append(self, command: bytes) -> Any:
        if command[1] == TAKE:
            self.takes += 1
            command = self.leader.stamp(command)
            for key in reset_keys(command):
                self.windows[key].sums.clear()
        result = self._apply(command)
        self.leader.note_writes()
        return result

    def pass_time(self, most: float) -> None:
        super().pass_time(most)
        while cohorts := self.leader.deadlines.due(self.leader.now_us() // 1000):
            self._append(commands.expire_keys(cohorts))

    def cause_fault(self, fault: str) -> None:
        if fault == "election":
            self.leader = Leader(self, self.leader)
            self.seen["election"] += 1
        else:
            super().cause_fault(fault)

    # Requests

    def hit(self, process: Process, key: str, cost: int = 1, when_cut_off: Any = "raise") -> Flow[Any]:
        """Do what a limiter's method does, and judge it."""
        tick, windows, admitted = self.tick(), self.windows[key], 0
        windows.begin(tick, self.rig.now)
        try:
            verdict = process.refills.buckets.hit(key, cost)
            self.seen["waiting hit" if verdict is None else "local hit" if verdict else "local refusal"] += 1
            if verdict is None:
                verdict = yield from process.refills.hit(key, cost, when_cut_off)
            elif verdict and process.client.cut_off:
                self.seen["hit while cut off"] += 1
            admitted = cost if verdict and when_cut_off != "allow" else 0
            return verdict
        finally:
            if not process.client.dead:
                windows.end(tick, self.rig.now, admitted)

    def _hits(self, process: Process, key: str, count: int, cost: int) -> Flow[None]:
        with contextlib.suppress(NoQuorum):
            for _ in range(count):
                yield from self.hit(process, key, cost, self.random.choice(("raise", "deny")))

    def _reset(self, process: Process, key: str) -> Flow[None]:
        with contextlib.suppress(QuorateError):
            yield from process.refills.reset(key, TIMEOUT)

    def request(self, process: Process) -> None:
        key, burst = self.random.choice(KEYS), process.figures.burst
        if self.random.random() < 0.003:
            self.spawn(process, self._reset(process, key))
        else:
            # One key is mostly below its limit, so that tokens are held beside a full bucket.
            count = self.random.choice((1, 1, 3, 10) if key == "anna" else (1,) * 60 + (2,) * 10 + (2 * burst,))
            self.spawn(process, self._hits(process, key, count, self.random.choice((1, 1, 1, 3, burst // 5))))

    def call(self, process: Process, key: str = "anna", cost: int = 1, when_cut_off: Any = "raise") -> Any:
        return self.finish(self.spawn(process, self.hit(process, key, cost, when_cut_off)))

    def judge_state(self) -> None:
        for key in KEYS:
            held = sum(process.refills.buckets.held(key) for process in self.processes)
            require(held <= self.burst / 4, 2, f"the processes hold {held} of {self.burst} tokens")

    def ambush(self) -> None:
        """Let processes sit on their tokens while the bucket fills. Then one empties it, and they spend theirs."""
        self.heal_all()
        while len(self.processes) < 3:
            self.start()
        self.wait(self.random.choice((5.0, 30.0)))
        first, *holders = self.random.sample(self.processes, len(self.processes))
        for process in holders:
            for _ in range(process.figures.burst // 8):
                self.call(process, when_cut_off="deny")
            self.wait(0.001)
            self.random.choice((process.client.cut, process.client.stop, lambda: None))()
        if self.random.random() < 0.3:
            self.cause_fault("election")
        self.wait(self.random.choice((1.0, 2.5, 3.1, 6.0, 7.0, 12.0)))
        while self.call(first, when_cut_off="deny"):
            pass
        for process in holders:
            process.client.go_on()
            for _ in range(held := process.refills.buckets.held("anna")):
                self.call(process, when_cut_off="deny")
            self.seen["tokens beside an emptied bucket"] += bool(held)

    # The laws that need a healthy cluster

    def rest(self) -> None:
        self.heal_all()
        self.wait(REST_SECONDS)
        rows, _ = self.rig.store.reader.range()
        require(not rows, 5, f"full buckets have the rows {rows}")

    def calm_down(self) -> None:
        """End the faults and the deployment. Only clocks that agree tell exactly when a token is due."""
        self.rest()
        for process in self.processes:
            process.client.crash()
        self.processes, self.drift, figures = [], 0.0, self.figures[0]
        self.leader = Leader(self, self.leader)
        self.leader.clock_rate = 1.0
        self.rate, self.burst = figures.rate / figures.per, figures.burst
        self.windows = {key: Windows(self.rate, self.burst) for key in KEYS}
        for _ in range(self.random.choice((2, 3, 8))):
            self.start(figures)

    def judge_whole_burst(self) -> None:
        process, takes = self.random.choice(self.processes), self.takes
        require(all(self.call(process) for _ in range(self.burst)), 2, "one process does not get the whole burst")
        require(self.burst >= 20 or self.takes - takes == self.burst, 3, "an allowed hit is not one commit")
        while self.call(process):
            pass
        self.wait(0.0)
        takes = self.takes
        refusals = [self.call(process) for _ in range(200)]
        require(self.takes - takes <= sum(map(bool, refusals)), 3, "refused hits cost commits")
        if not (verdict := self.call(process)):
            self.wait(verdict.retry_after + 1e-6)
            require(self.call(process), 2, f"a hit is refused after its retry_after, {verdict.retry_after}")

    def judge_reset(self) -> None:
        for process in self.processes:
            while self.call(process, cost=self.burst // 2):
                pass
        self.finish(self.spawn(self.processes[0], self.processes[0].refills.reset("anna", TIMEOUT)))
        self.wait(0.01)
        require(self.call(self.processes[-1], cost=self.burst // 2), 3, "a reset has not reached a process")

    def judge_traffic(self, load: float, hits: int) -> None:
        """Spread steady hits over the processes, at `load` times the rate."""
        began, allowed, waited = self.rig.now, 0, self.seen["waiting hit"]
        weights = [self.random.choice((1, 1, 20)) for _ in self.processes]
        for number in range(hits):
            self.wait(max(began + number / (load * self.rate) - self.rig.now, 0.0))
            if self.call(self.random.choices(self.processes, weights)[0]):
                allowed += 1
                continue
            left = self.burst - self.windows["anna"].used(self.rig.now)
            require(load > 1, 2, f"hit {number} of a steady caller is refused")
            require(left < 1.5 + (NEAR * self.burst if self.burst >= 20 else 0), 2, f"refused with {left:.1f} tokens")
            self.seen["refusal near the limit"] += 1
        due = min(hits, self.rate * (self.rig.now - began) + (1 - NEAR) * self.burst - 2)
        require(allowed >= due, 2, f"{allowed} hits were allowed, and {due:.1f} were due")
        waited = self.seen["waiting hit"] - waited
        require(self.burst < 20 * len(self.processes) or waited < hits / 2, 3, f"{waited} of {hits} hits have waited")

    def judge_outage(self) -> None:
        process, policy = self.processes[0], self.random.choice(("raise", "deny", "allow"))
        for _ in range(min(self.burst // 2, 10)):
            self.call(process)
        self.wait(0.001)
        process.client.cut()
        held, began = process.refills.buckets.held("anna"), self.rig.now
        require(held or self.burst < 20, 3, "a busy key has no tokens in advance")
        require(all(self.call(process) for _ in range(held)) and self.rig.now == began, 4, "held tokens are not spent")
        for longest in (TIMEOUT + 0.01, 0.01, 0.0, 0.0):
            began = self.rig.now
            try:
                outcome = "allow" if self.call(process, "ben", 1, policy) else "deny"
            except NoQuorum:
                outcome = "raise"
            require(outcome == policy, 4, f"when_cut_off={policy!r} has the outcome {outcome!r}")
            require(self.rig.now - began <= longest, 4, f"a hit has waited for {self.rig.now - began:.3f} s")
        process.client.heal()
        self.wait(0.5)
        require(self.call(process, "ben"), 4, "the process has not noticed the end of the outage")


def simulate(seed: int, steps: int = 2500, drift: float = DRIFT) -> Counter[str]:
    """Run one seed, and return the situations that have come up. Raises LawBroken."""
    with seeded(seed), FlowRig() as rig:
        world = LimiterWorld(rig, seed, drift)
        try:
            world.storm(steps)
            for _ in range(3):
                world.ambush()
            world.calm_down()
            world.judge_whole_burst()
            world.judge_reset()
            for load in (1.0, world.random.choice((1.3, 4.0))):
                world.rest()
                world.judge_traffic(load, min(3 * world.burst, 500) + 30)
            world.rest()
            world.judge_outage()
        except AssertionError:
            if not rig.errors:  # a law that was broken inside a flow came first
                raise
        finally:
            for process in world.all_processes:
                process.refills.begin()  # or the end of the interpreter would try to return its tokens
    return world.seen
