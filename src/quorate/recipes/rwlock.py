"""Read-write locks: any number of readers, or one writer.

In the cluster it is a permit with as many units as there can be: a reader takes one, and a writer takes all. The queue
is served in order and its head is never overtaken, so readers and writers do not starve each other.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from typing import Any, Final, final

from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.errors import Rejected
from quorate.recipes._grant import thread_owner
from quorate.recipes.acquisition import Acquisition, PermitHolders
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import Notifier, RecipeContext, TaskRunner
from quorate.recipes.handle import HeldPermit, TaskHandle
from quorate.recipes.inspection import AsyncInspection
from quorate.recipes.options import PermitOptions, permit_options, wait_seconds
from quorate.recipes.weak_values import WeakValues
from quorate.store.views import RWLOCK_CAPACITY, PermitKind

__all__ = ["AsyncRWLock", "AsyncTakeable"]


@final
class _Sides:
    """The sides of one read-write lock that one thread or task has acquired. Their holders keep this object alive."""

    def __init__(self) -> None:
        self.acquisitions: list[weakref.ref[Acquisition]] = []


_sides: Final[WeakValues[tuple[bytes, object], _Sides]] = WeakValues()
"""By name and caller. They show requests that would wait for their own caller."""


def _caller() -> object:
    """Return a weak reference to the current task, or the owner of the thread if there is none."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return thread_owner() if task is None else weakref.ref(task)


@final
class SideHolders(PermitHolders):
    """The holder of one side of a read-write lock."""

    _sides: _Sides | None = None  # of the caller that acquired it last

    def acquire(self, notifier: Notifier, owner: object, timeout: float | None) -> Flow[bool]:
        """Return whether it was granted in time. Raises Rejected if the caller would wait for itself."""
        caller = self.options.name, _caller()
        sides = _sides[caller] = _sides.get(caller) or _Sides()
        held = [other for reference in sides.acquisitions if (other := reference()) and self._is_beside(other)]
        for other in held:
            if max(other.options.units, self.options.units) > 1:
                raise Rejected(
                    f"{self.label} would deadlock: its caller holds {other.options.label}. A reader cannot become a "
                    "writer, and a writer may read already; release first"
                )
        if held and wait_seconds(timeout, self.options.patience) == math.inf:
            granted = yield from self._read_again(notifier, held[0], timeout)
        else:
            granted = yield from super().acquire(notifier, owner, timeout)
        acquisition = self.of(owner)
        if granted and acquisition is not None:
            sides.acquisitions = [*(known for known in sides.acquisitions if known()), weakref.ref(acquisition)]
            self._sides = sides
        return granted

    def _is_beside(self, other: Acquisition) -> bool:
        is_held = other.grant is not None and other.grant.held()
        return is_held and other.options.context.backend is self.options.context.backend

    def _read_again(self, notifier: Notifier, first: Acquisition, timeout: float | None) -> Flow[bool]:
        """Share the caller's ``first`` grant if a writer waits for it. Queuing behind that writer would deadlock."""
        if (yield from super().acquire(notifier, None, 0.0)):
            return True
        if not (first.levels and self._is_beside(first)):  # it has ended meanwhile
            return (yield from super().acquire(notifier, None, timeout))
        self.last_grant = first.grant
        self._add_level(None, first)
        return True


def _side(options: PermitOptions, *, writes: bool) -> SideHolders:
    if writes:
        return SideHolders(options.claiming("the write lock", RWLOCK_CAPACITY))
    return SideHolders(options.claiming("the read lock", 1))


def _rwlock_options(context: RecipeContext, name: Key, options: dict[str, Any]) -> PermitOptions:
    noun = "the read-write lock"
    return permit_options(context, PermitKind.RWLOCK, noun, name, capacity=RWLOCK_CAPACITY, **options)


@final
class AsyncTakeable(HeldPermit, TaskHandle):
    """Something that can be held, like a lock. A context manager, with ``acquire`` and ``release``."""

    async def acquire(self, timeout: float | None = None) -> bool:
        """Wait for it, and return whether it was granted.

        Returns False only after a ``timeout`` that was passed here or when the lock was made; 0 tries once. Raises
        Rejected if this object holds it already or the name has another use. A wait that ends early leaves nothing
        behind.
        """
        return await self._acquire(self._patience(timeout))

    async def release(self, timeout: float | None = None) -> None:
        """Release it. The next waiter gets it in the same moment.

        Raises Rejected if it is not held, and LockLost if it was lost. After any other error it is released in the
        background.
        """
        await self._release(timeout)


@final
class AsyncRWLock(AsyncInspection):
    """A lock for any number of readers or one writer. Made by :meth:`quorate.Client.rwlock`.

    Readers and writers wait in one queue, so neither starves. A reader that asks for ``write()`` gets Rejected, because
    two such readers would deadlock. The states CONNECTED, SUSPENDED and LOST are those of :class:`Lock`.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     prices = client.rwlock("prices")
    ...     async with prices.read() as one, prices.read() as another:
    ...         one.held, another.held
    ...     async with prices.write() as alone:
    ...         alone.token > one.token
    (True, True)
    True
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, **options: Any) -> None:
        self._options = _rwlock_options(context, name, options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    def read(self) -> AsyncTakeable:
        """Return the reader's side, for one holder. Readers that are admitted together may have equal tokens."""
        return AsyncTakeable(_side(self._options, writes=False), self._runner)

    def write(self) -> AsyncTakeable:
        """Return the writer's side, for one holder. Its token is greater than all earlier ones."""
        return AsyncTakeable(_side(self._options, writes=True), self._runner)

    def __repr__(self) -> str:
        return f"<RWLock {self._options.shown_name!r}, lease {self._options.lease:g} s>"
