"""``quorate app finalize``."""

from __future__ import annotations

from typing import Any

import click

from quorate.cli.commands.app.admin import app_argument, asynchronous, connect_admin, store_option
from quorate.cli.commands.app.erase import report_kept_receipts, yes_option
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import report_done

__all__ = ["finalize"]


@click.command()
@app_argument
@yes_option
@store_option
@client_options
def finalize(yes: bool, store: str, as_json: bool, **target: Any) -> None:
    """End the upgrade of APP, and give up the rollback.

    An app that has run on Quorate 0.6 or earlier stores only what that release can read, so some features are refused.
    This command enables them, and includes release-receipts. It takes effect when the last older worker has left, and
    cannot be undone: such workers can never start again. It can be repeated.
    """
    if not yes:
        click.confirm("After this, the app cannot go back to Quorate 0.6 or earlier. Continue?", abort=True, err=True)
    _finalize(store, as_json, target)


@asynchronous
async def _finalize(store: str, as_json: bool, target: dict[str, Any]) -> None:
    from quorate.app.admin.finalize import finalize

    async with connect_admin(**target) as admin:
        waiting_for, receipts = await finalize(admin, store)
    text = f"the app {admin.name} is finalized: it cannot go back to Quorate 0.6 or earlier"
    if waiting_for:
        text = (
            f"the app {admin.name} will be finalized when these older workers have left: {', '.join(waiting_for)}; "
            "from then on, it cannot go back to Quorate 0.6 or earlier"
        )
    released, kept = (0, 0) if receipts is None else (receipts.released, receipts.kept)
    if receipts is None:
        click.echo("Repeat this command afterward, to delete the receipts that Quorate 0.2 has left.", err=True)
    elif kept:
        click.echo(f"{kept:,} receipts of Quorate 0.2 were kept.", err=True)
        report_kept_receipts()
    report_done(as_json, text, finalized=not waiting_for, waiting_for=waiting_for, released=released, kept=kept)
