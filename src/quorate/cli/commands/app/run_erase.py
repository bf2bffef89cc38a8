"""``quorate app runs erase``: erase the ended runs that match a filter."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import click

from quorate.cli.commands.app.admin import app_argument, store_option
from quorate.cli.commands.app.erase import yes_option
from quorate.cli.commands.app.run_selection import (
    change_selection,
    confirm,
    connect_runs,
    describe_search,
    filter_options,
    make_filter,
    pop_conditions,
    print_selection,
    report_omissions,
    report_outcomes,
)
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import single_option
from quorate.cli.output.progress import show_progress
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.run_search import Selection

__all__ = ["erase"]


@click.command()
@app_argument
@click.argument("workflow", required=False)
@single_option("--status", metavar="STATUS", help="Select completed, canceled or failed runs; ended selects all.")
@filter_options
@yes_option
@store_option
@client_options
def erase(workflow: str | None, yes: bool, store: str, as_json: bool, **target: Any) -> None:
    """Erase the ended runs that match a filter, before their retention has passed.

    The command counts the matches, and asks for confirmation. It also works in a full store. You can interrupt it, and
    repeat it for the rest. To erase one run, use `quorate app erase APP WORKFLOW ID`.

    Exit codes: 1 if a run was not erased, 130 after an interrupt, and otherwise 0.
    """
    from quorate.app.admin.run_erasure import erase_runs
    from quorate.app.admin.run_search import select_runs

    conditions = pop_conditions(target)
    filter = make_filter(workflow, conditions).for_erase()
    if not (workflow or conditions):
        raise InvalidArgument("no run is selected: pass a WORKFLOW, or a filter such as --status completed")

    async def survey() -> Selection:
        async with connect_runs(store, action="erase", workflow=filter.workflow, **target) as reader:
            with show_progress() as show:
                selection = await select_runs(reader, filter, on_progress=lambda found: show(describe_search(found)))
            await report_omissions(reader, filter)
            return selection

    if selection := asyncio.run(survey()):
        print_selection(selection)
        if not yes:
            confirm("Their results will be lost, and their ids can start new runs. Erase them?")
    outcomes = change_selection(
        target, store, selection, "erased", lambda reader, count: erase_runs(reader, selection, count)
    )
    report_outcomes(filter, outcomes, "erased", as_json)
