"""The figures of queues and tasks, the requests for them, and their history. None of it is stored. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, final

import msgspec

from quorate.app.core.records.slots import BEHIND_SECONDS
from quorate.app.health.status import QueueLoad, StageLoad, advise_restore
from quorate.app.placement.table import Table, advise_worker, explain_undeclared
from quorate.app.tasks.programs import Programs
from quorate.app.tasks.roster import may_execute, pause_name
from quorate.app.tasks.stores.interface import RECENT_SECONDS

__all__ = [
    "COUNTED", "RATE_SECONDS", "SAMPLE_SECONDS", "Activity", "Census", "CountQueues", "Overview", "QueueHistory",
    "QueueStatus", "ReportActivity", "RunningAttempt", "TaskCounts", "Trend", "describe_queues", "load_of",
    "longest_attempts", "with_pauses",
]  # fmt: skip

COUNTED: Final = ("incoming", "delayed", "waiting", "executing", "retrying", "failed", "stuck")
"""The fields that count tasks."""
ATTEMPTS_MAX: Final = 10
"""How many of the longest attempts of each queue are listed."""
SAMPLES_MAX: Final = 120
SAMPLE_SECONDS: Final = 1.0
HISTORY_SECONDS: Final = 3600.0
"""The history has at most ``SAMPLES_MAX`` samples of this last period, which are at least ``SAMPLE_SECONDS`` apart."""
RATE_SECONDS: Final = RECENT_SECONDS
"""Rates are averages over this time."""


class TaskCounts(msgspec.Struct, frozen=True, omit_defaults=True):
    """How many runs of one task are in each stage. The fields mean the same as those of :class:`QueueStatus`."""

    incoming: int = 0
    delayed: int = 0
    waiting: int = 0
    executing: int = 0
    retrying: int = 0
    failed: int = 0
    stuck: int = 0
    oldest_wait: float = 0.0


class QueueStatus(msgspec.Struct, frozen=True):
    """How many tasks of a queue are in each stage, and which ``workers`` execute them."""

    name: str
    delayed: int = 0
    waiting: int = 0
    """The tasks that are due, and that no worker has taken."""
    executing: int = 0
    retrying: int = 0
    workers: tuple[str, ...] = ()
    is_paused: bool = False
    paused_tasks: tuple[str, ...] = ()
    """The tasks that have a pause of their own."""
    incoming: int = 0
    """The tasks that were sent through an outbox, and that no worker has taken from there yet."""
    failed: int = 0
    """The failed runs whose retention has not ended."""
    stuck: int = 0
    oldest_wait: float = 0.0
    """The longest time for which an incoming or waiting task had waited when it was counted, in seconds."""
    behind: float = BEHIND_SECONDS
    """The queue's option ``behind=``, in seconds."""
    no_worker: str = ""
    """Says which worker to start if none executes the queue, or one of its tasks that wait."""
    tasks: dict[str, TaskCounts] = {}
    """The figures of each task."""
    age: float = 0.0
    """How many seconds ago the tasks were counted."""


class RunningAttempt(msgspec.Struct, frozen=True, array_like=True, order=True):
    """An attempt at a task that has not ended. ``started`` is in seconds since 1970."""

    started: float
    task: str
    id: str
    queue: str
    worker: str


class ReportActivity(msgspec.Struct, tag=True):
    """Asks a worker for its :class:`Activity`."""


class Activity(msgspec.Struct):
    """The runs that one worker has ended, by task."""

    ended: dict[str, int]
    """How many have ended since the worker's start."""
    recent_starts: dict[str, int] = {}
    recent_ends: dict[str, int] = {}
    """How many of them were enqueued, and how many have ended, in the last ``RATE_SECONDS``."""


class Census(NamedTuple):
    """The result of one count. ``gaps`` says what it has left out, and ``activities`` are by the workers' sessions."""

    at: float
    programs: Programs
    tasks: Mapping[str, TaskCounts]
    gaps: list[str]
    activities: Mapping[int, Activity]
    seconds_max: float = math.inf
    """A generous estimate of the work that the count has caused. In a busy worker, it takes much longer than that."""
    recent: Mapping[str, int] | None = None
    """By task, how many open runs have arrived in the last ``RATE_SECONDS``. None if that is not known."""
    attempts: Sequence[RunningAttempt] = ()
    """See :func:`longest_attempts`."""


class Trend(msgspec.Struct, frozen=True):
    """How a queue develops. Its *depth* is the number of its incoming and waiting tasks. None means unknown."""

    depths: list[tuple[float, int]] = []
    """Times with their depths, the oldest first."""
    arrivals_per_second: float | None = None
    ends_per_second: float | None = None
    seconds_until_empty: float | None = None
    """The estimated time until the depth reaches zero. None if there are too few samples, if the depth is not falling,
    or if tasks arrive at least as fast as they end."""


class CountQueues(msgspec.Struct, tag=True):
    """Asks for the :class:`Overview` of all queues, or of one. ``wants_fresh`` has a small app counted again."""

    queue: str | None = None
    wants_fresh: bool = False
    wants_details: bool = True
    """Whether the answer has tasks, trends and attempts."""


class Overview(msgspec.Struct):
    """The queues of an app, as they were counted at the time ``at``, which is ``age`` seconds ago."""

    at: float
    age: float
    queues: list[QueueStatus]
    gaps: list[str]
    trends: dict[str, Trend] = {}
    attempts: list[RunningAttempt] = []


def longest_attempts(attempts: Iterable[RunningAttempt]) -> list[RunningAttempt]:
    """Return the longest attempts of each queue, the longest of all first."""
    by_queue: dict[str, list[RunningAttempt]] = {}
    for attempt in sorted(attempts):
        by_queue.setdefault(attempt.queue, []).append(attempt)
    return sorted(attempt for own in by_queue.values() for attempt in own[:ATTEMPTS_MAX])


def _add_up(tasks: Iterable[TaskCounts]) -> dict[str, int]:
    busy = [counts for counts in tasks if counts is not _NO_RUNS]
    return {field: sum(getattr(counts, field) for counts in busy) for field in COUNTED}


_NO_RUNS: Final = TaskCounts()


def describe_queues(census: Census, table: Table, age: float) -> list[QueueStatus]:
    """Return the status of each queue, with the present workers and pauses."""
    return [_describe(queue, tasks, census, table, age) for queue, tasks in census.programs.tasks_by_queue().items()]


def _describe(queue: str, names: list[str], census: Census, table: Table, age: float) -> QueueStatus:
    tasks, entries = {name: census.tasks.get(name, _NO_RUNS) for name in names}, census.programs.entries
    candidates = [worker for worker in table.workers.values() if worker.queues is None or queue in worker.queues]
    workers = [worker for worker in candidates if any(may_execute(table, worker, task) for task in names)]
    unserved = (
        task
        for task, counts in tasks.items()
        if (counts.incoming or counts.waiting) and not any(may_execute(table, worker, task) for worker in workers)
    )
    no_worker = ""
    declared = (task for task in names if not table.is_undeclared(task))
    if (task := next(unserved, None if workers else next(declared, None))) is not None:
        subject = f"the task {task} of the queue {queue}" if workers else f"the queue {queue}"
        advice = advise_worker(is_django=census.programs.is_django, queue=queue, labels=entries[task].where)
        no_worker = f"no worker executes {subject}: {advise_restore(table, task) or advice}"
        if table.is_undeclared(task):
            no_worker = f"tasks wait in the queue {queue}, because {explain_undeclared(task)}"
    status = QueueStatus(
        queue, workers=tuple(sorted(worker.name for worker in workers)), no_worker=no_worker, tasks=tasks, age=age,
        oldest_wait=max(counts.oldest_wait for counts in tasks.values()),
        behind=min(entries[task].behind for task in names),
    )  # fmt: skip
    return with_pauses(msgspec.structs.replace(status, **_add_up(tasks.values())), table)


def with_pauses(status: QueueStatus, table: Table) -> QueueStatus:
    """Return a status with the pauses in a table. The status must have its ``tasks``."""
    paused = tuple(task for task in status.tasks if table.pauses and pause_name(status.name, task) in table.pauses)
    return msgspec.structs.replace(status, is_paused=pause_name(status.name) in table.pauses, paused_tasks=paused)


def load_of(status: QueueStatus) -> QueueLoad:
    """Return a status in the form that health and metrics use."""

    def stages(counts: QueueStatus | TaskCounts) -> StageLoad:
        return StageLoad({field: getattr(counts, field) for field in COUNTED}, counts.oldest_wait)

    return QueueLoad(
        status.name, stages(status), {task: stages(counts) for task, counts in status.tasks.items()}, status.behind,
        len(status.workers), status.is_paused, status.paused_tasks, status.no_worker,
    )  # fmt: skip


class _Sample(NamedTuple):
    at: float
    depth: int
    open: int
    ended: int
    """How many tasks have ended since the history began."""


class _Totals(NamedTuple):
    """How many tasks have arrived and ended until a time. Only the differences of two such totals have a meaning."""

    at: float
    arrived: float
    ended: float


@final
class QueueHistory:
    """The recent counts of each queue. The arrivals between two counts follow from the ends and the open tasks.

    Tasks are counted only on request. For the minute before a first count, the workers' own figures take their place.
    """

    def __init__(self) -> None:
        self._samples: dict[str, list[_Sample]] = {}
        self._totals: dict[str, list[_Totals]] = {}
        """By queue: those of the last ``RATE_SECONDS``, and the one before them."""
        self._ended: dict[int, dict[str, int]] = {}
        """By session: ``Activity.ended`` of the worker's last answer."""
        self._added_at = 0.0

    def add(self, census: Census, sessions: Iterable[int]) -> None:
        """Add a count. ``sessions`` are those of all workers, including the ones that have not answered."""
        if 0 <= census.at - self._added_at < SAMPLE_SECONDS:
            return
        former, self._samples, self._added_at = self._samples, {}, census.at
        former_totals, self._totals, sessions = self._totals, {}, list(sessions)
        recent = census.recent if census.activities.keys() >= set(sessions) else None
        for queue, tasks in census.programs.tasks_by_queue().items():
            total = _add_up(census.tasks.get(task, _NO_RUNS) for task in tasks)
            samples = [one for one in former.get(queue, ()) if 0 < census.at - one.at <= HISTORY_SECONDS]
            ended = (samples[-1].ended if samples else 0) + self._count_new_ends(tasks, census)
            depth = total["incoming"] + total["waiting"]
            samples.append(_Sample(census.at, depth, sum(total.values()) - total["failed"], ended))
            latest = _Totals(census.at, samples[-1].open + ended, ended)
            totals = [one for one in former_totals.get(queue, ()) if len(samples) > 1 and one.at < census.at]
            if recent is not None and (not totals or totals[-1].at < census.at - RATE_SECONDS):
                totals = [_look_back(latest, set(tasks), recent, census.activities.values())]
            while len(totals) > 1 and totals[1].at <= census.at - RATE_SECONDS:
                del totals[0]
            self._totals[queue] = [*totals, latest]
            if len(samples) > SAMPLES_MAX:  # drop the sample whose neighbors are closest
                del samples[min(range(1, SAMPLES_MAX), key=lambda at: samples[at + 1].at - samples[at - 1].at)]
            self._samples[queue] = samples
        known = self._ended | {session: activity.ended for session, activity in census.activities.items()}
        self._ended = {session: known[session] for session in sessions if session in known}

    def _count_new_ends(self, tasks: Collection[str], census: Census) -> int:
        names = set(tasks)
        return sum(
            max(_sum_of(activity.ended, names) - _sum_of(self._ended.get(session, {}), names), 0)
            for session, activity in census.activities.items()
        )

    def trend_of(self, queue: str) -> Trend:
        """Return the depths and the rates of a queue."""
        samples = self._samples.get(queue, [])
        depths = [(sample.at, sample.depth) for sample in samples]
        return Trend(depths, *_rates_of(self._totals.get(queue, [])), _seconds_until_empty(samples))


def _sum_of(counts: Mapping[str, int], tasks: set[str]) -> int:
    return sum(count for task, count in counts.items() if task in tasks)


def _look_back(
    latest: _Totals, tasks: set[str], recent: Mapping[str, int], activities: Collection[Activity]
) -> _Totals:
    """Return the totals of ``RATE_SECONDS`` before a count."""
    starts = _sum_of(recent, tasks) + sum(_sum_of(activity.recent_starts, tasks) for activity in activities)
    ends = sum(_sum_of(activity.recent_ends, tasks) for activity in activities)
    return _Totals(latest.at - RATE_SECONDS, latest.arrived - starts, latest.ended - ends)


def _rates_of(totals: list[_Totals]) -> tuple[float | None, float | None]:
    """Return the arrivals and the ends per second. What happened between two totals is taken as spread evenly."""
    if len(totals) < 2:
        return None, None
    first, second, last = totals[0], totals[1], totals[-1]
    seconds = min(last.at - first.at, RATE_SECONDS)
    share = (last.at - seconds - first.at) / (second.at - first.at)
    arrivals = last.arrived - first.arrived - share * (second.arrived - first.arrived)
    ends = last.ended - first.ended - share * (second.ended - first.ended)
    return max(arrivals, 0) / seconds, ends / seconds


def _seconds_until_empty(samples: list[_Sample]) -> float | None:
    if len(samples) < 2:
        return None
    last = samples[-1]
    first = next((sample for sample in samples[:-1] if last.at - sample.at <= RATE_SECONDS), samples[-2])
    # The depth also falls when tasks only move to another stage, or were counted twice. Such a drop is temporary,
    # so the estimate uses no more than the excess of ends over arrivals.
    fall = min(first.depth - last.depth, first.open - last.open, last.ended - first.ended)
    return 0.0 if not last.depth else (last.at - first.at) * last.depth / fall if fall > 0 else None
