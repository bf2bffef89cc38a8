"""Several locks as one: acquired one after the other in an order that all programs share, so that none waits in a
circle, and released together."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Final, final

from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.engine.slot import Slot
from quorate.errors import InvalidArgument, LockLost, QuorateError, Rejected
from quorate.recipes._grant import Grant
from quorate.recipes.acquisition import Acquisition, PermitHolders, Scope
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import Notifier, RecipeContext, TaskRunner
from quorate.recipes.handle import Handle
from quorate.recipes.lock import AsyncLockable
from quorate.recipes.options import permit_options, wait_seconds
from quorate.store.views import PermitKind

__all__ = ["AsyncMultiLock"]

LOCKS_MAX: Final = 256


@final
class Acquisitions:
    """What an owner holds of all the locks, in their order."""

    def __init__(self, parts: list[tuple[PermitHolders, Acquisition]]) -> None:
        self.parts: Final = parts

    @property
    def scope(self) -> Scope | None:
        """The block of the owner, in asyncio."""
        return self.parts[0][1].scope

    def enter(self, scope: Scope) -> None:
        """Cancel this scope when the first lock is lost."""
        for _, acquisition in self.parts:
            acquisition.enter(scope)

    def exit(self) -> Scope | None:
        """Return the scope, which has ended."""
        first, *_ = [acquisition.exit() for _, acquisition in self.parts]
        return first


@final
class _MutedNotifier:
    """Drops callbacks about locks that the caller has not been given yet."""

    def __init__(self, notifier: Notifier) -> None:
        self.is_muted = True
        self._notifier = notifier

    def notify(self, callback: Callable[..., Any], *arguments: Any) -> None:
        if not self.is_muted:
            self._notifier.notify(callback, *arguments)

    def in_order(self) -> Callable[..., None]:
        notify = self._notifier.in_order()
        return lambda *call: None if self.is_muted else notify(*call)


@final
class MultiHolders:
    """The holders of several locks as one. See :class:`~quorate.recipes.acquisition.PermitHolders`."""

    def __init__(self, context: RecipeContext, names: Iterable[Key], options: dict[str, Any]) -> None:
        if isinstance(names, (str, bytes)):
            raise InvalidArgument(f"invalid names {names!r}: expected several, such as a list")
        given = tuple(names)
        if not 1 <= len(given) <= LOCKS_MAX:
            raise InvalidArgument(f"invalid number of locks {len(given)}: expected 1 to {LOCKS_MAX}")
        self._on_lost: Final[Callable[[str], Any] | None] = options.get("on_lost")
        if self._on_lost is not None:
            options = {**options, "on_lost": self._report_loss}
        locks: dict[bytes, tuple[Key, PermitHolders]] = {}
        for name in given:
            lock = permit_options(context, PermitKind.MUTEX, "the lock", name, **options)
            if locks:
                lock = replace(lock, on_suspect=None)  # one report is enough
            locks.setdefault(lock.name, (name, PermitHolders(lock)))
        # The order of the bytes of the whole names is the same in every program.
        self.locks: Final = [locks[name] for name in sorted(locks)]
        self.options: Final = self.locks[0][1].options
        self._unreported = Slot(True)  # taken by the first loss since the last acquisition
        self._blocking: PermitHolders | None = None  # the lock that was not granted in time

    def _report_loss(self, reason: str) -> Any:
        if self._unreported.take() and self._on_lost is not None:
            return self._on_lost(reason)  # perhaps an awaitable, which the runner awaits
        return None

    @property
    def _holders(self) -> list[PermitHolders]:
        return [holders for _, holders in self.locks]

    @property
    def label(self) -> str:
        """What messages call the locks."""
        return f"the locks {', '.join(repr(holders.options.shown_name) for holders in self._holders)}"

    def depth(self, owner: object) -> int:
        """Return how often this owner acquired the locks and has not released them."""
        return min(holders.depth(owner) for holders in self._holders)

    def of(self, owner: object) -> Acquisitions | None:
        """Return what this owner holds, or else the only acquisition that there is."""
        parts = [(holders, holders.of(owner)) for holders in self._holders]
        held = [(holders, acquisition) for holders, acquisition in parts if acquisition is not None]
        return Acquisitions(held) if len(held) == len(parts) else None

    def acquire(self, notifier: Notifier, owner: object, timeout: float | None) -> Flow[bool]:
        """Return whether all locks were granted in time. Otherwise none is held."""
        limit = wait_seconds(timeout, self.options.timeout)
        if limit != math.inf or self.depth(owner):
            return (yield from self._acquire_each(notifier, owner, limit))
        # An outage during the wait for one lock may take those before it. Then begin again, to keep their order.
        while True:
            muted = _MutedNotifier(notifier)
            granted = yield from self._acquire_each(muted, owner, limit)
            muted.is_muted = False
            grants = [holders.grant(owner) for holders in self._holders]
            if granted and all(grant is not None and grant.held() for grant in grants):
                return True
            muted.is_muted = True
            self.abandon_above(owner, 0)

    def _acquire_each(self, notifier: Notifier, owner: object, timeout: float) -> Flow[bool]:
        deadline = time.monotonic() + timeout
        depths: list[tuple[PermitHolders, int]] = []
        self._blocking = None
        if not self.depth(owner):
            self._unreported = Slot(True)
        try:
            for holders in self._holders:
                depths.append((holders, holders.depth(owner)))
                if not (yield from holders.acquire(notifier, owner, max(deadline - time.monotonic(), 0.0))):
                    self._blocking = holders
                    break
        except BaseException:
            self._restore(owner, depths)
            raise
        if self._blocking is not None:
            self._restore(owner, depths)
        return self._blocking is None

    def _restore(self, owner: object, depths: list[tuple[PermitHolders, int]]) -> None:
        for holders, depth in reversed(depths):
            holders.abandon_above(owner, depth)

    def abandon_above(self, owner: object, depth: int) -> None:
        """Restore the ``depth`` before an acquisition that was interrupted."""
        self._restore(owner, [(holders, depth) for holders in self._holders])

    def refusal(self) -> Flow[QuorateError]:
        """Return the error for locks that were not granted in time."""
        return (self._blocking or self._holders[0]).refusal()

    def find(self, owner: object, token: int | None = None) -> Acquisitions:
        """Return what this owner may release, or the owner of this token of the first lock. Raises Rejected."""
        try:
            owner = self._holders[0].find(owner, token).owner
            return Acquisitions([(holders, holders.find(owner)) for holders in self._holders])
        except Rejected:
            raise Rejected(f"{self.label} are not held by this caller") from None

    def leave(self, owner: object, held: Acquisitions) -> Acquisitions | None:
        """Count one release. Return what has to be released now, or None. Raises Rejected."""
        last = [(holders, holders.leave(owner, acquisition)) for holders, acquisition in held.parts]
        released = [(holders, acquisition) for holders, acquisition in last if acquisition is not None]
        return Acquisitions(released) if released else None

    def release(self, held: Acquisitions, timeout: float | None) -> Flow[None]:
        """Release all locks, then raise the first LockLost."""
        lost: LockLost | None = None
        for holders, acquisition in reversed(held.parts):
            try:
                yield from holders.release(acquisition, timeout)
            except LockLost as error:
                lost = lost or error
        if lost is not None:
            for holders, acquisition in held.parts:
                holders.keep_token(acquisition)
            raise lost

    def abandon(self, held: Acquisitions, owner: object) -> None:
        """Release all locks in the background."""
        for holders, acquisition in reversed(held.parts):
            holders.abandon(acquisition)

    def __repr__(self) -> str:
        names = ", ".join(repr(holders.options.shown_name) for holders in self._holders)
        held = sum(grant is not None and grant.held() for grant in (holders.sole_grant for holders in self._holders))
        return f"{names}: {held} of {len(self.locks)} held"


class MultiLockView(Handle):
    """The properties of several locks, the same for threads and for asyncio."""

    _holders: MultiHolders

    @property
    def tokens(self) -> dict[Key, int]:
        """The fencing token of each lock, by name. Raises Rejected if the locks were not acquired."""
        owner = self._owner()
        tokens: dict[Key, int] = {}
        for name, holders in self._holders.locks:
            grant = holders.known_grant(owner)
            if grant is None:
                raise Rejected(f"{self._holders.label} have no tokens: they are not held")
            tokens[name] = grant.token
        return tokens

    def _grants(self) -> list[Grant | None]:
        return [holders.grant(self._owner()) for _, holders in self._holders.locks]

    def _held_by_caller(self) -> bool:
        return all(grant is not None and grant.held() for grant in self._grants())

    @property
    def remaining(self) -> float:
        """Seconds for which all locks are certainly held without another renewal, or 0."""
        return min(0.0 if grant is None else grant.remaining for grant in self._grants())


@final
class AsyncMultiLock(MultiLockView, AsyncLockable):
    """Several locks as one: all are held, or none. A context manager, made by :meth:`quorate.Client.multi_lock`.

    The locks are acquired in the order of their names, so programs that use multi-locks never deadlock. Each excludes
    :meth:`quorate.Client.lock` of the same name.

    * CONNECTED: all locks are held, and ``held`` is true.
    * SUSPENDED: all are held for ``remaining`` more seconds, and ``on_suspect()`` was called.
    * LOST: at least one is not held. ``on_lost(reason)`` was called. Leaving the block releases the others and raises
      LockLost.

    asyncio: The body of ``async with`` is canceled when a lock is lost.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     async with client.multi_lock(["accounts/9", "accounts/4"]) as both:
    ...         both.held, list(both.tokens)
    (True, ['accounts/4', 'accounts/9'])
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner, names: Iterable[Key], **options: Any) -> None:
        check_holder_callbacks(options.get("on_suspect"), options.get("on_lost"), runner.can_await)
        super().__init__(MultiHolders(context, names, options), runner)
