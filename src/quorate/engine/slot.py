"""Replacements for `threading.Lock` in code that may be interrupted by a call of itself.

Signal handlers, ``__del__`` and forked children run in the middle of other code. If that code holds a lock of
`threading`, they wait for their own thread, or for a thread that the child does not have: a deadlock. So the code that
they can reach consists of atomic steps, and a :class:`Slot` decides which of several callers comes first. If an object
must be created only once, a :class:`Turn` excludes other threads, but not the thread that has the turn.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Final, final

from quorate.engine._slot import Slot
from quorate.engine.interrupts import Holding

__all__ = ["Slot", "Turn"]

POLL_SECONDS: Final = 0.1
"""How often a thread that waits for its turn calls ``waits``."""


@final
class Turn:
    """Lets one thread at a time into a block, which must not wait for anything else.

    The same thread may enter again, for example in a signal handler. It must expect that the interrupted block is half
    done. In a forked child, no thread has the turn.

    >>> turn = Turn()
    >>> with turn.taken(), turn.taken():
    ...     print("entered")
    entered
    """

    __slots__ = ("_lock", "_process")

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._process = os.getpid()

    def taken(self, waits: Callable[[], None] = lambda: None) -> Holding:
        """Wait for the turn, and keep it during the block. Calls ``waits`` meanwhile, which may raise."""
        if self._process != os.getpid():
            self._lock, self._process = threading.RLock(), os.getpid()
        return Holding(self._lock, POLL_SECONDS, waits)
