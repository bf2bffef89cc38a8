"""The entry point of a run's state machine: :func:`step` applies one event, and returns what to do."""

from __future__ import annotations

from typing import Final

from quorate.app.workflows.journal.commit import WantedRows
from quorate.app.workflows.machine import happenings, requests  # noqa: F401  # importing them fills DECISIONS
from quorate.app.workflows.machine.advancing import waits_of
from quorate.app.workflows.machine.decision import Decision, Holdings
from quorate.app.workflows.machine.events import RunEvent
from quorate.app.workflows.machine.run import ACTIVE, DECISIONS, RunState

__all__ = ["holdings_of", "step", "wanted_rows"]

PARENTS_PER_READ: Final = 100
"""An ended run sends its outcome to the parent runs that wait for it. This many parents are read at a time."""
_ACTIVE_PHASES: Final = frozenset(ACTIVE)


def step(run: RunState, event: RunEvent, now: float) -> Decision:
    """Apply an event to a run at the time ``now``. A refused request raises its error, and changes nothing."""
    run.now, run.commit, run.actions = now, None, []
    DECISIONS[type(event)][run.phase](run, event)
    return Decision(run.commit, run.actions, holdings_of(run))


def holdings_of(run: RunState) -> Holdings:
    """Return the resources that the run needs in its worker. The same object is returned until they change."""
    is_active = run.awaits is not None or run.phase in _ACTIVE_PHASES
    is_busy = is_active and (run.awaits is not None or run.phase != "resting")
    holdings = run.holdings
    if (
        holdings is None
        or (holdings.is_active != is_active or holdings.is_busy != is_busy or holdings.alarm != run.alarm)
        or (holdings.permits is not run.permits or holdings.failing_steps is not run.failing_steps)
    ):
        holdings = run.holdings = Holdings(is_active, is_busy, run.alarm, run.permits, run.failing_steps)
    return holdings


def wanted_rows(run: RunState) -> WantedRows | None:
    """Return the rows that must be read for the next ``Turn`` or ``Remind`` event, if any."""
    record, replay = run.record, run.replay
    if record.ended is not None:
        return WantedRows(parents=PARENTS_PER_READ, outcome=True) if record.parents else None
    if replay is None or run.phase == "closing":
        return None
    if replay.ending is not None and replay.ending.is_restart:
        return WantedRows(children_bytes=max(run.value_max - replay.ending.size, 0))
    if replay.ending is not None:
        return WantedRows(parents=1) if record.parents and record.first_parent is None else None
    return waits_of(run).wanted_rows(record) if replay.waits else None
