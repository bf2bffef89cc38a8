"""Makes the spaces of keys and ids visible, for the command line and the console."""

from __future__ import annotations

import re

__all__ = ["escape_spaces"]


def escape_spaces(name: str) -> str:
    r"""Escape the spaces that a table or a page would hide: those at the ends, and those that follow another one.

    >>> print(escape_spaces("a b"), escape_spaces(" a  b "))
    a b \x20a \x20b\x20
    """
    return re.sub(r"\A | \Z|(?<= ) ", r"\\x20", name)
