"""Reads and trims the Markdown tables that benchmarks print."""

from __future__ import annotations

import re
from collections.abc import Collection

TABLE = re.compile(r"(?:^\|.*\n)+", re.M)
NUMBER = r"\d[\d,]*(?:\.\d+)?"
WITH_RANGE = re.compile(rf"{NUMBER}(?: ?[^\s\d(]+)? \({NUMBER}(?:–| to ){NUMBER}\)")
DESCRIPTIONS = {"system", "version", "client", "style", "clean-up", "rounds", "settings"}
"""Columns whose numbers are versions and settings, like those in a first column."""


def rows_of(table: str) -> list[list[str]]:
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in table.splitlines()]


def without(table: str, titles: Collection[str]) -> str:
    """Remove the rows and the columns that have these titles. Nothing is left without the first column."""
    rows = rows_of(table)
    if rows[0][0] in titles:
        return ""
    columns = [number for number, title in enumerate(rows[0]) if title not in titles]
    return "".join(f"| {' | '.join(row[number] for number in columns)} |\n" for row in rows if row[0] not in titles)


def cells_without_range(text: str, exempt: Collection[str] = ()) -> list[str]:
    """Return the cells of all tables that have a figure without a range, outside the ``exempt`` columns."""
    cells = []
    for table in TABLE.findall(text):
        head, _, *rows = rows_of(table)
        columns = [number for number, title in enumerate(head) if number and title not in {*DESCRIPTIONS, *exempt}]
        cells += [row[number] for row in rows for number in columns]
    return [cell for cell in cells if re.search(NUMBER, WITH_RANGE.sub("", cell))]
