"""The size of the pages in which a range is read. Pure.

A server builds each answer in its memory, and renewals wait behind it. No service limits an answer by its bytes, so the
client starts with a small page, and chooses each further one by the size of the last.
"""

from __future__ import annotations

from typing import Final

__all__ = ["FIRST_PAGE_ROWS", "PAGE_BYTES", "next_page_rows"]

FIRST_PAGE_ROWS: Final = 32
PAGE_BYTES: Final = 8 << 20
GROWTH_MAX: Final = 16
"""The maximum factor by which the row count grows from page to page, in case later values are larger."""


def next_page_rows(rows: int, size: int, most: int) -> int:
    """Return how many rows to read after a page of ``rows`` rows and ``size`` bytes.

    >>> next_page_rows(32, 3200, 10_000), next_page_rows(32, 32_000_000, 10_000)
    (512, 8)
    """
    fitting = PAGE_BYTES * rows // size if size else most
    return max(min(fitting, max(rows * GROWTH_MAX, FIRST_PAGE_ROWS), most), 1)
