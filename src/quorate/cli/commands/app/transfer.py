"""``quorate app export``, ``import``, ``migrate`` and ``adopt``: commands for the state of a stopped app."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from quorate import aio
from quorate.cli.commands.app.admin import app_argument, store_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import PathParam, UrlOption
from quorate.cli.output.formats import report_done
from quorate.cli.output.progress import show_progress
from quorate.client.urls import redact
from quorate.errors import InvalidArgument

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.admin.transfer import Place, Transfer

__all__ = ["TRANSFER_COMMANDS"]


def _parse_slots(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> dict[str, int]:
    slots = {}
    for text in (part for value in values for part in value.split(",")):
        match = re.fullmatch(r"\s*([^=]+?)\s*=\s*(\d{1,9})\s*", text)
        if match is None:
            raise click.BadParameter(f"{text!r} is not COMPONENT=NUMBER, such as Cart=1024")
        slots[match[1]] = int(match[2])
    return slots


slots_option = click.option(
    "--slots", multiple=True, metavar="COMPONENT=N", callback=_parse_slots,
    help="Change the number of slots of a sharded component. Can be repeated.",
)  # fmt: skip
replace_option = click.option("--replace", is_flag=True, help="Discard the state that APP has in the target.")


@click.command()
@app_argument
@click.argument("file", type=PathParam(dir_okay=False))
@store_option
@click.option("--replace", is_flag=True, help="Replace FILE if it exists.")
@client_options
def export(name: str, file: Path, store: str, replace: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Write the state of a stopped APP to FILE.

    FILE appears when it is complete and verified. It is compressed if its name ends with .gz. It includes secrets and
    excluded fields.
    """
    rows = _run(lambda transfer, source: transfer.export(source, file), name, url, store, timeout, {}, replace)
    _report(as_json, rows, f"exported {name} to {file}")


@click.command("import")
@app_argument
@click.argument("file", type=PathParam(exists=True, dir_okay=False))
@store_option
@slots_option
@replace_option
@client_options
def import_(
    name: str, file: Path, store: str, slots: dict[str, int], replace: bool, url: str | None, timeout: float,
    as_json: bool,
) -> None:  # fmt: skip
    """Load an exported FILE into a stopped APP.

    Workers refuse to start until the state is complete and verified. Repeat the command if it is interrupted.
    """
    rows = _run(lambda transfer, target: transfer.import_(file, target), name, url, store, timeout, slots, replace)
    _report(as_json, rows, f"imported {name} from {file}")


@click.command()
@app_argument
@store_option
@click.option("--to-store", metavar="URL", help="The new store: postgresql://…, or cluster.  [default: --store]")
@click.option("--to-url", cls=UrlOption, metavar="URL", help="The new cluster.  [default: --url]")
@slots_option
@replace_option
@client_options
def migrate(
    name: str, store: str, to_store: str | None, to_url: str | None, slots: dict[str, int], replace: bool,
    url: str | None, timeout: float, as_json: bool,
) -> None:  # fmt: skip
    """Change the store, cluster or slots of APP.

    APP must be stopped. Its state is copied and verified, and the old store keeps its rows. Repeat the command if
    it is interrupted.

    With --to-url, enqueued tasks move too, and the old cluster refuses workers and tasks from then on. If the store is
    a database and stays the same, nothing else is copied.
    """
    from quorate.app.admin.transfer import Place
    from quorate.app.stores.binding import open_catalog

    if any(value is not None and not value.strip() for value in (to_store, to_url)):
        raise InvalidArgument("--to-store or --to-url is empty: pass a URL, or omit the option")
    if not (to_store or to_url or slots):
        raise InvalidArgument("nothing to migrate: pass --to-store, --to-url or --slots")

    async def work(transfer: Transfer, source: Place) -> int:
        if to_url in (None, url):
            with open_catalog(name, source.app.store_of(to_store or store)) as catalog:
                return await transfer.migrate(source, Place(source.app, catalog))
        async with _open_place(name, to_url, to_store or store, timeout) as target:
            return await transfer.migrate(source, target)

    _report(as_json, _run(work, name, url, store, timeout, slots, replace), f"migrated {name}")


@click.command()
@app_argument
@store_option
@click.option("--replace", is_flag=True, help="Abandon another store that APP has used in this cluster.")
@click.option("--renamed", is_flag=True, help="Make the functions of a renamed schema use its new name.")
@click.option("--leave-enqueued", is_flag=True, help="Go on without the tasks that wait in the previous cluster.")
@click.option("--database", metavar="NAME", help="Instead, let workers use a replacement of this app.database().")
@client_options
def adopt(
    name: str, store: str, replace: bool, renamed: bool, leave_enqueued: bool, database: str | None, url: str | None,
    timeout: float, as_json: bool,
) -> None:  # fmt: skip
    """Bind the database of APP to this cluster.

    Use it after the previous cluster was lost, to go on with a restored copy of the database, or to abandon a
    `migrate --to-url`. Stop all workers first: the database refuses them afterwards. Nothing is copied.
    """
    if database is not None:
        _run(lambda transfer, target: transfer.forget_database(target, database), name, url, store, timeout, {}, False)
        report_done(as_json, f"the database {database} of the next worker now belongs to {name}")
        return

    async def work(transfer: Transfer, target: Place) -> None:
        await transfer.adopt(target, is_renamed=renamed, may_leave_tasks=leave_enqueued)

    _run(work, name, url, store, timeout, {}, replace)
    report_done(as_json, f"the state of {name} now belongs to this cluster")


TRANSFER_COMMANDS: Final = (export, import_, migrate, adopt)


@asynccontextmanager
async def _open_place(name: str, url: str | None, store: str, timeout: float) -> AsyncIterator[Place]:
    from quorate.app import App
    from quorate.app.admin.stopped import StoppedApp
    from quorate.app.admin.transfer import Place
    from quorate.app.stores.binding import open_catalog, store_of

    App(name)  # checks the name
    async with aio.connect(url, timeout=timeout) as client:
        with open_catalog(name, store_of(client, store)) as catalog:
            yield Place(await StoppedApp.read(client, name), catalog, redact(url or ""))


def _run[T](
    work: Callable[[Transfer, Place], Awaitable[T]], name: str, url: str | None, store: str, timeout: float,
    slots: dict[str, int], replace: bool,
) -> T:  # fmt: skip
    from quorate.app.admin.transfer import Transfer

    def report(step: str, rows: int, total: int | None) -> None:
        show(f"{step}: {rows:,}{'' if total is None else f' of {total:,}'} rows", rows, total, step)

    async def run() -> T:
        async with _open_place(name, url, store, timeout) as place:
            return await work(Transfer(report, slots, replace), place)

    with show_progress() as show:
        return asyncio.run(run())


def _report(as_json: bool, rows: int, summary: str) -> None:
    report_done(as_json, f"{summary}: {rows:,} {'row' if rows == 1 else 'rows'}, verified", rows=rows)
