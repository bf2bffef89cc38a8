"""Finds the members of a declared class. Pure."""

from __future__ import annotations

from typing import Any

__all__ = ["members_of"]


def members_of[T](cls: type, kind: type[T]) -> dict[str, T]:
    """Return the attributes of a class and its bases that are instances of ``kind``, sorted by name.

    This is a faster ``inspect.getmembers()``, which leaves out the attributes of ``object``.
    """
    names: set[str] = set().union(*map(vars, cls.__mro__[:-1]))
    # Reading this attribute evaluates the annotations, which may fail.
    names.discard("__annotations__")
    members: dict[str, Any] = {name: getattr(cls, name, None) for name in sorted(names)}
    return {name: member for name, member in members.items() if isinstance(member, kind)}
