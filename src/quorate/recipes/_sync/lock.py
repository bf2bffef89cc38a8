"""Classes for threads. Generated from recipes/lock.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import final

from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import ThreadRunner
from quorate.recipes.handle import ThreadHandle
from quorate.recipes.lock import LockView
from quorate.recipes.options import PermitOptions

__all__ = ["Lock", "Lockable"]


class Lockable(ThreadHandle):
    """Acquire and release, for one lock or several."""

    def acquire(self, timeout: float | None = None) -> bool:
        """Wait for the lock, and return whether it was granted.

        Returns False only after a ``timeout`` that was passed here or when the lock was made; 0 tries once.
        Raises Rejected if this thread holds the lock already and the lock is not ``reentrant``, or if the name has
        another use. A wait that ends early leaves nothing behind.
        """
        return self._acquire(self._patience(timeout))

    def release(self, timeout: float | None = None, *, token: int | None = None) -> None:
        """Release the lock. The next waiter gets it in the same moment.

        Call it from the thread that acquired the lock, or from any thread after that one has ended. Otherwise pass the
        ``token``. The end of a block releases the lock in any thread.

        Raises Rejected if the lock is not held, and LockLost if it was lost. After any other error the lock is released
        in the background.

        With ``background_release`` this returns without waiting for the cluster, and raises LockLost only for a loss
        that is known already.
        """
        self._release(timeout, token)


@final
class Lock(LockView, Inspection, Lockable):
    """A lock that excludes every other process of the cluster. A context manager, made by :meth:`quorate.Client.lock`.

    Waiters are served in order. A paused process may write after it has lost the lock, so check the token where it
    matters: with ``if_fence=`` for keys, or with a comparison elsewhere.

    * CONNECTED: the lock is held, and ``held`` is true.
    * SUSPENDED: no leader can be reached. The lock is held for ``remaining`` more seconds, and ``on_suspect()`` was
      called.
    * LOST: the lock is not held, and others may have it. ``on_lost(reason)`` was called. Leaving the block raises
      LockLost.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     with client.lock("billing/nightly", lease=10.0) as lock:
    ...         revision = client.put("billing/last", b"today", if_fence=("billing/nightly", lock.token))
    ...         print(lock.held, revision > lock.token)
    True True
    """

    def __init__(self, options: PermitOptions, runner: ThreadRunner) -> None:
        check_holder_callbacks(options.on_suspect, options.on_lost, runner.can_await)
        self._options = options
        ThreadHandle.__init__(self, PermitHolders(options), runner)
