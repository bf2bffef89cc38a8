"""Shared parts of the commands that take many runs: the options of a filter, progress, and confirmation."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, Final, final

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import connect_admin, report_masks
from quorate.cli.inputs.options import Seconds, combine
from quorate.cli.output.formats import counted, print_json
from quorate.cli.output.tables import aligned
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.connection import Admin
    from quorate.app.admin.run_reader import AppRuns
    from quorate.app.admin.run_rows import RunFilter
    from quorate.app.admin.run_search import Selection
    from quorate.app.admin.runs import Outcome

__all__ = [
    "Progress", "change_selection", "confirm", "connect_runs", "filter_options", "has_terminal", "make_filter",
    "pop_conditions", "print_selection", "report_outcomes",
]  # fmt: skip

LISTED_MAX: Final = 20
"""The most tasks or refusals that the text output lists. The JSON output has all runs."""
EXAMPLES_SHOWN: Final = 3
TERMINAL_SECONDS: Final = 0.2
"""How often progress is shown on a terminal."""
LOG_SECONDS: Final = 5.0
"""How often progress is shown if standard error is not a terminal."""
AGE_SECONDS_MAX: Final = 1e10
INTERRUPTED: Final = 130

_CONDITIONS: Final = (
    "status", "stage", "queue", "group", "reason", "line", "arguments", "since", "before", "older_than", "newer_than",
)  # fmt: skip


def _parse_time(context: click.Context, option: click.Parameter, text: str | None) -> datetime | None:
    if text is None:
        return None
    try:
        moment = datetime.fromisoformat(text.replace("Z", "+00:00"))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a time: write 2026-03-01 or 2026-03-01T12:00:00Z") from None
    return moment if moment.tzinfo else moment.replace(tzinfo=timezone.utc)


def _take_one(context: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> str | None:
    """By itself, click would drop all but the last condition, and so select more runs than the user has asked for."""
    if len(set(texts)) > 1:
        raise click.BadParameter("a filter has this condition only once: pass one value")
    return texts[0] if texts else None


def _condition(*names: str, metavar: str, help: str) -> Callable[[Any], Any]:
    return click.option(*names, metavar=metavar, help=help, multiple=True, callback=_take_one)


_AGE: Final = Seconds(min=0, max=AGE_SECONDS_MAX)
filter_options = combine(
    _condition("--stage", metavar="STAGE", help="Select the tasks that are delayed, waiting, executing or retrying."),
    _condition("--queue", metavar="QUEUE", help="Select the tasks of this queue."),
    _condition("--group", metavar="GROUP", help="Select the runs of this group."),
    _condition("--reason", "--error", metavar="TEXT", help="Select the runs whose error contains this text."),
    _condition("--line", metavar="FILE:NUMBER", help="Select the runs that are stuck at this line."),
    _condition("--arguments", metavar="TEXT", help="Select the runs whose arguments contain this text."),
    click.option("--since", metavar="TIME", callback=_parse_time, help="Select the runs that started then or later."),
    click.option("--before", metavar="TIME", callback=_parse_time, help="Select the runs that started earlier."),
    click.option(
        "--older-than", type=_AGE, metavar="AGE", help="Select the runs that started this long ago, as in 2h."
    ),
    click.option("--newer-than", type=_AGE, metavar="AGE", help="Select the runs that started since then."),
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
        option = f"--{name.replace('_', '-')}"
        if id is not None:
            raise InvalidArgument(f"{option} selects many runs: pass either an ID or a filter")
        if isinstance(value, float) and math.isnan(value):
            raise InvalidArgument(f"invalid {option} nan: expected an age, such as 90, 15m or 2h")
        if value == "" or (name == "arguments" and value.isspace()):  # probably an unset shell variable
            raise InvalidArgument(f"an empty {option} would select every run: pass a text, or leave the option out")
    if workflow == "":
        raise InvalidArgument("an empty WORKFLOW would select the runs of all: pass a name, or leave it out")
    fields, now = dict(conditions), datetime.now(timezone.utc)
    if (seconds := fields.pop("older_than", None)) is not None:
        fields["before"] = min(fields.get("before", now), now - timedelta(seconds=seconds))
    if (seconds := fields.pop("newer_than", None)) is not None:
        since = now - timedelta(seconds=seconds)
        fields["since"] = max(fields.get("since", since), since)
    return RunFilter(workflow or "", **fields)


@contextlib.asynccontextmanager
async def connect_runs(store: str, *, action: str = "", **target: Any) -> AsyncIterator[AppRuns]:
    """Connect to an app, and open its runs. With an ``action``, first check that a worker can take it."""
    from quorate.app.admin.run_reader import open_runs
    from quorate.app.admin.runs import check_may_change

    async with connect_admin(**target) as admin:
        if action:
            await check_may_change(admin, action)
        async with open_runs(admin, store) as reader:
            yield reader


@final
class Progress:
    """A line on standard error that says how far slow work has come. A terminal shows only the latest one."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown_at = time.monotonic()
        self._width = 0

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._width:
            click.echo(f"\r{'':{self._width}}\r", nl=False, err=True)

    def show(self, text: str) -> None:
        """Show this text, unless the last one is recent."""
        if time.monotonic() - self._shown_at < (TERMINAL_SECONDS if self._is_terminal else LOG_SECONDS):
            return
        self._shown_at = time.monotonic()
        if self._is_terminal:
            self._width = max(self._width, len(text))
            click.echo(f"\r{text:{self._width}}", nl=False, err=True)
        else:
            click.echo(text, err=True)

    def show_selection(self, selection: Selection) -> None:
        """Show how far the search for matches has come."""
        self.show(f"counting: {len(selection):,} of {counted(selection.scanned, 'run')} match")


def print_selection(selection: Selection) -> None:
    """Say on standard error how many runs match, by task and stage, with a few examples."""
    click.echo(f"{counted(len(selection), 'run')} {'matches' if len(selection) == 1 else 'match'}:", err=True)
    counts = selection.counts.most_common()
    rows = [[f"  {visible(task)}", state, f"{count:,}"] for (task, state), count in counts[:LISTED_MAX]]
    click.echo(aligned(rows, left=2), err=True)
    if rest := sum(count for _, count in counts[LISTED_MAX:]):
        click.echo(f"  and {rest:,} more", err=True)
    examples = [f"{row.task}({row.arguments})" for row in selection.examples[:EXAMPLES_SHOWN]]
    click.echo(visible(f"such as {', '.join(examples)}"), err=True)
    report_masks(examples)


def has_terminal() -> bool:
    """Return whether the user can be asked."""
    return sys.stdin is not None and sys.stdin.isatty()


def confirm(question: str) -> None:
    """Ask, and end the command unless the user agrees. Raises InvalidArgument without a terminal."""
    if not has_terminal():
        raise InvalidArgument("there is no terminal to confirm this, so nothing was changed: pass --yes")
    click.confirm(question, abort=True, err=True)


def change_selection(
    target: dict[str, Any], selection: Selection, success: str,
    change: Callable[[Admin, Callable[[Outcome], None]], Awaitable[list[Outcome]]],
) -> list[Outcome]:  # fmt: skip
    """Make a change to each run, and show progress. After Ctrl-C, say how far it came, and end the command."""
    changed = 0

    def count(outcome: Outcome) -> None:
        nonlocal changed
        changed += outcome.outcome == success
        progress.show(f"{success} {changed:,} of {len(selection):,}")

    async def run() -> list[Outcome]:
        async with connect_admin(**target) as admin:
            return await change(admin, count)

    try:
        with Progress() as progress:
            return asyncio.run(run()) if selection else []
    except KeyboardInterrupt:
        done = f"at least {changed:,} of {counted(len(selection), 'run')} were {success}"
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
