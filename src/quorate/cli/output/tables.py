"""Shared output of commands: a console, tables for terminals and pipes, and JSON.

On a terminal, tables have colors and frames. In a pipe they are plain, aligned and never cut, for people and for awk.
Text of users and of nodes is printed as it is: never as markup, as an emoji code or as a control sequence.

Rich is imported by the functions that use it, because it would double the time that a small command takes to start.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

__all__ = ["aligned", "bar", "console", "fitted", "is_terminal", "table"]

PIPE_WIDTH = 10_000
"""The width of a pipe. It is so large that nothing is cut or wrapped."""


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout is not None and sys.stdout.isatty()


def console(*, stderr: bool = False) -> Console:
    """A console for standard output, or standard error, as it is now; tests and pipes replace it.

    In a pipe there are no colors, even with FORCE_COLOR, because Rich would also use the width of a terminal.
    """
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    if stream is not None and stream.isatty():
        return Console(stderr=stderr, markup=False, emoji=False, highlight=False)
    return Console(
        stderr=stderr, markup=False, emoji=False, highlight=False, force_terminal=False, width=PIPE_WIDTH, no_color=True
    )


def table(to: Console, *columns: str, left: int = 1, wrapped: str = "") -> Table:
    """An empty table whose first ``left`` columns are text, and the others numbers.

    The text of the column ``wrapped`` continues on further lines if the terminal is too narrow.
    """
    from rich import box
    from rich.table import Table

    made = Table(
        box=box.SIMPLE_HEAD if to.is_terminal else None,
        pad_edge=to.is_terminal,
        header_style="bold",
        padding=(0, 2, 0, 0) if not to.is_terminal else (0, 1),
    )
    for number, column in enumerate(columns):
        made.add_column(column, justify="left" if number < left else "right", no_wrap=column != wrapped)
    return made


def fitted(
    to: Console,
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    left: int = 1,
    spare: Sequence[str] = (),
    wrapped: str = "",
) -> Table:
    """A table of these rows without as many of the ``spare`` columns, in this order, as a narrow terminal demands."""
    made = table(to, *columns, left=left, wrapped=wrapped)
    for row in rows:
        made.add_row(*row)
    if not spare or to.measure(made, options=to.options.update(width=PIPE_WIDTH)).maximum <= to.width:
        return made
    gone = columns.index(spare[0])
    return fitted(
        to, [*columns[:gone], *columns[gone + 1 :]], [[*row[:gone], *row[gone + 1 :]] for row in rows],
        left=left - (gone < left), spare=spare[1:], wrapped=wrapped,
    )  # fmt: skip


def aligned(rows: Iterable[Sequence[str]], *, left: int = 1) -> str:
    """Rows as plain lines of aligned columns: fast, for lists that may be long. The first ``left`` columns are text.

    >>> print(aligned([("key", "revision"), ("a/1", "7")]))
    key  revision
    a/1         7
    """
    rows = list(rows)
    sizes = [[_width(cell) for cell in row] for row in rows]
    widths = [max(column) for column in zip(*sizes, strict=True)]
    lines = []
    for row, own in zip(rows, sizes, strict=True):
        cells = []
        for number, cell in enumerate(row):
            space = " " * (widths[number] - own[number])
            cells.append(cell + space if number < left else space + cell)
        lines.append("  ".join(cells))
    return "\n".join(lines)


def _width(text: str) -> int:
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def bar(value: float, most: float, width: int = 24) -> str:
    """A bar of up to ``width`` columns, in eighths of a column."""
    eighths = round(max(0.0, value / most if most else 0.0) * width * 8)
    return "█" * (eighths // 8) + ("", "▏", "▎", "▍", "▌", "▋", "▊", "▉")[eighths % 8]
