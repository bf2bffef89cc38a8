"""``quorate app limits``: show, pause and resume the limits of an app."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import click

from quorate._durations import format_duration
from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, asynchronous, connect_admin, print_value
from quorate.cli.commands.app.state import print_page
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import Seconds
from quorate.cli.output.formats import counted, report_done
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app import LimitStatus

__all__ = ["limits"]


@click.command()
@app_argument
@click.argument("limit", required=False)
@click.option("--pause", is_flag=True, help="Hold back the new starts of LIMIT until --resume.")
@click.option("--for", "seconds", type=Seconds(min=0), metavar="SECONDS", help="End the pause after this time.")
@click.option("--resume", is_flag=True, help="End the pause of LIMIT.")
@client_options
@asynchronous
async def limits(
    limit: str | None, pause: bool, seconds: float | None, resume: bool, as_json: bool, **target: Any
) -> None:
    """List the limits of an app, or the holders and waiters of LIMIT.

    At least one worker must be running.
    """
    from quorate.app.admin.limits import describe_limit, pause_limit, read_limit, read_limits
    from quorate.app.admin.runs import to_document

    if pause and resume:
        raise InvalidArgument("--pause and --resume exclude each other; pass one of them")
    if (seconds is not None and not pause) or ((pause or resume) and limit is None):
        raise InvalidArgument("write `quorate app limits APP LIMIT --pause [--for SECONDS]`, or `--resume`")
    async with connect_admin(**target) as admin:
        if limit is not None and (pause or resume):
            await pause_limit(admin, limit, None if resume else math.inf if seconds is None else seconds)
            state = describe_limit(await read_limit(admin, limit)) or "not paused"
            report_done(as_json, f"{limit} is {state}", limit=limit, paused=pause)
            return
        statuses = await read_limits(admin) if limit is None else [await read_limit(admin, limit)]
    if as_json:
        print_value({"limits": to_document(statuses)})
    elif limit is None:
        rows = [
            [
                one.name, one.bounds, f"{one.running_steps + one.admitted_runs:,}",
                f"{one.waiting_steps + one.queued_runs:,}", format_duration(one.oldest_seconds) if one.lanes else "",
                f"{one.starts_per_second:,.1f}", describe_limit(one),
            ]
            for one in statuses
        ]  # fmt: skip
        columns = ["limit", "allows", "holders", "waiters", "oldest", "starts/s", "state"]
        print_page({"next": None}, False, "limits", columns, rows, wrapped="allows")
    else:
        _show_limit(statuses[0], describe_limit(statuses[0]))


def _show_limit(status: LimitStatus, state: str) -> None:
    facts = {
        "allows": str(status.bounds), "state": state,
        "holders": f"{counted(status.running_steps, 'step')}, {counted(status.admitted_runs, 'run')}",
        "waiters": f"{counted(status.waiting_steps, 'step')}, {counted(status.queued_runs, 'run')}",
        "oldest wait": format_duration(status.oldest_seconds) if status.lanes else "",
        "starts per second": f"{status.starts_per_second:,.1f}",
    }  # fmt: skip
    for name, text in facts.items():
        if text:
            click.echo(f"{name}: {visible(text)}")
    holders = [[one.name, one.group, one.priority, one.worker] for one in status.holders]
    lanes = [[one.group, one.priority, f"{one.waiting:,}", format_duration(one.oldest_seconds)] for one in status.lanes]
    print_page({"next": None}, False, "holders", ["holder", "group", "priority", "worker"], holders, wrapped="holder")
    print_page({"next": None}, False, "waiters", ["group", "priority", "waiters", "oldest"], lanes, wrapped="group")
