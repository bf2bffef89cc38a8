"""``quorate app runs resume``: continue stuck and failed runs, singly or all that match a filter."""

from __future__ import annotations

import asyncio
import functools
import sys
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, connect_admin
from quorate.cli.commands.app.erase import yes_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import Seconds
from quorate.cli.output.formats import counted, print_json, report_done
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.runs import Effects, Resumption, RunFilter
    from quorate.app.workflows.operations.control import RunReport, StepReport

__all__ = ["resume"]

LISTED_REFUSALS_MAX: Final = 20
"""The most runs that the text output lists as not resumed. The JSON output lists all."""
LISTED_CHILDREN_MAX: Final = 100


def _parse_time(context: click.Context, option: click.Parameter, text: str | None) -> datetime | None:
    if text is None:
        return None
    try:
        moment = datetime.fromisoformat(text.replace("Z", "+00:00"))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a time: write 2026-03-01 or 2026-03-01T12:00:00Z") from None
    return moment if moment.tzinfo else moment.replace(tzinfo=timezone.utc)


@click.command()
@app_argument
@click.argument("workflow")
@click.argument("id", required=False)
@click.option("--status", type=click.Choice(["stuck", "failed"]), help="Select the runs with this status.")
@click.option("--reason", metavar="TEXT", help="Select the runs whose reason contains this text.")
@click.option("--line", metavar="FILE:NUMBER", help="Select the runs that are stuck at this line.")
@click.option("--since", metavar="TIME", callback=_parse_time, help="Select the runs that started then or later.")
@click.option("--before", metavar="TIME", callback=_parse_time, help="Select the runs that started earlier.")
@click.option(
    "--from-step", type=click.IntRange(min=1), metavar="N",
    help="Forget the outcomes from position N of `runs show` on. Those steps take effect again.",
)  # fmt: skip
@click.option(
    "--deadline", type=Seconds(min=0), metavar="SECONDS",
    help="Cancel the run this long from now. A failed run needs this if its deadline has passed.",
)  # fmt: skip
@yes_option
@client_options
def resume(
    workflow: str,
    id: str | None,
    from_step: int | None,
    deadline: float | None,
    yes: bool,
    as_json: bool,
    **target: Any,
) -> None:
    """Continue a stuck or failed run, or all that match a filter.

    A filter selects stuck runs, unless it has --status failed. If the cause remains, a run is soon stuck or fails
    again. The command lists the steps that will take effect again, such as those of a `finally` block, and the children
    that are resumed or begin again. With --from-step, it then asks for confirmation.

    Exit codes with a filter: 1 if a run was not resumed, and otherwise 0.
    """
    from quorate.app.admin.runs import RunFilter

    options = {name: target.pop(name) for name in ("status", "reason", "line", "since", "before")}
    conditions = {name: value for name, value in options.items() if value is not None}
    if id is not None and conditions:
        raise InvalidArgument(f"--{next(iter(conditions))} selects many runs: pass either an ID or a filter")
    if "" in conditions.values():  # probably a variable of the shell that is not set
        raise InvalidArgument("an empty --reason or --line would select every run: pass a text, or --status alone")
    if id is not None:
        _resume_one(target, workflow, id, from_step, deadline, yes)
        report_done(as_json, f"resumed {workflow} {id}{_from_step_suffix(from_step)}", workflow=workflow, id=id)
    elif conditions:
        filter = RunFilter(workflow, **conditions)
        _report_many(filter, _resume_many(target, filter, from_step, deadline, yes), from_step, as_json)
    else:
        raise InvalidArgument("no run is selected: pass an ID, or a filter such as --status stuck")


def _resume_one(
    target: dict[str, Any], workflow: str, id: str, from_step: int | None, deadline: float | None, yes: bool
) -> None:
    from quorate.app.admin.runs import control_runs, read_effects

    async def survey() -> list[Effects]:
        async with connect_admin(**target) as admin:
            await admin.check_may_write()
            if from_step is not None:
                _check_resumable(await control_runs(admin).report(workflow, id), from_step)
            return [effects async for effects in read_effects(admin, workflow, [id], from_step)]

    async def run() -> None:
        async with connect_admin(**target) as admin:
            await admin.check_may_write()
            await control_runs(admin).resume(workflow, id, from_step=from_step, deadline=deadline)

    surveyed = asyncio.run(survey())
    rows = [[str(step.position or "open"), *_describe_step(step)] for effects in surveyed for step in effects.repeated]
    children = [line for effects in surveyed for line in _describe_children(effects)]
    list_effects = functools.partial(_print_effects, ["#", "kind", "step", "line"], rows, children)
    if from_step is not None:
        _confirm(f"{workflow} {id}", from_step, list_effects, yes)
    asyncio.run(run())
    if from_step is None and (rows or children):
        list_effects()


def _check_resumable(report: RunReport, from_step: int) -> None:
    """Raise InvalidArgument if the run's worker would refuse, so that the user is not asked to confirm in vain."""
    from quorate.app.admin.runs import RESUMABLE

    run = report.status
    if run.status not in RESUMABLE and not run.waits:  # only its worker can tell whether a waiting run would be stuck
        raise InvalidArgument(f"{run.workflow} {run.id!r} is {run.status}: only stuck and failed runs can be resumed")
    last = max((step.position for step in report.steps), default=0) + 1
    if from_step > last:
        raise InvalidArgument(
            f"invalid --from-step {from_step} for {run.workflow} {run.id!r}: expected a position from 1 to {last}; see "
            "`quorate app runs show`"
        )


def _resume_many(
    target: dict[str, Any], filter: RunFilter, from_step: int | None, deadline: float | None, yes: bool
) -> list[Resumption]:
    from quorate.app.admin.runs import find_runs, read_effects, resume_runs

    repeats: Counter[tuple[str, str, str]] = Counter()
    children: list[str] = []

    async def survey() -> list[str]:
        async with connect_admin(**target) as admin:
            await admin.check_may_write()
            ids = [run.id for run in await find_runs(admin, filter)]
            if from_step is not None or filter.status == "failed":
                # Group by line and method. The full name of a call contains the receiver's key, so it differs by run.
                names: dict[tuple[str, str], tuple[str, str, str]] = {}
                async for effects in read_effects(admin, filter.workflow, ids, from_step):
                    steps = effects.repeated
                    repeats.update(
                        names.setdefault((step.line, _method_name(step)), _describe_step(step)) for step in steps
                    )
                    children.extend(_describe_children(effects))
            return ids

    async def run() -> list[Resumption]:
        async with connect_admin(**target) as admin:
            return await resume_runs(admin, filter.workflow, ids, from_step=from_step, deadline=deadline)

    ids = asyncio.run(survey())
    rows = [[f"{count:,}", *step] for step, count in repeats.items()]
    list_effects = functools.partial(_print_effects, ["times", "kind", "step (first example)", "line"], rows, children)
    if ids and from_step is not None:
        _confirm(f"{counted(len(ids), f'{filter.status} run')} of {filter.workflow}", from_step, list_effects, yes)
    elif rows or children:
        list_effects()
    return asyncio.run(run()) if ids else []


def _describe_children(effects: Effects) -> list[str]:
    resumed = [f"The child {child} is resumed too, if it is still failed." for child in effects.resumed]
    return resumed + [f"The child {child} begins again as a new run." for child in effects.begun_again]


def _describe_step(step: StepReport) -> tuple[str, str, str]:
    return "undo" if step.is_compensation else step.kind, step.name, step.line


def _method_name(step: StepReport) -> str:
    return step.name.rpartition(".")[2]


def _print_effects(columns: list[str], rows: list[list[str]], children: list[str]) -> None:
    if rows:
        click.echo("Nothing is undone, and these take effect again if the code reaches them:", err=True)
        out, cells = console(stderr=True), [[visible(cell) for cell in row] for row in rows]
        out.print(fitted(out, columns, cells, left=len(columns), spare=["line"]))
    elif not children:
        click.echo("No step or call takes effect again.", err=True)
    for line in children[:LISTED_CHILDREN_MAX]:
        click.echo(visible(line), err=True)
    if len(children) > LISTED_CHILDREN_MAX:
        click.echo(f"and {len(children) - LISTED_CHILDREN_MAX:,} more children", err=True)


def _confirm(subject: str, from_step: int, list_effects: Callable[[], None], yes: bool) -> None:
    click.echo(visible(f"This makes {subject} forget the outcomes from step {from_step} on."), err=True)
    list_effects()
    if yes:
        return
    if sys.stdin is None or not sys.stdin.isatty():
        raise InvalidArgument("there is no terminal to confirm this, so nothing was changed: pass --yes")
    click.confirm("Continue?", abort=True, err=True)


def _report_many(filter: RunFilter, outcomes: list[Resumption], from_step: int | None, as_json: bool) -> None:
    from quorate.app.admin.runs import to_document

    refused = [one for one in outcomes if one.outcome != "resumed"]
    resumed = len(outcomes) - len(refused)
    if as_json:
        runs = to_document(outcomes)
        print_json({"done": not refused, "workflow": filter.workflow, "resumed": resumed, "runs": runs})
    elif outcomes:
        for one in refused[:LISTED_REFUSALS_MAX]:
            verb = "was not resumed" if one.outcome == "refused" else "may have been resumed"
            click.echo(visible(f"{one.id} {verb}: {one.error}"), err=True)
        if len(refused) > LISTED_REFUSALS_MAX:
            click.echo(f"and {len(refused) - LISTED_REFUSALS_MAX:,} more", err=True)
        matches = counted(len(outcomes), f"{filter.status} run")
        click.echo(visible(f"resumed {resumed:,} of {matches} of {filter.workflow}{_from_step_suffix(from_step)}"))
    else:
        click.echo(visible(f"no {filter.status} run of {filter.workflow} matches, so nothing was changed"))
    if refused:
        raise click.exceptions.Exit(1)


def _from_step_suffix(from_step: int | None) -> str:
    return "" if from_step is None else f" from step {from_step}"
