"""Finds the parts of an app that more workers would not speed up: the relay, a dispatcher, or too few slots.

Such a part shows as a saturated worker beside others that have time. This is advice, and does not change the verdict on
the app's health, because working off a burst at full speed is normal.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from quorate.app.health.status import QueueLoad, Report
from quorate.app.placement.table import Table
from quorate.app.tasks.dispatch.roster import Roster
from quorate.app.tasks.intake.relay import RELAY

__all__ = ["Bottleneck", "find_bottlenecks"]

SATURATED: Final = 0.8
RELAXED: Final = 0.5
"""Thresholds for ``Report.utilization``."""
TASKS_MIN: Final = 100
"""Fewer tasks in front of a relay or a dispatcher may just be on their way."""
SLOTS_PER_WORKER: Final = 4


class Bottleneck(NamedTuple):
    """``kind`` is "relay", "dispatcher" or "slots". ``name`` is that of the queue or the component."""

    kind: str
    name: str
    text: str


def find_bottlenecks(table: Table, reports: Mapping[str, Report], queues: Sequence[QueueLoad]) -> list[Bottleneck]:
    """Return what limits an app although some of its workers have time."""
    loads = {name: report.utilization for name, report in reports.items() if report.utilization is not None}
    return [
        *_check_relay(table, loads, queues),
        *_check_dispatchers(table, loads, queues),
        *_check_slots(table, loads, reports),
    ]


def _hold_back(suspects: Collection[str], workers: Collection[str], loads: Mapping[str, float]) -> bool:
    """Return whether most of the suspects are saturated, while most of the other workers have time."""
    own = [loads.get(name, 0.0) for name in suspects]
    others = [loads[name] for name in workers if name in loads and name not in suspects]
    return bool(own and others) and statistics.median_low(own) >= SATURATED and statistics.median(others) < RELAXED


def _check_relay(table: Table, loads: Mapping[str, float], queues: Sequence[QueueLoad]) -> Iterator[Bottleneck]:
    claim, incoming = table.claim(RELAY, 0), sum(queue.total.counts["incoming"] for queue in queues)
    if claim is not None and incoming >= TASKS_MIN and _hold_back([claim.worker], table.workers, loads):
        text = (
            f"{incoming:,} enqueued tasks wait for the app's one relay, whose worker {claim.worker} is saturated: "
            "use start(), which needs no relay, or split the app"
        )
        yield Bottleneck("relay", "", text)


def _check_dispatchers(table: Table, loads: Mapping[str, float], queues: Sequence[QueueLoad]) -> Iterator[Bottleneck]:
    roster = Roster(table)
    for queue in queues:
        waiting = sum(load.counts["waiting"] for task, load in queue.tasks.items() if task not in queue.paused_tasks)
        if queue.is_paused or waiting < TASKS_MIN or queue.name not in roster.tasks:
            continue
        dispatcher = roster.dispatcher_of(queue.name).name
        executors = [worker.name for worker in roster.members if worker.queues is None or queue.name in worker.queues]
        if _hold_back([dispatcher], executors, loads):
            text = (
                f"{waiting:,} tasks wait for the one dispatcher of the queue {queue.name}, whose worker {dispatcher} "
                "is saturated: spread the tasks over more queues"
            )
            yield Bottleneck("dispatcher", queue.name, text)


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
