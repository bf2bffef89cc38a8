"""Finds the schedules that cannot start a run because an earlier run is stuck. The app's health check reports them.

If no run is stuck, nothing is read from the store.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from quorate.app.health.status import WorkCount
from quorate.app.schedules.records import SCHEDULES

__all__ = ["find_held_up"]

RUNS_MAX: Final = 1000
"""How many stuck runs of a workflow are read, oldest first."""
SCHEDULES_MAX: Final = 20
"""For each workflow, at most this many stuck runs have their schedule looked up."""
SCHEDULES_IN_MESSAGE_MAX: Final = 3
"""The message about a workflow names at most this many schedules."""


async def find_held_up(definitions: Mapping[str, Any], stuck: Mapping[str, WorkCount | str]) -> dict[str, str]:
    """Return a message for each workflow whose stuck runs keep schedules from starting new runs."""
    messages = {}
    for workflow, stuck_runs in stuck.items():
        if workflow not in definitions or isinstance(stuck_runs, str) or not stuck_runs.count:
            continue
        runs = definitions[workflow].cls.by_status.find("stuck", limit=RUNS_MAX)
        scheduled_run_ids, held_up = [id async for id, run in runs if run.parents and "@" in id], []
        for id in scheduled_run_ids[:SCHEDULES_MAX]:
            async for name, schedule in definitions[SCHEDULES].cls.by_name.find(id.rpartition("@")[0]):
                if id in schedule.started and schedule.terms.policy.overlap != "allow" and not schedule.record.paused:
                    held_up.append(f"the schedule {name!r} waits for the stuck run {id!r} of {workflow}")
        if held_up:
            more = ", and so do others" if len(held_up) > SCHEDULES_IN_MESSAGE_MAX else ""
            messages[workflow] = f"{', '.join(held_up[:SCHEDULES_IN_MESSAGE_MAX])}{more}; resume or end that run"
    return messages
