"""Judge the record of a run: check the operations of each workload, and the behavior of the cluster.

Only the events of the record are used, so a saved history can be judged again.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from quorate.testing.torture.record import RecordedOperation, operations
from quorate.testing.torture.workloads import WORKLOADS, Problem

__all__ = ["RECOVERY_SECONDS", "Report", "judge"]

RECOVERY_SECONDS: Final = 30.0
"""How soon after a fault an operation must succeed. Generous, because the machine may be busy."""


@dataclass
class Report:
    """The result of a run. True if there are no problems.

    ``quorate torture --json`` prints the fields with these names.
    """

    head: dict[str, Any]
    """Version, seed and options of the run."""
    seconds: float
    whole: bool
    """Whether the run was complete. The record of a run that was interrupted is judged too."""
    problems: list[Problem] = field(default_factory=list)
    loads: list[dict[str, Any]] = field(default_factory=list)
    """The counts of each workload."""
    faults: list[dict[str, Any]] = field(default_factory=list)
    """The figures of each kind of fault."""
    each: list[dict[str, Any]] = field(default_factory=list)
    """The figures of every single fault."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Faults that were left out, with the reason."""
    instead: dict[str, str] = field(default_factory=dict)
    """Faults that were caused in another way than usual, with the reason."""
    errors: dict[str, int] = field(default_factory=dict)
    """How often each type of error was raised."""
    leaders: int = 0
    terms: int = 0
    refused: int = 0
    """How many nodes refused to start on a damaged log."""
    converged: bool | None = None
    """Whether all nodes ended with the same data. None if they were not compared."""

    def __bool__(self) -> bool:
        return not self.problems

    def document(self) -> dict[str, Any]:
        """Return the report for JSON."""
        return {"passed": bool(self), **asdict(self)}


def judge(events: Sequence[dict[str, Any]]) -> Report:
    """Judge a record. This takes some seconds for 100,000 operations."""
    head = {name: value for name, value in events[0].items() if name not in ("t", "event")}
    is_complete = any(event["event"] == "phase" and event["name"] == "done" for event in events)
    report = Report(head, max(event["t"] for event in events), is_complete)
    history = list(operations(events))
    report.errors = dict(
        Counter(operation.error.partition(":")[0] for operation in history if operation.outcome != "ok")
    )
    for name in head.get("workloads", []):
        _check_workload(report, name, [operation for operation in history if operation.workload == name])
    _check_cluster(report, events)
    _check_alarms(report, events)
    _measure_faults(report, events, history)
    return report


def _check_workload(report: Report, name: str, history: list[RecordedOperation]) -> None:
    workload = WORKLOADS[name]
    problems = workload.check(history)
    if not report.whole:  # an interrupted run has not read its data back
        problems = [problem for problem in problems if "read back" not in problem.detail]
    report.problems += [Problem(f"{name}: {problem.rule}", problem.detail) for problem in problems]
    outcomes = Counter(operation.outcome for operation in history)
    report.loads.append(
        {
            "name": name,
            "claim": workload.claim,
            "operations": len(history),
            "ok": outcomes["ok"],
            "fail": outcomes["fail"],
            "unknown": outcomes["unknown"],
            "problems": len(problems),
        }
    )


def _check_cluster(report: Report, events: Sequence[dict[str, Any]]) -> None:
    """Check what the record says of the nodes: one leader in a term, equal data at the end, no unexpected errors."""
    leaders: dict[int, str] = {}
    for event in events:
        kind = event["event"]
        if kind == "odd":
            detail = f"{event['node'] or ''} {event['error']}".strip()
            report.problems.append(Problem(f"unexpected: {event['what']}", detail))
        elif kind == "refused":
            report.refused += 1
        elif kind == "instead":
            report.instead[event["kind"]] = event["reason"]
        elif kind == "skipped":
            report.skipped[event["kind"]] = event["reason"]
        elif kind == "office" and event["role"] == "leader":
            report.leaders += 1
            term, node = event["term"], event["node"]
            leader = leaders.setdefault(term, node)
            if leader != node:
                detail = f"{leader} and {node} were both leaders of term {term}"
                report.problems.append(Problem("one leader per term", detail))
        elif kind == "digests":
            checksums = {digest.get("sha256") or digest["error"] for digest in event["digests"].values()}
            report.converged = report.converged is not False and len(checksums) == 1
            if not report.converged:
                report.problems.append(Problem("convergence", f"in {event['of']}: {event['digests']}"))
    report.terms = max(leaders, default=0)
    report.skipped |= report.head.get("missing", {})


def _check_alarms(report: Report, events: Sequence[dict[str, Any]]) -> None:
    """Nodes may report lost entries during a rollback. No fault lets their histories differ."""
    healed_at = {event["number"]: event["t"] for event in events if event["event"] == "healed"}
    excused_until = -math.inf
    for event in events:
        if event["event"] == "fault" and event["kind"] == "rollback":
            excused_until = healed_at.get(event["number"], math.inf)
        elif event["event"] == "alarm" and (event["what"] == "differs" or event["asked"] > excused_until):
            detail = f"{event['node']} reported history.{event['what']} = {event['count']} after {event['t']:.1f} s"
            report.problems.append(Problem("no false alarm", detail))


def _measure_faults(report: Report, events: Sequence[dict[str, Any]], history: list[RecordedOperation]) -> None:
    """Measure each fault: its new leaders, the longest outage, and the time until the cluster worked again.

    An outage is a time without any acknowledgement. The cluster works again when an operation succeeds that began after
    the end of the fault.
    """
    succeeded = [operation for operation in history if operation.outcome == "ok"]
    writes = sorted((write.began, write.ended) for write in succeeded if write.kind != "read")
    acknowledged_at = sorted(ended for _, ended in writes)
    last_success = max((operation.ended for operation in succeeded), default=0.0)
    elected_at = [event["t"] for event in events if event["event"] == "office" and event["role"] == "leader"]
    faults = {event["number"]: event for event in events if event["event"] == "fault"}
    kinds: dict[str, dict[str, Any]] = {}
    for event in events:
        if event["event"] != "healed":
            continue
        fault = faults[event["number"]]
        begin, end = fault["t"], event["t"]
        outage = _longest_gap(acknowledged_at, begin, end)
        first = bisect.bisect_left(writes, (end, 0.0))
        recovery = min((ended - end for _, ended in writes[first : first + 200]), default=None)
        if (recovery is None and last_success > end + RECOVERY_SECONDS) or (recovery or 0.0) > RECOVERY_SECONDS:
            report.problems.append(
                Problem("recovery", f"nothing was acknowledged for {RECOVERY_SECONDS:g} s after {fault}")
            )
        report.each.append(
            {
                "number": event["number"],
                "kind": event["kind"],
                "node": fault["node"],
                "begin": begin,
                "end": end,
                "outage": outage,
                "recovery": recovery,
            }
        )
        row = kinds.setdefault(
            event["kind"], {"kind": event["kind"], "times": 0, "elections": 0, "outages": [], "recoveries": []}
        )
        row["times"] += 1
        row["elections"] += bisect.bisect(elected_at, end) - bisect.bisect(elected_at, begin)
        row["outages"].append(outage)
        if recovery is not None:
            row["recoveries"].append(recovery)
    for row in kinds.values():
        outages, recoveries = sorted(row.pop("outages")), sorted(row.pop("recoveries"))
        report.faults.append(
            {
                **row,
                "outage_median": outages[len(outages) // 2],
                "outage_longest": outages[-1],
                "recovery_median": recoveries[len(recoveries) // 2] if recoveries else None,
                "recovery_longest": recoveries[-1] if recoveries else None,
            }
        )


def _longest_gap(times: list[float], begin: float, end: float) -> float:
    """Return the longest time between two of the sorted ``times`` that overlaps the time from begin to end."""
    first, last = bisect.bisect_left(times, begin), bisect.bisect_right(times, end)
    around = times[max(first - 1, 0) : last + 1]
    return max((later - earlier for earlier, later in itertools.pairwise(around)), default=0.0)
