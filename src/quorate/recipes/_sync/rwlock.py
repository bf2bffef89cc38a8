"""Classes for threads. Generated from recipes/rwlock.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import Any, final

from quorate.client.keys import Key
from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.handle import HeldPermit, ThreadHandle
from quorate.recipes.rwlock import _rwlock_options, _side

__all__ = ["RWLock", "Takeable"]


@final
class Takeable(HeldPermit, ThreadHandle):
    """Something that can be held, like a lock. A context manager, with ``acquire`` and ``release``."""

    def acquire(self, timeout: float | None = None) -> bool:
        """Wait for it, and return whether it was granted.

        Returns False only after a ``timeout`` that was passed here or when the lock was made; 0 tries once. Raises
        Rejected if this object holds it already or the name has another use. A wait that ends early leaves nothing
        behind.
        """
        return self._acquire(self._patience(timeout))

    def release(self, timeout: float | None = None) -> None:
        """Release it. The next waiter gets it in the same moment.

        Raises Rejected if it is not held, and LockLost if it was lost. After any other error it is released in the
        background.
        """
        self._release(timeout)


@final
class RWLock(Inspection):
    """A lock for any number of readers or one writer. Made by :meth:`quorate.Client.rwlock`.

    Readers and writers wait in one queue, so neither starves. A reader that asks for ``write()`` gets Rejected, because
    two such readers would deadlock. The states CONNECTED, SUSPENDED and LOST are those of :class:`Lock`.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     prices = client.rwlock("prices")
    ...     with prices.read() as one, prices.read() as another:
    ...         one.held, another.held
    ...     with prices.write() as alone:
    ...         alone.token > one.token
    (True, True)
    True
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, **options: Any) -> None:
        self._options = _rwlock_options(context, name, options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    def read(self) -> Takeable:
        """Return the reader's side, for one holder. Readers that are admitted together may have equal tokens."""
        return Takeable(_side(self._options, writes=False), self._runner)

    def write(self) -> Takeable:
        """Return the writer's side, for one holder. Its token is greater than all earlier ones."""
        return Takeable(_side(self._options, writes=True), self._runner)

    def __repr__(self) -> str:
        return f"<RWLock {self._options.shown_name!r}, lease {self._options.lease:g} s>"
