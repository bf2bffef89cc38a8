"""``quorate app schedules``: list, trigger, pause, resume and delete the schedules of an app."""

from __future__ import annotations

from typing import Any

import click

from quorate import aio
from quorate.cli.commands.app.admin import asynchronous, connect_admin, store_option
from quorate.cli.commands.app.state import print_page
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import report_done
from quorate.errors import InvalidArgument

__all__ = ["schedules"]


@click.command()
@click.argument("target", metavar="APP|MODULE:APP")
@click.argument("name", default="")
@click.option("--trigger", is_flag=True, help="Add a run of the schedule NAME now.")
@click.option("--pause", is_flag=True, help="Skip the due times of NAME until --resume.")
@click.option("--resume", is_flag=True, help="Resume NAME from its next due time.")
@click.option("--delete", is_flag=True, help="Delete NAME. Its active runs go on.")
@store_option
@client_options
@asynchronous
async def schedules(
    target: str, name: str, store: str, url: str | None, timeout: float, as_json: bool, **flags: bool
) -> None:
    """List the schedules of an app, or those whose names start with NAME.

    A list needs only the name of the app. An action needs MODULE:APP, and a running worker.
    """
    from quorate.app.admin.schedules import describe_schedule
    from quorate.cli.commands.app.loading import load

    actions = [action for action, is_set in flags.items() if is_set]
    if len(actions) > 1 or (actions and not (name and ":" in target)):
        raise InvalidArgument(f"write `quorate app schedules MODULE:APP NAME --{actions[0]}`, with no other action")
    if ":" not in target:
        _print_schedules(await _read_stored(target, name, store, url, timeout), as_json)
        return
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
        documents = [describe_schedule(status) async for status in program.schedules().list(prefix=name)]
    _print_schedules(documents, as_json)


async def _read_stored(app: str, prefix: str, store: str, url: str | None, timeout: float) -> list[dict[str, Any]]:
    from quorate.app.admin.readers import open_reader
    from quorate.app.admin.schedules import list_schedules

    async with connect_admin(app, url, timeout) as admin, open_reader(admin, store) as reader:
        pages = [await list_schedules(admin, reader, prefix=prefix)]
        while pages[-1]["next"] is not None:
            pages.append(await list_schedules(admin, reader, prefix=prefix, after=pages[-1]["next"]))
    return [document for page in pages for document in page["schedules"]]


def _describe_target(entry: dict[str, Any]) -> str:
    return f"{entry['target']}({entry['arguments']})" if "arguments" in entry else str(entry["target"])


def _print_schedules(documents: list[dict[str, Any]], as_json: bool) -> None:
    rows = [
        [entry["name"], entry["description"], _describe_target(entry), entry["next"] or "paused", len(entry["active"]),
         *next(([run["state"], run["error"]] for run in entry["runs"]), ["", ""])]
        for entry in documents
    ]  # fmt: skip
    columns = ["name", "schedule", "target", "next run", "active", "last run", "error"]
    print_page({"schedules": documents, "next": None}, as_json, "schedules", columns, rows)
