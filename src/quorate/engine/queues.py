"""Waiting for a `queue.SimpleQueue`, which Quorate uses where signal handlers and finalizers must be able to put."""

from __future__ import annotations

import queue
from typing import TypeVar

__all__ = ["get_within"]

T = TypeVar("T")


def get_within(items: queue.SimpleQueue[T], seconds: float) -> T:
    """Return the next item, or raise `queue.Empty` after ``seconds``, which may be negative.

    Before Python 3.13, ``get(timeout=)`` on a queue that is new or was just emptied wakes once without an item. If the
    time is up by then, it waits without a limit. The attempt without a wait uses up that wake-up.

    With several readers, one may still wake for another's item, and then wait until the next item comes.
    """
    try:
        return items.get_nowait()
    except queue.Empty:
        if seconds <= 0:
            raise
    return items.get(timeout=seconds)
