"""``quorate app jobs``: list, trigger, pause and resume the jobs of an app."""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import TYPE_CHECKING, Any, Final

import click

from quorate import aio
from quorate.cli import visible
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json, utc_time
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument, Unsupported

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app import App

__all__ = ["jobs"]

TIMES_SHOWN: Final = 3


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.argument("job", required=False)
@click.option("--trigger", is_flag=True, help="Run JOB now.")
@click.option("--pause", is_flag=True, help="Skip the scheduled runs of JOB until --resume.")
@click.option("--resume", is_flag=True, help="Resume JOB from its next scheduled run.")
@client_options
def jobs(
    target: str, job: str | None, trigger: bool, pause: bool, resume: bool, url: str | None, timeout: float,
    as_json: bool,
) -> None:  # fmt: skip
    """List the jobs of an app, or the last runs of JOB.

    At least one worker must be running.
    """
    from quorate.cli.commands.app.loading import load

    actions = [name for name, is_set in {"trigger": trigger, "pause": pause, "resume": resume}.items() if is_set]
    if len(actions) > 1:
        raise InvalidArgument(f"--{actions[0]} and --{actions[1]} exclude each other; pass one of them")
    program = load(target)
    if actions:
        (action,) = actions
        if job is None:
            raise InvalidArgument(f"--{action} needs a job; write `quorate app jobs MODULE:APP JOB --{action}`")
        run_id = asyncio.run(_act(program, action, job, url, timeout))
        if as_json:
            print_json({"run": run_id} if trigger else {"paused": pause})
        else:
            click.echo(visible(run_id or f"{job} is {action}d"))
        return
    documents = asyncio.run(_jobs(program, job, url, timeout))
    if as_json:
        print_json({"jobs": documents})
    elif not documents:
        click.echo(f"{program.name} has no jobs; declare them with @app.cron or @app.every")
    elif job is None:
        _show_jobs(documents)
    else:
        _show_runs(documents[0])


async def _act(program: App, action: str, job: str, url: str | None, timeout: float) -> Any:
    async with aio.connect(url, timeout=timeout) as client, program.connect(client):
        return await getattr(program, action)(job)


async def _jobs(program: App, job: str | None, url: str | None, timeout: float) -> list[dict[str, Any]]:
    async with aio.connect(url, timeout=timeout) as client, program.connect(client):
        return [await _describe(program, name) for name in (program.jobs if job is None else [job])]


async def _describe(program: App, name: str) -> dict[str, Any]:
    from quorate.app.jobs import Record

    try:
        record = await program.record(name)
        state = "paused" if record.paused else "scheduled"
    except Unsupported:
        record, state = Record(0.0), "no worker"
    runs = [
        {"id": run.id, "due": utc_time(run.due), "state": "running" if run.begun else "waiting",
         "attempts": run.attempts, "ended": None, "error": run.error or None,
         "starts": utc_time(run.starts) if run in record.active and not run.begun else None}
        for run in (*record.waiting, *record.active)
    ]  # fmt: skip
    runs += [
        {"id": run.id, "due": utc_time(run.due), "state": run.outcome, "attempts": run.attempts,
         "ended": utc_time(run.ended), "error": run.error or None, "starts": None}
        for run in reversed(record.history)
    ]  # fmt: skip
    schedule = program.jobs[name].schedule
    times = [utc_time(due) for due in itertools.islice(schedule.after(time.time()), TIMES_SHOWN)]
    return {
        "name": name, "state": state, "schedule": repr(schedule), "description": schedule.describe(),
        "next": next(iter(times), None), "next_times": times, "runs": runs,
    }  # fmt: skip


def _next_times(document: dict[str, Any]) -> list[str]:
    return (document["next_times"] or ["never"]) if document["state"] == "scheduled" else [document["state"]]


def _show_jobs(documents: list[dict[str, Any]]) -> None:
    rows = []
    for document in documents:
        state, error = next(((run["state"], run["error"] or "") for run in document["runs"]), ("", ""))
        rows.append([
            visible(document["name"]), document["description"], _next_times(document)[0], state,
            visible(error.partition("\n")[0]),
        ])  # fmt: skip
    out = console()
    columns = ["job", "schedule", "next run", "last run", "error"]
    out.print(fitted(out, columns, rows, left=5, spare=("schedule",), wrapped="error"))


def _show_runs(document: dict[str, Any]) -> None:
    click.echo(f"schedule: {document['description']}\nnext runs: {', '.join(_next_times(document))}")
    if not document["runs"]:
        click.echo(f"{visible(document['name'])} has not run yet")
        return
    out = console()
    rows = [
        [
            visible(run["id"]), run["state"], run["starts"] or "", run["ended"] or "", visible(run["error"] or ""),
            str(run["attempts"]),
        ]
        for run in document["runs"]
    ]  # fmt: skip
    columns = ["run", "state", "starts", "ended", "error", "attempts"]
    out.print(fitted(out, columns, rows, left=5, spare=("ended", "attempts", "starts"), wrapped="error"))
