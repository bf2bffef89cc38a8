"""Shared parts of the commands that take many runs: the options of a filter, confirmation, and the outcome."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import connect_admin, report_masks
from quorate.cli.inputs.options import Seconds, combine, single_option
from quorate.cli.output.formats import counted, print_json, utc_time
from quorate.cli.output.progress import show_progress
from quorate.cli.output.tables import aligned
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.run_reader import AppRuns
    from quorate.app.admin.run_rows import RunFilter
    from quorate.app.admin.run_search import Selection
    from quorate.app.admin.runs import Outcome

__all__ = [
    "change_selection", "confirm", "connect_runs", "describe_search", "filter_options", "has_terminal", "make_filter",
    "pop_conditions", "print_selection", "report_omissions", "report_outcomes",
]  # fmt: skip

LISTED_MAX: Final = 20
"""The most tasks or refusals that the text output lists. The JSON output has all runs."""
EXAMPLES_SHOWN: Final = 3
AGE_SECONDS_MAX: Final = 1e10
INTERRUPTED: Final = 130

_CONDITIONS: Final = (
    "status", "stage", "queue", "group", "reason", "line", "arguments", "since", "before", "older_than", "newer_than",
)  # fmt: skip


def _parse_time(text: str) -> datetime:
    from quorate.app.admin.times import parse_time

    try:
        return parse_time(text)
    except InvalidArgument as error:
        raise click.BadParameter(str(error)) from None


_AGE: Final = Seconds(min=0, max=AGE_SECONDS_MAX)
filter_options = combine(
    single_option("--stage", metavar="STAGE", help="Select delayed, waiting, executing or retrying tasks."),
    single_option("--queue", metavar="QUEUE", help="Select the tasks of this queue."),
    single_option("--group", metavar="GROUP", help="Select the runs of this group."),
    single_option("--error", "reason", metavar="TEXT", help="Select the runs whose error contains this text."),
    single_option("--line", metavar="FILE:NUMBER", help="Select the runs that are stuck at this line."),
    single_option("--arguments", metavar="TEXT", help="Select the runs whose arguments contain this text."),
    single_option("--since", type=_parse_time, metavar="TIME", help="Select the runs enqueued then (UTC) or later."),
    single_option("--before", type=_parse_time, metavar="TIME", help="Select the runs enqueued earlier."),
    single_option("--older-than", type=_AGE, metavar="AGE", help="Select the runs enqueued this long ago, as in 2h."),
    single_option("--newer-than", type=_AGE, metavar="AGE", help="Select the runs enqueued since then."),
)
"""A command adds its own ``--status``."""


def pop_conditions(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the options of a filter from those of a command, and return the ones that were given."""
    values = {name: options.pop(name) for name in _CONDITIONS}
    return {name: value for name, value in values.items() if value is not None}


def make_filter(workflow: str | None, conditions: dict[str, Any], id: str | None = None) -> RunFilter:
    """Return the filter for the options of a command. Raises InvalidArgument, also if they come with an ``id``."""
    from quorate.app.admin.run_rows import RunFilter

    for name, value in conditions.items():
        option = "--error" if name == "reason" else f"--{name.replace('_', '-')}"
        if id is not None:
            raise InvalidArgument(f"{option} selects many runs: pass either an ID or a filter")
        if isinstance(value, str) and not value.strip():  # probably an unset shell variable
            raise InvalidArgument(f"an empty {option} would select every run: pass a text, or leave the option out")
    if workflow == "":
        raise InvalidArgument("an empty WORKFLOW would select the runs of all: pass a name, or leave it out")
    fields, now = dict(conditions), datetime.now(UTC)
    if (seconds := fields.pop("older_than", None)) is not None:
        fields["before"] = min(fields.get("before", now), now - timedelta(seconds=seconds))
    if (seconds := fields.pop("newer_than", None)) is not None:
        since = now - timedelta(seconds=seconds)
        fields["since"] = max(fields.get("since", since), since)
    return RunFilter(workflow or "", **fields)


@contextlib.asynccontextmanager
async def connect_runs(store: str, *, action: str = "", workflow: str = "", **target: Any) -> AsyncIterator[AppRuns]:
    """Connect to an app, and open its runs. With an ``action``, first check that it can be taken for ``workflow``."""
    from quorate.app.admin.run_reader import open_runs
    from quorate.app.admin.runs import check_may_change

    async with connect_admin(**target) as admin:
        if action:
            await check_may_change(admin, action, workflow)
        async with open_runs(admin, store) as reader:
            yield reader


def describe_search(selection: Selection) -> str:
    """Say how far the search for matches has come."""
    return f"counting: {len(selection):,} of {counted(selection.scanned, 'run')} selected"


def print_selection(selection: Selection) -> None:
    """Say on standard error how many runs match, by task and stage, with a few examples."""
    click.echo(f"{counted(len(selection), 'run')} {'matches' if len(selection) == 1 else 'match'}:", err=True)
    counts = selection.counts.most_common()
    rows = [[f"  {visible(task)}", state, f"{count:,}"] for (task, state), count in counts[:LISTED_MAX]]
    click.echo(aligned(rows, left=2), err=True)
    if rest := sum(count for _, count in counts[LISTED_MAX:]):
        click.echo(f"  and {rest:,} more", err=True)
    bounds = {"since": selection.filter.since, "before": selection.filter.before}
    if period := [f"{word} {utc_time(moment.timestamp())}" for word, moment in bounds.items() if moment is not None]:
        click.echo(f"enqueued {' and '.join(period)}", err=True)
    examples = [f"{row.task}({row.arguments})" for row in selection.examples[:EXAMPLES_SHOWN]]
    click.echo(visible(f"such as {', '.join(examples)}"), err=True)
    report_masks(examples)


async def report_omissions(reader: AppRuns, filter: RunFilter) -> None:
    """Say on standard error which tasks a list or a selection may lack."""
    from quorate.app.admin.arrivals import describe_omissions

    for note in await describe_omissions(reader, filter):
        click.echo(visible(note), err=True)


def has_terminal() -> bool:
    """Return whether the user can be asked."""
    return sys.stdin is not None and sys.stdin.isatty()


def confirm(question: str) -> None:
    """Ask, and end the command unless the user agrees. Raises InvalidArgument without a terminal."""
    if not has_terminal():
        raise InvalidArgument("there is no terminal to confirm this, so nothing was changed: pass --yes")
    click.confirm(question, abort=True, err=True)


def change_selection(
    target: dict[str, Any], store: str, selection: Selection, success: str,
    change: Callable[[AppRuns, Callable[[Outcome], None]], Awaitable[list[Outcome]]],
) -> list[Outcome]:  # fmt: skip
    """Make a change to each run, and show progress. After Ctrl-C, say how far it came, and end the command."""
    changed = 0

    def count(outcome: Outcome) -> None:
        nonlocal changed
        changed += outcome.outcome == success
        show(f"{success} {changed:,} of {len(selection):,}", changed, len(selection))

    async def run() -> list[Outcome]:
        async with connect_runs(store, **target) as reader:
            return await change(reader, count)

    try:
        with show_progress() as show:
            return asyncio.run(run()) if selection else []
    except KeyboardInterrupt:
        done = f"at least {changed:,} of {counted(len(selection), 'run')} {'was' if changed == 1 else 'were'} {success}"
        click.echo(f"interrupted after {done}: repeat the command for the others", err=True)
        raise click.exceptions.Exit(INTERRUPTED) from None


def report_outcomes(filter: RunFilter, outcomes: list[Outcome], success: str, as_json: bool, suffix: str = "") -> None:
    """Print what became of the runs, and end the command with exit code 1 unless each has the outcome ``success``."""
    from quorate.app.admin.runs import to_document

    refused = [outcome for outcome in outcomes if outcome.outcome != success]
    changed = len(outcomes) - len(refused)
    noun = f"{filter.stage or filter.status} run"
    source = f" of {filter.workflow}" if filter.workflow else f" of the queue {filter.queue}" if filter.queue else ""
    if as_json:
        runs = to_document(outcomes)
        print_json({"done": not refused, "workflow": filter.workflow or None, success: changed, "runs": runs})
    elif outcomes:
        for outcome in refused[:LISTED_MAX]:
            verb = f"was not {success}" if outcome.outcome == "refused" else f"may have been {success}"
            click.echo(visible(f"{outcome.id} {verb}: {outcome.error}"), err=True)
        if len(refused) > LISTED_MAX:
            click.echo(f"and {len(refused) - LISTED_MAX:,} more", err=True)
        click.echo(visible(f"{success} {changed:,} of {counted(len(outcomes), noun)}{source}{suffix}"))
    else:
        click.echo(visible(f"no {noun}{source} matches, so nothing was changed"))
    if refused:
        raise click.exceptions.Exit(1)
