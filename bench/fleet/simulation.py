"""The placement of a large fleet through a rolling deployment and the loss of a zone, without processes or sockets.

Every worker has a real ``Placer``, and all read one real ``Table``. They decide in rounds, and their writes apply at
once. Sharing the table would hide its cost, so the times are those of a few workers that have tables of their own.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import time
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from common.output import table as markdown_table
from quorate.app.core.records.slots import Declaration, Offer, SlotId, TaskOffer, claim_key
from quorate.app.placement import plan, table
from quorate.app.placement.plan import Decisions, Placer, encode_plans
from quorate.app.placement.table import WORKERS, Table, Worker
from quorate.app.tasks.roster import counters_of

SLOTS = {"Item": 1024, "Order": 64}
TASKS = [f"task{number}" for number in range(21)]
DECLARATIONS = {name: Declaration("sharded", slots) for name, slots in SLOTS.items()}
ZONES = 3
WAVES = 4
"""A deployment replaces a quarter of the workers at a time, as Kubernetes does by default."""
ROUND_SECONDS = 0.15
ROUNDS_MAX = 100
CHANGES_AT_ONCE = 23


class Simulation:
    def __init__(self) -> None:
        self.table = Table()
        self.longest_seconds, self.claims, self.watched_bytes = 0.0, 0, 0
        self._placers: dict[str, Placer] = {}
        self._held: dict[str, set[SlotId]] = {}
        self._log: list[tuple[bytes, bytes | None, int]] = []
        self._own_tables: dict[str, Table] = {}
        self._outlooks = Placer("", {}, ())._outlooks
        self._numbers = itertools.count()
        self._now = 0.0

    def start(self, count: int, version: str) -> None:
        offers = dict.fromkeys(SLOTS, Offer((version,)))
        offers |= dict.fromkeys(TASKS, Offer((version,), task=TaskOffer("default")))
        for position, number in enumerate(itertools.islice(self._numbers, count)):
            name = f"shop-{number:04d}"
            self._held[name] = set()
            self._placers[name] = Placer(name, DECLARATIONS, self._held[name])
            if position in (0, 1, count - 1):  # the oldest worker writes the plans
                self._own_tables[name] = Table()
            else:
                self._placers[name]._outlooks = self._outlooks
            self._announce(Worker(name, "", name, f"zone-{number % ZONES}", offers=offers))
        self._settle()

    def stop(self, names: Sequence[str]) -> None:
        for name in names:
            self._announce(msgspec.structs.replace(self.table.workers[name], leaving=True))
        self._settle()
        assert not any(self._held[name] for name in names), "a worker that leaves hands all its slots over"
        self._remove(names)

    def kill(self, names: Sequence[str]) -> None:
        self._remove(names)
        self._settle()

    def _remove(self, names: Sequence[str]) -> None:
        for name in names:
            del self._placers[name]
            self._own_tables.pop(name, None)
            for key in WORKERS + name, *itertools.starmap(claim_key, self._held.pop(name)):
                self._write(key, None)

    def _announce(self, worker: Worker) -> None:
        self._write(WORKERS + worker.name, msgspec.json.encode(worker))

    def _write(self, key: str, value: bytes | None) -> None:
        self._log.append((key.encode(), value, len(self._log) + 1))
        self.watched_bytes += len(key) + len(value or b"")
        self._catch_up(self.table)

    def _catch_up(self, copy: Table, count: int = 1) -> None:
        for key, value, revision in self._log[copy.revision : copy.revision + count]:
            if value is None:
                copy.delete(key)
            else:
                copy.put(key, value, None, revision, 1)
            copy.revision = revision

    @contextlib.contextmanager
    def _holding_loop(self) -> Iterator[None]:
        began = time.thread_time()
        yield
        self.longest_seconds = max(self.longest_seconds, time.thread_time() - began)

    def _decide_alone(self, placer: Placer, copy: Table) -> Decisions:
        """Decide as a process of its own would, and time the parts between which its event loop runs."""
        plan._rebalance.cache_clear()
        table._decode_plan.cache_clear()
        while copy.revision < self.table.revision:
            with self._holding_loop():
                self._catch_up(copy, CHANGES_AT_ONCE)
        with self._holding_loop():
            counters_of(copy)
        parts, has_more = placer.prepare(copy), True
        while has_more:
            with self._holding_loop():
                has_more = next(parts, "end") != "end"
        with self._holding_loop():
            decisions = placer.decide(copy, self._now)
            encode_plans(decisions.plans)
        return decisions

    def _take_turn(self, name: str) -> bool:
        """Let a worker decide and act. Return whether it has done anything, or waits to."""
        placer, copy = self._placers[name], self._own_tables.get(name)
        decisions = placer.decide(self.table, self._now) if copy is None else self._decide_alone(placer, copy)
        for key, value, _ in encode_plans(decisions.plans):
            self._write(key, value)
        for slot_id in decisions.releases:
            self._held[name].remove(slot_id)
            self._write(claim_key(*slot_id), None)
        for slot_id in itertools.chain(*decisions.claims):
            assert self.table.claim(*slot_id) is None, "a worker claims only free slots"
            self._held[name].add(slot_id)
            self._write(claim_key(*slot_id), name.encode())
            self.claims += 1
        return decisions != Decisions()

    def _settle(self) -> None:
        for _ in range(ROUNDS_MAX):
            self._now += ROUND_SECONDS
            if not sum(map(self._take_turn, self._placers)):
                break
        else:
            raise TimeoutError(f"the slots have not settled within {ROUNDS_MAX} rounds")
        for component, slots in SLOTS.items():
            owners = Counter(claim.worker for claim in self.table.claims[component].values())
            assert owners.total() == slots, "each slot has an owner"
            assert max(owners.values()) <= -(-slots // len(self.table.candidates(component))), "the shares are even"


def play(size: int) -> Iterator[tuple[str, Simulation]]:
    """Yield the name of each event, and the simulation with the figures of that event."""
    fleet = Simulation()

    def deploy() -> None:
        old, step = list(fleet.table.workers), -(-len(fleet.table.workers) // WAVES)
        for first in range(0, len(old), step):
            wave = old[first : first + step]
            fleet.start(len(wave), "new")
            fleet.stop(wave)

    def lose_zone() -> None:
        fleet.kill([worker.name for worker in fleet.table.workers.values() if worker.zone == "zone-0"])

    events = {
        "all start": lambda: fleet.start(size - 1, "old"),
        "one joins": lambda: fleet.start(1, "old"),
        "a rolling deployment, in four waves": deploy,
        "one of three zones is lost": lose_zone,
    }
    for title, event in events.items():
        fleet.longest_seconds, fleet.claims, fleet.watched_bytes = 0.0, 0, 0
        event()
        yield title, fleet


def report(size: int) -> None:
    gc.disable()  # a collection would visit the objects of all workers
    rows = [
        [title, f"{1e3 * fleet.longest_seconds:.1f}", f"{fleet.claims:,}", f"{fleet.watched_bytes / 1e3:,.0f}"]
        for title, fleet in play(size)
    ]
    head = [f"{size:,} simulated workers", "longest hold of a loop, ms", "slots claimed", "kB that each process reads"]
    print(markdown_table(head, rows), end="\n\n", flush=True)
