"""The stored form of a schedule, and its status as programs see it. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

import msgspec

from quorate.app.core.records.slots import Timing
from quorate.app.jobs.record import Ended, JobPolicy, Record
from quorate.app.schedules.when import Cron, Every
from quorate.app.values.names import without_names
from quorate.app.workflows.journal.records import StartOptions, to_datetime

__all__ = ["SCHEDULES", "ScheduleStatus", "StoredSchedule", "Terms", "status_of"]

SCHEDULES: Final = "schedules"
"""The name of the internal component that stores and runs the schedules."""


class Terms(msgspec.Struct, frozen=True):
    """What was passed to ``Schedules.set()``. ``arguments`` is the encoded input for the workflow's ``start()``."""

    timing: Timing
    policy: JobPolicy
    options: StartOptions
    workflow: str
    arguments: bytes
    signature: bytes = b""
    """The encoded signature of ``start()`` in the version that has set the schedule; see ``values/signatures.py``.
    It is flagged as a secret, because it has the defaults of hidden fields."""


class StoredSchedule(msgspec.Struct, omit_defaults=True):
    """The stored state of one schedule."""

    name: str
    terms: Terms
    record: Record
    started: dict[str, str] = {}
    """The workflow of each active run, by the run's id. It differs from ``terms.workflow`` if ``set()`` has changed the
    target since the run started."""
    triggered_us: int = 0
    """The timestamp in the id of the last run that ``trigger()`` added, in microseconds since 1970."""


@dataclass(frozen=True)
class ScheduleStatus:
    """A schedule, as ``get`` and ``list`` return it.

    * ``name``, ``when``: as they were passed to ``set``.
    * ``target``, ``input``: the name of the workflow or task, and its input as plain data. ``input`` contains the real
      values of secrets, so ``repr()`` leaves it out.
    * ``paused``, ``next_due``: whether the schedule is paused, and its next due time (None while it is paused).
    * ``active``, ``waiting``: the ids of the runs in progress, and of the runs that are due but have not started.
    * ``history``: the last ten runs that have ended or were skipped, oldest first.
    """

    name: str
    when: Cron | Every
    target: str
    input: Any = field(repr=False)
    paused: bool
    next_due: datetime | None
    active: tuple[str, ...]
    waiting: tuple[str, ...]
    history: tuple[Ended, ...]


def status_of(stored: StoredSchedule) -> ScheduleStatus:
    """Convert a stored schedule to the status that programs see."""
    terms, record, timing, policy = stored.terms, stored.record, stored.terms.timing, stored.terms.policy
    options: dict[str, Any] = {"missed": policy.missed, "overlap": policy.overlap, "jitter": policy.jitter}
    options |= {"group": terms.options.group or None, "priority": terms.options.priority or 0}
    when = Cron(timing.cron, tz=timing.tz, **options) if timing.cron else Every(timing.seconds, **options)
    input = msgspec.msgpack.decode(without_names(terms.arguments))[0]
    return ScheduleStatus(
        stored.name, when, terms.workflow, input, record.paused,
        None if record.paused or record.next_due is None else to_datetime(record.next_due), tuple(stored.started),
        tuple(run.id for run in record.active + record.waiting if not run.begun), tuple(record.history),
    )  # fmt: skip
