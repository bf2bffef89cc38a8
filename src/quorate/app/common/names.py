"""Names that users choose: which characters they may have, and how a message lists thousands of them. Pure."""

from __future__ import annotations

import difflib
import unicodedata
from collections.abc import Iterable
from typing import Final

__all__ = ["is_printable", "list_names"]

NAMES_SHOWN: Final = 30


def list_names(names: Iterable[str], *, like: str = "") -> str:
    """Join names for a message. A long list is cut short, and begins with the names that resemble ``like``.

    >>> list_names(["resize", "send"]), list_names([])
    ('resize, send', 'none')
    """
    all_names = list(names)
    if len(all_names) <= NAMES_SHOWN:
        return ", ".join(all_names) or "none"
    similar = difflib.get_close_matches(str(like), all_names) if like else []
    shown = list(dict.fromkeys(similar + all_names))[:NAMES_SHOWN]
    return f"{', '.join(shown)} and {len(all_names) - NAMES_SHOWN:,} more"


def is_printable(name: str) -> bool:
    """Like ``str.isprintable``, but allow all spaces, and the joiners that emoji and several scripts need."""
    return name.isprintable() or all(
        character.isprintable() or character in "\u200c\u200d" or unicodedata.category(character) == "Zs"
        for character in name
    )
