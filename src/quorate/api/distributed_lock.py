"""Locks by two calls: ``acquire("key")`` and ``release("key")``, over the cluster of QUORATE_URL.

There is no table of lock objects by key. Each acquisition is a lock of its own, whose place is in the queue of the
cluster. This file only remembers who holds which, to find it again for the release.
"""

from __future__ import annotations

import asyncio
import math
from types import TracebackType
from typing import TYPE_CHECKING, Final, final

from quorate._switches import check_switch
from quorate.api.aio_client import Client as AsyncClient
from quorate.api.connect import core_of
from quorate.client.keys import Key, name_of
from quorate.errors import Rejected
from quorate.recipes.endless import is_endless
from quorate.recipes.lock import AsyncLock
from quorate.recipes.options import lease_of

if TYPE_CHECKING:
    from quorate.recipes._sync.lock import Lock

__all__ = ["AsyncDistributedLock"]


@final
class HeldLocks[L: (Lock, AsyncLock)]:
    """The locks that one :class:`DistributedLock` holds, by name and owner."""

    def __init__(self) -> None:
        self._locks: dict[tuple[bytes, object], L] = {}  # changed by single steps that are atomic

    def check_free(self, name: bytes, owner: object) -> None:
        """Raise Rejected if this owner holds the lock. A lost one is not in the way."""
        lock = self._locks.get((name, owner))
        if lock is not None and lock.held:
            raise Rejected(
                f"{lock._holders.label} is already held by this caller (token {lock.token}); release it first"
            )

    def add(self, name: bytes, owner: object, lock: L) -> None:
        """Remember who holds a lock."""
        self._locks[name, owner] = lock

    def is_held(self, name: bytes) -> bool:
        """Return whether the lock certainly has a holder."""
        return any(lock.held for (held, _), lock in dict(self._locks).items() if held == name)

    def take(self, name: bytes, owner: object, token: int | None) -> L:
        """Remove and return the lock that this owner may release, or the one with this token. Raises Rejected."""
        if token is None and (own := self._locks.pop((name, owner), None)) is not None:
            return own
        for key, lock in dict(self._locks).items():
            if key[0] == name and (lock._may_release() if token is None else lock.token == token):
                removed = self._locks.pop(key, None)
                if removed is not None:
                    return removed
        holder = "by this caller" if token is None else f"with the token {token}"
        raise Rejected(f"the lock {name.decode(errors='backslashreplace')!r} is not held {holder}")

    def __repr__(self) -> str:
        locks = list(self._locks.values())
        held = sum(lock.held for lock in locks)
        return f"{held} held, {len(locks) - held} lost and not released"


@final
class AsyncDistributedLock:
    """Locks for any keys with two calls: :meth:`acquire` and :meth:`release`.

    >>> import quorate.aio
    >>> async with quorate.aio.DistributedLock("quorate://127.0.0.1:7400") as lock:
    ...     lock.held("my_lock")
    False

    Processes of the same cluster exclude each other, and so do the tasks of one process. ``url`` is that of
    :func:`quorate.connect`, and ``lease``, ``timeout`` and ``full_lease`` are those of :meth:`quorate.Client.lock`.
    Raises ConfigError if no cluster is named.

    While the client is CONNECTED or SUSPENDED, a lock stays held until its lease ends. After it was LOST, :meth:`held`
    is false and :meth:`release` raises LockLost. Check the token where a late write would do harm.
    """

    def __init__(
        self, url: str | None = None, *, lease: float = 10.0, timeout: float | None = None, full_lease: bool = False
    ) -> None:
        check_switch("full_lease", full_lease)
        self._full_lease: Final = bool(full_lease)
        self._lease: Final = lease_of(lease)
        self._timeout: Final = math.inf if is_endless(timeout) else None  # of acquisitions; a release stays finite
        self._client: Final = AsyncClient(core_of(url, None if self._timeout else timeout))
        self._held: Final[HeldLocks[AsyncLock]] = HeldLocks()

    async def acquire(self, key: Key, timeout: float | None = None) -> int:
        """Wait for the lock up to ``timeout`` seconds, and return its fencing token, a number above 0.

        None means the client's timeout (5), and 0 tries once. Raises NotHappened with the holder if the lock is not
        granted in time, and Rejected if this task holds it already.
        """
        name, owner = name_of(key, self._client._core.prefix), asyncio.current_task()
        self._held.check_free(name, owner)
        if timeout is None or timeout is True:
            timeout = self._timeout
        lock = self._client.lock(key, lease=self._lease, timeout=timeout, full_lease=self._full_lease)
        try:
            await lock._acquire_or_raise()
            self._held.add(name, owner, lock)
            return lock.token
        except BaseException:
            if (acquisition := lock._holders.of(None)) is not None:
                lock._holders.abandon(acquisition)
            raise

    async def release(self, key: Key, token: int | None = None, *, timeout: float | None = None) -> None:
        """Release the lock. The next waiter gets it in the same moment.

        Call it from the task that acquired the lock, or pass its ``token``. Raises Rejected if the lock is not held,
        and LockLost if it was lost.
        """
        name = name_of(key, self._client._core.prefix)
        lock = self._held.take(name, asyncio.current_task(), token)
        try:
            await lock.release(timeout, token=lock.token)
        except BaseException:
            if (acquisition := lock._holders.of(None)) is not None:
                lock._holders.abandon(acquisition)
            raise

    def held(self, key: Key) -> bool:
        """Whether this object certainly holds the lock. This sends no request."""
        return self._held.is_held(name_of(key, self._client._core.prefix))

    async def close(self) -> None:
        """Release all locks and close the connection. A second call does nothing."""
        await self._client.close()

    async def __aenter__(self) -> AsyncDistributedLock:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<DistributedLock: {self._held!r}, {self._client!r}>"
