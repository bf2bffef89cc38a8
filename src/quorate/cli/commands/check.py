"""``quorate check DIR``: verifies a data directory offline and prints what is there.

Shows what :mod:`quorate.storage.offline` finds, and finds nothing by itself.
"""

from __future__ import annotations

import sys
from pathlib import Path

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.text import Text

from quorate.cli import visible
from quorate.cli.inputs.options import json_option
from quorate.cli.output.formats import print_json
from quorate.cli.output.tables import console, table
from quorate.storage.offline import Check, check_directory

__all__ = ["check"]

FILES_WORTH_A_BAR = 4


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@json_option
def check(directory: Path, as_json: bool) -> None:
    """Verify the data directory of a stopped node, and print what it holds.

    This reads every record and snapshot and compares the checksums. It changes nothing. An incomplete last write, as a
    power failure leaves it, is not damage: the next start removes it.

    Exit codes: 0 intact; 1 damaged, with file, offset and advice; 2 the directory is in use or holds no data.
    """
    found = verify(directory)
    if as_json:
        print_json(found.document())
    else:
        show(found)
    sys.exit(0 if found.whole else 1)


def verify(directory: Path) -> Check:
    """The check, with a progress bar on a terminal if there is much to read."""
    bars = Progress(
        TextColumn("reading"), BarColumn(), MofNCompleteColumn(), console=console(stderr=True), transient=True
    )
    task = bars.add_task("reading", visible=False)

    def step(done: int, whole: int) -> None:
        bars.update(task, completed=done, total=whole, visible=whole >= FILES_WORTH_A_BAR)

    with bars:
        return check_directory(directory, progress=step)


def show(found: Check) -> None:
    """The result for people."""
    out = console()
    rows = table(out, "", "", left=2)
    rows.show_header = False
    who = found.identity
    if who is not None:
        rows.add_row("node", f"{who.node} {visible(who.name)}".strip())
        rows.add_row("cluster", who.cluster.hex())
        rows.add_row("incarnation", f"{who.incarnation:016x}")
    if found.hard_state is not None:
        term, vote, commit = found.hard_state
        rows.add_row("term", str(term))
        rows.add_row("vote", str(vote) if vote else "none")
        rows.add_row("committed", f"up to entry {commit}, as far as this node knows")
    if found.last is not None and found.base is not None:
        first = found.base[1] + 1
        what = f"{first} to {found.last[1]}" if found.entries else f"none after {found.base[1]}"
        rows.add_row("entries", f"{what}, last of term {found.last[0]}")
        rows.add_row("segments", f"{len(found.segments)}, with {found.records} records")
    for each in found.snapshots:
        rows.add_row("snapshot", f"up to entry {each['index']} of term {each['term']}, {each['bytes']} bytes")
    if rows.row_count:
        out.print(rows)
    for notice in found.notices:
        out.print(Text.assemble(("note: ", "yellow"), visible(notice)))
    for problem in found.problems:
        place = problem["file"] or found.path
        if problem["offset"] is not None:
            place += f", offset {problem['offset']}"
        out.print(Text.assemble(("damaged: ", "red"), visible(f"{place}: {problem['reason']}")))
        if problem["advice"]:
            out.print(visible(f"  {problem['advice']}"))
    out.print(Text("whole", "green") if found.whole else Text(f"{len(found.problems)} problem(s)", "red"))
