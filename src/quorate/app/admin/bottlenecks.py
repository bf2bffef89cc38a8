"""Finds the parts of an app that more workers would not speed up: the relay of an outbox, or too few slots.

Such a part shows as a saturated worker beside others that have time. This is advice, and does not change the verdict on
the app's health, because working off a burst at full speed is normal.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.health.status import QueueLoad, Report
from quorate.app.placement.table import Table
from quorate.app.tasks.counting.census import find_outboxes

__all__ = ["Bottleneck", "find_bottlenecks"]

SATURATED: Final = 0.8
RELAXED: Final = 0.5
"""Thresholds for ``Report.utilization``."""
TASKS_MIN: Final = 100
"""Fewer tasks in front of a relay may just be on their way."""
SLOTS_PER_WORKER: Final = 4


class Bottleneck(NamedTuple):
    """``kind`` is "relay" or "slots". ``name`` is that of the database or the component."""

    kind: str
    name: str
    text: str


def find_bottlenecks(table: Table, reports: Mapping[str, Report], queues: Sequence[QueueLoad]) -> list[Bottleneck]:
    """Return what limits an app although some of its workers have time."""
    loads = {name: report.utilization for name, report in reports.items() if report.utilization is not None}
    return [*_check_relays(table, loads, queues), *_check_slots(table, loads, reports)]


def _hold_back(suspects: Collection[str], workers: Collection[str], loads: Mapping[str, float]) -> bool:
    """Return whether most of the suspects are saturated, while most of the other workers have time."""
    own = [loads.get(name, 0.0) for name in suspects]
    others = [loads[name] for name in workers if name in loads and name not in suspects]
    return bool(own and others) and statistics.median_low(own) >= SATURATED and statistics.median(others) < RELAXED


def _check_relays(table: Table, loads: Mapping[str, float], queues: Sequence[QueueLoad]) -> Iterator[Bottleneck]:
    incoming = sum(queue.total.counts["incoming"] for queue in queues)
    for database in find_outboxes(table) if incoming >= TASKS_MIN else ():
        claim = table.claim(RELAY_PREFIX + database, 0)
        if claim is not None and _hold_back([claim.worker], table.workers, loads):
            text = (
                f"{incoming:,} tasks are incoming, and the one relay of the database {database} is on the saturated "
                f"worker {claim.worker}: use enqueue() for the tasks that need no transaction"
            )
            yield Bottleneck("relay", database, text)


def _check_slots(table: Table, loads: Mapping[str, float], reports: Mapping[str, Report]) -> Iterator[Bottleneck]:
    # Components often have the same owners, so blame only the one that each saturated worker serves most.
    busiest: set[str] = set()
    for name in [name for name, load in loads.items() if load >= SATURATED]:
        calls = Counter({component: recent.total for component, recent in reports[name].calls.items()})
        busiest.update(component for component, total in calls.most_common(1) if total)
    for component in sorted(busiest & table.declarations.keys()):
        declaration, candidates = table.declarations[component], table.shared_candidates(component).ranks
        owners = {claim.worker for claim in table.claims.get(component, {}).values()}
        has_too_few = declaration.kind == "sharded" and declaration.slots < len(candidates)
        if has_too_few and _hold_back(owners, candidates, loads):
            slots = SLOTS_PER_WORKER * len(candidates)
            text = (
                f"{component} has slots for only {len(owners)} of {len(candidates)} workers, and its owners are "
                f"saturated: stop the app, run `quorate app migrate APP --slots {component}={slots}`, and declare it "
                f"with slots={slots}"
            )
            yield Bottleneck("slots", component, text)
