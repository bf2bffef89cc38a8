"""Versions of a dictionary, each a plain ``dict`` that never changes while a program can see it.

A copy for each change would cost more the larger the dictionary is. But programs rarely keep an old version. So the
version before the current one is changed into the next one, if nothing else refers to it any more.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final, final

__all__ = ["DELETED", "Versions", "apply", "is_same"]

DELETED: Final = object()
"""The value of a change that removes its key."""
_OWN_REFERENCES: Final = 2  # the attribute, and the argument of getrefcount()


def is_same(old: object, new: object) -> bool:
    """Return whether two settings are the same. 1 == True, but they are different settings."""
    return old == new and repr(old) == repr(new)


def apply(target: dict[Any, Any], changes: Mapping[Any, Any]) -> None:
    """Set and remove keys."""
    for key, value in changes.items():
        if value is DELETED:
            target.pop(key, None)
        else:
            target[key] = value


@final
class Versions:
    """The current version, and a spare one.

    >>> versions = Versions()
    >>> first = versions.change({"a": 1, "b": 2})
    >>> versions.change({"a": DELETED}), versions.change({"c": 3}), first
    ({'b': 2}, {'b': 2, 'c': 3}, {'a': 1, 'b': 2})
    """

    def __init__(self) -> None:
        self._current: dict[Any, Any] = {}
        self._spare: dict[Any, Any] = {}
        self._missed: Mapping[Any, Any] = {}  # the changes from the spare version to the current one

    def change(self, changes: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the next version, or the current one if it has these values already."""
        current = self._current
        changes = {key: new for key, new in changes.items() if not is_same(current.get(key, DELETED), new)}
        if not changes:
            return current
        if sys.getrefcount(self._spare) == _OWN_REFERENCES:
            following = self._spare
            apply(following, self._missed)
        else:
            following = current.copy()
        apply(following, changes)
        self._current, self._spare, self._missed = following, current, changes
        return following
