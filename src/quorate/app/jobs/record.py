"""Decides which runs of a job to start. Pure: the time is an argument.

A record contains everything that is stored about one job. :func:`advance` brings it up to date. A stored record may
lack any field that has a default.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Set
from datetime import datetime, timedelta
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from quorate.app.common.durations import Duration
from quorate.app.jobs.schedule import Schedule
from quorate.errors import ConfigError
from quorate.ring import hash64

__all__ = ["Active", "Ended", "JobPolicy", "Missed", "Overlap", "Record", "advance", "settle", "trigger"]

Missed: TypeAlias = Literal["once", "all", "skip"]
Overlap: TypeAlias = Literal["skip", "queue", "allow"]
Outcome: TypeAlias = Literal["done", "failed", "interrupted", "skipped"]

HISTORY_MAX: Final = 100
WAITING_MAX: Final = 1000
BACKLOG_MAX: Final = 100
"""With ``missed="all"``, this many runs wait in the record. Later ones stay in the schedule until there is room."""
SKEW_SECONDS: Final = 30.0
"""A job waits for a clock that is behind its record by up to this much. Beyond that, one of the clocks was wrong."""
LATE_SECONDS: Final = 10.0
"""A due time counts as missed if no worker handled it for this long."""
BACKOFF_SECONDS_MAX: Final = 60.0
STOPPED: Final = "its worker stopped"
"""The error of an interrupted run."""


class JobPolicy(msgspec.Struct, frozen=True):
    """What to do with runs that cannot start in time, or that fail."""

    missed: Missed = "once"
    overlap: Overlap = "skip"
    retry: int = 3
    jitter: float = 0.0


class Active(msgspec.Struct):
    """A run that has begun, or that begins at ``starts``. ``error`` comes from the previous attempt, which ended at
    ``failed_at``."""

    id: str
    due: float
    starts: float
    attempt: int = 1
    begun: bool = False
    error: str = ""
    failed_at: float = 0.0
    catches_up: bool = False

    @property
    def attempts(self) -> int:
        """How many attempts have begun."""
        return self.attempt if self.begun else self.attempt - 1


class Ended(msgspec.Struct, frozen=True):
    """A run that has ended. ``error`` says why it failed or was skipped; ``ended`` is in seconds since 1970, and
    ``seconds`` is how long its last attempt took."""

    id: str
    due: float
    outcome: Outcome
    attempts: int
    ended: float
    error: str = ""
    seconds: float = 0.0


class JobFailure(NamedTuple):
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
    paused: bool = False
    schedule: str = ""
    next_due: float | None = None
    """The first due time of ``schedule`` that has not been handled."""
    rewound_from: float = 0.0
    """The value of ``after`` when the clock was last set back."""

    def end(self, run: Active, outcome: Outcome, now: float, error: str = "") -> None:
        """Move a run to the history."""
        self.active = [active for active in self.active if active.id != run.id]
        seconds = max(now - run.starts, 0.0) if run.begun and outcome != "interrupted" else 0.0
        ended = Ended(run.id, run.due, outcome, run.attempts, now, error, seconds)
        self.history = [*self.history, ended][-HISTORY_MAX:]

    def set_paused(self, paused: bool, now: float) -> None:
        """Pause or resume. A pause also skips the runs that are due, but still wait for the end of their jitter."""
        self.paused, self.after = paused, max(self.after, now)
        for run in self.active if paused else ():
            if not run.attempts and run.starts > max(run.due, now):
                self.end(run, "skipped", now, "it was paused during its jitter")

    def ids(self) -> set[str]:
        """Return the ids of all runs in the record."""
        return {run.id for run in self.active + self.waiting} | {run.id for run in self.history}

    def is_ahead(self, now: float) -> bool:
        """Return whether a clock that was far ahead of this one has written the record."""
        return self.after > now + SKEW_SECONDS

    def last_failure(self) -> JobFailure | None:
        """Return the latest failure, or None if a run has succeeded since."""
        for run in reversed(self.active):
            if run.error:
                retry_at = None if run.begun else run.starts
                return JobFailure(run.id, run.error, run.attempt - 1, run.failed_at, retry_at)
        for ended in reversed(self.history):
            if ended.outcome == "done":
                return None
            if ended.outcome != "skipped":
                return JobFailure(ended.id, ended.error, ended.attempts, ended.ended)
        return None


def run_id(job: str, due: float) -> str:
    """Return the id of the run for a due time.

    >>> run_id("nightly", 10800)
    'nightly@1970-01-01T03:00:00Z'
    """
    moment = datetime(1970, 1, 1) + timedelta(seconds=due)
    return f"{job}@{moment.isoformat(timespec='milliseconds' if moment.microsecond else 'seconds')}Z"


def settle(record: Record, policy: JobPolicy, now: float, ended: Mapping[str, str], alive: Set[str]) -> None:
    """Move the runs that have ended to the history, or plan their next attempt.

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
                run.starts = now + (min(2.0 ** min(run.attempt - 1, 16), BACKOFF_SECONDS_MAX) if error else 0.0)
                run.error, run.failed_at = error or STOPPED, now
                run.attempt += 1
                run.begun = False


def advance(
    record: Record,
    job: str,
    schedule: Schedule,
    policy: JobPolicy,
    now: float,
    ended: Mapping[str, str],
    alive: Set[str],
    since: float = -math.inf,
) -> tuple[list[Active], float]:
    """Bring a record up to date. Returns the runs to start, and when to call this function again if no run ends.

    ``ended`` and ``alive`` are those of :func:`settle`. ``since`` is when this worker took over the job.
    """
    settle(record, policy, now, ended, alive)
    _follow_clock(record, policy, now)
    _follow_schedule(record, schedule, now)
    if not record.paused:
        _plan_due_times(record, job, schedule, policy, now, since)
        if record.waiting and not record.active:
            record.active.append(record.waiting.pop(0))
    record.next_due = next(schedule.after(record.after), None)
    # A run that started before this worker lost the slot may still be executing, whatever another owner has recorded
    # since.
    ready = [run for run in record.active if not (run.begun or run.id in alive)]
    if alive and policy.overlap != "allow":
        ready = []
    begin = [run for run in ready if run.starts <= now]
    for run in begin:
        run.begun, run.starts = True, now
    times = [run.starts for run in ready if not run.begun]
    if record.next_due is not None and not record.paused and _due_times_max(record, policy):
        times.append(record.next_due)
    return begin, min(times, default=math.inf)


def trigger(record: Record, id: str, policy: JobPolicy, now: float) -> None:
    """Add a run that was requested by hand."""
    _plan(record, Active(id, now, now), policy, now)


def _follow_clock(record: Record, policy: JobPolicy, now: float) -> None:
    """Undo what was planned under a clock that was ahead of this worker's clock."""
    if record.is_ahead(now):
        record.rewound_from, record.after = record.after, now
        record.active = [run for run in record.active if run.attempts or run.due <= now]
        record.waiting = [run for run in record.waiting if run.due <= now]
    elif record.after < record.rewound_from <= now:  # that clock was right after all, and its runs have happened
        record.after = record.rewound_from
    for run in record.active + record.waiting:
        if run.starts > now + max(policy.jitter, BACKOFF_SECONDS_MAX) + SKEW_SECONDS:
            run.starts = now


def _follow_schedule(record: Record, schedule: Schedule, now: float) -> None:
    """Let a changed schedule begin now. Its past times count only if the old schedule also missed a run."""
    if record.schedule:
        is_changed = record.schedule != repr(schedule)
    else:
        dues = [run.due for run in record.active + record.waiting] + [run.due for run in record.history]
        is_changed = record.after in dues and schedule.latest(record.after) != record.after
    if is_changed:
        start = now
        if record.next_due is not None and record.next_due <= now:
            start = min(record.next_due, schedule.latest(now) or now) - 0.001
        record.after = max(record.after, start)
    record.schedule = repr(schedule)


def _due_times_max(record: Record, policy: JobPolicy) -> int:
    """Return how many of the schedule's due times may be turned into runs now."""
    if policy.missed != "all":
        return 1
    return max(WAITING_MAX - len(record.active) if policy.overlap == "allow" else BACKLOG_MAX - len(record.waiting), 0)


def _plan_due_times(record: Record, job: str, schedule: Schedule, policy: JobPolicy, now: float, since: float) -> None:
    past = itertools.takewhile(lambda due: due <= now, schedule.after(record.after))
    dues = list(itertools.islice(past, _due_times_max(record, policy)))
    # Unless missed="all", only the last due time gets a run. latest() is slow, so call it only if several are due.
    if dues and policy.missed != "all" and next(past, None) is not None:
        dues = [schedule.latest(now) or dues[0]]
    known = record.ids()  # skip existing runs, because a due time repeats if a clock was set back
    for due in dues:
        id, interval, record.after = run_id(job, due), due - record.after, due
        if id in known or (policy.missed == "skip" and now - due > LATE_SECONDS):
            continue
        run = Active(id, due, due + policy.jitter * _fraction(id))
        if policy.missed == "all":
            # Runs that fall due while the job catches up are queued too, unless the queue would then never drain.
            is_behind = len(dues) > 1 or any(other.catches_up for other in record.active + record.waiting)
            run.catches_up = due <= since or (is_behind and _estimate_run_seconds(record, now) < interval)
        elif policy.missed == "once":
            run.catches_up = due <= since and not record.waiting
        _plan(record, run, policy, now)


def _estimate_run_seconds(record: Record, now: float) -> float:
    """Estimate how long a run takes."""
    last = next((run.seconds for run in reversed(record.history) if run.attempts), 0.0)
    return max([last, *(now - run.starts for run in record.active if run.begun)])


def _plan(record: Record, run: Active, policy: JobPolicy, now: float) -> None:
    is_busy = bool(record.active or (record.waiting and not record.paused))
    if policy.overlap == "allow" or not is_busy:
        record.active.append(run)
    elif policy.overlap == "skip" and not run.catches_up:
        record.end(run, "skipped", now, "the previous run was still active")
    elif len(record.waiting) < WAITING_MAX:
        record.waiting.append(run)
    else:
        record.end(run, "skipped", now, f"{WAITING_MAX} runs are already waiting")


def _fraction(id: str) -> float:
    """Return a number from 0 to 1 that depends only on the run, so that every worker computes the same jitter."""
    return hash64(id) / 2.0**64


def create_policy(missed: Missed, overlap: Overlap, retry: int, jitter: Duration, owner: str = "job") -> JobPolicy:
    """Return the policy. Raises ConfigError if an option has an invalid value."""
    seconds = jitter.total_seconds() if isinstance(jitter, timedelta) else jitter
    try:
        policy = msgspec.convert({"missed": missed, "overlap": overlap, "retry": retry, "jitter": seconds}, JobPolicy)
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid option of a {owner}: {error}") from None
    if policy.retry < 0 or not 0 <= policy.jitter < math.inf:
        raise ConfigError(f"invalid retry={policy.retry!r} or jitter={policy.jitter!r}: expected non-negative numbers")
    return policy
