"""Decides when jobs are due and which runs to start. Pure: the time is an argument.

A record contains everything that the cluster stores about one job. :func:`advance` brings it up to date.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta, timezone
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias, final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSim, CronSimError

from quorate.errors import ConfigError, InvalidArgument
from quorate.ring import hash64

__all__ = [
    "Active",
    "Cron",
    "Ended",
    "Every",
    "Failure",
    "Missed",
    "Outcome",
    "Overlap",
    "Policy",
    "Record",
    "Schedule",
    "advance",
]

Missed: TypeAlias = Literal["once", "all", "skip"]
Overlap: TypeAlias = Literal["skip", "queue", "allow"]
Outcome: TypeAlias = Literal["done", "failed", "interrupted", "skipped"]

HISTORY_MAX: Final = 100
WAITING_MAX: Final = 1000
DUE_MAX: Final = 1000
"""Highest number of due times that one step handles. The next step handles the rest."""
LATE_SECONDS: Final = 10.0
"""A due time counts as missed if no worker handled it for this long."""
BACKOFF_SECONDS_MAX: Final = 60.0
STOPPED: Final = "its worker stopped"
"""The error of an interrupted run."""


class Schedule(Protocol):
    """Due times in seconds since 1970."""

    def after(self, time: float) -> Iterator[float]:
        """Yield the due times after a moment, in order."""

    def latest(self, time: float) -> float | None:
        """Return the last due time up to and including a moment, or None."""


@final
class Every:
    """A fixed interval, counted from 1970, so that all workers agree on the due times.

    >>> list(zip(range(2), Every(10).after(25)))
    [(0, 30.0), (1, 40.0)]
    """

    def __init__(self, seconds: float) -> None:
        if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not 0.01 <= seconds <= 1e9:
            raise ConfigError(f"invalid interval {seconds!r}: expected a number of seconds from 0.01 on")
        self.seconds: Final = float(seconds)

    def after(self, time: float) -> Iterator[float]:
        """See :class:`Schedule`."""
        number = math.floor(time / self.seconds)
        while True:
            number += 1
            if number * self.seconds > time:
                yield number * self.seconds

    def latest(self, time: float) -> float:
        """See :class:`Schedule`."""
        return math.floor(time / self.seconds) * self.seconds

    def __repr__(self) -> str:
        return f"every {self.seconds:g} s"


@final
class Cron:
    """A cron expression in a time zone. When the clocks change, it follows Debian's cron.

    >>> next(Cron("0 3 * * *", "Europe/Berlin").after(0)) / 3600  # 3 o'clock there was 2 o'clock UTC
    2.0
    """

    def __init__(self, expression: str, tz: str) -> None:
        try:
            self._zone = ZoneInfo(tz)
        except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
            raise ConfigError(
                f"unknown time zone {tz!r}: write a name such as 'Europe/Berlin', and install the package tzdata if "
                "the system has no time zones"
            ) from None
        try:
            CronSim(expression, datetime(2000, 1, 1, tzinfo=timezone.utc))
        except (CronSimError, AttributeError, TypeError) as error:
            raise ConfigError(
                f"invalid cron expression {expression!r}: {error or 'expected minute, hour, day, month, weekday'}; for "
                "example '0 3 * * *' is every day at 3"
            ) from None
        self.expression: Final = expression
        self.tz: Final = tz

    def _from(self, time: float, reverse: bool = False) -> Iterator[float]:
        start = datetime.fromtimestamp(time, self._zone)
        for moment in CronSim(self.expression, start, reverse):
            yield moment.timestamp()

    def after(self, time: float) -> Iterator[float]:
        """See :class:`Schedule`."""
        return (due for due in self._from(time) if due > time)

    def latest(self, time: float) -> float | None:
        """See :class:`Schedule`."""
        return next((due for due in self._from(time + 60, reverse=True) if due <= time), None)

    def __repr__(self) -> str:
        return f"cron {self.expression!r} in {self.tz}"


class Policy(msgspec.Struct, frozen=True):
    """What to do with runs that cannot start in time, or that fail."""

    missed: Missed = "once"
    overlap: Overlap = "skip"
    retry: int = 3
    jitter: float = 0.0


class Active(msgspec.Struct):
    """A run that has begun, or that begins at ``starts``. ``error`` is that of the attempt before, which ended at
    ``failed_at``."""

    id: str
    due: float
    starts: float
    attempt: int = 1
    begun: bool = False
    error: str = ""
    failed_at: float = 0.0

    @property
    def attempts(self) -> int:
        """How many attempts have begun."""
        return self.attempt if self.begun else self.attempt - 1


class Ended(msgspec.Struct, frozen=True):
    """A run that has ended. ``error`` says why it failed or was skipped; ``ended`` is in seconds since 1970."""

    id: str
    due: float
    outcome: Outcome
    attempts: int
    ended: float
    error: str = ""


class Failure(NamedTuple):
    """The last failed attempt of a run. ``retry_at`` is None if its next attempt is running, or if there is none."""

    run: str
    error: str
    attempts: int
    failed_at: float
    retry_at: float | None = None


class Record(msgspec.Struct):
    """The stored state of one job. All due times up to ``after`` have been handled."""

    after: float
    active: list[Active] = []
    waiting: list[Active] = []
    history: list[Ended] = []

    def end(self, run: Active, outcome: Outcome, now: float, error: str = "") -> None:
        """Move a run to the history."""
        self.active = [active for active in self.active if active.id != run.id]
        self.history = [*self.history, Ended(run.id, run.due, outcome, run.attempts, now, error)][-HISTORY_MAX:]

    def last_failure(self) -> Failure | None:
        """Return the latest failure, or None if a run has succeeded since."""
        for run in reversed(self.active):
            if run.error:
                retry_at = None if run.begun else run.starts
                return Failure(run.id, run.error, run.attempt - 1, run.failed_at, retry_at)
        for ended in reversed(self.history):
            if ended.outcome == "done":
                return None
            if ended.outcome != "skipped":
                return Failure(ended.id, ended.error, ended.attempts, ended.ended)
        return None


def run_id(job: str, due: float) -> str:
    """Return the id of the run for a due time.

    >>> run_id("nightly", 10800)
    'nightly@1970-01-01T03:00:00Z'
    """
    moment = datetime(1970, 1, 1) + timedelta(seconds=due)
    return f"{job}@{moment.isoformat(timespec='milliseconds' if moment.microsecond else 'seconds')}Z"


def advance(
    record: Record, job: str, schedule: Schedule, policy: Policy, now: float, ended: Mapping[str, str], alive: set[str]
) -> tuple[list[Active], float]:
    """Bring a record up to date. Returns the runs to start, and the time at which to call this function again.

    ``ended`` contains the runs that have returned since the last call, with the text of the exception that they raised,
    or an empty text. ``alive`` are the runs in progress. A run that had begun and is in neither was interrupted,
    because its worker stopped.
    """
    for run in list(record.active):
        if run.id in ended and not ended[run.id]:
            record.end(run, "done", now)
        elif run.begun and run.id not in alive:
            error = ended.get(run.id, "")
            if run.attempt > policy.retry:
                record.end(run, "failed" if error else "interrupted", now, error or STOPPED)
            else:
                run.starts = now + (min(2.0 ** (run.attempt - 1), BACKOFF_SECONDS_MAX) if error else 0.0)
                run.error, run.failed_at = error or STOPPED, now
                run.attempt += 1
                run.begun = False
    for due in _new_due_times(record, schedule, policy, now):
        _plan(record, Active(run_id(job, due), due, due + policy.jitter * _fraction(run_id(job, due))), policy, now)
    while record.waiting and not record.active:
        record.active.append(record.waiting.pop(0))
    begin = [run for run in record.active if not run.begun and run.starts <= now]
    for run in begin:
        run.begun = True
    starts = [run.starts for run in record.active if not run.begun]
    return begin, min([next(schedule.after(record.after), math.inf), *starts])


def trigger(record: Record, id: str, policy: Policy, now: float) -> None:
    """Add a run that was requested by hand."""
    _plan(record, Active(id, now, now), policy, now)


def _plan(record: Record, run: Active, policy: Policy, now: float) -> None:
    busy = bool(record.active or record.waiting)
    if policy.overlap == "allow" or not busy:
        record.active.append(run)
    elif policy.overlap == "queue" and len(record.waiting) < WAITING_MAX:
        record.waiting.append(run)
    else:
        reason = "the previous run was still active" if policy.overlap == "skip" else f"{WAITING_MAX} runs wait already"
        record.end(run, "skipped", now, reason)


def _new_due_times(record: Record, schedule: Schedule, policy: Policy, now: float) -> list[float]:
    """Return the due times to run now, according to the policy for missed ones."""
    due_times: list[float] = []
    if policy.missed == "all":
        for due in schedule.after(record.after):
            if due > now or len(due_times) >= DUE_MAX:
                break
            due_times.append(due)
    else:
        latest = schedule.latest(now)
        if latest is not None and latest > record.after:
            due_times = [latest]
    if due_times:
        record.after = due_times[-1]
    if policy.missed == "skip":
        return [due for due in due_times if now - due <= LATE_SECONDS]
    return due_times


def _fraction(id: str) -> float:
    """Return a number from 0 to 1 that depends only on the run, so that every worker computes the same jitter."""
    return hash64(id) / 2.0**64


def check_policy(policy: Policy) -> Policy:
    """Return the policy. Raises ConfigError if an option has an invalid value."""
    try:
        policy = msgspec.convert(msgspec.to_builtins(policy), Policy)
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid option of a job: {error}") from None
    if policy.retry < 0 or not 0 <= policy.jitter < math.inf:
        raise ConfigError(f"invalid retry={policy.retry!r} or jitter={policy.jitter!r}: expected numbers from 0 on")
    return policy


def to_datetime(due: float) -> datetime:
    """Return a due time as a datetime."""
    try:
        return datetime.fromtimestamp(due, timezone.utc)
    except (ValueError, OverflowError, OSError):
        raise InvalidArgument(f"{due!r} is not a time that can be shown") from None
