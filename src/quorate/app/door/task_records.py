"""The record of a task as earlier releases stored it: that of a workflow's run, with some more fields."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from quorate.app.core.records.runs import RunRecord

__all__ = ["BACKLOG", "FirstAttempt", "OldTaskRecord"]

BACKLOG: Final = b"queue/"
"""The name prefix of the index rows by which waiting tasks were found."""


class FirstAttempt(msgspec.Struct, frozen=True, array_like=True):
    """Where and when a task of Django was first given out. It stands for the first item of the output ``attempts``.

    The state is "lost" if that attempt's worker has died. It is "void" if the attempt has stored its own item, or has
    never begun.
    """

    worker: str
    started: float
    state: Literal["current", "lost", "void"] = "current"


class OldTaskRecord(RunRecord, frozen=True, omit_defaults=True, kw_only=True, gc=False):
    """``stage`` and ``due`` were stored too. The step's entry was in the head even without an outcome, unless a row of
    the journal overrode it."""

    ticket: int = 0
    """Nonzero while the task had index rows. It ordered the tasks with the same ``due``."""
    lost_at: float = 0.0
    """When an attempt was last lost with its worker."""
    first_attempt: FirstAttempt | None = None
