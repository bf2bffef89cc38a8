"""``quorate partitions``: show the sets of partitions, and who owns each partition."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable
from typing import Any

import click

from quorate.api.connect import connect
from quorate.cli import visible
from quorate.cli.inputs.connection import client_options
from quorate.cli.output.formats import document, print_json, readable
from quorate.cli.output.tables import aligned
from quorate.client.flow import run
from quorate.recipes.partitioning.inspection import PartitionsStatus, partition_names, partitions_status

__all__ = ["partitions"]


@click.command()
@click.argument("name", required=False)
@click.option("--each", is_flag=True, help="Show a line for each partition of NAME, with its token and checkpoint.")
@client_options
def partitions(name: str | None, each: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """List the sets of partitions, or show the members of the set NAME and what they own.

    Exit codes: 0 shown; 1 there is no set NAME, or the cluster did not answer.
    """
    if name is None and each:
        raise click.UsageError("--each needs the NAME of a set of partitions")
    with connect(url) as client:
        context = client._core
        if name is None:
            names = run(partition_names(context, timeout))
            statuses = {name: run(partitions_status(context, name, timeout)) for name in names}
            _print_sets({name: status for name, status in statuses.items() if status is not None}, as_json)
            return
        status = run(partitions_status(context, name, timeout, checkpoints=each or as_json))
    if status is None:
        raise click.ClickException(f"there are no partitions named {name!r}; `quorate partitions` lists the names")
    if as_json:
        print_json({"members": _documents(status.members), "partitions": _documents(status.partitions)})
    elif each:
        _print_partitions(status)
    else:
        _print_members(status)


def _documents(records: Iterable[Any]) -> list[dict[str, Any]]:
    return [document(**dataclasses.asdict(record)) for record in records]


def _print_sets(statuses: dict[bytes, PartitionsStatus], as_json: bool) -> None:
    columns = ("name", "partitions", "unowned", "members")
    rows = [
        (name, len(status.partitions), len(_unowned(status)), sum(one.state != "absent" for one in status.members))
        for name, status in statuses.items()
    ]
    if as_json:
        print_json({"sets": [document(**dict(zip(columns, row, strict=True))) for row in rows]})
    elif rows:
        click.echo(aligned([columns, *([readable(name), *map(str, counts)] for name, *counts in rows)]))
    else:
        click.echo("no partitions")


def _print_members(status: PartitionsStatus) -> None:
    rows = [
        [visible(one.name), one.state, readable(one.data), number_ranges(one.partitions), str(len(one.partitions))]
        for one in status.members
    ]
    click.echo(aligned([["member", "state", "data", "partitions", "count"], *rows], left=4) if rows else "no members")
    if unowned := _unowned(status):
        click.echo(f"without an owner: {number_ranges(unowned)}")


def _print_partitions(status: PartitionsStatus) -> None:
    rows = [
        [
            str(one.number),
            visible(one.owner or "-"),
            "-" if one.planned in (one.owner, None) else visible(one.planned or ""),
            "-" if one.checkpoint is None else readable(one.checkpoint),
            str(one.token or "-"),
        ]
        for one in status.partitions
    ]
    click.echo(aligned([["partition", "owner", "next", "checkpoint", "token"], *rows], left=4))


def _unowned(status: PartitionsStatus) -> list[int]:
    return [partition.number for partition in status.partitions if partition.owner is None]


def number_ranges(numbers: Iterable[int]) -> str:
    """Return ascending numbers in short form.

    >>> number_ranges([0, 1, 2, 5, 7, 8]), number_ranges([])
    ('0-2,5,7-8', '-')
    """
    runs = [[number for _, number in run] for _, run in itertools.groupby(enumerate(numbers), lambda p: p[1] - p[0])]
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs) or "-"
