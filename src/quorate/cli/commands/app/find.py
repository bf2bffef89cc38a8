"""``quorate app find``."""

from __future__ import annotations

import json
from typing import Any

import click

from quorate.cli.commands.app.admin import app_argument, asynchronous, connect_admin
from quorate.cli.commands.app.state import after_option, limit_option, print_page, shown_key
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import print_json
from quorate.errors import InvalidArgument

__all__ = ["find"]


@click.command()
@app_argument
@click.argument("component")
@click.argument("index", required=False)
@click.argument("parts", metavar="[PART]...", nargs=-1)
@click.option("--since", metavar="PART", help="Lowest value of the next part.")
@click.option("--before", metavar="PART", help="The next part must be lower than this.")
@click.option("--reverse", is_flag=True, help="List the highest first.")
@click.option("--count", is_flag=True, help="Print only the number of matches.")
@limit_option
@after_option
@client_options
@asynchronous
async def find(
    component: str, index: str | None, parts: tuple[str, ...], since: str | None, before: str | None, reverse: bool,
    count: bool, limit: int, after: str | None, as_json: bool, **target: Any,
) -> None:  # fmt: skip
    """Find keys of COMPONENT by an index.

    Each PART fixes one part of the index, and is read as the type that the index has there. Write times as
    2026-03-01T12:00:00Z, enums by value, and -- before a negative number. Without INDEX, the command lists the indexes
    and the progress of their builds.

    Exit codes: 0 the search has ended, with or without matches; 1 the index is not complete, or the command has failed.
    """
    from quorate.app.admin.indexes import Search, count_matches, find_matches, list_indexes

    if index is None and (count or reverse or {since, before, after} != {None}):
        raise InvalidArgument("these options belong to a search: add the name of an index")
    if count and after is not None:
        raise InvalidArgument("--count counts all matches: leave out --after")
    async with connect_admin(**target) as admin:
        if index is None:
            indexes = await list_indexes(admin, component)
            rows = [[row["index"], row["version"], row["state"], row["progress"]] for row in indexes]
            columns = ["index", "version", "state", "progress"]
            print_page({"indexes": indexes, "next": None}, as_json, "indexes", columns, rows, wrapped="progress")
        elif count:
            number = await count_matches(admin, Search(component, index, parts, since, before))
            print_json({"count": number}) if as_json else click.echo(number)
        else:
            page = await find_matches(admin, Search(component, index, parts, since, before, reverse), after, limit)
            rows = [[shown_key(row), json.dumps(row["value"], ensure_ascii=False)] for row in page["matches"]]
            print_page(page, as_json, "matches", ["key", "value"], rows, wrapped="value")
