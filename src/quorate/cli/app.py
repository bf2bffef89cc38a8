"""``quorate app``: run the workers of a :mod:`quorate.app`, see what they own, and move it.

All but ``run`` and ``jobs`` read and write the app's table in the cluster, so they need no program and no worker.
"""

from __future__ import annotations

import asyncio
import importlib
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from quorate import aio
from quorate.cli._app_jobs import jobs
from quorate.cli._app_run import run
from quorate.cli._client import client_options
from quorate.cli._output import aligned, console, fitted, print_json, utc_time, visible
from quorate.cli.app_transfer import TRANSFER_COMMANDS
from quorate.errors import ConfigError, InvalidArgument

if TYPE_CHECKING:  # the framework needs packages that the other commands do not need
    from quorate.app.hosting.problems import Problem
    from quorate.app.placement.table import Table

__all__ = ["app"]

APPS: Final = ".quorate/app/"


@click.group(commands=dict(TRANSFER_COMMANDS))
def app() -> None:
    """Run the workers of an app, and manage them.

    APP is the name of a quorate.app.App.
    """
    try:
        importlib.import_module("quorate.app")
    except ImportError as error:
        missing = error.__cause__ if isinstance(error.__cause__, ImportError) else error
        raise ConfigError(f"quorate app needs {missing.name}: pip install msgspec cronsim") from None


app.add_command(run)


@app.command()
@click.argument("name", metavar="[APP]", required=False)
@client_options
def status(name: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """Show the workers and components of APP, or of all apps, and what fails.

    Activations, reminders, messages and jobs that fail are listed with their last error until they succeed. Interrupted
    calls and dropped casts are counted.

    Exit codes: 0 every slot has an owner; 1 some have none.
    """
    documents = asyncio.run(_statuses(name, url, timeout))
    if as_json:
        print_json({"apps": documents})
    else:
        for document in documents:
            _show_status(document)
        if not documents:
            click.echo("no app is running in this cluster; start one with `quorate app run MODULE:APP`")
    raise SystemExit(any(each["owned"] < each["slots"] for one in documents for each in one["components"]))


async def _statuses(name: str | None, url: str | None, timeout: float) -> list[dict[str, Any]]:
    from quorate.app.hosting.problems import read_problems

    documents = []
    async with aio.connect(url, timeout=timeout) as client:
        for each in [name] if name is not None else await _names(client):
            async with _table(client, each) as (space, table):
                documents.append(_status(each, table, await read_problems(space)))
    return documents


async def _tables(name: str | None, url: str | None, timeout: float) -> dict[str, Table]:
    found = {}
    async with aio.connect(url, timeout=timeout) as client:
        for each in [name] if name is not None else await _names(client):
            async with _table(client, each) as (_, table):
                found[each] = table
    return found


def _status(name: str, table: Table, problems: dict[str, list[Problem]]) -> dict[str, Any]:
    owned = Counter(claim.worker for claims in table.claims.values() for claim in claims.values())
    unreachable = {problem.subject for found in problems.values() for problem in found if not problem.component}
    workers = [
        {
            "name": worker.name, "node": worker.node, "zone": worker.zone, "address": worker.address,
            "labels": list(worker.labels), "slots": owned[worker.name],
            "state": "unreachable" if worker.name in unreachable else _state(table, worker.name),
        }
        for worker in sorted(table.workers.values(), key=lambda worker: worker.name)
    ]  # fmt: skip
    components = []
    for component, declaration in sorted(table.declarations.items()):
        claims = table.claims.get(component, {})
        plan = table.plans.get(component)
        moving = 0 if plan is None else sum(plan.owner(int(slot)) != each.worker for slot, each in claims.items())
        slots = len(claims) if declaration.kind.startswith("daemon") else declaration.slots
        components.append(
            {"name": component, "kind": declaration.kind, "slots": slots, "owned": len(claims), "moving": moving}
        )
    failing = [
        {
            "component": problem.component, "subject": problem.subject, "action": problem.action, "worker": worker,
            "error": problem.error, "failures": problem.failures, "failed_at": utc_time(problem.failed_at),
            "retry_at": None if problem.retry_at is None else utc_time(problem.retry_at),
        }
        for worker, found in problems.items()
        for problem in found
    ]  # fmt: skip
    failing.sort(key=lambda each: (each["component"], each["subject"], each["action"]))
    return {"name": name, "workers": workers, "components": components, "failing": failing}


def _state(table: Table, name: str) -> str:
    worker = table.workers[name]
    if worker.leaving:
        return "leaving"
    if name in table.drains:
        return "drained"
    return "cordoned" if worker.node in table.cordons else "active"


def _show_status(document: dict[str, Any]) -> None:
    out = console()
    out.print(f"app {visible(document['name'])}")
    rows = [
        [
            visible(each["name"]), visible(each["node"]), visible(each["zone"] or ""), visible(each["address"]),
            each["state"], str(each["slots"]),
        ]
        for each in document["workers"]
    ]  # fmt: skip
    columns = ["worker", "node", "zone", "address", "state", "slots"]
    if rows:
        out.print(fitted(out, columns, rows, left=5, spare=("zone", "node", "address")))
    else:
        out.print("no worker runs; start one with `quorate app run MODULE:APP`")
    rows = [
        [visible(each["name"]), each["kind"], *(str(each[column]) for column in ("slots", "owned", "moving"))]
        for each in document["components"]
    ]
    out.print(fitted(out, ["component", "kind", "slots", "owned", "moving"], rows, left=2))
    if document["failing"]:
        rows = [
            [
                visible(each["subject"]), visible(each["action"]), visible(each["error"]), each["failed_at"],
                each["retry_at"] or "", visible(each["worker"]), str(each["failures"]),
            ]
            for each in document["failing"]
        ]  # fmt: skip
        columns = ["failing", "in", "last error", "failed at", "next try", "worker", "failures"]
        out.print(fitted(out, columns, rows, left=6, spare=("worker", "failed at", "in"), wrapped="last error"))


@app.command()
@click.argument("name", metavar="[APP]", required=False)
@click.argument("component", required=False)
@client_options
def slots(name: str | None, component: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """List the slots of APP with their owners.

    APP may be omitted if the cluster has one app.
    """
    tables = asyncio.run(_tables(name, url, timeout))
    if len(tables) != 1:
        raise InvalidArgument(f"no app chosen; expected one of {_listed(tables)}")
    [table] = tables.values()
    if component is not None and component not in table.declarations:
        raise InvalidArgument(f"unknown component {component!r}; expected one of {_listed(table.declarations)}")
    rows = []
    for each in sorted(table.declarations if component is None else [component]):
        claims, plan = table.claims.get(each, {}), table.plans.get(each)
        numbered = range(table.declarations[each].slots if plan is not None else 0)
        for slot in sorted({*claims, *numbered}, key=lambda slot: (isinstance(slot, str), slot)):
            claim = claims.get(slot)
            planned = plan.owner(slot) if plan is not None and isinstance(slot, int) else None
            owner = None if claim is None else claim.worker
            rows.append({
                "component": each, "slot": slot, "owner": owner, "epoch": None if claim is None else claim.epoch,
                "moves_to": planned if planned != owner else None,
            })  # fmt: skip
    if as_json:
        print_json({"slots": rows})
        return
    lines = [
        [visible(str("" if value is None else value)) for value in (row["component"], row["slot"], row["owner"],
         row["moves_to"], row["epoch"])]
        for row in rows
    ]  # fmt: skip
    click.echo(aligned([["component", "slot", "owner", "moves to", "epoch"], *lines], left=4))


undo_option = click.option("--undo", is_flag=True, help="Make it eligible for keys again.")


@app.command()
@click.argument("name", metavar="APP")
@click.argument("worker")
@undo_option
@client_options
def drain(name: str, worker: str, undo: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Let WORKER hand over its keys.

    It gets no others until --undo, also if it starts again.
    """
    from quorate.app.admin import operations

    async def change(client: aio.Client, table: Table) -> None:
        await operations.drain(client, table, worker, undo=undo)

    asyncio.run(_changed(name, url, timeout, change))
    handing_over = f"is handing over its keys; `quorate app status {name}` shows how many are left"
    words = "is eligible for keys again" if undo else handing_over
    _done(as_json, f"{worker} {words}")


@app.command()
@click.argument("name", metavar="APP")
@click.argument("node")
@undo_option
@client_options
def cordon(name: str, node: str, undo: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Give workers on NODE no further keys.

    They keep what they own. --undo ends it.
    """
    from quorate.app.admin import operations

    async def change(client: aio.Client, table: Table) -> None:
        await operations.cordon(client, table, node, undo=undo)

    asyncio.run(_changed(name, url, timeout, change))
    _done(as_json, f"the workers on {node} {'are eligible for keys again' if undo else 'get no new keys'}")


@app.command()
@click.argument("name", metavar="APP")
@click.argument("component")
@click.argument("slot", type=click.IntRange(0))
@click.argument("worker")
@client_options
def move(
    name: str, component: str, slot: int, worker: str, url: str | None, timeout: float, as_json: bool
) -> None:  # fmt: skip
    """Move SLOT of COMPONENT to WORKER."""
    from quorate.app.admin import operations

    async def change(client: aio.Client, table: Table) -> None:
        await operations.move(client, table, component, slot, worker)

    asyncio.run(_changed(name, url, timeout, change))
    _done(as_json, f"slot {slot} of {component} is moving to {worker}")


@app.command()
@click.argument("name", metavar="APP")
@client_options
def replace_certificate(name: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Replace the certificate of APP.

    Its processes encrypt their connections with it. It takes ten seconds, and no call fails.
    """
    from quorate.app.placement import certificates

    async def change(client: aio.Client, table: Table) -> None:
        await certificates.replace_certificate(client, table, name)

    asyncio.run(_changed(name, url, timeout, change))
    _done(as_json, f"new connections of {name} use a new certificate")


app.add_command(jobs)


async def _changed(name: str, url: str | None, timeout: float, change: Any) -> None:
    async with aio.connect(url, timeout=timeout) as client, _table(client, name) as (space, table):
        await change(space, table)


@asynccontextmanager
async def _table(client: aio.Client, name: str) -> AsyncIterator[tuple[aio.Client, Table]]:
    """The part of the cluster that belongs to an app, and its table. Raises InvalidArgument if there is no such app."""
    from quorate.app.placement.table import SECRET
    from quorate.app.placement.watcher import TableWatcher

    space = client.namespace(f"{APPS}{name}/")
    if await space.get(SECRET) is None:  # a grant may allow to see this app alone
        raise InvalidArgument(
            f"app {name!r} has never run in this cluster; expected one of {_listed(await _names(client))}"
        )
    watcher = TableWatcher(space)
    await watcher.start()
    try:
        yield space, watcher.table
    finally:
        await watcher.stop()


async def _names(client: aio.Client) -> list[str]:
    """The apps of a cluster: a look at one key of each, because an app may have many."""
    names: list[str] = []
    start = APPS
    while rows := await client.range(start, f"{APPS}~", limit=1):
        names.append(rows[0].key.decode().removeprefix(APPS).partition("/")[0])
        start = f"{APPS}{names[-1]}0"  # the first key behind those that begin with NAME/
    return names


def _listed(names: Any) -> str:
    return ", ".join(sorted(names)) or "none"


def _done(as_json: bool, words: str) -> None:
    if as_json:
        print_json({"done": True})
    else:
        click.echo(visible(words))
