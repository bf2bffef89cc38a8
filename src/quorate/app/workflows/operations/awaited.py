"""Finds the runs of this worker that wait for a frozen or absent worker, for the app's health."""

from __future__ import annotations

from typing import Any

from quorate.app.health.status import AwaitedWorker
from quorate.app.workflows.attempts.engine import Engine

__all__ = ["find_awaited"]


def find_awaited(engine: Engine) -> dict[str, AwaitedWorker]:
    """Return the workers that have no session but are waited for, by the ids of their processes."""
    awaited = {process: AwaitedWorker(text, {}) for process, text in engine.absences.describe().items()}
    drivers: Any = engine.busy if awaited else ()
    for driver in drivers:
        for process in awaited.keys() & driver.awaited_processes():
            runs, name = awaited[process].runs, driver.run.program.name
            runs[name] = runs.get(name, 0) + 1
    return awaited
