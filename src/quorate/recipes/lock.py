"""Locks: one holder at a time, served in order. In the cluster a lock is a permit of capacity 1."""

from __future__ import annotations

from typing import final

from quorate.errors import Rejected
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import TaskRunner
from quorate.recipes.handle import Handle, TaskHandle
from quorate.recipes.inspection import AsyncInspection
from quorate.recipes.options import PermitOptions

__all__ = ["AsyncLock", "AsyncLockable"]


class LockView(Handle):
    """The properties of a lock, the same for threads and for asyncio."""

    _holders: PermitHolders

    @property
    def token(self) -> int:
        """The fencing token of the grant. Each grant has a greater one. Pass it to whatever the lock protects.

        It stays the same after the lock is lost, so that the protected resource refuses it. Raises Rejected if the lock
        was not acquired.
        """
        holders = self._holders
        grant = None if holders.lost else holders.sole_grant
        grant = grant or holders.known_grant(self._owner())
        if grant is None:
            raise Rejected(f"{holders.label} has no token: it is not held")
        return grant.token

    @property
    def remaining(self) -> float:
        """Seconds for which it is certainly held without another renewal, or 0."""
        grant = self._holders.grant(self._owner())
        return 0.0 if grant is None else grant.remaining

    def _held_by_caller(self) -> bool:
        grant = self._holders.grant(self._owner())
        return grant is not None and grant.held()


class AsyncLockable(TaskHandle):
    """Acquire and release, for one lock or several."""

    async def acquire(self, timeout: float | None = None) -> bool:
        """Wait for the lock, and return whether it was granted.

        Returns False only after a ``timeout`` that was passed here or when the lock was made; 0 tries once.
        Raises Rejected if this task holds the lock already and the lock is not ``reentrant``, or if the name has
        another use. A wait that ends early leaves nothing behind.
        """
        return await self._acquire(self._patience(timeout))

    async def release(self, timeout: float | None = None, *, token: int | None = None) -> None:
        """Release the lock. The next waiter gets it in the same moment.

        Call it from the task that acquired the lock, or from any task after that one has ended. Otherwise pass the
        ``token``. The end of a block releases the lock in any task.

        Raises Rejected if the lock is not held, and LockLost if it was lost. After any other error the lock is released
        in the background.

        With ``background_release`` this returns without waiting for the cluster, and raises LockLost only for a loss
        that is known already.
        """
        await self._release(timeout, token)


@final
class AsyncLock(LockView, AsyncInspection, AsyncLockable):
    """A lock that excludes every other process of the cluster. A context manager, made by :meth:`quorate.Client.lock`.

    Waiters are served in order. A paused process may write after it has lost the lock, so check the token where it
    matters: with ``if_fence=`` for keys, or with a comparison elsewhere.

    * CONNECTED: the lock is held, and ``held`` is true.
    * SUSPENDED: no leader can be reached. The lock is held for ``remaining`` more seconds, and ``on_suspect()`` was
      called.
    * LOST: the lock is not held, and others may have it. ``on_lost(reason)`` was called. Leaving the block raises
      LockLost.

    asyncio: Each task acquires the lock for itself. If the lock is lost inside ``async with``, the body is canceled.
    Callbacks run in the event loop and may be coroutine functions.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     async with client.lock("billing/nightly", lease=10.0) as lock:
    ...         revision = await client.put("billing/last", b"today", if_fence=("billing/nightly", lock.token))
    ...         print(lock.held, revision > lock.token)
    True True
    """

    def __init__(self, options: PermitOptions, runner: TaskRunner) -> None:
        check_holder_callbacks(options.on_suspect, options.on_lost, runner.can_await)
        self._options = options
        TaskHandle.__init__(self, PermitHolders(options), runner)
