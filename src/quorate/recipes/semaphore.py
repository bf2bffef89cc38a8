"""Semaphores: a number of units that all processes share. The queue is served in order."""

from __future__ import annotations

from typing import Any, final

from quorate.client.keys import Key
from quorate.errors import InvalidArgument
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.handle import HeldPermit, TaskAcquired
from quorate.recipes.inspection import AsyncInspection
from quorate.recipes.opening import opening
from quorate.recipes.options import PermitOptions, count_of, permit_options
from quorate.store.views import PermitKind

__all__ = ["AsyncPermits", "AsyncSemaphore"]


def _with_units(options: PermitOptions, units: int) -> PermitOptions:
    if count_of(units, "number of units") > options.capacity:
        raise InvalidArgument(f"invalid number of units {units}: {options.label} has only {options.capacity}")
    noun = "1 unit of the semaphore" if units == 1 else f"{units} units of the semaphore"
    return options.claiming(noun, units)


@final
class AsyncPermits(HeldPermit, TaskAcquired):
    """Units of a semaphore that are held. A context manager that releases them at the end."""

    @property
    def units(self) -> int:
        """How many units are held."""
        return self._holders.options.units

    async def release(self, timeout: float | None = None) -> None:
        """Release the units. The next waiters get them in the same moment.

        Raises Rejected if they are not held, and LockLost if they were lost. After any other error they are released in
        the background.
        """
        await self._release(timeout)


@final
class AsyncSemaphore(AsyncInspection):
    """A semaphore: at most this many units are held at once, by all processes together.

    Waiters are served in order, so a request for many units is not overtaken by small ones. All users of the name must
    pass the same number of units, otherwise they get Rejected. The states CONNECTED, SUSPENDED and LOST are those of
    :class:`Lock`. Made by :meth:`quorate.Client.semaphore`.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     pool = client.semaphore("connections", 8)
    ...     async with pool.acquire() as one, pool.acquire(units=7) as others:
    ...         one.held, others.units
    (True, 7)
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, permits: int, **options: Any) -> None:
        capacity = count_of(permits, "number of permits")
        noun = "the semaphore"
        self._options = permit_options(context, PermitKind.SEMAPHORE, noun, name, capacity=capacity, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    @property
    def permits(self) -> int:
        """The number of units. All users of the name must pass the same one."""
        return self._options.capacity

    @opening
    async def acquire(self, units: int = 1, timeout: float | None = None) -> AsyncPermits:
        """Wait for units up to ``timeout`` seconds, and return them as :class:`Permits`.

        None means the timeout of the semaphore, and 0 tries once. Raises NotHappened if the units were not free, and
        names a holder. Raises InvalidArgument for more units than there are, and Rejected if the name has another use
        or another number of units.
        """
        permits = AsyncPermits(PermitHolders(_with_units(self._options, units)), self._runner)
        try:
            await permits._acquire_or_raise(timeout)
            return permits
        except BaseException:  # perhaps an interruption after the grant
            permits._holders.abandon_above(None, 0)
            raise

    def __repr__(self) -> str:
        options = self._options
        return f"<Semaphore {options.shown_name!r} of {options.capacity} units, lease {options.lease:g} s>"
