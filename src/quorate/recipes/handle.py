"""The handles of permits for threads and for asyncio: acquire, release, and a block.

A handle carries out the flows of its :class:`Holders` and knows the owner: the calling thread or task. This is the only
place where the two differ: Ctrl-C may interrupt a thread anywhere, and a lost permit cancels the body of a task's
block. However an acquisition is interrupted, it is undone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from types import TracebackType
from typing import Any, Final, NoReturn, Protocol, Self, final

from quorate.client.flow import Flow
from quorate.errors import LockLost, QuorateError, Rejected
from quorate.recipes._blocks import SafeEntry, SafeExit
from quorate.recipes._grant import HeldView, ThreadOwner, generator_owners, thread_owner
from quorate.recipes.acquisition import PermitHolders, Scope
from quorate.recipes.context import NOT_PICKLED, Notifier, TaskRunner, ThreadRunner
from quorate.recipes.options import PermitOptions

__all__ = [
    "CancelScope",
    "Handle",
    "HeldPermit",
    "Holders",
    "TaskAcquired",
    "TaskHandle",
    "ThreadAcquired",
    "ThreadHandle",
]


class Held(Protocol):
    """What an owner has acquired: an :class:`~quorate.recipes.acquisition.Acquisition`, or several as one."""

    @property
    def scope(self) -> Scope | None:
        """The block of the owner, in asyncio."""

    def enter(self, scope: Scope) -> None:
        """Cancel this scope when a permit is lost."""

    def exit(self) -> Scope | None:
        """Return the scope, which has ended."""


class Holders[H: Held](Protocol):
    """Who holds a permit through a handle, as flows. :class:`~quorate.recipes.acquisition.PermitHolders` says more."""

    @property
    def label(self) -> str: ...
    @property
    def options(self) -> PermitOptions: ...
    def depth(self, owner: object) -> int: ...
    def of(self, owner: object) -> H | None: ...
    def acquire(self, notifier: Notifier, owner: object, timeout: float | None) -> Flow[bool]: ...
    def refusal(self) -> Flow[QuorateError]: ...
    def abandon_above(self, owner: object, depth: int) -> None: ...
    def find(self, owner: object, token: int | None = None) -> H: ...
    def leave(self, owner: object, held: H) -> H | None: ...
    def release(self, held: H, timeout: float | None) -> Flow[None]: ...
    def abandon(self, held: H, owner: object) -> None: ...


BLOCKS_MAX: Final = 100
"""Open blocks that a handle remembers. There are more only if blocks are entered and never left, or nested that deeply.
An owner that leaves a forgotten block releases what it holds."""


@final
class Block:
    """A block that was entered, its owner, and what is held in it."""

    __slots__ = ("held", "owner")

    def __init__(self, owner: object, held: Any = None) -> None:
        self.owner = owner
        self.held = held


class Handle(HeldView):
    """What both kinds of handles share: the open blocks.

    A block may be left by another thread or task than the one that entered it: a generator that is closed elsewhere, an
    exit stack that another task closes, a fixture. It still releases what was acquired on entering it.
    """

    __slots__ = ("_blocks", "_holders", "_options", "_runner")

    _holders: Holders[Any]

    def __init__(self, holders: Holders[Any]) -> None:
        self._holders = holders
        self._blocks: list[Block] = []  # changed by single steps that are atomic
        if isinstance(holders, PermitHolders):
            self._flag = holders

    def _owner(self) -> object:
        """Return the owner that calls: a thread or a task, or None if any thread or task may use the handle."""
        raise NotImplementedError

    def _leaving_owner(self) -> object:
        """Return the owner for which a call releases."""
        return self._owner()

    def _patience(self, timeout: float | None) -> float:
        """Return the timeout of an ``acquire()`` that returns whether it succeeded."""
        return self._holders.options.patience if timeout is None or timeout is True else timeout

    def _find_block(self, owner: object) -> Block:
        """Return the block that this owner leaves: its newest one, or else the oldest of the other owners.

        A newer block was granted the lock later, so only the newest can still hold it. Taking the oldest releases no
        lock that protects work under way. Raises Rejected if there is nothing to leave.
        """
        blocks = list(self._blocks)
        for block in reversed(blocks):
            if block.owner is owner:
                return block
        if blocks and not self._holders.depth(owner):
            return blocks[0]
        # It was acquired by a call, and an exit stack was told to release it.
        return Block(owner, self._holders.find(owner))

    def _remember(self, block: Block) -> None:
        self._blocks.append(block)
        if len(self._blocks) > BLOCKS_MAX:
            del self._blocks[0]

    def _forget(self, block: Block) -> None:
        try:
            self._blocks.remove(block)
        except ValueError:
            return  # it was never remembered, or is forgotten already

    def _may_release(self) -> bool:
        """Return whether the caller may release the permit without its token."""
        try:
            return self._holders.find(self._leaving_owner()) is not None
        except QuorateError:
            return False

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        return f"<{type(self).__name__.removeprefix('Async')} {self._holders!r}>"


class ThreadHandle(SafeExit, Handle):
    """The handle of a permit for threads."""

    def __init__(self, holders: Holders[Any], runner: ThreadRunner) -> None:
        Handle.__init__(self, holders)
        self._runner = runner

    def _owner(self) -> object:
        return thread_owner()

    def _identify(self, owner: ThreadOwner) -> object:
        """Return what :meth:`_owner` has returned to this owner."""
        return owner

    def _leaving_owner(self) -> object:
        """Return the caller if it holds, or else the owner as which a running generator has acquired."""
        owner = self._owner()
        if self._holders.depth(owner):
            return owner
        return next(filter(self._holders.depth, map(self._identify, generator_owners())), owner)

    def _acquire(self, timeout: float | None = None) -> bool:
        owner = self._owner()
        depth = self._holders.depth(owner)
        try:
            return self._runner.run(self._holders.acquire(self._runner, owner, timeout))
        except QuorateError:
            raise
        except BaseException:  # Ctrl-C, perhaps after the end of the flow
            self._holders.abandon_above(owner, depth)
            raise

    def _acquire_or_raise(self, timeout: float | None = None) -> None:
        if not self._acquire(timeout):
            raise self._runner.run(self._holders.refusal())

    def _release(self, timeout: float | None = None, token: int | None = None) -> None:
        owner = self._leaving_owner()
        self._leave(owner, self._holders.find(owner, token), timeout)

    def _leave(self, owner: object, held: Held, timeout: float | None = None) -> None:
        try:
            last = self._holders.leave(owner, held)
            if last is not None:
                self._runner.run(self._holders.release(last, timeout))
        except LockLost, Rejected:
            raise
        except BaseException:
            self._holders.abandon(held, owner)
            raise

    def __enter__[ThreadSelf: ThreadHandle](self: ThreadSelf) -> ThreadSelf:
        owner = self._owner()
        depth = self._holders.depth(owner)
        block = Block(owner)
        try:
            if not self._runner.run(self._holders.acquire(self._runner, owner, None)):
                raise self._runner.run(self._holders.refusal())
            block.held = self._holders.of(owner)
            if block.held is not None:  # else a signal handler has released it
                self._remember(block)
            return self
        except QuorateError:
            raise
        except BaseException:
            self._holders.abandon_above(owner, depth)
            self._forget(block)
            raise

    def _exit(self, left: list[Block], value: BaseException | None) -> None:
        owner = self._leaving_owner()
        try:
            block = self._find_block(owner)
            left.append(block)
            self._forget(block)
            self._leave(owner, block.held)
        except QuorateError as error:
            if value is None:
                raise
            add_note(value, error)

    def _drop(self, left: list[Block]) -> None:
        owner = self._leaving_owner()
        with contextlib.suppress(QuorateError):
            block = left[0] if left else self._find_block(owner)
            self._forget(block)
            self._holders.abandon(block.held, owner)


class ThreadAcquired(SafeEntry, ThreadHandle):
    """A handle that a call has acquired and returned. A block only releases it."""


@final
class CancelScope:
    """The body of an ``async with`` block, canceled when its permit is lost. Made when the block is entered."""

    MESSAGE: Final = "lock lost inside the block"

    def __init__(self, task: Any) -> None:
        self._task = task
        self._cancellations_before = task.cancelling()
        self.reason: str | None = None

    def cancel(self, reason: str) -> None:
        """Cancel the body. Call this in the event loop, while the task is in the block."""
        if self.reason is None and self._task is not None:
            self.reason = reason
            self._task.cancel(self.MESSAGE)

    async def exit(self, value: BaseException | None) -> BaseException | None:
        """Return the exception that leaves the block instead of ``value``: None for a cancellation by this scope."""
        task = asyncio.current_task()
        if self.reason is None or task is None or task is not self._task:
            return value  # this scope canceled nothing, or another task
        if value is None:
            # The body ended before it could be canceled. Receive the cancellation here.
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as error:
                value = error
        is_canceled_by_others = task.uncancel() > self._cancellations_before
        return value if is_canceled_by_others or not isinstance(value, asyncio.CancelledError) else None


class TaskHandle(Handle):
    """The handle of a permit for asyncio."""

    def __init__(self, holders: Holders[Any], runner: TaskRunner) -> None:
        Handle.__init__(self, holders)
        self._runner = runner

    def _owner(self) -> object:
        try:
            return asyncio.current_task()
        except RuntimeError:  # outside of an event loop
            return None

    def _acquire(self, timeout: float | None = None) -> Awaitable[bool]:
        return self._acquire_for(self._owner(), timeout)

    async def _acquire_for(self, owner: object, timeout: float | None) -> bool:
        depth = self._holders.depth(owner)
        try:
            return await self._runner.run(self._holders.acquire(self._runner, owner, timeout))
        except QuorateError:
            raise
        except BaseException:
            self._holders.abandon_above(owner, depth)
            raise

    async def _acquire_or_raise(self, timeout: float | None = None) -> None:
        if not await self._acquire(timeout):
            raise await self._runner.run(self._holders.refusal())

    async def _release(self, timeout: float | None = None, token: int | None = None) -> None:
        owner = self._owner()
        last = self._holders.leave(owner, self._holders.find(owner, token))
        if last is not None:
            await self._release_last(owner, last, timeout)

    async def _release_last(self, owner: object, held: Held, timeout: float | None = None) -> None:
        try:
            await self._runner.run(self._holders.release(held, timeout))
        except LockLost:
            raise
        except BaseException:
            self._holders.abandon(held, owner)
            raise

    async def __aenter__[TaskSelf: TaskHandle](self: TaskSelf) -> TaskSelf:
        owner = self._owner()
        if not await self._acquire_for(owner, None):
            raise await self._runner.run(self._holders.refusal())
        self._enter_scope(owner)
        return self

    def _enter_scope(self, owner: object) -> None:
        """Begin a block. ``owner`` is the current task, or None for a handle that any task may use."""
        held = self._holders.of(owner)
        if held is not None:
            self._remember(Block(owner, held))
            if held.scope is None:
                held.enter(CancelScope(owner or asyncio.current_task()))

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        owner = self._owner()
        try:
            block = self._find_block(owner)
            self._forget(block)
            held = self._holders.leave(owner, block.held)
        except QuorateError as error:  # the body released it
            if value is None:
                raise
            add_note(value, error)
            return
        if held is None:
            return  # this block was nested in another one of the same owner
        scope = held.exit()
        left = value if scope is None or scope.reason is None else await scope.exit(value)
        try:
            await self._release_last(owner, held)
        except QuorateError as error:
            if left is None:
                raise error from None
            add_note(left, error)
        if left is None and scope is not None and scope.reason is not None:
            raise LockLost(f"{self._holders.label} was lost: {scope.reason}") from None
        if left is not None and left is not value:
            raise left


class TaskAcquired(TaskHandle):
    """A handle that a call has acquired and returned. A block only releases it, and is canceled if it is lost."""

    async def __aenter__(self) -> Self:
        self._enter_scope(None)
        return self


class HeldPermit(Handle):
    """A permit of a handle that any thread or task may use."""

    _holders: PermitHolders

    def _owner(self) -> object:
        return None

    @property
    def token(self) -> int:
        """The fencing token of the last grant, or 0 before the first. Exclusive grants have growing tokens."""
        grant = self._holders.last_grant
        return 0 if grant is None else grant.token

    @property
    def remaining(self) -> float:
        """Seconds for which it is certainly held without another renewal, or 0."""
        grant = self._holders.last_grant
        return 0.0 if grant is None else grant.remaining


def add_note(value: BaseException, error: QuorateError) -> None:
    """Mention a failed release with the exception that leaves the block."""
    value.add_note(f"on leaving the block: {type(error).__name__}: {error}")
