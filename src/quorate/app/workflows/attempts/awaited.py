"""Reports the frozen or absent workers for which this worker's runs wait, in the runs' status and in health."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from quorate.app.health.status import AwaitedWorker
from quorate.app.placement.absences import Absences
from quorate.app.placement.table import Table
from quorate.app.workflows.machine.decision import FindKeptAttempts
from quorate.app.workflows.machine.run import RunState

__all__ = ["explain_awaited_worker", "find_awaited_workers"]


def explain_awaited_worker(absences: Absences, table: Table, run: RunState, processes: list[str]) -> str:
    """Return why a run has to wait for one of these processes, or an empty string."""
    if reason := next(filter(None, map(absences.explain, processes)), ""):
        return reason
    if isinstance(run.awaits, FindKeptAttempts) and (holder := table.processes.get(run.awaits.holder[0])):
        return f"its former worker {holder.worker} has not said yet what it is still executing"
    return ""


def find_awaited_workers(absences: Absences, drivers: Iterable[Any]) -> dict[str, AwaitedWorker]:
    """Return the workers that have no session but are waited for, by the ids of their processes."""
    awaited = {process: AwaitedWorker(text, {}) for process, text in absences.describe().items()}
    for driver in drivers if awaited else ():
        for process in awaited.keys() & driver.awaited_processes():
            runs, name = awaited[process].runs, driver.run.program.name
            runs[name] = runs.get(name, 0) + 1
    return awaited
