"""Classes for threads. Generated from recipes/sticky.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import Any, final

from quorate.client.keys import Key
from quorate.recipes._grant import thread_owner_number
from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.options import permit_options
from quorate.recipes.sticky import (
    StickyHolders,
    StickyView,
    ThreadRetaking,
)
from quorate.store.views import PermitKind

__all__ = ["StickyLock"]


@final
class StickyLock(StickyView, Inspection, ThreadRetaking):
    """A lock that stays with this process after its release, until another process asks for it.

    Taking it again needs no round trip. Another process gets it at once, or at the end of the current block.
    :meth:`quorate.Client.lock` with the same name is the same lock. A context manager, made by
    :meth:`quorate.Client.sticky_lock`.

    * CONNECTED: inside a block the lock is held, and ``held`` is true.
    * SUSPENDED: the lock is held, and can be taken again, for ``remaining`` more seconds.
    * LOST: others may have it. Inside a block ``on_lost(reason)`` is called, and leaving the block raises LockLost.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     lock = client.sticky_lock("shard/7")
    ...     with lock:
    ...         first = lock.token
    ...     with lock:
    ...         lock.held, lock.token == first
    ...     lock.held, lock.kept
    (True, True)
    (False, True)
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, **options: Any) -> None:
        self._options = permit_options(context, PermitKind.MUTEX, "the sticky lock", name, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        super().__init__(StickyHolders(self._options), runner)

    def release(self, timeout: float | None = None) -> None:
        """Leave the lock. It stays here unless another process asked for it.

        Raises Rejected if no owner is inside, and LockLost if the lock was lost.
        """
        retained = self._holders.retained
        if retained is None or not retained.state.rest(thread_owner_number()):
            self._release(timeout)
