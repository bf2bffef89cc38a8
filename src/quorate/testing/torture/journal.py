"""The journal of a bank account. Saved histories are checked with it, so it must not need :mod:`quorate.app`."""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = ["OPENING", "Line"]


class Line(NamedTuple):
    """One change of an account, by the transfer ``id``. ``cents`` is negative if they went to the ``other`` account."""

    number: int
    id: str
    other: str
    cents: int
    balance: int


OPENING: Final = Line(0, "", "", 0, 1000)
"""How every account begins."""
