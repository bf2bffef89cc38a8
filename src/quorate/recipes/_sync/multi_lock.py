"""Classes for threads. Generated from recipes/multi_lock.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, final

from quorate.client.keys import Key
from quorate.recipes._sync.lock import Lockable
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.multi_lock import MultiHolders, MultiLockView

__all__ = ["MultiLock"]


@final
class MultiLock(MultiLockView, Lockable):
    """Several locks as one: all are held, or none. A context manager, made by :meth:`quorate.Client.multi_lock`.

    The locks are acquired in the order of their names, so programs that use multi-locks never deadlock. Each excludes
    :meth:`quorate.Client.lock` of the same name.

    * CONNECTED: all locks are held, and ``held`` is true.
    * SUSPENDED: all are held for ``remaining`` more seconds, and ``on_suspect()`` was called.
    * LOST: at least one is not held. ``on_lost(reason)`` was called. Leaving the block releases the others and raises
      LockLost.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     with client.multi_lock(["accounts/9", "accounts/4"]) as both:
    ...         both.held, list(both.tokens)
    (True, ['accounts/4', 'accounts/9'])
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner, names: Iterable[Key], **options: Any) -> None:
        check_holder_callbacks(options.get("on_suspect"), options.get("on_lost"), runner.can_await)
        super().__init__(MultiHolders(context, names, options), runner)
