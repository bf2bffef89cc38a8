"""``quorate app runs``: find, show and steer the runs of workflows."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import (
    app_argument,
    asynchronous,
    connect_admin,
    print_value,
    read_json,
    report_masks,
)
from quorate.cli.commands.app.erase import yes_option
from quorate.cli.commands.app.run_check import check
from quorate.cli.commands.app.run_repair import resume
from quorate.cli.commands.app.state import after_option, limit_option, print_page
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY
from quorate.cli.output.formats import report_done, utc_time
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.workflows.operations.control import RunControl, RunReport, StepReport

__all__ = ["runs"]

VALUE_CHARACTERS_MAX: Final = 200
"""Longer values are whole only in JSON."""

workflow_argument = click.argument("workflow")
id_argument = click.argument("id")


@click.group(commands=[check, resume])
def runs() -> None:
    """Find, show and steer the runs of workflows.

    Except for check, at least one worker of the workflow must be running.
    """


@runs.command("list")
@app_argument
@click.argument("workflow", required=False)
@click.option("--status", metavar="STATUS", help="queued, running, stuck, completed, failed or canceled.")
@click.option("--stage", metavar="STAGE", help="For a task: delayed, waiting, executing or retrying.")
@click.option("--group", metavar="GROUP", help="List only the runs of this group.")
@click.option("--reverse", is_flag=True, help="List the newest first.")
@limit_option
@after_option
@client_options
@asynchronous
async def list_command(
    workflow: str | None, status: str | None, stage: str | None, group: str | None, reverse: bool, limit: int,
    after: str | None, as_json: bool, **target: Any,
) -> None:  # fmt: skip
    """List the runs of WORKFLOW by status and start time.

    Without WORKFLOW, the command counts the runs of all workflows by status. It names those that it cannot count yet,
    such as a workflow whose labels no worker has ever had.
    """
    from quorate.app.admin.runs import STATUSES, count_all_runs, describe_status, list_runs, to_document

    if workflow is None and (reverse or after is not None or group is not None or stage is not None):
        raise InvalidArgument("these options belong to a list of runs: add the name of a workflow")
    async with connect_admin(**target) as admin:
        if workflow is None:
            statuses = list(STATUSES) if status is None else [status]
            _print_counts(await count_all_runs(admin, statuses), statuses, as_json)
            return
        page, cursor = await list_runs(
            admin, workflow, status, after=after, limit=limit, reverse=reverse, group=group, stage=stage
        )
    rows = [[run.id, run.status, _time(run.started), _time(run.ended), describe_status(run)] for run in page]
    columns = ["id", "status", "started", "ended", "detail"]
    print_page({"runs": to_document(page), "next": cursor}, as_json, "runs", columns, rows, wrapped="detail")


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
@client_options
@asynchronous
async def show(workflow: str, id: str, as_json: bool, **target: Any) -> None:
    """Show a run with its input, steps, failed attempts, repairs, outcome and last traceback."""
    from quorate.app.admin.runs import control_runs, to_document

    async with connect_admin(**target) as admin:
        report = await control_runs(admin).report(workflow, id)
    if as_json:
        print_value(to_document(report))
    else:
        _print_report(report)


def _print_report(report: RunReport) -> None:
    from quorate.app.admin.runs import describe_status

    run = report.status
    facts = {
        "status": run.status, "detail": describe_status(run) or report.error, "started": _time(run.started),
        "group": run.group or "", "priority": str(run.priority or ""),
        "ended": _time(run.ended), "input": _value(report.input),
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
        rows += [
            ["", "", step.name, "attempt", _time(attempt.started), _seconds(attempt.started, attempt.ended), "", "",
             f"{attempt.error} (in {attempt.worker})" if attempt.worker else attempt.error]
            for attempt in step.failures
        ]  # fmt: skip
        rows.append([
            str(step.position or "-"), "undo" if step.is_compensation else step.kind, step.name, step.state,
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
    text = json.dumps(value, ensure_ascii=False)
    report_masks(text)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}… (see --json)"


@runs.command()
@app_argument
@workflow_argument
@id_argument
@client_options
@asynchronous
async def journal(workflow: str, id: str, as_json: bool, **target: Any) -> None:
    """Print all that a run has stored, as JSON.

    The output includes secrets and excluded fields. quorate.testing.replay() checks whether new code can continue it.
    """
    from quorate.app.admin.runs import control_runs

    async with connect_admin(**target) as admin:
        print_value(json.loads(await control_runs(admin).journal(workflow, id)), indent=None)


@asynccontextmanager
async def _changing(**target: Any) -> AsyncIterator[RunControl]:
    from quorate.app.admin.runs import control_runs

    async with connect_admin(**target) as admin:
        await admin.check_may_write()
        yield control_runs(admin)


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
    from quorate.app.admin.runs import control_runs, read_signal

    value = read_json(value)
    async with connect_admin(**target) as admin:
        await admin.check_may_write()
        data = await read_signal(admin, workflow, signal_name, value)
        await control_runs(admin).signal(workflow, id, signal_name, data, idempotency_key=idempotency_key)
    report_done(as_json, f"sent {signal_name} to {workflow} {id}", workflow=workflow, id=id)


@runs.command()
@app_argument
@workflow_argument
@id_argument
@client_options
@asynchronous
async def cancel(workflow: str, id: str, as_json: bool, **target: Any) -> None:
    """Cancel a run, so that its compensations run.

    The command does not wait for them. A stuck run keeps the cancel until it is resumed.
    """
    async with _changing(**target) as control:
        await control.cancel(workflow, id)
        status = (await control.status(workflow, id)).status
    texts = {"running": "is being canceled", "stuck": "is stuck, and is canceled once it is resumed"}
    text = f"{workflow} {id} {texts.get(status, f'has ended as {status}')}"
    report_done(as_json, text, workflow=workflow, id=id, status=status)


@runs.command()
@app_argument
@workflow_argument
@id_argument
@yes_option
@client_options
def end(workflow: str, id: str, yes: bool, as_json: bool, **target: Any) -> None:
    """End a run without its compensations.

    The command asks for confirmation. None of the run's code runs again, and its status becomes canceled.
    """

    async def survey() -> str:
        async with _changing(**target) as control:
            run = await control.status(workflow, id)
        if run.ended is not None:
            raise InvalidArgument(f"{workflow} {id!r} has ended as {run.status}, so nothing was changed")
        return run.status

    async def run() -> None:
        async with _changing(**target) as control:
            await control.end(workflow, id)

    status = asyncio.run(survey())
    click.echo(visible(f"{workflow} {id} is {status}. This ends it, and undoes none of its steps."), err=True)
    if not yes:
        click.confirm("It cannot be resumed. Continue?", abort=True, err=True)
    asyncio.run(run())
    report_done(as_json, f"ended {workflow} {id}", workflow=workflow, id=id)
