"""Once it is calm, status, listings, health, "what fails" and the holders of limits agree with the rows."""

import functools
import math

from quorate.app.admin.status import read_health
from quorate.app.stats.problems import read_problems
from quorate.errors import QuorateError
from simulator.callers import Caller, Request
from simulator.laws import permits
from simulator.laws.judge import Violation
from simulator.model import WAITS

LAW = "truth"
_COUNTED = ("dropped", "interrupted", "set aside")


def compare_with_rows(judge):
    """Return a coroutine for the caller's process, which returns the differences. The rows may change meanwhile."""
    models = [judge.model(life.chapters[-1]) for life in _lives(judge) if life.last.status == "running"]
    fitting = (model for model in models if model and judge.difference(model) is None)
    return _compare(judge, [model.chapter.life for model in fitting if all(ask.kind in WAITS for ask in model.waiting)])


async def _compare(judge, waiting):
    violations = []
    caller = Caller(judge.stage, Request("audit", {}, judge.stage.caller, judge.world.now, ""))
    for compare in (functools.partial(_compare_runs, waiting), _compare_health, _compare_limits, _compare_accounts):
        try:
            violations += [violation async for violation in compare(judge, caller)]
        except QuorateError as error:  # noqa: PERF203
            violations.append(Violation(LAW, "a calm app answers", f"an audit gets {error!r:.200}"))
    return violations


def _lives(judge):
    return [life for life in judge.ledger.lives if life.until == math.inf]


async def _compare_runs(waiting, judge, caller):
    for workflow in judge.story.workflows:
        listed = await caller.list_runs(workflow)
        if listed != (stored := sorted((one.id, one.last.status) for one in _lives(judge) if one.workflow == workflow)):
            yield Violation(LAW, "a listing agrees with the rows", f"{workflow} lists {listed}, and has {stored}")
    for life in _lives(judge):
        if life.last.record.ended is not None:
            continue
        status = await judge.stage.names(1)[life.workflow].at(life.id).status()
        if status.status != life.last.status:
            yield Violation(
                LAW, "a status is that of the rows", f"{life.name} is {life.last.status}, not {status.status}"
            )
        if ((life in waiting and status.status == "running") or status.status == "queued") and not status.waits:
            yield Violation("progress", "a status names what the run waits for", f"{life.name} names nothing")


async def _compare_health(judge, caller):
    admin = judge.stage.admin
    reasons = {reason["kind"] for reason in (await read_health(admin, 5.0))["health"]["reasons"]}
    expected = {
        "runs_stuck": any(life.last.status == "stuck" for life in _lives(judge)),
        "messages_set_aside": bool(judge.ledger.find_rows("failed")),
    }
    if judge.ledger.find_rows("message"):
        expected["messages_waiting"] = "messages_waiting" in reasons  # it depends on their age
    for reason in (
        "runs_stuck",
        "messages_set_aside",
        "messages_waiting",
        "reminders_overdue",
        "no_owner",
        "store_down",
    ):
        if (reason in reasons) != expected.get(reason, False):
            yield Violation(LAW, "health agrees with the rows", f"{reason} is {reason in reasons}")
    open_runs = {f"{life.workflow} {life.id!r}" for life in _lives(judge) if life.last.record.ended is None}
    for problems in (await read_problems(admin.client)).values():
        for problem in problems:
            is_of_run = problem.component in judge.story.workflows and not problem.action.endswith(_COUNTED)
            if is_of_run and problem.subject not in open_runs:
                yield Violation(LAW, '"what fails" agrees with the rows', f"it has {problem.subject}: {problem.action}")


async def _compare_limits(judge, caller):
    for limit, find_holders in (("pool", permits.holders_of_pool), ("gate", permits.holders_of_gate)):
        if judge.declares(judge.stage, limit):
            named, queued_runs = await caller.look_at_limit(limit)
            holders = [holder.name for holder in find_holders(judge) if holder.until > judge.world.now]
            if len(named) != len(holders):
                text = f"{limit} has {named}, but it is held by {holders}"
                yield Violation("permits", "every holder is alive", text)
            queued = [life for life in _lives(judge) if life.last.record.is_queued and life.last.record.limit == limit]
            if queued_runs != len(queued):
                yield Violation("permits", "a limit knows its queue", f"{limit} has {queued_runs} queued runs")


async def _compare_accounts(judge, caller):
    if judge.story.accounts is None:
        return
    found, ledger = await caller.search(), judge.ledger
    keys = sorted(key.decode() for component, key in ledger.rows if component == "Account" and key)
    sizes = {key: len(ledger.values[f"Account/{key}"]) for key in keys if ledger.values[f"Account/{key}"]}
    maps = {key: items for key in keys if (items := ledger.items("Account", key, "notes"))}
    if found != (stored := (sizes, len(sizes), sorted(sizes | maps), maps)):
        yield Violation(LAW, "indexes and listings agree with the rows", f"they have {found}, and the rows {stored}")
