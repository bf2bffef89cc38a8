"""Writes the keys that nodes keep for themselves, which a full store must not refuse."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.store import commands
from quorate.store.views import Result, Status

__all__ = ["replace_own_key"]

PADDING_BYTES: Final = 1024


def replace_own_key(execute: Callable[[bytes], Result], key: bytes, document: str, revision: int) -> Status:
    """Store JSON if the key still has this revision. Return OK, COMPARE_FAILED or LIMIT."""
    # With padding the value rarely grows, so it can change even when the reserve is used up.
    value = document + " " * (-len(document) % PADDING_BYTES)
    status = execute(commands.compare_and_set(key, value, revision)).status
    if status is not Status.LIMIT:
        return status
    is_unchanged = commands.compare(key, "mod_revision", "==", revision)
    result = execute(commands.transaction([is_unchanged], [commands.do_put(key, value)], reserve=True))
    if result.status not in (Status.OK, Status.COMPARE_FAILED):  # also before store version 4, which has no reserve
        return Status.LIMIT
    return Status.OK if result.succeeded else Status.COMPARE_FAILED
