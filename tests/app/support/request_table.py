"""Reads the table of statuses and requests in the reference on workflows."""

from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/workflows.md"


def read_request_table():
    """Return the text of each cell up to its first comma, without code marks, by status and request."""
    text = PAGE.read_text(encoding="utf-8").replace("`", "")
    table = text[text.index("| request | none |") :].partition("\n\n")[0]
    head, _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
    return {
        (status, row[0]): cell.partition(",")[0] for row in rows for status, cell in zip(head[1:], row[1:], strict=True)
    }
