"""Classes for threads. Generated from api/distributed_lock.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import math
from types import TracebackType
from typing import Final, final

from quorate._switches import check_switch
from quorate.api.client import Client
from quorate.api.connect import core_of
from quorate.api.distributed_lock import HeldLocks
from quorate.client.keys import Key, name_of
from quorate.recipes._grant import thread_owner
from quorate.recipes._sync.lock import Lock
from quorate.recipes.endless import is_endless
from quorate.recipes.options import lease_of

__all__ = ["DistributedLock"]


@final
class DistributedLock:
    """Locks for any keys with two calls: :meth:`acquire` and :meth:`release`.

    >>> import quorate
    >>> with quorate.DistributedLock("quorate://127.0.0.1:7400") as lock:
    ...     lock.held("my_lock")
    False

    Processes of the same cluster exclude each other, and so do the threads of one process. ``url`` is that of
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
        self._client: Final = Client(core_of(url, None if self._timeout else timeout))
        self._held: Final[HeldLocks[Lock]] = HeldLocks()

    def acquire(self, key: Key, timeout: float | None = None) -> int:
        """Wait for the lock up to ``timeout`` seconds, and return its fencing token, a number above 0.

        None means the client's timeout (5), and 0 tries once. Raises NotHappened with the holder if the lock is not
        granted in time, and Rejected if this thread holds it already.
        """
        name, owner = name_of(key, self._client._core.prefix), thread_owner()
        self._held.check_free(name, owner)
        if timeout is None or timeout is True:
            timeout = self._timeout
        lock = self._client.lock(key, lease=self._lease, timeout=timeout, full_lease=self._full_lease)
        try:
            lock._acquire_or_raise()
            self._held.add(name, owner, lock)
            return lock.token
        except BaseException:
            if (acquisition := lock._holders.of(None)) is not None:
                lock._holders.abandon(acquisition)
            raise

    def release(self, key: Key, token: int | None = None, *, timeout: float | None = None) -> None:
        """Release the lock. The next waiter gets it in the same moment.

        Call it from the thread that acquired the lock, or pass its ``token``. Raises Rejected if the lock is not held,
        and LockLost if it was lost.
        """
        name = name_of(key, self._client._core.prefix)
        lock = self._held.take(name, thread_owner(), token)
        try:
            lock.release(timeout, token=lock.token)
        except BaseException:
            if (acquisition := lock._holders.of(None)) is not None:
                lock._holders.abandon(acquisition)
            raise

    def held(self, key: Key) -> bool:
        """Whether this object certainly holds the lock. This sends no request."""
        return self._held.is_held(name_of(key, self._client._core.prefix))

    def close(self) -> None:
        """Release all locks and close the connection. A second call does nothing."""
        self._client.close()

    def __enter__(self) -> DistributedLock:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<DistributedLock: {self._held!r}, {self._client!r}>"
