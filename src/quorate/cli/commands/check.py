"""``quorate check DIR``: verify a data directory with :mod:`quorate.storage.offline` and print the result."""

from __future__ import annotations

import sys
from pathlib import Path

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.text import Text

from quorate.cli import visible
from quorate.cli.inputs.options import PathParam, json_option
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, table
from quorate.storage.offline import Check, check_directory

__all__ = ["check"]

PROGRESS_BAR_FILES_MIN = 4


@click.command()
@click.argument("directory", type=PathParam(exists=True, file_okay=False))
@json_option
def check(directory: Path, as_json: bool) -> None:
    """Verify the data directory of a stopped node, and summarize its contents.

    The command reads every record and snapshot and verifies the checksums. It changes nothing. An incomplete last write
    after a power failure is not damage: the next start removes it.

    Exit codes: 0 intact; 1 damaged, with file, offset and advice; 2 the directory is in use or holds no data.
    """
    result = verify(directory)
    if as_json:
        print_json(result.document())
    else:
        show(result)
    sys.exit(0 if result.whole else 1)


def verify(directory: Path) -> Check:
    """Check the directory. On a terminal, show a progress bar if there are many files."""
    bars = Progress(
        TextColumn("reading"), BarColumn(), MofNCompleteColumn(), console=console(stderr=True), transient=True
    )
    task = bars.add_task("reading", visible=False)

    def step(done: int, total: int) -> None:
        bars.update(task, completed=done, total=total, visible=total >= PROGRESS_BAR_FILES_MIN)

    with bars:
        return check_directory(directory, progress=step)


def show(result: Check) -> None:
    """Print the result as text."""
    out = console()
    rows = table(out, "", "", left=2)
    rows.show_header = False
    identity = result.identity
    if identity is not None:
        rows.add_row("node", f"{identity.node} {visible(identity.name)}".strip())
        rows.add_row("cluster", identity.cluster.hex())
        rows.add_row("incarnation", f"{identity.incarnation:016x}")
    if result.hard_state is not None:
        term, vote, commit = result.hard_state
        rows.add_row("term", str(term))
        rows.add_row("vote", str(vote) if vote else "none")
        rows.add_row("committed", f"up to entry {commit}, as far as this node knows")
    if result.last is not None and result.base is not None:
        first = result.base[1] + 1
        span = f"{first} to {result.last[1]}" if result.entries else f"none after {result.base[1]}"
        rows.add_row("entries", f"{span}, last of term {result.last[0]}")
        rows.add_row("segments", f"{len(result.segments)}, with {result.records} records")
    for snapshot in result.snapshots:
        rows.add_row(
            "snapshot", f"up to entry {snapshot['index']} of term {snapshot['term']}, {snapshot['bytes']} bytes"
        )
    if rows.row_count:
        out.print(rows)
    for notice in result.notices:
        out.print(Text.assemble(("note: ", "yellow"), visible(notice)))
    for problem in result.problems:
        location = problem["file"] or result.path
        if problem["offset"] is not None:
            location += f", offset {problem['offset']}"
        out.print(Text.assemble(("damaged: ", "red"), visible(f"{location}: {problem['reason']}")))
        if problem["advice"]:
            out.print(visible(f"  {problem['advice']}"))
    out.print(Text("whole", "green") if result.whole else Text(f"{len(result.problems)} problem(s)", "red"))
