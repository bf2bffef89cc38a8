"""``quorate app schema``."""

from __future__ import annotations

from typing import Literal

import click

from quorate.errors import ConfigError

__all__ = ["schema"]


@click.command()
@click.argument("target", metavar="MODULE:APP")
@click.option(
    "--dialect",
    type=click.Choice(["postgresql", "sqlite"]),
    default="postgresql",
    show_default=True,
    help="The kind of your database.",
)
def schema(target: str, dialect: Literal["postgresql", "sqlite"]) -> None:
    """Print the SQL of the tables for app.database().

    Run it in each database that the app declares, or add it to your migrations. It can be repeated.
    """
    from quorate.cli.commands.app.loading import load

    app = load(target)
    if not app.databases:
        raise ConfigError(f"the app {app.name} needs no tables: declare a database with app.database(NAME)")
    for statement in next(iter(app.databases.values())).schema(dialect):
        click.echo(f"{statement};")
