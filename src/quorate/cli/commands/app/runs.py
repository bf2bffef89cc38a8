"""``quorate app runs``: find, show and steer the runs of workflows."""

from __future__ import annotations

import asyncio
import json
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import click

from quorate._spaces import escape_spaces
from quorate.cli import visible
from quorate.cli.commands.app.admin import (
    app_argument,
    asynchronous,
    connect_admin,
    print_value,
    read_json,
    report_masks,
    store_option,
)
from quorate.cli.commands.app.erase import yes_option
from quorate.cli.commands.app.run_check import check
from quorate.cli.commands.app.run_erase import erase
from quorate.cli.commands.app.run_repair import cancel, resume
from quorate.cli.commands.app.run_selection import (
    connect_runs,
    filter_options,
    make_filter,
    pop_conditions,
    report_omissions,
)
from quorate.cli.commands.app.state import after_option, limit_option, print_page
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY, single_option
from quorate.cli.output.formats import counted, print_json, report_done, utc_time
from quorate.cli.output.progress import show_progress
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.failures import FailureGroup
    from quorate.app.admin.run_rows import RunRow
    from quorate.app.workflows.operations.control import RunReport, StepReport

__all__ = ["runs"]

VALUE_CHARACTERS_MAX: Final = 200
"""Longer values are whole only in JSON."""

workflow_argument = click.argument("workflow")
id_argument = click.argument("id")


@click.group(commands=[cancel, check, erase, resume])
def runs() -> None:
    """Find, show and control the runs of workflows and tasks.

    WORKFLOW is the name of a workflow or a task, or the dotted path of a task of Django. Only the commands that change
    the run of a workflow need a running worker.
    """


@runs.command("list")
@app_argument
@click.argument("workflow", required=False)
@single_option("--status", metavar="STATUS", help="queued, running, stuck, completed, failed, canceled, open or ended.")
@filter_options
@click.option("--reverse", is_flag=True, help="List the newest first.")
@limit_option
@after_option
@store_option
@client_options
@asynchronous
async def list_command(
    workflow: str | None, reverse: bool, limit: int, after: str | None, as_json: bool, **target: Any
) -> None:
    """List the runs that match a filter, by workflow, status and start time.

    Without WORKFLOW and with no other filter than --status, the command counts the runs of all workflows by status. It
    names those that it cannot count yet, such as a workflow whose labels no worker has ever had.
    """
    from quorate.app.admin.run_search import STATUSES, count_all_runs, list_page
    from quorate.app.admin.runs import to_document

    conditions = pop_conditions(target)
    filter, is_count = make_filter(workflow, conditions), workflow is None and conditions.keys() <= {"status"}
    if is_count and (reverse or after is not None):
        raise InvalidArgument("these options belong to a list of runs: add the name of a workflow or task, or a filter")
    async with connect_runs(**target) as reader:
        if is_count:
            statuses: list[str] = [status for status in STATUSES if status in filter.statuses]
            _print_counts(await count_all_runs(reader, statuses), statuses, as_json)
            await report_omissions(reader, filter)
            return
        with show_progress() as show:
            page = await list_page(
                reader, filter, after=after, limit=limit, reverse=reverse,
                on_progress=lambda scanned: show(f"searched {counted(scanned, 'run')}"),
            )  # fmt: skip
        columns = ["id", "task", "arguments", "status", "enqueued", "ended", "detail"]
        document = {"runs": to_document(page.rows), "next": page.next}
        print_page(document, as_json, "runs", columns, list(map(_cells_of, page.rows)), wrapped="detail")
        if not page.next:
            await report_omissions(reader, filter)


def _cells_of(run: RunRow) -> list[str]:
    times = _time(run.enqueued), _time(run.ended)
    id = escape_spaces(run.id)
    return [id, run.task, run.arguments, run.stage or run.status, *times, _describe(run, has_stage=False)]


def _describe(run: RunRow, *, has_stage: bool = True) -> str:
    from quorate.app.admin.run_rows import describe_status

    attempt = f"in {run.worker or 'no worker'}" + (f" since {_time(run.since)}" if run.since else "")
    parts = [
        describe_status(run, has_stage=has_stage),
        attempt if run.stage == "executing" else "",
        f"next attempt at {_time(run.until)}" if run.stage == "retrying" and run.until else "",
    ]
    return "; ".join(filter(None, parts))


@runs.command()
@app_argument
@click.argument("workflow", required=False)
@single_option("--status", metavar="STATUS", help="failed or stuck.")
@filter_options
@click.option("--limit", type=click.IntRange(1, 1000), default=20, show_default=True, help="The number of groups.")
@store_option
@client_options
@asynchronous
async def failures(workflow: str | None, limit: int, as_json: bool, **target: Any) -> None:
    """Group failed, stuck and retrying runs by task and error, with one traceback for each group.

    A * in an error stands for numbers and ids that differ. The command reads about 5,000 of the newest such runs. If
    there are more, a count says "at least".
    """
    from quorate.app.admin.failures import group_failures
    from quorate.app.admin.runs import to_document

    filter = make_filter(workflow, pop_conditions(target))
    async with connect_runs(**target) as reader:
        report = await group_failures(reader, filter, groups_max=limit)
    if as_json:
        print_json(to_document(report))
        return
    click.echo(
        "\n\n".join(map(_describe_group, report.groups)) or f"no failures{' among the newest' * report.is_partial}"
    )
    if report.more_groups:
        click.echo(f"and {counted(report.more_groups, 'more group')}: raise --limit, or add a filter", err=True)


def _describe_group(group: FailureGroup) -> str:
    count = f"{'at least ' * group.is_lower_bound}{group.count:,}"
    lines = [
        f"{group.task}: {count} {group.state}: {group.title}",
        f"  the last one is {group.id}, at {_time(group.last_at)}",
        *(f"  {line}" for line in (group.traceback or group.error).rstrip("\n").split("\n") if group.error),
    ]
    return "\n".join(map(visible, lines))


def _print_counts(results: dict[str, dict[str, int] | str], statuses: list[str], as_json: bool) -> None:
    from quorate.app.admin.connection import listed

    counts = [{"workflow": name, **result} for name, result in results.items() if isinstance(result, dict)]
    uncounted = {name: result for name, result in results.items() if isinstance(result, str)}
    page: dict[str, Any] = {"workflows": counts, "next": None}
    if uncounted:
        page["uncounted"] = [{"workflow": name, "reason": reason} for name, reason in uncounted.items()]
    if counts or as_json or not uncounted:
        print_page(page, as_json, "workflows", ["workflow", *statuses], [list(row.values()) for row in counts])
    for reason in dict.fromkeys(uncounted.values()):
        names = listed(name for name in uncounted if uncounted[name] == reason)
        click.echo(visible(f"the runs of {names} are not counted: {reason}"), err=True)


@runs.command()
@app_argument
@workflow_argument
@id_argument
@store_option
@client_options
@asynchronous
async def show(workflow: str, id: str, as_json: bool, **target: Any) -> None:
    """Show a run with its input, steps, failed attempts, repairs, outcome and last traceback."""
    from quorate.app.admin.runs import to_document

    async with connect_runs(**target) as reader:
        report = await reader.report(workflow, id)
    if as_json:
        print_value(to_document(report))
    else:
        _print_report(report)


def _print_report(report: RunReport) -> None:
    from quorate.app.admin.run_rows import RunRow, describe_call

    run = report.status
    assert isinstance(run, RunRow), "AppRuns has made the report"
    is_django = run.task != run.workflow  # its input is an envelope around the arguments
    input = {"arguments": _shorten(describe_call(run.workflow, report.input)[1])} if is_django else {}
    facts = {
        "task": run.task if run.queue else "", "queue": run.queue or "",
        "status": run.status, "detail": _describe(run) or report.error,
        "enqueued": _time(run.enqueued) if run.enqueued < run.started else "", "started": _time(run.started),
        "group": run.group or "", "priority": str(run.priority or ""),
        "ended": _time(run.ended), **(input or {"input": _value(report.input)}),
        "result": _value(report.result) if run.status == "completed" else "",
        "unread signals": ", ".join(f"{count} of {name}" for name, count in report.unread_signals.items()),
    }  # fmt: skip
    for name, text in facts.items():
        if text:
            click.echo(f"{name}: {visible(text)}")
    for repair in report.repairs:
        how = f"at step {repair.position}" if repair.from_step is None else f"from step {repair.from_step}"
        click.echo(f"repair: {_time(repair.at)}, was {repair.status}, resumed {how}")
    rows = []
    for step in report.steps:
        name = run.task if is_django else step.name
        rows += [
            ["", "", name, "attempt", _time(attempt.started), _seconds(attempt.started, attempt.ended), "", "",
             f"{attempt.error} (in {attempt.worker})" if attempt.worker else attempt.error]
            for attempt in step.failures
        ]  # fmt: skip
        rows.append([
            str(step.position or "-"), "undo" if step.is_compensation else step.kind, name, step.state,
            _time(step.started), _seconds(step.started, step.ended), str(step.attempts or ""), step.line,
            _outcome(step),
        ])  # fmt: skip
    if rows:
        out, cells = console(), [[visible(cell) for cell in row] for row in rows]
        columns = ["#", "kind", "step", "state", "started", "seconds", "attempts", "line", "outcome"]
        click.echo()
        spare = ("started", "line", "attempts", "seconds")
        out.print(fitted(out, columns, cells, left=len(columns), spare=spare, wrapped="outcome"))
    if report.traceback:
        click.echo("\nlast traceback:")
        for line in report.traceback.rstrip("\n").split("\n"):
            click.echo(f"  {visible(line)}")  # indented, so that an error's text cannot pass for another fact


def _outcome(step: StepReport) -> str:
    if step.state == "waiting" and step.until is not None:
        return f"until {_time(step.until)}"
    return step.error or ("" if step.value is None else _value(step.value))


def _time(moment: datetime | None) -> str:
    return "" if moment is None else utc_time(moment.timestamp())


def _seconds(started: datetime, ended: datetime | None) -> str:
    return "" if ended is None else f"{max((ended - started).total_seconds(), 0):.3f}"


def _value(value: Any) -> str:
    return _shorten(json.dumps(value, ensure_ascii=False))


def _shorten(text: str) -> str:
    report_masks(text)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}… (see --json)"


@runs.command()
@app_argument
@workflow_argument
@id_argument
@store_option
@client_options
@asynchronous
async def journal(workflow: str, id: str, as_json: bool, **target: Any) -> None:
    """Print all that a run has stored, as JSON.

    The output includes secrets and excluded fields. quorate.testing.replay() checks whether new code can continue it.
    """
    from quorate.app.admin.runs import to_document

    async with connect_runs(**target) as reader:
        stored, _ = await reader.read(workflow, id)
    print_value(to_document(stored), indent=None)


@runs.command()
@app_argument
@workflow_argument
@id_argument
@click.argument("signal_name", metavar="SIGNAL")
@click.argument("value", metavar="[JSON|@FILE]", type=KEY, default="null")
@click.option("--idempotency-key", metavar="TEXT", help="Make it safe to repeat the command.")
@client_options
@asynchronous
async def signal(
    workflow: str, id: str, signal_name: str, value: bytes, idempotency_key: str | None, as_json: bool, **target: Any
) -> None:
    """Send a signal, which is kept until the run waits for it.

    The value is read like an argument of `quorate app call`, or from FILE, or from standard input if it is -.
    """
    from quorate.app.admin.runs import check_may_change, control_runs, read_signal

    value = read_json(value)
    async with connect_admin(**target) as admin:
        await check_may_change(admin, "signal")
        data = await read_signal(admin, workflow, signal_name, value)
        await control_runs(admin).signal(workflow, id, signal_name, data, idempotency_key=idempotency_key)
    report_done(as_json, f"sent {signal_name} to {workflow} {id}", workflow=workflow, id=id)


@runs.command()
@app_argument
@workflow_argument
@id_argument
@yes_option
@store_option
@client_options
def end(workflow: str, id: str, yes: bool, store: str, as_json: bool, **target: Any) -> None:
    """End a run without its compensations.

    The command asks for confirmation. None of the run's code runs again, and its status becomes canceled.
    """
    from quorate.app.admin.runs import RunChanges

    async def survey() -> tuple[str, str]:
        async with connect_runs(store, action="end", workflow=workflow, **target) as reader:
            run = await RunChanges(reader).status(await reader.workflow_of(workflow, id), id)
        if run.ended is not None:
            raise InvalidArgument(f"{workflow} {id!r} has ended as {run.status}, so nothing was changed")
        return run.workflow, run.status

    async def run() -> None:
        async with connect_runs(store, action="end", workflow=component, **target) as reader:
            await RunChanges(reader).end(component, id)

    component, status = asyncio.run(survey())
    click.echo(visible(f"{workflow} {id} is {status}. This ends it, and undoes none of its steps."), err=True)
    if not yes:
        click.confirm("It cannot be resumed. Continue?", abort=True, err=True)
    asyncio.run(run())
    report_done(as_json, f"ended {workflow} {id}", workflow=component, id=id)
