"""The resources that the connections of one side of a process share: the read buffer, memory for long messages, and the
log.

Long messages arrive in parts, and their memory is freed only when they are complete. If all connections stopped
reading at the limit, none would ever finish. So one connection at a time has the *turn*: it reads on until it has no
incomplete message, while the others wait in order. Their peers are slowed down by TCP, and lose nothing.

This module knows neither frames nor sockets.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from dataclasses import dataclass
from typing import Final, Protocol, final

__all__ = ["Budget"]

READ_BYTES: Final = 65_536
"""Highest number of bytes in one read."""
INCOMPLETE_BYTES_MAX: Final = 64 << 20
"""If the incomplete messages of all connections are larger, the connections take turns."""
UNSENT_BYTES_MAX: Final = 256 << 20
"""If more bytes wait to be sent on all connections, those above their allowance count as congested."""
ALLOWANCE_BYTES: Final = 131_072
"""The bytes that a connection may always hold in each direction, so that short messages never wait for others."""
TICK_SECONDS: Final = 0.25
STALL_TICKS: Final = 8
"""While others wait, the connection that has the turn is closed if it takes this many ticks for ``READ_BYTES``. Ticks
do not pass while this process is paused."""
ABANDONED_TICKS: Final = 40
"""The limit for other connections with incomplete messages, which only occupy memory."""
REFUSALS_LOGGED_MAX: Final = 10
REFUSALS_SECONDS: Final = 60.0
"""The log gets at most ``REFUSALS_LOGGED_MAX`` refused connections in this time."""

_log = logging.getLogger("quorate.app")


class Reader(Protocol):
    """The methods through which a budget controls a connection."""

    def set_waiting(self, is_waiting: bool) -> None:
        """Pause or resume reading."""

    def keep_alive(self) -> None:
        """Tell both sides that the connection works, although it is not read."""

    def abort(self, why: str) -> None:
        """Close the connection immediately."""


@dataclass(slots=True)
class _Holding:
    """The incomplete messages of one connection."""

    size: int = 0
    stalled_ticks: int = 0
    recent_bytes: int = 0
    """Received since ``stalled_ticks`` was last reset."""


@final
class Budget:
    """Bounds the memory of a group of connections, all of one event loop.

    The listening side and the calling side each have their own. Otherwise the calls that a worker receives could hold
    up the answers that it needs to finish them.
    """

    def __init__(self) -> None:
        self.buffer: Final = memoryview(bytearray(READ_BYTES))
        """A connection copies what it has read before the next one reads."""
        self.incomplete_bytes = 0
        self.unsent_bytes = 0
        self._holdings: dict[Reader, _Holding] = {}
        self._waiting: dict[Reader, None] = {}
        """The connections that are not read, in the order of their turns."""
        self._turn: Reader | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self._refusals = 0
        self._refusals_since = -math.inf

    def allows_unsent(self, size: int) -> bool:
        """Return whether a connection with ``size`` unsent bytes may take on more work."""
        return size <= ALLOWANCE_BYTES or self.unsent_bytes <= UNSENT_BYTES_MAX

    def hold(self, reader: Reader, size: int, received: int) -> None:
        """Note that a connection has ``received`` a part, and now holds ``size`` bytes of incomplete messages."""
        if not size:
            self.release(reader)
            return
        holding = self._holdings.get(reader) or self._holdings.setdefault(reader, _Holding())
        self.incomplete_bytes += size - holding.size
        holding.size = size
        holding.recent_bytes += received
        if holding.recent_bytes >= READ_BYTES:
            self.note_progress(reader)
        if self.incomplete_bytes > INCOMPLETE_BYTES_MAX and size > ALLOWANCE_BYTES and reader is not self._turn:
            self._waiting[reader] = None
            reader.set_waiting(True)
        self._resume()

    def note_progress(self, reader: Reader) -> None:
        """Note that the peer of a connection has not stalled."""
        if holding := self._holdings.get(reader):
            holding.stalled_ticks = holding.recent_bytes = 0

    def release(self, reader: Reader) -> None:
        """Note that a connection has no incomplete message any more, or has ended."""
        if holding := self._holdings.pop(reader, None):
            self.incomplete_bytes -= holding.size
            if reader is self._turn:
                self._turn = None
            if reader in self._waiting:
                self._wake(reader)
            self._resume()

    def _resume(self) -> None:
        """Let all waiting connections read if there is room, or else the first one if the turn is free."""
        if self.incomplete_bytes <= INCOMPLETE_BYTES_MAX:
            self._turn = None
            for reader in list(self._waiting):
                self._wake(reader)
        elif self._waiting and self._turn is None:
            self._turn = next(iter(self._waiting))
            self._wake(self._turn)
        if self._waiting and self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)

    def _wake(self, reader: Reader) -> None:
        del self._waiting[reader]
        reader.set_waiting(False)

    def _tick(self) -> None:
        self._ticker = None
        if not self._waiting:
            return
        for reader, holding in list(self._holdings.items()):
            if reader in self._waiting:
                reader.keep_alive()
            elif holding.size > ALLOWANCE_BYTES or reader is self._turn:
                holding.stalled_ticks += 1
                if holding.stalled_ticks >= (STALL_TICKS if reader is self._turn else ABANDONED_TICKS):
                    reader.abort("it has stalled within a long message, and other connections need the memory")
        self._resume()

    def log_refusal(self, peer: str, why: str) -> None:
        """Log the end of a connection that was never authenticated, unless there were too many of them lately."""
        if (now := time.monotonic()) >= self._refusals_since + REFUSALS_SECONDS:
            if self._refusals > REFUSALS_LOGGED_MAX:
                _log.warning("closed %d more connections without logging them", self._refusals - REFUSALS_LOGGED_MAX)
            self._refusals, self._refusals_since = 0, now
        self._refusals += 1
        if self._refusals <= REFUSALS_LOGGED_MAX:
            _log.warning("closed the connection with %s: %s", peer, why)
        elif self._refusals == REFUSALS_LOGGED_MAX + 1:
            _log.warning("many connections are refused; the log omits them for up to %g s", REFUSALS_SECONDS)
