"""``quorate app jobs``: list, trigger, pause and resume the jobs of an app."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any

import click

from quorate import aio
from quorate.cli._client import client_options
from quorate.cli._output import console, fitted, print_json, utc_time, visible
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework needs packages that the other commands do not need
    from quorate.app import App

__all__ = ["jobs"]


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.argument("job", required=False)
@click.option("--trigger", is_flag=True, help="Run JOB now.")
@client_options
def jobs(target: str, job: str | None, trigger: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """List the jobs of an app, or the last runs of JOB.

    It asks the workers, so one of them must run.
    """
    from quorate.cli._app_workers import load

    program = load(target)
    if trigger:
        if job is None:
            raise InvalidArgument("--trigger needs a job; write `quorate app jobs MODULE:APP JOB --trigger`")
        id = asyncio.run(_triggered(program, job, url, timeout))
        if as_json:
            print_json({"run": id})
        else:
            click.echo(visible(id))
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


async def _triggered(program: App, job: str, url: str | None, timeout: float) -> str:
    async with aio.connect(url, timeout=timeout) as client, program.connect(client):
        return await program.trigger(job)


async def _jobs(program: App, job: str | None, url: str | None, timeout: float) -> list[dict[str, Any]]:
    documents = []
    async with aio.connect(url, timeout=timeout) as client, program.connect(client):
        for name in program.jobs if job is None else [job]:
            record = await program.record(name)
            schedule = program.jobs[name].schedule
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
            due = next(schedule.after(time.time()), None)
            documents.append({"name": name, "schedule": repr(schedule), "next": due and utc_time(due), "runs": runs})
    return documents


def _show_jobs(documents: list[dict[str, Any]]) -> None:
    rows = []
    for document in documents:
        state, error = next(((run["state"], run["error"] or "") for run in document["runs"]), ("", ""))
        rows.append([
            visible(document["name"]), document["schedule"], document["next"] or "never", state,
            visible(error.partition("\n")[0]),
        ])  # fmt: skip
    out = console()
    columns = ["job", "schedule", "next run", "last run", "error"]
    out.print(fitted(out, columns, rows, left=5, spare=("schedule",), wrapped="error"))


def _show_runs(document: dict[str, Any]) -> None:
    if not document["runs"]:
        click.echo(f"{visible(document['name'])} has not run yet; next run: {document['next'] or 'never'}")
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
