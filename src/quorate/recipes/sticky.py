"""Sticky locks: a lock that stays with its last holder until another process asks, so that taking it again is free.

In the cluster it is an ordinary lock that is not released when its holder leaves. Another process that wants it waits
in the queue. The history of the lock shows that to the grant watcher, which recalls the grant. One atomic state
(:class:`~quorate.recipes._grant.HolderState`) decides between a retake and a recall, so no retake overtakes the waiter.

Threads or tasks may share a handle. One that comes while another is inside waits in the queue of the cluster, like
another process.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any, Final, final

from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.engine.slot import Turn
from quorate.errors import QuorateError, Rejected
from quorate.recipes._grant import Grant, HolderState, ThreadOwner, thread_owner_number
from quorate.recipes.acquisition import Acquisition
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import Notifier, RecipeContext, TaskRunner
from quorate.recipes.endless import within
from quorate.recipes.handle import Block, CancelScope, Handle, TaskHandle, ThreadHandle
from quorate.recipes.inspection import AsyncInspection, refusal
from quorate.recipes.options import PermitOptions, permit_options, wait_seconds
from quorate.store.views import PermitKind

__all__ = ["AsyncStickyLock", "StickyHolders"]

HAND_OVER_SECONDS: Final = 10.0
"""Timeout of a release in the background. Afterwards it goes on without an answer."""


@final
class RetainedGrant(Acquisition):
    """An acquisition that stays here after its release. ``owner`` is a number that stands for a thread or task."""

    state: HolderState
    has_left = False  # its last owner has begun to release it

    def __init__(self, holders: StickyHolders, notifier: Notifier, owner: int) -> None:
        super().__init__(holders.options, notifier, owner)
        self._holders = holders
        self.process: Final = os.getpid()

    def _granted(self, grant: Grant) -> None:
        assert isinstance(self.owner, int), "owners of sticky locks are numbers"
        self.state = HolderState(grant.held, self.owner)
        self._holders.retain(self)

    @property
    def token(self) -> int:
        """The fencing token."""
        return 0 if self.grant is None else self.grant.token

    @property
    def is_held(self) -> bool:
        """Whether the grant is certainly held."""
        return self.grant is not None and self.grant.held()

    @property
    def is_entered(self) -> bool:
        """Whether an owner has to leave it, also if it was lost meanwhile."""
        return self.state.taken or (self.state.lost_inside and not self.has_left)

    def _lost(self, reason: str) -> None:
        self.state.lose()  # an owner that is just leaving may have been faster
        if self.state.lost_inside:
            self._report_loss(reason)
        elif self.state.state == "lost":  # otherwise it was given up, and its release finds the loss
            self.abandon()  # no owner is inside to release it, and the cluster keeps a revoked grant until then

    def _suspicion(self) -> Callable[[], None] | None:
        suspect = super()._suspicion()
        return None if suspect is None else lambda: suspect() if self.state.taken else None

    def _waited_for(self) -> Callable[[], None]:
        def recall() -> None:
            if self.state.recall():  # no owner is inside; otherwise the owner releases the lock on leaving
                self.options.context.backend.background.start(self._hand_over())

        return recall

    def _hand_over(self) -> Flow[None]:
        self._unreported.take()  # no owner is inside, so a loss concerns nobody
        try:
            yield from self.release(HAND_OVER_SECONDS)
        except QuorateError:
            pass  # it is lost, or its release goes on in the background


@final
class StickyHolders:
    """Who uses a sticky lock through one handle. See :class:`~quorate.recipes.acquisition.PermitHolders`."""

    def __init__(self, options: PermitOptions) -> None:
        self.options: Final = options
        self.label: Final = options.label
        self.retained: RetainedGrant | None = None  # the newest grant
        self._turn = Turn()  # for threads that were granted the lock
        # Grants before the newest whose owners have not left yet. They are lost, which an owner may not know yet. The
        # list is replaced, never changed, and before `retained`: an owner must always find its grant in one of them.
        self._older: list[RetainedGrant] = []

    def retain(self, retained: RetainedGrant) -> None:
        """Keep a new grant instead of the last one."""
        with self._turn.taken():
            older, newest = self.retained, retained
            if older is not None and older.is_held and older.token > newest.token:
                older, newest = newest, older  # this owner has learned of its grant late
            # An owner that acquires the lock again without leaving it has given up its lost grant.
            self._older = [
                candidate
                for candidate in (*self._older, older)
                if candidate is not None
                and candidate.is_entered
                and (candidate is retained or candidate.state.owner != retained.owner)
            ]
            self.retained = newest

    def of(self, owner: Any) -> RetainedGrant | None:
        """Return the newest grant in which this owner is inside, or else the newest of all."""
        retained = self.retained
        if self._older and retained is not None:
            for candidate in (retained, *reversed(self._older)):
                if candidate.state.owner == owner and candidate.is_entered:
                    return candidate
        return retained

    def seen_by(self, owner: Any) -> RetainedGrant | None:
        """Like :meth:`of`, but None for a caller that may work for an owner which has lost the lock."""
        retained = self.of(owner)
        is_unclear = self._older and any(older.is_entered for older in self._older)
        return None if is_unclear and retained is not None and retained.state.owner != owner else retained

    def depth(self, owner: object) -> int:
        """Return 1 if this owner is inside."""
        retained = self.retained
        if retained is None or retained.process != os.getpid():  # a fork has the thread id of its parent
            return 0
        return int(retained.state.taken and retained.state.owner == owner)

    def acquire(self, notifier: Notifier, owner: Any, timeout: float | None) -> Flow[bool]:
        """Acquire the lock in the cluster. The handle has tried to take it again before."""
        retained = self.retained
        if retained is not None and self.depth(owner):
            raise Rejected(f"{self.label} is already held by this caller (token {retained.token}); release it first")
        patience = wait_seconds(timeout, self.options.timeout)
        return (yield from within(patience, lambda limit: RetainedGrant(self, notifier, owner).acquire(limit)))

    def refusal(self) -> Flow[QuorateError]:
        """Return the error for a lock that was not granted in time."""
        return refusal(self.options)

    def find(self, owner: Any, token: int | None = None) -> RetainedGrant:
        """Return the caller's grant, or else the oldest one with an owner inside. Raises Rejected."""
        retained = self.of(owner)
        if retained is not None and retained.state.owner != owner:  # only the newest grant can still protect work
            retained = next((older for older in self._older if older.is_entered), retained)
        if retained is None or not retained.is_entered:
            raise Rejected(f"{self.label} is not held by this caller")
        return retained

    def leave(self, owner: Any, retained: RetainedGrant) -> RetainedGrant | None:
        """Leave the lock. Return the grant if it has to be released in the cluster now. Raises Rejected."""
        state = retained.state.leave(owner)
        if state == "not taken":
            state = retained.state.leave(retained.state.owner)
        if state == "not taken":
            raise Rejected(f"{self.label} is not held any more: it was released before")
        if state == "idle":
            retained.scope = None
            return None
        return retained

    def release(self, retained: RetainedGrant, timeout: float | None) -> Flow[None]:
        """Release the lock in the cluster. Raises LockLost if it was lost."""
        retained.has_left = True
        yield from retained.release(timeout, retained.loss if retained.state.state == "lost" else None)

    def abandon_above(self, owner: Any, depth: int) -> None:
        """An acquisition was interrupted after its flow had ended: the owner is not inside, unless it was before."""
        if not depth and (retained := self.of(owner)) is not None:
            self.abandon(retained, owner)

    def abandon(self, retained: RetainedGrant, owner: Any) -> None:
        """Taking or leaving the lock was interrupted: the owner is not inside, and what it released is released."""
        if retained.state.owner == owner:
            retained.state.leave(owner)
            if retained.state.state in ("given up", "lost"):
                retained.has_left = True
                retained.abandon()

    def __repr__(self) -> str:
        retained = self.retained
        state = "not kept here"
        if retained is not None and retained.state.state != "given up":
            inside = {"taken": "", "idle": "not in use, ", "recalled": "another process waits, "}
            state = f"{inside.get(retained.state.state, '')}{retained!r}"
        return f"{self.options.shown_name!r}, {state}, lease {self.options.lease:g} s"


class StickyView(Handle):
    """The properties of a sticky lock, the same for threads and for asyncio."""

    _holders: StickyHolders

    @property
    def token(self) -> int:
        """The fencing token of the grant. It stays the same until another process has had the lock."""
        retained = self._holders.seen_by(self._owner())
        if retained is None:
            raise Rejected(f"{self._holders.label} has no token: it is not held by this caller")
        return retained.token

    def _held_by_caller(self) -> bool:
        retained = self._holders.seen_by(self._owner())
        return retained is not None and retained.state.taken and retained.is_held

    @property
    def kept(self) -> bool:
        """Whether the lock is still here and certainly held, so that taking it again needs no round trip."""
        retained = self._holders.retained
        return retained is not None and retained.state.state in ("taken", "idle") and retained.is_held

    @property
    def remaining(self) -> float:
        """Seconds for which it is certainly held without another renewal, or 0."""
        retained = self._holders.seen_by(self._owner())
        return 0.0 if retained is None or retained.grant is None else retained.grant.remaining

    def _remember(self, block: Block) -> None:
        """Do nothing: the state of the grant knows who is inside."""


class ThreadRetaking(ThreadHandle):
    """Taking a sticky lock again, and leaving it, in threads: without the general machinery."""

    _holders: StickyHolders

    def _owner(self) -> int:
        return thread_owner_number()

    def _identify(self, owner: ThreadOwner) -> int:
        return owner.number

    def acquire(self, timeout: float | None = None) -> bool:
        """Take the lock: at once if it is still here, otherwise wait for it. Return whether it is held.

        Returns False only after a ``timeout`` that was passed here or when the lock was made. Raises Rejected if this
        thread holds it already or the name has another use. A wait that ends early leaves nothing behind.
        """
        retained = self._holders.retained
        try:
            if retained is not None and retained.state.take(thread_owner_number()):
                return True
            return self._acquire(self._patience(timeout))
        except QuorateError:
            raise
        except BaseException:
            self._holders.abandon_above(thread_owner_number(), 0)
            raise

    def __enter__(self) -> Any:
        retained = self._holders.retained
        try:
            if retained is None or not retained.state.take(thread_owner_number()):
                self._acquire_or_raise()
            return self
        except QuorateError:
            raise
        except BaseException:
            self._holders.abandon_above(thread_owner_number(), 0)
            raise

    def _exit(self, left: list[Block], value: BaseException | None) -> None:
        retained = self._holders.retained
        if retained is None or not retained.state.rest(thread_owner_number()):
            super()._exit(left, value)


def _current_task() -> int:
    return id(asyncio.current_task())


class TaskRetaking(TaskHandle):
    """Blocks of tasks that use a sticky lock."""

    _holders: StickyHolders

    def _owner(self) -> int:
        return id(super()._owner())

    async def acquire(self, timeout: float | None = None) -> bool:
        """Take the lock: at once if it is still here, otherwise wait for it. Return whether it is held.

        Returns False only after a ``timeout`` that was passed here or when the lock was made. Raises Rejected if this
        task holds it already or the name has another use. A wait that ends early leaves nothing behind.
        """
        retained = self._holders.retained
        if retained is not None and retained.state.take(_current_task()):
            return True
        return await self._acquire(self._patience(timeout))

    async def __aenter__(self) -> Any:
        retained = self._holders.retained
        if retained is None or not retained.state.take(_current_task()):
            await self._acquire_or_raise()
        held = self._holders.of(_current_task())
        if held is not None:
            held.enter(CancelScope(asyncio.current_task()))
        return self


@final
class AsyncStickyLock(StickyView, AsyncInspection, TaskRetaking):
    """A lock that stays with this process after its release, until another process asks for it.

    Taking it again needs no round trip. Another process gets it at once, or at the end of the current block.
    :meth:`quorate.Client.lock` with the same name is the same lock. A context manager, made by
    :meth:`quorate.Client.sticky_lock`.

    * CONNECTED: inside a block the lock is held, and ``held`` is true.
    * SUSPENDED: the lock is held, and can be taken again, for ``remaining`` more seconds.
    * LOST: others may have it. Inside a block ``on_lost(reason)`` is called, and leaving the block raises LockLost.

    asyncio: A busy event loop does not delay other processes that ask for the lock.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     lock = client.sticky_lock("shard/7")
    ...     async with lock:
    ...         first = lock.token
    ...     async with lock:
    ...         lock.held, lock.token == first
    ...     lock.held, lock.kept
    (True, True)
    (False, True)
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, **options: Any) -> None:
        self._options = permit_options(context, PermitKind.MUTEX, "the sticky lock", name, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        super().__init__(StickyHolders(self._options), runner)

    async def release(self, timeout: float | None = None) -> None:
        """Leave the lock. It stays here unless another process asked for it.

        Raises Rejected if no owner is inside, and LockLost if the lock was lost.
        """
        retained = self._holders.retained
        if retained is None or not retained.state.rest(_current_task()):
            await self._release(timeout)
