"""``quorate app erase``."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import click

from quorate.cli import visible
from quorate.cli.commands.app.admin import app_argument, connect_admin, store_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY
from quorate.cli.output.formats import readable, report_done

if TYPE_CHECKING:  # the framework has optional dependencies
    from quorate.app.state.store import Address

__all__ = ["erase", "yes_option"]

yes_option = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")


@click.command()
@app_argument
@click.argument("component")
@click.argument("key", type=KEY, required=False)
@yes_option
@store_option
@client_options
def erase(component: str, key: bytes | None, yes: bool, store: str, as_json: bool, **target: Any) -> None:
    """Permanently erase KEY with all that it has stored.

    The command asks for confirmation. Messages that the key has sent are still delivered. A singleton has no KEY.
    """
    from quorate.app.admin.readers import open_reader
    from quorate.app.admin.requests import Erase
    from quorate.app.admin.run_erasure import erase_task
    from quorate.app.admin.run_reader import open_runs
    from quorate.app.admin.state import Inspector, find_address
    from quorate.app.core.records.tasks import TASK
    from quorate.app.values.json import key_fields

    async def survey() -> tuple[Address, bool]:
        async with connect_admin(**target) as admin, open_reader(admin, store) as reader:
            address = await find_address(admin, component, key)
            if admin.declaration(component) == TASK:
                async with open_runs(admin, store) as runs:
                    return address, await runs.tasks.find(component, address.key.decode()) is not None
            head = await Inspector(admin, reader).head(address)
            return address, bool(head.value or head.generations)

    async def run() -> None:
        async with connect_admin(**target) as admin:
            if admin.declaration(component) != TASK:
                await admin.change(Erase(address))
                return
            async with open_runs(admin, store) as runs:
                await erase_task(runs, component, address.key.decode())

    address, had_state = asyncio.run(survey())
    subject = f"{component} {readable(address.key)}".rstrip()
    contents = "its value, maps, reminders, set-aside messages and kept results"
    hint = "" if had_state else " It has neither a value nor maps, so check the spelling of the key."
    click.echo(visible(f"This erases {subject} with {contents}.{hint}"), err=True)
    if not yes:
        click.confirm("It cannot be undone. Continue?", abort=True, err=True)
    asyncio.run(run())
    report_done(as_json, f"erased {subject}", component=component, **key_fields(address.key), had_state=had_state)
