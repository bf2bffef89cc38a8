"""``quorate app queues``: count, pause and resume the queues of an app, with or without workers."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from typing import TYPE_CHECKING, Any, Final

import click

from quorate._durations import format_duration
from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, asynchronous, connect_admin, print_value, store_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import single_option
from quorate.cli.output.formats import report_done
from quorate.cli.output.tables import console, fitted
from quorate.errors import InvalidArgument, NoSuchRun

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.connection import Admin
    from quorate.app.admin.state import Document
    from quorate.app.health.status import QueueLoad

__all__ = ["queues"]

COUNT_COLUMNS: Final = ("incoming", "delayed", "waiting", "executing", "retrying", "failed", "stuck")
FRESH_SECONDS: Final = 1.0
"""If the counts are older than this, their age is printed."""


@click.command()
@app_argument
@click.argument("queue", required=False)
@click.option("--pause", is_flag=True, help="Let no worker begin a task of QUEUE until --resume.")
@click.option("--resume", is_flag=True, help="End the pause of QUEUE.")
@single_option("--task", metavar="NAME", help="Pause or resume only this task of QUEUE.")
@click.option("--metrics", metavar="HOST:PORT", help="Serve the counts at /metrics until SIGTERM or Ctrl-C.")
@click.option("--database", default="", metavar="URL", help="Without workers, count the outbox in this PostgreSQL.")
@store_option
@client_options
@asynchronous
async def queues(
    queue: str | None, pause: bool, resume: bool, task: str | None, metrics: str | None, database: str, store: str,
    as_json: bool, **target: Any,
) -> None:  # fmt: skip
    """Count the tasks in the queues of an app, or list the tasks and the longest attempts of QUEUE.

    No worker has to run. During a pause, running attempts go on, and new tasks are still accepted.
    """
    from quorate.app.admin.queues import check_names, pause_queue, read_queues, resume_queue
    from quorate.app.tasks.roster import pause_name

    if pause and resume:
        raise InvalidArgument("--pause and --resume exclude each other; pass one of them")
    if (queue is None) if pause or resume else (task is not None):
        raise InvalidArgument("write `quorate app queues APP QUEUE --pause [--task NAME]`, or `--resume`")
    if metrics is not None and queue is not None:
        raise InvalidArgument("--metrics serves all queues; leave out QUEUE")
    async with connect_admin(**target) as admin:
        if metrics is not None:
            await _serve_metrics(admin, metrics, store, database)
            return
        if queue is not None and (pause or resume):
            is_paused = pause_name(queue, task) in admin.table.pauses
            if (pause or not is_paused) and (warning := await check_names(admin, queue, task)):
                click.echo(visible(warning), err=True)
            await (pause_queue if pause else resume_queue)(admin, queue, task)
            text = f"the queue {queue}" if task is None else f"the task {task}"
            text += " is paused" if pause else " is not paused"
            if resume and pause_name(queue) in admin.table.pauses:
                text += f", but its queue {queue} still is"
            report_done(as_json, text, queue=queue, task=task, paused=pause)
            return
        document = await read_queues(admin, store, database=database, queue=queue, wants_fresh=True)
        await _add_paths_of_django(admin, store, document["attempts"])
    if as_json:
        print_value(document)
        return
    _show_queues(document)
    if queue is not None and document["queues"]:
        _show_tasks(document["queues"][0]["tasks"], document["attempts"])


async def _add_paths_of_django(admin: Admin, store: str, attempts: list[Document]) -> None:
    """Give each attempt at a task of Django the path of that task, in place of the name of its queue's workflow."""
    from quorate.app.admin.run_reader import open_runs
    from quorate.app.admin.run_rows import DJANGO_PREFIX, RunFilter

    if attempts := [attempt for attempt in attempts if attempt["task"].startswith(DJANGO_PREFIX)]:
        async with open_runs(admin, store) as runs:
            for attempt in attempts:
                with contextlib.suppress(NoSuchRun):
                    run = await runs.load(attempt["task"], attempt["id"].encode())
                    [(_, row)] = await runs.make_rows([run], RunFilter())
                    attempt["task"] = row.task


async def _serve_metrics(admin: Admin, address: str, store: str, database: str) -> None:
    from quorate.app.admin.queues import read_overview
    from quorate.app.tasks.counting.figures import CountQueues, load_of
    from quorate.cli.commands.app.health import queue_server

    async def read_loads() -> list[QueueLoad]:
        return [load_of(status) for status in (await read_overview(admin, CountQueues(), store, database)).queues]

    for note in (await read_overview(admin, CountQueues(), store, database)).gaps:  # also fails early for a wrong URL
        click.echo(visible(note), err=True)
    stopped = asyncio.Event()
    for number in signal.SIGTERM, signal.SIGINT:
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    with queue_server(address, admin.name, read_loads) as server:
        click.echo(f"serving the metrics of the queues of {admin.name} at {server.address}", err=True)
        await stopped.wait()


def _show_queues(document: Document) -> None:
    out = console()
    rows = [
        [
            visible(queue["name"]), _describe_state(queue), *_counts_of(queue), str(len(queue["workers"])),
            _rate(queue["arrivals_per_second"]), _rate(queue["ends_per_second"]),
            _duration(queue["seconds_until_empty"]),
        ]
        for queue in document["queues"]
    ]  # fmt: skip
    columns = ["queue", "state", *COUNT_COLUMNS, "oldest", "workers", "in/s", "out/s", "empty in"]
    spare = ("in/s", "out/s", "stuck", "workers", "empty in", "delayed", "retrying")
    out.print(fitted(out, columns, rows, left=2, spare=spare) if rows else "no queues")
    notes = _worker_advice(document["queues"]) + document["notes"]
    notes += {queue["unreachable"] for queue in document["queues"] if queue["unreachable"]}
    if rows and document["age"] > FRESH_SECONDS:
        notes.append(f"counted {_duration(document['age'])} ago")
    for note in notes:
        click.echo(visible(note), err=True)


def _worker_advice(queues: list[Document]) -> list[str]:
    """Return the advice for the queues that lack a worker. Texts that differ only in the queue's name appear once."""
    groups: dict[str, list[Document]] = {}
    for queue in queues:
        if queue["no_worker"]:
            groups.setdefault(queue["no_worker"].replace(f"queue {queue['name']}", "queue"), []).append(queue)
    lines = []
    for first, *others in groups.values():
        lines.append(first["no_worker"])
        if others:
            lines.append(f"the same applies to: {', '.join(queue['name'] for queue in others)}")
    return lines


def _show_tasks(tasks: list[Document], attempts: list[Document]) -> None:
    out = console()
    rows = [[visible(task["name"]), "paused" if task["is_paused"] else "-", *_counts_of(task)] for task in tasks]
    out.print(fitted(out, ["task", "state", *COUNT_COLUMNS, "oldest"], rows, left=2, spare=("stuck", "delayed")))
    if attempts:
        rows = [
            [*(visible(attempt[field]) for field in ("task", "id", "worker", "started")), _duration(attempt["seconds"])]
            for attempt in attempts
        ]
        out.print(fitted(out, ["executing", "id", "worker", "started", "for"], rows, left=4, spare=("started",)))


def _describe_state(queue: Document) -> str:
    """Return the state as one word, so that the columns of a row stay in their positions for awk."""
    states = {
        "paused": queue["is_paused"], "partly-paused": queue["paused_tasks"] and not queue["is_paused"],
        "no-worker": queue["no_worker"], "unreachable": queue["unreachable"], "behind": queue["is_behind"],
    }  # fmt: skip
    return ",".join(state for state, applies in states.items() if applies) or "ok"


def _counts_of(row: Document) -> list[str]:
    return [*(f"{row[column]:,}" for column in COUNT_COLUMNS), _duration(row["oldest_wait"])]


def _rate(per_second: float | None) -> str:
    return "-" if per_second is None else f"{per_second:,.1f}"


def _duration(seconds: float | None) -> str:
    return format_duration(seconds) if seconds else "-"
