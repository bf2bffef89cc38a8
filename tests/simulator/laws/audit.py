"""Checks, after the faults have ended, that what Quorate reports matches the stored rows.

The reports are the statuses of runs, listings, health, the list of problems, and the holders of limits.
"""

import functools
import math

from quorate.app.admin.status import read_health
from quorate.app.stats.problems import read_problems
from quorate.errors import QuorateError
from simulator.laws import permits, queues
from simulator.laws.judge import Violation
from simulator.laws.model import WAITS
from simulator.playing.callers import Caller, Request

LAW = "truth"
_COUNTED_STATES = ("delayed", "waiting", "executing", "retrying", "failed", "stuck")
_PAST_ACTIONS = ("dropped", "interrupted", "late", "set aside")
"""The suffixes of ``problem.action`` that report a past event. Such a problem may name a run that has ended."""


def compare_with_rows(judge):
    """Return a coroutine that lists the differences between Quorate's reports and the stored rows.

    Run the coroutine in ``stage.caller``, the process that makes requests. The rows may change meanwhile, so only a
    difference that persists is a violation.
    """
    models = [
        judge.model(history.segments[-1]) for history in _existing_runs(judge) if history.last.status == "running"
    ]
    matching = (model for model in models if model and judge.find_difference(model) is None)
    return _compare(
        judge,
        [model.segment.history for model in matching if all(operation.kind in WAITS for operation in model.waiting)],
    )


async def _compare(judge, waiting):
    violations = []
    caller = Caller(judge.stage, Request("audit", {}, judge.stage.caller, judge.world.now, ""))
    others = _compare_health, _compare_limits, _compare_accounts, _compare_queues
    for compare in (functools.partial(_compare_runs, waiting), *others):
        try:
            violations += [violation async for violation in compare(judge, caller)]
        except QuorateError as error:
            violations.append(Violation(LAW, "a calm app answers", f"an audit gets {error!r:.200}"))
    return violations


def _existing_runs(judge):
    return [history for history in judge.store_history.histories if history.until == math.inf]


async def _compare_runs(waiting_runs, judge, caller):
    for workflow in judge.story.workflows:
        listed = await caller.list_runs(workflow)
        if listed != (
            stored := sorted(
                (history.id, history.last.status) for history in _existing_runs(judge) if history.workflow == workflow
            )
        ):
            yield Violation(LAW, "a listing agrees with the rows", f"{workflow} lists {listed}, and has {stored}")
    for history in _existing_runs(judge):
        if history.last.record.ended is not None:
            continue
        status = await judge.stage.globals_of(1)[history.workflow].at(history.id).status()
        if status.status != history.last.status:
            yield Violation(
                LAW, "a status is that of the rows", f"{history.name} is {history.last.status}, not {status.status}"
            )
        if ((history in waiting_runs and status.status == "running") or status.status == "queued") and not status.waits:
            yield Violation("progress", "a status names what the run waits for", f"{history.name} names nothing")


async def _compare_health(judge, caller):
    admin = judge.stage.admin
    reasons = {reason["kind"] for reason in (await read_health(admin, 5.0))["health"]["reasons"]}
    expected = {
        "runs_stuck": any(history.last.status == "stuck" for history in _existing_runs(judge)),
        "messages_set_aside": bool(judge.store_history.find_rows("failed")),
    }
    errors = [worker.clock_error for worker in judge.stage.live_workers()]
    if any(sum(abs(error - other) > 6 for other in errors) == len(errors) - 1 > 0 for error in errors):
        expected["clock_off"] = True
    elif errors and max(errors) - min(errors) > 4:
        expected["clock_off"] = "clock_off" in reasons  # accept both: no single clock is clearly off
    if judge.store_history.find_rows("message"):
        expected["messages_waiting"] = "messages_waiting" in reasons  # accept both: it depends on the messages' age
    for reason in (
        "runs_stuck",
        "messages_set_aside",
        "messages_waiting",
        "reminders_overdue",
        "no_owner",
        "store_down",
        "clock_off",
    ):
        if (reason in reasons) != expected.get(reason, False):
            yield Violation(LAW, "health agrees with the rows", f"{reason} is {reason in reasons}")
    open_runs = {
        f"{history.workflow} {history.id!r}" for history in _existing_runs(judge) if history.last.record.ended is None
    }
    for problems in (await read_problems(admin.client)).values():
        for problem in problems:
            is_of_run = problem.component in judge.story.workflows and not problem.action.endswith(_PAST_ACTIONS)
            if is_of_run and problem.subject not in open_runs:
                yield Violation(LAW, '"what fails" agrees with the rows', f"it has {problem.subject}: {problem.action}")


async def _compare_limits(judge, caller):
    for limit, find_holders in (("pool", permits.holders_of_pool), ("gate", permits.holders_of_gate)):
        if judge.declares_limit(judge.stage, limit):
            reported_holders, reported_count = await caller.look_at_limit(limit)
            holders = [holder.name for holder in find_holders(judge) if holder.until > judge.world.now]
            kept_count = permits.count_kept_at_rate(judge) if limit == "pool" else 0
            if not len(holders) <= len(reported_holders) <= len(holders) + kept_count:
                text = f"{limit} has {reported_holders}, but it is held by {holders}"
                yield Violation("permits", "every holder is alive", text)
            stored_queue = [
                history
                for history in _existing_runs(judge)
                if history.last.record.is_queued and history.last.record.limit == limit
            ]
            if reported_count != len(stored_queue):
                yield Violation("permits", "a limit knows its queue", f"{limit} has {reported_count} queued runs")


async def _compare_accounts(judge, caller):
    if judge.story.accounts is None:
        return
    reported, store_history = await caller.search(), judge.store_history
    keys = sorted(key.decode() for component, key in store_history.rows if component == "Account" and key)
    sizes = {key: len(store_history.values[f"Account/{key}"]) for key in keys if store_history.values[f"Account/{key}"]}
    maps = {key: items for key in keys if (items := store_history.items("Account", key, "notes"))}
    if reported != (stored := (sizes, len(sizes), sorted(sizes | maps), maps)):
        yield Violation(LAW, "indexes and listings agree with the rows", f"they have {reported}, and the rows {stored}")


async def _compare_queues(judge, caller):
    tasks = [history for history in _existing_runs(judge) if judge.story.workflows[history.workflow].kind == "task"]
    for history in tasks:
        is_running = any(one.history is history and one.until > judge.world.now for one in judge.witness.attempts)
        if is_running != (history.last.stage == "executing"):
            yield Violation("counts", "a stage agrees with the attempts", f"{history.name} is {history.last.stage}")
    if judge.story.queues is not None and tasks:
        status = await judge.stage.globals_of(1)["jobs"].status()
        queued = [history for history in tasks if queues.queue_of(judge, history.workflow) == "jobs"]
        for task, counts in [(None, status), *status.tasks.items()]:
            runs = [history.last for history in queued if task in (None, history.workflow)]
            if differing := _find_wrong_counts(judge, counts, runs):
                text = f"{differing} of {counts} for {[run.stage or run.status for run in runs]}"
                yield Violation("counts", "the counts of a queue agree with its tasks", text)
                return


def _find_wrong_counts(judge, counts, runs):
    """Return the fields of the counts of a queue or a task that do not match the last states of its runs."""
    states = [run.status if run.status in ("failed", "stuck") else run.stage for run in runs]
    wrong = [field for field in _COUNTED_STATES if getattr(counts, field) != states.count(field)]
    if counts.incoming and not judge.store_history.find_rows("message"):  # when it is calm, all rows are relayed
        wrong.append("incoming")
    if (counts.oldest_wait > 0) != bool(counts.incoming or counts.waiting):
        wrong.append("oldest_wait")
    return wrong
