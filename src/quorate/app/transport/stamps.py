"""Lets a caller check that a worker uses the caller's cluster or database, and not another copy of it.

A copy, such as a restored dump, has the app's secret and the addresses of the original's workers. No stored id tells
the two apart, because some ways of copying keep every id. But a copy lacks whatever is written after it was taken.

So a worker's greeting names a *stamp* that it has not written yet. The caller asks the worker to write it, and then
reads it through its own URL. It sends no request before that, and checks each worker only once. Only the worker writes,
so the caller needs only read access.

A stamp is the random id of one ``app.run()``, followed by a number. A higher number also serves the callers that wait
for a lower one, so a worker needs only one row, and concurrent callers share a write.

A caller that has seen the worker open or renew its session needs no stamp, because that is such a write too. Nor does
a caller that has written itself; see ``tokens.py``.

If a full cluster has no room for a stamp, the caller has to write instead. If its own cluster is full too, it may read
without any proof, but change nothing.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, final

import msgspec

from quorate.app.core.records.wire import Failure, Message, Reply
from quorate.errors import QuorateError, Unreachable

__all__ = ["BLANK_STAMP", "OtherCopy", "OtherVersion", "StampChecker", "StampSource", "StampUnavailable", "Stamper"]

ID_BYTES: Final = 16
NUMBER_BYTES: Final = 8
BLANK_STAMP: Final = bytes(ID_BYTES + NUMBER_BYTES)
"""The placeholder that a worker stores when it joins, so that real stamps fit even into a full store or session."""
REFUSAL_SECONDS: Final = 1.0
"""How long a failed check is cached. The time is short, because a failover or a lost session also removes a stamp."""
WORKERS_MAX: Final = 4096
"""How many checked workers a caller remembers."""


class OtherCopy(Unreachable):
    """The caller's cluster lacks the ``stamp`` that a worker has written."""

    stamp = b""


class OtherVersion(Unreachable):
    """The worker that has offered this ``stamp`` speaks another version of the protocol."""

    stamp = b""


class StampUnavailable(Unreachable):
    """A worker has answered, but its stamp could not be written or read."""


class StampSource(Protocol):
    """The caller's own cluster; see ``placement/copies.py``."""

    async def read(self, worker: str) -> bytes:
        """Return the current stamp of a worker, or empty bytes."""

    def has_seen_write(self, worker: str, stamp: bytes) -> bool:
        """Return whether the process that offers a stamp is known to have written here since this caller connected."""


@final
class Stamper:
    """Writes a worker's stamps.

    The ``write`` callback stores a stamp. It returns the worker's name, or None if the cluster is full.
    """

    def __init__(self, write: Callable[[bytes], Awaitable[str | None]], id: bytes | None = None) -> None:
        self.id: Final = id or os.urandom(ID_BYTES)
        self._write = write
        self._write_lock = asyncio.Lock()
        self._number = 1
        self._written = b""
        self._name: str | None = None

    @property
    def next_stamp(self) -> bytes:
        """The lowest stamp whose write has not begun."""
        return self.id + self._number.to_bytes(NUMBER_BYTES, "big")

    async def write(self, wanted: bytes) -> Message:
        """Store this stamp or a later one, and return the answer for the caller."""
        async with self._write_lock:
            if self._written < wanted:
                stamp = self.next_stamp
                self._number += 1
                try:
                    self._name = await self._write(stamp)
                except QuorateError as error:
                    return Failure(0, type(error).__name__, str(error))
                self._written = stamp
        return Reply(0, msgspec.Raw(msgspec.msgpack.encode(self._name)))


@final
class StampChecker:
    """Checks the stamps of workers for a caller, and caches the results."""

    def __init__(self, source: StampSource) -> None:
        self._source = source
        self._refused_until: dict[bytes, float | None] = {}
        """By worker id, oldest first: when a failed check expires, or None if the worker has passed the check."""

    def needs_check(self, name: str, stamp: bytes) -> bool:
        """Return whether the worker that offers this stamp has to write it."""
        if self._source.has_seen_write(name, stamp):
            self._remember(stamp[:ID_BYTES], has_passed=True)
        until = self._refused_until.get(stamp[:ID_BYTES], 0.0)
        return until is not None and until <= time.monotonic()

    async def verify(self, stamp: bytes, answer: Awaitable[Message | QuorateError] | None) -> bool | None:
        """Return whether a worker uses this cluster, or None if it has no room for its stamp. Raises QuorateError.

        ``answer`` is the worker's answer to the request to write its stamp, or None if there was no such request.
        """
        id = stamp[:ID_BYTES]
        if answer is not None:
            reply = await answer
            if not isinstance(reply, Reply):
                raise Unreachable(reply.message if isinstance(reply, Failure) else str(reply))
            if (writer := msgspec.msgpack.decode(reply.value, type=str | None)) is None:
                return False if id in self._refused_until else None
            stored = await self._source.read(writer)
            self._remember(id, has_passed=stored.startswith(id) and stored >= stamp)
        return self._refused_until.get(id, 0.0) is None

    def _remember(self, id: bytes, *, has_passed: bool) -> None:
        self._refused_until[id] = None if has_passed else time.monotonic() + REFUSAL_SECONDS
        if len(self._refused_until) > WORKERS_MAX:
            del self._refused_until[next(iter(self._refused_until))]
