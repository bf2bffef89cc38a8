"""Tables for terminals and pipes.

On a terminal, tables have colors and frames. In a pipe they are plain, aligned and never truncated, which suits awk.
Text from users and nodes is never interpreted as markup or as an emoji code.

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
"""The width of a pipe. It is large enough that nothing is truncated or wrapped."""


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout is not None and sys.stdout.isatty()


def console(*, stderr: bool = False) -> Console:
    """Return a console for the current standard output or standard error.

    In a pipe there are no colors, even with FORCE_COLOR, because Rich would also use the width of a terminal.
    """
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    if stream is not None and stream.isatty():
        return Console(stderr=stderr, markup=False, emoji=False, highlight=False)
    return Console(
        stderr=stderr, markup=False, emoji=False, highlight=False, force_terminal=False, width=PIPE_WIDTH, no_color=True
    )


def table(out: Console, *columns: str, left: int = 1, wrapped: str = "") -> Table:
    """Return an empty table whose first ``left`` columns are text, and the others numbers.

    The column ``wrapped`` wraps if the terminal is too narrow.
    """
    from rich import box
    from rich.table import Table

    result = Table(
        box=box.SIMPLE_HEAD if out.is_terminal else None,
        pad_edge=out.is_terminal,
        header_style="bold",
        padding=(0, 2, 0, 0) if not out.is_terminal else (0, 1),
    )
    for number, column in enumerate(columns):
        result.add_column(column, justify="left" if number < left else "right", no_wrap=column != wrapped)
    return result


def fitted(
    out: Console,
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    left: int = 1,
    spare: Sequence[str] = (),
    wrapped: str = "",
) -> Table:
    """Return a table of these rows. If it is too wide, drop ``spare`` columns, in order, until it fits."""
    result = table(out, *columns, left=left, wrapped=wrapped)
    for row in rows:
        result.add_row(*row)
    if not spare or out.measure(result, options=out.options.update(width=PIPE_WIDTH)).maximum <= out.width:
        return result
    dropped = columns.index(spare[0])
    return fitted(
        out, [*columns[:dropped], *columns[dropped + 1 :]], [[*row[:dropped], *row[dropped + 1 :]] for row in rows],
        left=left - (dropped < left), spare=spare[1:], wrapped=wrapped,
    )  # fmt: skip


def aligned(rows: Iterable[Sequence[str]], *, left: int = 1) -> str:
    """Format rows as plain aligned columns, which is fast for long lists. The first ``left`` columns are text.

    >>> print(aligned([("key", "revision"), ("a/1", "7")]))
    key  revision
    a/1         7
    """
    rows = list(rows)
    cell_widths = [[_width(cell) for cell in row] for row in rows]
    widths = [max(column) for column in zip(*cell_widths, strict=True)]
    lines = []
    for row, row_widths in zip(rows, cell_widths, strict=True):
        cells = []
        for number, cell in enumerate(row):
            space = " " * (widths[number] - row_widths[number])
            cells.append(cell + space if number < left else space + cell)
        lines.append("  ".join(cells))
    return "\n".join(lines)


def _width(text: str) -> int:
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def bar(value: float, maximum: float, width: int = 24) -> str:
    """Return a bar of up to ``width`` columns, with a resolution of an eighth of a column."""
    eighths = round(max(0.0, value / maximum if maximum else 0.0) * width * 8)
    return "█" * (eighths // 8) + ("", "▏", "▎", "▍", "▌", "▋", "▊", "▉")[eighths % 8]
