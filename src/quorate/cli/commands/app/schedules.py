"""``quorate app schedules``: list, trigger, pause, resume and delete the schedules of an app."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from quorate import aio
from quorate.cli.commands.app.admin import asynchronous
from quorate.cli.commands.app.state import print_page
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import report_done, utc_time
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app import ScheduleStatus

__all__ = ["schedules"]


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.argument("name", default="")
@click.option("--trigger", is_flag=True, help="Add a run of the schedule NAME now.")
@click.option("--pause", is_flag=True, help="Skip the due times of NAME until --resume.")
@click.option("--resume", is_flag=True, help="Resume NAME from its next due time.")
@click.option("--delete", is_flag=True, help="Delete NAME. Its active runs go on.")
@client_options
@asynchronous
async def schedules(target: str, name: str, url: str | None, timeout: float, as_json: bool, **flags: bool) -> None:
    """List the schedules of an app, or those whose names start with NAME.

    At least one worker must be running.
    """
    from quorate.cli.commands.app.loading import load

    actions = [action for action, is_set in flags.items() if is_set]
    if len(actions) > 1 or (actions and not name):
        raise InvalidArgument(f"write `quorate app schedules MODULE:APP NAME --{actions[0]}`, with no other action")
    program = load(target)
    if program._schedules is None:
        raise InvalidArgument(f"{program.name} has no schedules: declare them with app.schedules()")
    async with aio.connect(url, timeout=timeout) as client, program.connect(client):
        if actions:
            result = await getattr(program.schedules(), action := actions[0])(name)
            if action == "trigger":
                report_done(as_json, result or f"{name} has an active run, so this one is skipped", run=result)
            elif result is False:
                raise InvalidArgument(f"there is no schedule {name!r}: see `quorate app schedules {target}`")
            else:
                report_done(as_json, f"{name} is {action}d", schedule=name, state=f"{action}d")
            return
        documents = [_to_document(status) async for status in program.schedules().list(prefix=name)]
    rows = [
        [entry["name"], entry["description"], entry["target"], entry["next"] or "paused", len(entry["active"]),
         *next(([run["state"], run["error"]] for run in entry["runs"]), ["", ""])]
        for entry in documents
    ]  # fmt: skip
    columns = ["name", "schedule", "target", "next run", "active", "last run", "error"]
    print_page({"schedules": documents, "next": None}, as_json, "schedules", columns, rows)


def _to_document(status: ScheduleStatus) -> dict[str, Any]:
    runs = [{"id": run.id, "state": run.outcome, "error": run.error or None} for run in reversed(status.history)]
    return {
        "name": status.name, "description": str(status.when), "target": status.target, "paused": status.paused,
        "next": status.next_due and utc_time(status.next_due.timestamp()), "active": status.active,
        "waiting": status.waiting, "runs": runs,
    }  # fmt: skip
