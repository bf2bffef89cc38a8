"""The format of an app's stored data. Workers know only this one; ``door/`` converts the data of earlier ones. Pure."""

from __future__ import annotations

import re
from typing import Final

from quorate.app.core.records.slots import Declaration

__all__ = ["FORMAT", "marked", "unmarked"]

FORMAT: Final = 8

_MARKER: Final = ", for later releases"
_ANY_MARKER: Final = re.compile(r", for [\w. ]*\w")


def marked(declaration: Declaration) -> Declaration:
    """Return the stored form of a declaration. It differs from that of any old worker, which then refuses to start.

    Most old workers already refuse the app's record. But they write a new one after they have adopted its database.
    """
    return Declaration(declaration.kind + _MARKER, declaration.slots)


def unmarked(stored: Declaration) -> Declaration:
    """Return the declaration for a stored form of any format.

    >>> unmarked(marked(Declaration("sharded", 8)))
    Declaration(kind='sharded', slots=8)
    """
    return Declaration(_ANY_MARKER.sub("", stored.kind), stored.slots)
