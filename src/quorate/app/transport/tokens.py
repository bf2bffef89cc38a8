"""Lets a caller prove that it may write to the app. ``worker/gate.py`` is the worker's side.

Whoever can read the app's rows knows its secret and its certificate, so these prove only the right to read. For more,
a process invents a *token*, stores the token's digest in a row, and shows the token to each worker. The worker looks
the digest up through its own URL. A reader sees only digests, and cannot store one.

A worker's digest is a part of its row in the table, so a fleet needs no further writes or reads. Other processes share
a fixed number of rows, and write again if their digest has been replaced. So no row needs to be cleaned up.

A worker that finds the digest also shares the caller's cluster, so this proof replaces that of ``stamps.py``.
"""

from __future__ import annotations

import asyncio
import hmac
import os
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, final

import msgspec

from quorate.app.core.records.wire import Failure
from quorate.errors import AccessDenied, QuorateError

__all__ = ["IN_TABLE", "PROVE", "UNPROVED", "Proof", "Prover", "TokenRows", "digest_token"]

PROVE: Final = ".prove"
"""The method of a call whose argument is a :class:`Proof`. The reply says whether the worker has accepted it."""
IN_TABLE: Final = -1
"""Stands for the row of a worker."""
UNPROVED: Final = Failure(0, "Unreachable", "this process has not proved its right to write yet")


class Proof(msgspec.Struct, array_like=True, frozen=True):
    """A token, and the ``row`` of its digest. Without a row, ``refusal`` is how the worker should answer changes."""

    token: bytes
    row: int | None
    refusal: Failure | None = None


class TokenRows(Protocol):
    """The digests in the cluster of this process; see ``placement/writers.py``."""

    async def store(self, digest: str) -> int:
        """Store a digest, and return its row."""

    async def has(self, row: int, digest: str) -> bool:
        """Return whether a row has this digest now."""


def digest_token(token: bytes) -> str:
    """Return what is stored of a token."""
    return hmac.new(token, b"writer", "sha256").hexdigest()[:32]  # keeps the GIL, so no fork can interrupt it


@final
class Prover:
    """The token of one process. Unless it ``is_eager``, it stores nothing before a worker has refused a change."""

    def __init__(self, rows: TokenRows, *, is_eager: bool, is_worker: bool = False) -> None:
        self._rows = rows
        self._token = os.urandom(16)
        self.digest: Final = digest_token(self._token)
        self.is_eager: Final = is_eager
        self.row: int | None = IN_TABLE if is_worker else None
        """Where the digest was last stored."""
        self.obstacle: QuorateError | None = None
        """Why the last attempt to store the digest has failed."""
        self._attempts = 0
        self._lock = asyncio.Lock()

    async def store(self) -> None:
        """Try to store the digest unless it has a row. Concurrent calls share one attempt."""
        attempts = self._attempts
        async with self._lock:
            if self.row is None and self._attempts == attempts:
                try:
                    self.row, self.obstacle = await self._rows.store(self.digest), None
                except QuorateError as error:
                    self.obstacle = error.with_traceback(None)
                self._attempts += 1

    @property
    def refusal(self) -> Failure | None:
        """The error of this process's changes, if its digest could not be stored."""
        if self.obstacle is None:
            return None
        if isinstance(self.obstacle, AccessDenied):
            return Failure(0, "AccessDenied", f"this process may only read the app: {self.obstacle}")
        return Failure(0, "Unreachable", f"this process cannot prove its right to write: {self.obstacle}")

    async def prove(self, show: Callable[[Proof], Awaitable[bool]]) -> bool | None:
        """Return whether a worker has found the digest, or None if it has no row. Raises QuorateError.

        False means that the worker uses another cluster.
        """
        while True:
            async with self._lock:  # another task may be storing the digest again
                row = self.row
            if await show(Proof(self._token, row, self.refusal)):
                return True
            if row is None:
                return None
            if await self._rows.has(row, self.digest):
                return False
            if self.row == row:
                self.row = None
            await self.store()
