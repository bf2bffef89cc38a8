"""Classes for threads. Generated from recipes/semaphore.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import Any, final

from quorate.client.keys import Key
from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.handle import HeldPermit, ThreadAcquired
from quorate.recipes.options import count_of, permit_options
from quorate.recipes.semaphore import _with_units
from quorate.store.views import PermitKind

__all__ = ["Permits", "Semaphore"]


@final
class Permits(HeldPermit, ThreadAcquired):
    """Units of a semaphore that are held. A context manager that releases them at the end."""

    @property
    def units(self) -> int:
        """How many units are held."""
        return self._holders.options.units

    def release(self, timeout: float | None = None) -> None:
        """Release the units. The next waiters get them in the same moment.

        Raises Rejected if they are not held, and LockLost if they were lost. After any other error they are released in
        the background.
        """
        self._release(timeout)


@final
class Semaphore(Inspection):
    """A semaphore: at most this many units are held at once, by all processes together.

    Waiters are served in order, so a request for many units is not overtaken by small ones. All users of the name must
    pass the same number of units, otherwise they get Rejected. The states CONNECTED, SUSPENDED and LOST are those of
    :class:`Lock`. Made by :meth:`quorate.Client.semaphore`.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     pool = client.semaphore("connections", 8)
    ...     with pool.acquire() as one, pool.acquire(units=7) as others:
    ...         one.held, others.units
    (True, 7)
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, permits: int, **options: Any) -> None:
        capacity = count_of(permits, "number of permits")
        noun = "the semaphore"
        self._options = permit_options(context, PermitKind.SEMAPHORE, noun, name, capacity=capacity, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    @property
    def permits(self) -> int:
        """The number of units. All users of the name must pass the same one."""
        return self._options.capacity

    def acquire(self, units: int = 1, timeout: float | None = None) -> Permits:
        """Wait for units up to ``timeout`` seconds, and return them as :class:`Permits`.

        None means the timeout of the semaphore, and 0 tries once. Raises NotHappened if the units were not free, and
        names a holder. Raises InvalidArgument for more units than there are, and Rejected if the name has another use
        or another number of units.
        """
        permits = Permits(PermitHolders(_with_units(self._options, units)), self._runner)
        try:
            permits._acquire_or_raise(timeout)
            return permits
        except BaseException:  # perhaps an interruption after the grant
            permits._holders.abandon_above(None, 0)
            raise

    def __repr__(self) -> str:
        options = self._options
        return f"<Semaphore {options.shown_name!r} of {options.capacity} units, lease {options.lease:g} s>"
