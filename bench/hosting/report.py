"""The tables of the part `events`."""

from __future__ import annotations

import math
from typing import NamedTuple

from common.output import table
from hosting.log import Log
from hosting.scenario import PATIENCE_SECONDS, Summary

DETAILS = (
    "event", "system", "accepted", "repeated", "most attempts", "last repeat, s", "done twice", "not done", "left open",
    "wait: median / ninth decile / longest, s", "restarts", "load",
)  # fmt: skip
LEGEND = f"""\
Each scenario is played once, beside others whose starts can delay its tasks. So the counts say more than the times.

- *Accepted* tasks are those whose enqueue returned. One thread sends them, and does not repeat an enqueue that fails.
- A *repeated* task began more than once. The *last repeat* counts from the start of the event.
- A task is *not done* if it was accepted, and had not ended {PATIENCE_SECONDS:g} s after the event.
- *Left open* is the system's own count of tasks that had not ended by then. It may still run or repeat them.
- A *wait* lasts from the call of enqueue to the first line of a short task, without the time for which the database
  was away. If the enqueue fails although the database is back, the wait lasts until a later task begins.
- *Restarts* counts the workers that exited, and were replaced within a second.
- The *load* is that of the whole machine, in the minute before the last task was sent."""


class Result(NamedTuple):
    event: str
    system: str
    summary: Summary
    log: Log


def print_tables(results: list[Result]) -> None:
    systems = {result.system: result.summary for result in results}
    overview = {result.event: [result.event] for result in results}
    for result in results:
        overview[result.event].append(_brief(result.log))
    setups = [[name, summary.database, summary.settings] for name, summary in systems.items()]
    print(
        table(["tasks repeated / not done; longest wait", *systems], list(overview.values())),
        table(DETAILS, [_details(result) for result in results]),
        LEGEND,
        table(["system", "database", "settings; all others are the defaults"], setups),
        sep="\n\n",
    )


def _brief(log: Log) -> str:
    return f"{len(log.repeated('begun'))} / {len(log.lost())}; {max(log.waits(), default=math.inf):.1f} s"


def _details(result: Result) -> list[str]:
    log, summary = result.log, result.summary
    repeated, waits = log.repeated("begun"), log.waits()
    return [
        result.event,
        result.system,
        str(len(log.select("accepted"))),
        str(len(repeated)),
        str(max(repeated.values(), default=1)),
        f"{log.seconds_to_last_repeat():.1f}" if repeated else "–",
        str(len(log.repeated("done"))),
        str(len(log.lost())),
        "no answer" if summary.open_tasks is None else str(summary.open_tasks),
        " / ".join(f"{waits[round(share * (len(waits) - 1))]:.3f}" for share in (0.5, 0.9, 1)) if waits else "–",
        str(summary.restarts),
        f"{summary.load:.1f}",
    ]
