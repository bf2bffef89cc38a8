"""Keeps the contents of an SQL statement's parameter out of errors and logs."""

from __future__ import annotations

from typing import final

__all__ = ["OpaqueBytes"]


@final
class OpaqueBytes(bytes):
    """Bytes whose ``repr()`` shows only their length.

    Encoded values may contain secrets, and SQLAlchemy puts the ``repr()`` of parameters in errors and logs.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<{len(self):,} bytes>"

    __str__ = __repr__
