"""A parameter of an SQL statement that is not printed."""

from __future__ import annotations

from typing import final

__all__ = ["OpaqueBytes"]


@final
class OpaqueBytes(bytes):
    """Encoded values, which may have hidden parts. SQLAlchemy puts the ``repr()`` of parameters in errors and logs."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<{len(self):,} bytes>"

    __str__ = __repr__
