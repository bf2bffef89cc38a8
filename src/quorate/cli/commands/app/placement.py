"""``quorate app status``, ``slots``, ``drain``, ``cordon``, ``move`` and ``replace-certificate``.

These commands read and write the app's table in the cluster, so they need neither the app's code nor a running worker.
``status`` also asks the workers that run.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import click

from quorate import aio
from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, asynchronous, connect_admin, store_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json, report_done
from quorate.cli.output.tables import aligned, console, fitted
from quorate.errors import InvalidArgument

__all__ = ["PLACEMENT_COMMANDS"]

REPORT_SECONDS: Final = 3.0
"""How long ``status`` waits for a worker."""
REASONS_MAX: Final = 10
ROWS_MAX: Final = 10
"""The maximum number of rows that ``status`` prints of a table that grows with the number of tasks."""
LISTED_COMPONENTS_MAX: Final = 5
"""The number of components up to which ``status`` lists them all.

In a larger app, it lists only the components whose slots are moving or lack an owner.
"""
BACKLOG_KINDS: Final = {
    "waiting": "waiting messages",
    "set_aside": "set-aside messages",
    "overdue": "overdue reminders",
    "stuck": "stuck runs",
}


@click.command()
@click.argument("name", metavar="[APP]", required=False)
@click.option("--strict", is_flag=True, help="Exit with 1 unless every app is known to be healthy.")
@store_option
@client_options
def status(name: str | None, strict: bool, store: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Show the health, workers, components, backlog and failures of APP, or of all apps.

    Activations, reminders, messages and jobs that fail are listed with their last error until they succeed. Interrupted
    calls and dropped casts are counted.

    Exit codes: 1 if a slot has no owner or the store is down, and with --strict for any other reason too; otherwise 0.
    """
    documents = asyncio.run(_statuses(name, store, url, timeout))
    if as_json:
        print_json({"apps": documents})
    else:
        for document in documents:
            _show_status(document)
        if not documents:
            click.echo("no app is running in this cluster; start one with `quorate app run MODULE:APP`")
    statuses = {document["health"]["status"] for document in documents}
    raise SystemExit(int(statuses != {"healthy"} if strict else "unavailable" in statuses))


async def _statuses(name: str | None, store: str, url: str | None, timeout: float) -> list[dict[str, Any]]:
    from quorate.app.admin.connection import app_names, open_admin
    from quorate.app.admin.status import read_health, read_status

    documents = []
    async with aio.connect(url, timeout=timeout) as client:
        for app_name in [name] if name is not None else await app_names(client):
            async with open_admin(client, app_name) as admin:
                health = await read_health(admin, min(timeout, REPORT_SECONDS), store=store)
                documents.append(await read_status(admin) | health)
    return documents


def _reason_lines(reasons: list[dict[str, str]]) -> list[str]:
    """Return the first reasons of each kind. Without workers, each of a thousand tasks has the same one."""
    lines = []
    kinds = dict.fromkeys(reason["kind"] for reason in reasons)
    # "no_worker" comes first, because it causes the other reasons.
    for kind in sorted(kinds, key=lambda kind: kind != "no_worker"):
        texts = [reason["text"] for reason in reasons if reason["kind"] == kind]
        lines += texts[:REASONS_MAX]
        if more := texts[REASONS_MAX:]:
            lines.append(f"and {len(more):,} more of this kind, which --json lists")
    return lines


def _show_first_rows(columns: list[str], rows: list[list[str]]) -> None:
    out = console()
    if rows:
        out.print(fitted(out, columns, rows[:ROWS_MAX], left=2))
    if more := rows[ROWS_MAX:]:
        out.print(f"and {len(more):,} more, which --json lists")


def _show_slots(components: list[dict[str, Any]], *, has_workers: bool) -> None:
    columns = ["slots", "owned", "moving"]
    if len(components) > LISTED_COMPONENTS_MAX:
        total, owned, moving = (sum(row[column] for row in components) for column in columns)
        moves = f"; {moving:,} moving" if moving else ""
        console().print(f"slots: {owned:,} of {total:,} owned, in {len(components):,} components{moves}")
        if not has_workers:
            return
        components = [row for row in components if row["owned"] < row["slots"] or row["moving"]]
        components.sort(key=lambda row: row["owned"] - row["slots"])
    rows = [[visible(row["name"]), row["kind"], *(str(row[column]) for column in columns)] for row in components]
    _show_first_rows(["component", "kind", *columns], rows)


def _show_status(document: dict[str, Any]) -> None:
    out = console()
    out.print(f"app {visible(document['name'])}: {document['health']['status']}")
    for text in _reason_lines(document["health"]["reasons"]):
        out.print(f"  {visible(text)}")
    for bottleneck in document["bottlenecks"]:
        out.print(f"bottleneck: {visible(bottleneck['text'])}")
    out.print(f"store: {visible(document['store']['name'])} ({document['store']['state']})")
    if document["conversion"]:
        out.print(f"conversion of old data: {visible(document['conversion'])}")
    if document["no_tunnel"]:
        out.print(f"tunnel: not available; {visible(document['no_tunnel'])}")
    elif tunneled := sum(row["tunnel"] for row in document["workers"]):
        out.print(f"tunnel: in use for {tunneled} of {len(document['workers'])} workers")
    rows = [
        [
            visible(row["name"]), visible(row["node"]), visible(row["zone"] or ""), visible(row["address"]),
            row["state"], str(row["slots"]), visible(row["version"] or "unknown"),
        ]
        for row in document["workers"]
    ]  # fmt: skip
    columns = ["worker", "node", "zone", "address", "state", "slots", "version"]
    if not any(row["version"] for row in document["workers"]):
        columns, rows = columns[:-1], [row[:-1] for row in rows]
    if rows:
        out.print(fitted(out, columns, rows, left=5, spare=("zone", "node", "address")))
    _show_slots(document["components"], has_workers=bool(document["workers"]))
    if document["backlog"]:
        rows = [
            [
                visible(row["component"]), BACKLOG_KINDS[row["kind"]],
                *(f"{'at least ' * row['is_partial']}{figure}" for figure in (row["count"], f"{row['age']:.0f} s")),
            ]
            for row in document["backlog"]
        ]  # fmt: skip
        out.print(fitted(out, ["backlog of", "kind", "number", "oldest"], rows, left=2))
    shortest_first = sorted(document["history"], key=lambda row: row["since"], reverse=True)
    _show_first_rows(
        ["history of", "goes back to"], [[visible(row["workflow"]), row["since"]] for row in shortest_first]
    )
    if document["failing"]:
        rows = [
            [
                visible(row["subject"]), visible(row["action"]), visible(row["error"]), row["failed_at"],
                row["retry_at"] or "", visible(row["worker"]), str(row["failures"]),
            ]
            for row in document["failing"]
        ]  # fmt: skip
        columns = ["failing", "in", "last error", "failed at", "next try", "worker", "failures"]
        out.print(fitted(out, columns, rows, left=6, spare=("worker", "failed at", "in"), wrapped="last error"))


@click.command()
@click.argument("name", metavar="[APP]", required=False)
@click.argument("component", required=False)
@client_options
@asynchronous
async def slots(name: str | None, component: str | None, url: str | None, timeout: float, as_json: bool) -> None:
    """List the slots of APP with their owners.

    APP may be omitted if the cluster has one app.
    """
    from quorate.app.admin.connection import app_names, listed, open_admin
    from quorate.app.admin.status import slots_of

    async with aio.connect(url, timeout=timeout) as client:
        names = [name] if name is not None else await app_names(client)
        if len(names) != 1:
            raise InvalidArgument(f"no app chosen; expected one of {listed(names)}")
        async with open_admin(client, names[0]) as admin:
            components = sorted(admin.table.declarations) if component is None else [component]
            rows = [row for component in components for row in slots_of(admin, component)]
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


@click.command()
@app_argument
@click.argument("worker")
@undo_option
@client_options
@asynchronous
async def drain(name: str, worker: str, undo: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Move all keys away from WORKER.

    It gets no new keys until --undo, even after a restart. This is refused if no other worker can take over its keys
    and tasks.
    """
    from quorate.app.admin import operations

    async with connect_admin(name, url, timeout) as admin:
        await operations.drain(admin.client, admin.table, worker, undo=undo)
    handing_over = f"is handing over its keys; `quorate app status {name}` shows how many are left"
    outcome = "is eligible for keys again" if undo else handing_over
    report_done(as_json, f"{worker} {outcome}")


@click.command()
@app_argument
@click.argument("node")
@undo_option
@client_options
@asynchronous
async def cordon(name: str, node: str, undo: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Stop assigning keys to the workers on NODE.

    They keep the keys that they own. --undo reverses it.
    """
    from quorate.app.admin import operations

    async with connect_admin(name, url, timeout) as admin:
        await operations.cordon(admin.client, admin.table, node, undo=undo)
    report_done(as_json, f"the workers on {node} {'are eligible for keys again' if undo else 'get no new keys'}")


@click.command()
@app_argument
@click.argument("component")
@click.argument("slot", type=click.IntRange(0))
@click.argument("worker")
@client_options
@asynchronous
async def move(
    name: str, component: str, slot: int, worker: str, url: str | None, timeout: float, as_json: bool
) -> None:  # fmt: skip
    """Move SLOT of COMPONENT to WORKER."""
    from quorate.app.admin import operations

    async with connect_admin(name, url, timeout) as admin:
        await operations.move(admin.client, admin.table, component, slot, worker)
    report_done(as_json, f"slot {slot} of {component} is moving to {worker}")


@click.command()
@app_argument
@client_options
@asynchronous
async def replace_certificate(name: str, url: str | None, timeout: float, as_json: bool) -> None:
    """Replace the certificate of APP.

    The app's processes encrypt their connections with it. The replacement takes ten seconds, and no call fails.
    """
    from quorate.app.placement import certificates

    async with connect_admin(name, url, timeout) as admin:
        await certificates.replace_certificate(admin.client, admin.table, name)
    report_done(as_json, f"new connections of {name} use a new certificate")


PLACEMENT_COMMANDS: Final = (status, slots, drain, cordon, move, replace_certificate)
