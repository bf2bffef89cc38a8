"""``quorate app runs cancel`` and ``resume``: change one run, or all that match a filter."""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, store_option
from quorate.cli.commands.app.erase import yes_option
from quorate.cli.commands.app.run_selection import (
    change_selection,
    confirm,
    connect_runs,
    describe_search,
    filter_options,
    has_terminal,
    make_filter,
    pop_conditions,
    print_selection,
    report_omissions,
    report_outcomes,
)
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import Seconds, single_option
from quorate.cli.output.formats import counted, report_done
from quorate.cli.output.progress import Show, show_progress
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.run_rows import RunFilter
    from quorate.app.admin.run_search import Selection
    from quorate.app.admin.runs import Effects, Outcome
    from quorate.app.workflows.operations.control import RunReport, StepReport

__all__ = ["cancel", "resume"]

LISTED_CHILDREN_MAX: Final = 100


@click.command()
@app_argument
@click.argument("workflow", required=False)
@click.argument("id", required=False)
@single_option("--status", metavar="STATUS", help="Select queued, running or stuck runs; open selects all.")
@filter_options
@click.option("--no-wait", is_flag=True, help="Leave out the tasks that are still in an outbox.")
@yes_option
@store_option
@client_options
def cancel(
    workflow: str | None, id: str | None, no_wait: bool, yes: bool, store: str, as_json: bool, **target: Any
) -> None:
    """Cancel a run, or all open runs that match a filter.

    With a filter, the command first waits until the tasks that are in an outbox have become runs. It then counts
    the matches, and asks for confirmation. You can interrupt it, and repeat it for the rest.

    The command does not wait for compensations. A stuck run is canceled only once it is resumed.

    Exit codes with a filter: 1 if a run was not canceled, 130 after an interrupt, and otherwise 0.
    """
    from quorate.app.admin.runs import cancel_runs, select_for_cancel

    conditions = pop_conditions(target)
    filter = make_filter(workflow, conditions, id).for_cancel()
    if id is not None:
        asyncio.run(_cancel_one(target, store, filter.workflow, id, as_json))
        return
    if not conditions:
        raise InvalidArgument("no run is selected: pass an ID, or a filter such as --stage waiting or --status open")

    async def survey() -> Selection:
        async with connect_runs(store, action="cancel", **target) as reader:
            with show_progress() as show:
                selection = await select_for_cancel(
                    reader, filter, waits=not no_wait, on_progress=lambda found: show(describe_search(found)),
                    on_waiting=lambda left: show(f"waiting for {counted(left, 'incoming task')}"),
                )  # fmt: skip
            await report_omissions(reader, filter)
            return selection

    if selection := asyncio.run(survey()):
        print_selection(selection)
        if stuck := sum(count for (_, state), count in selection.counts.items() if state == "stuck"):
            advice = "`quorate app runs end` ends a run at once, without its compensations"
            click.echo(f"{counted(stuck, 'stuck run')} will be canceled only once resumed; {advice}", err=True)
        if not yes:
            confirm("A canceled run cannot be resumed. Cancel them?")
    outcomes = change_selection(
        target, store, selection, "canceled", lambda reader, count: cancel_runs(reader, selection, on_outcome=count)
    )
    report_outcomes(filter, outcomes, "canceled", as_json)


async def _cancel_one(target: dict[str, Any], store: str, name: str, id: str, as_json: bool) -> None:
    from quorate.app.admin.runs import cancel_run

    async with connect_runs(store, action="cancel", **target) as reader:
        run = await cancel_run(reader, name, id)
    texts = {"running": "is being canceled", "stuck": "is stuck, and is canceled once it is resumed"}
    text = f"{name} {id} {texts.get(run.status, f'has ended as {run.status}')}"
    report_done(as_json, text, workflow=run.workflow, id=id, status=run.status)


@click.command()
@app_argument
@click.argument("workflow", required=False)
@click.argument("id", required=False)
@single_option("--status", metavar="STATUS", help="Select the runs that are stuck or failed.")
@filter_options
@single_option(
    "--from-step", type=click.IntRange(min=1), metavar="N",
    help="Forget the outcomes from position N of `runs show` on. Those steps take effect again.",
)  # fmt: skip
@click.option(
    "--deadline", type=Seconds(min=0), metavar="SECONDS",
    help="Cancel the run this long from now. A failed run needs this if its deadline has passed.",
)  # fmt: skip
@yes_option
@store_option
@client_options
def resume(
    workflow: str | None,
    id: str | None,
    from_step: int | None,
    deadline: float | None,
    yes: bool,
    store: str,
    as_json: bool,
    **target: Any,
) -> None:
    """Continue a stuck or failed run, or all that match a filter.

    A filter selects stuck runs, unless it has --status failed. If the cause remains, a run is soon stuck or fails
    again. The command lists the steps that will take effect again, such as those of a `finally` block, and the children
    that are resumed or begin again. It asks for confirmation with --from-step, and on a terminal also with a filter.

    Exit codes with a filter: 1 if a run was not resumed, 130 after an interrupt, and otherwise 0.
    """
    conditions = pop_conditions(target)
    filter, suffix = make_filter(workflow, conditions, id).for_resume(), _from_step_suffix(from_step)
    if id is not None:
        name = _resume_one(target, store, filter.workflow, id, from_step, deadline, yes)
        report_done(as_json, f"resumed {workflow} {id}{suffix}", workflow=name, id=id)
    elif conditions:
        outcomes = _resume_many(target, store, filter, from_step, deadline, yes)
        report_outcomes(filter, outcomes, "resumed", as_json, suffix)
        if not (outcomes or "status" in conditions):
            click.echo("to select failed runs instead of stuck ones, add --status failed", err=True)
    else:
        raise InvalidArgument("no run is selected: pass an ID, or a filter such as --status stuck")


def _resume_one(
    target: dict[str, Any], store: str, name: str, id: str, from_step: int | None, deadline: float | None, yes: bool
) -> str:
    """Return the workflow of the run."""
    from quorate.app.admin.runs import RunChanges, read_effects

    async def survey() -> tuple[str, list[Effects]]:
        async with connect_runs(store, action="resume", workflow=name, **target) as reader:
            workflow = await reader.workflow_of(name, id)
            if from_step is not None:
                _check_resumable(await RunChanges(reader).report(workflow, id), from_step)
            return workflow, [effects async for effects in read_effects(reader, workflow, [id], from_step)]

    async def run() -> None:
        async with connect_runs(store, action="resume", workflow=name, **target) as reader:
            await RunChanges(reader).resume(workflow, id, from_step=from_step, deadline=deadline)

    workflow, surveyed = asyncio.run(survey())
    rows = [[str(step.position or "open"), *_describe_step(step)] for effects in surveyed for step in effects.repeated]
    children = [line for effects in surveyed for line in _describe_children(effects)]
    list_effects = functools.partial(_print_effects, ["#", "kind", "step", "line"], rows, children)
    if from_step is not None:
        _confirm(f"{workflow} {id}", from_step, list_effects, yes)
    asyncio.run(run())
    if from_step is None and (rows or children):
        list_effects()
    return workflow


def _check_resumable(report: RunReport, from_step: int) -> None:
    """Raise InvalidArgument if the run's worker would refuse, so that the user is not asked to confirm in vain."""
    from quorate.app.admin.run_rows import RESUMABLE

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
    target: dict[str, Any], store: str, filter: RunFilter, from_step: int | None, deadline: float | None, yes: bool
) -> list[Outcome]:
    from quorate.app.admin.runs import read_effects, resume_runs, select_for_resume

    repeats: Counter[tuple[str, str, str]] = Counter()
    children: list[str] = []
    # Group by line and method. The full name of a call contains the receiver's key, so it differs by run.
    names: dict[tuple[str, str], tuple[str, str, str]] = {}

    def add_effects(effects: Effects) -> None:
        repeats.update(
            names.setdefault((step.line, _method_name(step)), _describe_step(step)) for step in effects.repeated
        )
        children.extend(_describe_children(effects))

    async def survey(show: Show) -> Selection:
        async with connect_runs(store, action="resume", **target) as reader:
            selection = await select_for_resume(reader, filter, on_progress=lambda found: show(describe_search(found)))
            await report_omissions(reader, filter)
            for workflow, ids in selection.ids_by_workflow().items():
                # The only step of a task is the one that has failed.
                if from_step is not None or (filter.status == "failed" and not reader.is_task(workflow)):
                    async for effects in read_effects(reader, workflow, ids, from_step):
                        add_effects(effects)
                        show(f"looking at the steps of {counted(len(selection), 'run')}")
            return selection

    with show_progress() as show:
        selection = asyncio.run(survey(show))
    if not selection:
        return []
    print_selection(selection)
    rows = [[f"{count:,}", *step] for step, count in repeats.items()]
    list_effects = functools.partial(_print_effects, ["times", "kind", "step (first example)", "line"], rows, children)
    if from_step is not None:
        runs = counted(len(selection), f"{filter.status} run")
        _confirm(f"{runs} of {filter.workflow}" if filter.workflow else runs, from_step, list_effects, yes)
    else:
        if rows or children:
            list_effects()
        if has_terminal() and not yes:  # scripts have never needed --yes for this
            confirm("Resume them?")
    resume_all = functools.partial(resume_runs, from_step=from_step, deadline=deadline)
    return change_selection(
        target, store, selection, "resumed", lambda reader, count: resume_all(reader, selection, on_outcome=count)
    )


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
        click.echo(f"and {len(children) - LISTED_CHILDREN_MAX:,} more", err=True)


def _confirm(subject: str, from_step: int, list_effects: Callable[[], None], yes: bool) -> None:
    click.echo(visible(f"This makes {subject} forget the outcomes from step {from_step} on."), err=True)
    list_effects()
    if not yes:
        confirm("Continue?")


def _from_step_suffix(from_step: int | None) -> str:
    return "" if from_step is None else f" from step {from_step}"
