"""Decides whether an app is healthy: its calls succeed, and its stored work makes progress. Pure.

``quorate app status``, the console and the metrics all call :func:`judge`. Its inputs describe the current state, not
past events, so a restart hides nothing and an old failure raises no alarm.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from quorate._durations import format_duration
from quorate.app.placement.history import Event
from quorate.app.placement.table import Table, advise_worker, explain_undeclared
from quorate.app.stats.error_kinds import kind_of_error, merge_errors
from quorate.app.stats.traffic import RecentCalls
from quorate.client.outcomes import HISTORY_ADVICE

__all__ = [
    "CLOCK_OFF_SECONDS", "STATUSES", "AwaitedWorker", "Backlog", "Filling", "Forecast", "Health", "HistorySize",
    "LimitLoad", "QueueLoad", "Reason", "Report", "RunningCall", "StageLoad", "StuckGroup", "WorkCount",
    "advise_restore", "describe_clock", "describe_unreachable", "judge", "unowned_slots",
]  # fmt: skip

FAILING_SHARE: Final = 0.05
FAILURES_MIN: Final = 3
"""Fewer failures prove nothing, however few calls there are."""
FREQUENT_SHARE: Final = 0.05
ERRORS_MAX: Final = 5
"""A reason names up to this many errors, of which each has at least that share of the failures."""
LATE_SECONDS: Final = 60.0
"""A message or reminder that has waited longer than this counts as stalled."""
CLOCK_OFF_SECONDS: Final = 5.0
"""How far a worker's clock may differ from most other workers' clocks before it is reported as wrong."""

STATUSES: Final = ("unavailable", "needs attention", "unknown", "healthy")
"""Ordered from worst to best."""
_STATUS_OF: Final = {
    **dict.fromkeys(("no_owner", "store_down"), "unavailable"),
    **dict.fromkeys(("no_worker", "cut_off", "unreachable", "calls_failing", "keys_unhealthy"), "needs attention"),
    **dict.fromkeys(("messages_waiting", "messages_set_aside", "reminders_overdue"), "needs attention"),
    **dict.fromkeys(("runs_stuck", "runs_would_be_stuck", "runs_undeclared", "store_filling"), "needs attention"),
    **dict.fromkeys(("steps_failing", "runs_failing", "limit_deadlock", "schedule_held_up"), "needs attention"),
    **dict.fromkeys(("queue_behind", "queue_paused", "queue_no_worker", "store_crowded"), "needs attention"),
    **dict.fromkeys(("threads_overdue", "children_failing", "clock_off", "worker_frozen"), "needs attention"),
    "unknown": "unknown",
}


class WorkCount(msgspec.Struct, omit_defaults=True):
    """A count of stored messages, reminders or runs. With ``is_partial``, ``count`` and ``age`` are lower bounds."""

    count: int = 0
    age: float = 0.0
    """Seconds since the oldest was sent, was due, or was started."""
    is_partial: bool = False


class HistorySize(msgspec.Struct, frozen=True):
    """The number of a workflow's runs that have ended with one status, and an estimate of the room that they take."""

    status: str
    runs: int
    keys: int
    bytes: int


class Backlog(msgspec.Struct):
    """The unfinished work of one component.

    ``waiting`` counts the messages that it has sent and that await delivery. ``set_aside`` counts those that Quorate
    has stopped trying to deliver. ``overdue`` counts its overdue reminders.
    """

    waiting: WorkCount
    set_aside: WorkCount
    overdue: WorkCount
    stuck: WorkCount | str | None = None
    """For a workflow: its stuck runs, or why they are not known."""
    deadlock: str = ""
    """For a limit: why some of its queued runs can never begin."""
    held_up: str = ""
    """For a workflow: a message that says which schedules its stuck runs block."""
    undeclared_runs: int | None = None
    """For a workflow or task that no worker declares: the number of its open runs."""
    history_since: float | None = None
    """For a workflow with ``min_retention``: when its oldest completed or canceled run ended."""
    history: tuple[HistorySize, ...] = ()
    """For a workflow: the number and size of its ended runs, by status. Set only while the store is filling up."""

    def counts_by_kind(self) -> dict[str, WorkCount]:
        """Return the fields that hold a ``WorkCount``, by field name."""
        return {kind: pile for kind, pile in msgspec.structs.asdict(self).items() if isinstance(pile, WorkCount)}


class RunningCall(msgspec.Struct):
    """A call whose code is running. ``waiting`` is the number of calls that are queued for the same key."""

    subject: str
    method: str
    seconds: float
    waiting: int


class StuckGroup(msgspec.Struct, frozen=True):
    """The runs that would be stuck at one line, with the reason of one of them."""

    line: str
    reason: str
    count: int


class Forecast(msgspec.Struct, frozen=True, omit_defaults=True):
    """The waiting runs of a workflow that a worker's ``version`` of the code would leave stuck when they wake."""

    version: str
    groups: tuple[StuckGroup, ...] = ()
    is_partial: bool = False
    """Whether some runs have not been checked, so that the counts are lower bounds."""
    obstacle: str = ""
    """Why the worker does not check the runs, or "" if it does."""


class Filling(msgspec.Struct, frozen=True):
    """A limit that the cluster's store is approaching.

    ``seconds`` is the time left at the present rate of growth, or 0 if the store is nearly full already.
    """

    seconds: float
    limit: str
    used: int
    most: int


class LimitLoad(msgspec.Struct, frozen=True):
    """The holders and the waiters of a limit, and the seconds for which the oldest has waited."""

    running_steps: int
    waiting_steps: int
    admitted_runs: int
    queued_runs: int
    oldest_seconds: float


class StageLoad(NamedTuple):
    """The number of tasks in each stage, and the seconds for which the oldest has waited."""

    counts: dict[str, int]
    oldest_wait: float


class QueueLoad(NamedTuple):
    """A queue, with the fields of its ``QueueStatus``. ``workers`` is their number."""

    name: str
    total: StageLoad
    tasks: dict[str, StageLoad]
    behind: float
    workers: int
    is_paused: bool
    paused_tasks: tuple[str, ...]
    no_worker: str


class AwaitedWorker(msgspec.Struct, frozen=True):
    """A worker that has lost its session, and whose attempts the other workers still wait for.

    ``text`` says why they wait. ``runs`` counts the affected runs of the reporting worker, by task or workflow.
    """

    text: str
    runs: dict[str, int]


class Report(msgspec.Struct, omit_defaults=True):
    """The health report of one worker. Workers of different versions exchange it, so each field has a default."""

    is_connected: bool = True
    """Whether the worker's session is certainly alive. Otherwise it serves no call."""
    is_store_up: bool | None = None
    store_error: str = ""
    calls: dict[str, RecentCalls] = {}
    unhealthy: dict[str, str] = {}
    """By component: a key whose ``health()`` raises, with the error."""
    unreachable: tuple[str, ...] = ()
    """The workers that this one cannot reach."""
    backlog: dict[str, Backlog] | None = None
    """The backlog of the whole app, by component, if this worker has counted it."""
    backlog_error: str = ""
    running: tuple[RunningCall, ...] = ()
    events: tuple[Event, ...] = ()
    forecasts: dict[str, Forecast] = {}
    """By workflow, for the slots of this worker."""
    filling: Filling | None = None
    steps: dict[str, RecentCalls] = {}
    runs: dict[str, RecentCalls] = {}
    """By workflow: the attempts at steps and the ends of runs in the last five minutes."""
    limits: dict[str, LimitLoad] = {}
    """The limits that this worker owns."""
    overdue_threads: dict[str, str] = {}
    """By component: a description of the oldest thread that is still running after its time limit."""
    child_obstacles: dict[str, str] = {}
    """Maps each task that a new child process cannot execute to the reason."""
    clock_offsets: dict[str, float] = {}
    """By worker: how many seconds its wall clock is ahead of this worker's. Empty if all agree."""
    awaited: dict[str, AwaitedWorker] = {}
    """The workers without a session whose attempts are waited for, by process id."""
    crowding: str = ""
    """A warning that the app keeps too much state in ZooKeeper or Consul."""
    utilization: float | None = None
    """The share of the last seconds in which the worker's event loop had work."""


class Reason(NamedTuple):
    """Why an app is not healthy. ``kind`` is stable, and ``text`` is for people."""

    kind: str
    component: str
    text: str

    @property
    def status(self) -> str:
        """The status of an app for which this is the only reason."""
        return _STATUS_OF[self.kind]


class Health(NamedTuple):
    """One of ``STATUSES``, its reasons with the worst first, and the backlog on which it is based."""

    status: str
    reasons: list[Reason]
    backlog: dict[str, Backlog] | None


def advise_restore(table: Table, component: str) -> str:
    """Return how to restore a drained worker if no other one can host a component, or else an empty string."""
    if not table.drains or table.shared_candidates(component).workers:
        return ""
    for name in sorted(table.drains & table.workers.keys()):
        worker = table.workers[name]
        if component in worker.offers and table.may_host(worker, worker.offers[component]):
            return f"{name} is drained, so start another worker, or run `quorate app drain APP {name} --undo`"
    return ""


def _describe_unowned(table: Table, component: str, slots: int) -> str:
    """Return the text that reports a component's slots without an owner."""
    text = f"{component} has {_count(slots, 'slot')} without an owner"
    if reason := advise_restore(table, component) or table.explain_no_host(component):
        return f"{text}: {reason}"
    if table.is_undeclared(component) and not component.startswith("limit:"):
        return f"{text}, because {explain_undeclared(component)}"
    return text


def judge(
    table: Table,
    reports: Mapping[str, Report | str],
    queues: Sequence[QueueLoad] | str = (),
    *,
    is_django: bool = False,
    stored: Sequence[Reason] = (),
) -> Health:
    """Return the verdict on an app.

    ``reports`` has the report of each worker, or the reason why there is none. ``queues`` may be such a reason too.
    ``stored`` has further reasons, which workers have written to the cluster.
    """
    known = {name: report for name, report in sorted(reports.items()) if isinstance(report, Report)}
    backlog = next((report.backlog for report in known.values() if report.backlog is not None), None)
    reasons = [
        Reason("no_owner", component, _describe_unowned(table, component, slots))
        for component, slots in unowned_slots(table, backlog).items()
        if slots
    ]
    if not table.workers:
        reasons.append(Reason("no_worker", "", f"no worker runs; {advise_worker(is_django=is_django)}"))
    reasons += stored
    reasons += _judge_store(known, backlog or {})
    if not isinstance(queues, str):
        reasons += _judge_queues(queues)
    elif known and all(report.is_store_up is not False for report in known.values()):
        reasons.append(Reason("unknown", "", f"the queues are unknown: {queues}"))
    reasons += _judge_workers(known)
    reasons += _judge_awaited_workers(known)
    reasons += _judge_clocks(known)
    reasons += _judge_forecasts([item for report in known.values() for item in report.forecasts.items()])
    for text, names in _group({name: text for name, text in reports.items() if isinstance(text, str)}).items():
        reasons.append(Reason("unknown", "", f"no report from {names}: {text}"))
    if backlog is not None:
        reasons += _judge_backlog(backlog)
    elif known and all(report.is_store_up is not False for report in known.values()):
        error = max(report.backlog_error for report in known.values())
        reasons.append(Reason("unknown", "", f"the backlog is unknown: {error or 'it has not been counted yet'}"))
    reasons.sort(key=lambda reason: STATUSES.index(reason.status))
    return Health(reasons[0].status if reasons else "healthy", reasons, backlog)


def unowned_slots(table: Table, backlog: Mapping[str, Backlog] | None) -> dict[str, int]:
    """Return the number of slots that lack an owner, by component. A daemon has a slot only where it runs.

    A task has no slots, and a workflow that was deleted from the code needs no owner. Until the backlog is known, any
    component with an index is assumed to be such a workflow.
    """

    def is_deleted_workflow(component: str) -> bool:
        if not table.is_undeclared(component):
            return False
        if backlog is None:
            return component in table.index_rows
        return component in backlog and backlog[component].undeclared_runs is not None

    return {
        component: max(declaration.slots - len(table.claims.get(component, ())), 0)
        for component, declaration in sorted(table.declarations.items())
        if not (declaration.kind.startswith(("daemon", "task")) or is_deleted_workflow(component))
    }


def _judge_store(reports: Mapping[str, Report], backlog: Mapping[str, Backlog]) -> Iterator[Reason]:
    errors = {name: report.store_error for name, report in reports.items() if report.is_store_up is False}
    for error, names in _group(errors).items():
        yield Reason("store_down", "", f"{error} (seen by {names})")
    if waiting := [name for name, report in reports.items() if report.is_store_up is None]:
        yield Reason("unknown", "", f"the store has not answered the probe of {_list(waiting)} yet")
    if fillings := [report.filling for report in reports.values() if report.filling is not None]:
        yield Reason("store_filling", "", _describe_filling(min(fillings, key=lambda one: one.seconds), backlog))


def _describe_filling(filling: Filling, backlog: Mapping[str, Backlog]) -> str:
    state = f"at its current growth rate the cluster's store will be full in {format_duration(filling.seconds)}"
    if not filling.seconds:
        state = f"the cluster's store is {filling.used / filling.most:.0%} full"
    unit = "bytes for one client" if filling.limit == "client_bytes" else filling.limit.removeprefix("store_")
    shares = {
        f"{_count(size.runs, f'{size.status} run')} of {workflow}": size.keys if unit == "keys" else size.bytes
        for workflow, piles in backlog.items()
        for size in piles.history
    }
    largest = [f"{runs} (about {min(size / filling.used, 1):.0%})" for runs, size in Counter(shares).most_common()]
    history = f", among them {_list(largest)}" if largest else ""
    return (
        f"{state}, with {filling.used:,} of its {filling.most:,} {unit} in use{history}: {HISTORY_ADVICE}; or shorten "
        f"retention= or expire=, move the app to PostgreSQL, or run `quorate limits {filling.limit}=NUMBER`"
    )


def _judge_workers(reports: Mapping[str, Report]) -> Iterator[Reason]:
    failing: dict[tuple[str, str, str], dict[str, RecentCalls]] = {}
    for name, report in reports.items():
        if not report.is_connected:
            yield Reason("cut_off", "", f"the worker {name} has lost contact with the cluster; see `quorate status`")
        if report.crowding:
            yield Reason("store_crowded", "", report.crowding)
        for other in report.unreachable:
            yield Reason("unreachable", "", describe_unreachable(name, other))
        for component, error in report.unhealthy.items():
            yield Reason("keys_unhealthy", component, error)
        for component, text in report.overdue_threads.items():
            yield Reason("threads_overdue", component, f"on {name}, {text}")
        for text, tasks in _group(report.child_obstacles).items():
            yield Reason("children_failing", "", f"on {name}, no new child process can execute {tasks}: {text}")
        # Each worker is judged alone: the others must not hide a broken one, and its metrics know only its own calls.
        for kind, noun, counts in (
            ("calls_failing", "calls to", report.calls),
            ("steps_failing", "attempts at steps of", report.steps),
            ("runs_failing", "runs of", report.runs),
        ):
            for component, calls in counts.items():
                if calls.failed >= FAILURES_MIN and calls.failed > FAILING_SHARE * calls.total:
                    failing.setdefault((component, kind, noun), {})[name] = calls
    for (component, kind, noun), by_worker in sorted(failing.items()):
        share = sum(calls.failed for calls in by_worker.values()) / sum(calls.total for calls in by_worker.values())
        error = _describe_errors(by_worker.values())
        text = f"{share:.0%} of the recent {noun} {component} failed on {_list([*by_worker])}: {error}"
        yield Reason(kind, component, text)


def _judge_awaited_workers(reports: Mapping[str, Report]) -> Iterator[Reason]:
    by_process: dict[str, list[AwaitedWorker]] = {}
    for report in reports.values():
        for process, awaited in report.awaited.items():
            by_process.setdefault(process, []).append(awaited)
    for views in by_process.values():
        runs = sum((Counter(view.runs) for view in views), Counter[str]())
        names = _list([f"{_count(count, 'run')} of {name}" for name, count in runs.most_common()])
        yield Reason("worker_frozen", "", f"{views[0].text}; it holds up {names}" if runs else views[0].text)


def _judge_clocks(reports: Mapping[str, Report]) -> Iterator[Reason]:
    named: set[str] = set()
    for name, report in reports.items():
        others = {other: offset for other, offset in report.clock_offsets.items() if abs(offset) > CLOCK_OFF_SECONDS}
        # Report a worker whose clock disagrees with most others. With only two workers, either clock may be wrong, so
        # report the pair only once.
        if 2 * len(others) > len(report.clock_offsets) and not named.issuperset(others):
            named.add(name)
            offset = statistics.median_low(others.values())
            witnesses = sorted(other for other in others if abs(others[other] - offset) <= CLOCK_OFF_SECONDS)
            yield Reason("clock_off", "", describe_clock(name, -offset, _list(witnesses)))


def describe_clock(worker: str, offset: float, others: str) -> str:
    """Return the text for a worker whose clock is ``offset`` seconds ahead."""
    difference = f"{format_duration(abs(offset))} {'ahead of' if offset > 0 else 'behind'}"
    return f"the clock of {worker} is {difference} that of {others}: check the time synchronization of their machines"


def describe_unreachable(worker: str, other: str) -> str:
    """Return the text for a worker that cannot connect to another one, or to itself."""
    text = f"the worker {worker} cannot reach the address of {other}"
    advice = "open the workers' ports, set --advertise, or on PostgreSQL alone see the tunnel in `quorate app status`"
    return text if worker == other else f"{text}, so tasks and calls that need both of them wait: {advice}"


def _describe_errors(by_worker: Collection[RecentCalls]) -> str:
    """Return the frequent errors, each with its share unless it is the only one. Of calls, only the latest are known.

    >>> first, second = {"no order 1": 1, "HTTP 503": 3}, {"no order 22": 3, "HTTP 404": 1}
    >>> _describe_errors([RecentCalls(9, 4, "", first), RecentCalls(9, 4, "", second)])
    'no order * (50%); HTTP 503 (38%); HTTP 404 (12%)'
    >>> _describe_errors([RecentCalls(9, 4, "no order 1"), RecentCalls(9, 4, "timeout")])
    'no order 1; timeout (the latest)'
    """
    counts, texts = Counter[str](), dict[str, str]()
    for calls in by_worker:
        for error, count in calls.errors.items():
            counts[kind := kind_of_error(error)] += count
            texts[kind] = merge_errors(texts.get(kind, error), error)
    if not counts:
        return f"{'; '.join([*dict.fromkeys(calls.error for calls in by_worker)][:ERRORS_MAX])} (the latest)"
    failed = sum(calls.failed for calls in by_worker)  # a worker counts only some kinds of errors
    first, *others = [(texts[kind], count / failed) for kind, count in counts.most_common(ERRORS_MAX)]
    if first[1] >= 1:
        return first[0]
    frequent = [first, *((text, share) for text, share in others if share >= FREQUENT_SHARE)]
    return "; ".join(f"{text} ({share:.0%})" for text, share in frequent)


def _judge_queues(queues: Sequence[QueueLoad]) -> Iterator[Reason]:
    """Yield the reasons of all queues, longest wait first, because a long list of reasons is truncated."""
    for queue in sorted(queues, key=lambda queue: -queue.total.oldest_wait):
        component, counts, oldest = f"queue:{queue.name}", queue.total.counts, queue.total.oldest_wait
        waiting = _count(counts["incoming"] + counts["waiting"], "waiting task")
        if oldest > queue.behind:
            text = f"the queue {queue.name} is behind: it has {waiting}, the oldest for {format_duration(oldest)}"
            yield Reason("queue_behind", component, text)
        if queue.is_paused:
            yield Reason("queue_paused", component, f"the queue {queue.name} is paused, with {waiting}")
        elif queue.paused_tasks:
            text = f"the queue {queue.name} has {_count(len(queue.paused_tasks), 'paused task')}"
            yield Reason("queue_paused", component, f"{text}: {_list([*queue.paused_tasks])}")
        if queue.no_worker:
            yield Reason("queue_no_worker", component, queue.no_worker)


def _judge_forecasts(forecasts: list[tuple[str, Forecast]]) -> Iterator[Reason]:
    partial = {(workflow, forecast.version) for workflow, forecast in forecasts if forecast.is_partial}
    places: dict[tuple[str, str, str], list[StuckGroup]] = {}
    for workflow, forecast in forecasts:
        for group in forecast.groups:
            places.setdefault((workflow, forecast.version, group.line), []).append(group)
    for (workflow, version, line), groups in sorted(places.items()):
        runs = "at least " * ((workflow, version) in partial) + _count(sum(one.count for one in groups), "waiting run")
        text = f"{workflow} has {runs} that version {version} would leave stuck at {line}: {groups[0].reason}"
        yield Reason("runs_would_be_stuck", workflow, text)
    obstacles = {(workflow, one.version): one.obstacle for workflow, one in forecasts if one.obstacle}
    for (workflow, version), obstacle in sorted(obstacles.items()):
        text = f"the waiting runs of {workflow} are not checked against version {version}: {obstacle}"
        yield Reason("unknown", workflow, text)


def _judge_backlog(backlog: Mapping[str, Backlog]) -> Iterator[Reason]:
    for component, piles in sorted(backlog.items()):
        # Among messages that are too many to count, any may be an old one.
        if piles.waiting.age > LATE_SECONDS or piles.waiting.is_partial:
            yield Reason("messages_waiting", component, _describe(component, piles.waiting, "waiting message"))
        if piles.set_aside.count:
            yield Reason("messages_set_aside", component, _describe(component, piles.set_aside, "set-aside message"))
        if piles.overdue.age > LATE_SECONDS:
            yield Reason("reminders_overdue", component, _describe(component, piles.overdue, "overdue reminder"))
        if piles.undeclared_runs:
            text = f"{component} has {_count(piles.undeclared_runs, 'open run')}, but {explain_undeclared(component)}"
            yield Reason("runs_undeclared", component, text)
        if piles.deadlock:
            yield Reason("limit_deadlock", component, piles.deadlock)
        if piles.held_up:
            yield Reason("schedule_held_up", component, piles.held_up)
        if isinstance(piles.stuck, str):
            yield Reason("unknown", component, f"the stuck runs of {component} are unknown: {piles.stuck}")
        elif piles.stuck is not None and piles.stuck.count:
            command = f"quorate app runs list APP {component} --status stuck"
            text = f"{component} has {_count(piles.stuck.count, 'stuck run')}; see `{command}`"
            yield Reason("runs_stuck", component, text)


def _describe(component: str, pile: WorkCount, noun: str) -> str:
    """
    >>> _describe("Cart", WorkCount(5000, 200.0, True), "waiting message")
    'Cart has at least 5,000 waiting messages, the oldest for at least 3.3 minutes'
    """
    least, age = "at least " * pile.is_partial, format_duration(pile.age)
    return f"{component} has {least}{_count(pile.count, noun)}, {'the oldest ' * (pile.count > 1)}for {least}{age}"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _group(texts: Mapping[str, str]) -> dict[str, str]:
    """Return each text once, with the workers that have it."""
    names: dict[str, list[str]] = {}
    for name, text in sorted(texts.items()):
        names.setdefault(text, []).append(name)
    return {text: _list(group) for text, group in names.items()}


def _list(names: list[str]) -> str:
    """
    >>> _list(["a", "b"]), _list(["a", "b", "c", "d", "e"])
    ('a, b', 'a, b, c and 2 more')
    """
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
