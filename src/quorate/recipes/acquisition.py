"""Holding a permit: one acquisition from its request to its release, and the holders of one handle. ::

    REQUESTED ──granted──► HELD ──release()──► RELEASED
        │                   │                     │ the release is interrupted
        └───────────────────┴──────abandon()──────┴──► ABANDONED

There are two ways to let go. ``release`` waits for the cluster, and raises if the permit was lost. ``abandon`` never
waits or raises, so it serves Ctrl-C and cancellation. Before a release, ``leave`` counts down the levels of a reentrant
lock. A loss changes no phase: the grant records it, and the owner still has to let go. Garbage collection releases
nothing: the watcher of the grant keeps the acquisition and its client alive.

Every lock-like recipe stands on these two classes. Knows nothing of threads and event loops, except that an owner is a
:class:`~quorate.recipes._grant.ThreadOwner`, a task, or None for a handle that any thread or task may use.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum
from typing import Any, Final, Protocol

from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import LockLost, NodeFailed, NotHappened, QuorateError, Rejected, SessionLost
from quorate.recipes import permits
from quorate.recipes._grant import Grant, HeldFlag, ThreadOwner, process_id
from quorate.recipes.context import Notifier
from quorate.recipes.endless import outlast
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.recipes.inspection import refusal
from quorate.recipes.options import PermitOptions, wait_seconds
from quorate.recipes.ordered_calls import Backlog
from quorate.recipes.spare_sessions import SpareSessions
from quorate.recipes.undo import FOREVER
from quorate.recipes.weak_values import WeakValues

__all__ = ["Acquisition", "PermitHolders", "Scope"]

_log = logging.getLogger("quorate.recipes")


class Phase(Enum):
    """See the diagram above."""

    REQUESTED = "waiting"
    HELD = "held"
    RELEASED = "released"
    ABANDONED = "abandoned"


REQUESTED, HELD, RELEASED, ABANDONED = Phase


class Scope(Protocol):
    """The block in which an owner holds, in asyncio."""

    def cancel(self, reason: str) -> None:
        """Cancel the body of the block, because the permit was lost."""


class Acquisition:
    """One acquisition of a permit, from the request to the release."""

    def __init__(self, options: PermitOptions, notifier: Notifier, owner: object = None) -> None:
        self.options: Final = options
        self.owner: Final = owner
        self.phase = REQUESTED
        self.client_session: ClientSession | None = None  # a session of its own, for max_hold
        self.grant: Grant | None = None
        self.scope: Scope | None = None
        # The tasks of an event loop share one ThreadOwner, and must not enter each other's lock.
        self.task: Final = _running_task() if options.reentrant and isinstance(owner, ThreadOwner) else None
        self.levels: list[PermitHolders] = []
        """The handles by which the owner acquired it and has not released it, one for each time. Empty while it is
        released. Changed by single steps that are atomic."""
        self._notifier = notifier
        self._watcher: Slot[GrantWatcher] = Slot()  # taken by the one call that ends the phase HELD
        self._unreported: Final = Slot(True)  # for the caller that reports the loss

    def acquire(self, timeout: float) -> Flow[bool]:
        """Return whether the permit was granted within ``timeout`` seconds."""
        try:
            grant = self.grant = yield from permits.acquire(self.options, timeout, self.client_session)
            if grant is not None:
                self.phase = HELD
                self._granted(grant)
                watcher = GrantWatcher(self.options.context, grant, self._lost, self._suspicion(), self._waited_for())
                self._watcher.put(watcher)
                watcher.start()
        except BaseException:
            self.abandon("its acquisition was interrupted")
            raise
        return grant is not None

    def release(self, timeout: float | None, loss: str | None = None) -> Flow[None]:
        """Release the permit. Raises LockLost if it was lost. ``loss``: why, if the holder knows it already."""
        watcher, grant = self._watcher.take(), self.grant
        if watcher is None or grant is None:
            raise Rejected(f"{self.options.label} is being released already")
        self.phase = RELEASED
        watcher.end()
        context = self.options.context
        seconds = context.seconds(timeout)
        if self.options.background_release and loss is None and grant.held():
            self.scope = None  # a loss that is reported later must not cancel what the task does by then
            flow = self._release_unawaited(grant)
            context.releases.submit(grant.name, grant.client_session, flow, context.backend.background)
            return
        try:
            yield from permits.release(self.options, grant, seconds)
            if loss is not None:
                raise LockLost(f"{self.options.label} was lost: {loss}")
        except LockLost as lost:
            self._report_loss(loss or grant.over or str(lost))  # the watcher may not have done so yet
            raise

    def _release_unawaited(self, grant: Grant) -> Flow[None]:
        """Release the permit for a caller that has gone on, and so cannot get LockLost."""
        try:
            yield from permits.release(self.options, grant, FOREVER, lingers=True)
        except LockLost as lost:
            if self.options.on_lost is None:
                _log.warning("%s was lost before its release: %s", self.options.label, grant.over or lost)
            self._report_loss(grant.over or str(lost))

    def abandon(self, reason: str = "it was released") -> None:
        """Release the permit in the background, however far the acquisition came. Never blocks and never raises."""
        self.phase = ABANDONED
        watcher, grant = self._watcher.take(), self.grant
        if watcher is not None:
            watcher.end()
        if grant is not None:
            # Also after a release: Ctrl-C may have come before that was sent, and a second withdrawal does no harm.
            grant.over = grant.over or reason
            permits.withdraw(self.options.context, grant.client_session, grant.acquisition)

    # A block in asyncio

    def enter(self, scope: Scope) -> None:
        """Cancel this scope when the permit is lost."""
        self.scope = scope
        if self.grant is not None and self.grant.over is not None:
            scope.cancel(self.grant.over)  # it was lost before there was a scope

    def exit(self) -> Scope | None:
        """Return the scope, which has ended."""
        scope, self.scope = self.scope, None
        return scope

    # What the watcher reports, in the background thread of the client

    def _granted(self, grant: Grant) -> None:
        """Prepare for the first report."""

    def _lost(self, reason: str) -> None:
        self._report_loss(reason)

    def _report_loss(self, reason: str) -> None:
        if self.phase is ABANDONED or not self._unreported.take():
            return
        if self.scope is not None:
            self._notifier.notify(self._cancel_scope, reason)
        if self.options.on_lost is not None:
            self._notifier.notify(self.options.on_lost, reason)

    def _cancel_scope(self, reason: str) -> None:
        if self.scope is not None:
            self.scope.cancel(reason)

    def _suspicion(self) -> Callable[[], None] | None:
        """Return what is called when the cluster cannot be reached."""
        on_suspect = self.options.on_suspect
        return None if on_suspect is None else Backlog(self._notifier.in_order(), on_suspect)

    def _waited_for(self) -> Callable[[], None] | None:
        """Return what is called when others wait for the permit."""
        return None

    def __repr__(self) -> str:
        grant = self.grant
        if grant is None:
            return self.phase.value
        if grant.held():
            return f"held, token {grant.token}, for at least {grant.remaining:.1f} s"
        return f"lost: {self.loss}"

    @property
    def loss(self) -> str:
        """Why the permit is not held any more."""
        grant = self.grant
        return (grant and (grant.over or grant.client_session.loss)) or "its lease has ended"


_acquiring_tasks: Final[ContextVar[tuple[weakref.ref[Any], ...]]] = ContextVar("quorate_acquiring_tasks", default=())
"""The tasks that acquired a permit in this context. A task starts with a copy of its parent's context, so it finds what
its parent holds."""
_reentrant: Final[WeakValues[tuple[int, bytes, int], Acquisition]] = WeakValues()
"""The acquisitions of reentrant handles, by backend, name and owner."""


class PermitHolders(HeldFlag):
    """The holders of one permit through one handle: each owner has an acquisition of its own.

    If the handle has one holder, threads and tasks that hold nothing see that one's state. Takes no lock of
    `threading`, because signal handlers come here too: see `engine/slot.py`.
    """

    __slots__ = ("_held", "_process", "_turn", "last_grant", "lost", "options")

    def __init__(self, options: PermitOptions) -> None:
        self.options: Final = options
        self.last_grant: Grant | None = None
        self.lost: Final[dict[weakref.ref[object], Grant]] = {}
        """Lost grants that were released since, by owner: their tokens stay visible."""
        self._held: dict[object, Acquisition] = {}
        self._turn = Slot(True)  # for the one request of a handle without owners
        self._process = process_id()

    @property
    def label(self) -> str:
        """What messages call the permit."""
        return self.options.label

    def _begin_in_child(self) -> None:
        """Hold nothing in a forked child: the permits and requests of before belong to the parent."""
        if self._process != process_id():
            self._held = {}
            self.lost.clear()
            self.last_grant = None
            self._turn = Slot(True)
            self._update_flag(self._held)
            self._process = process_id()

    # Who holds

    def of(self, owner: object) -> Acquisition | None:
        """Return what this owner holds, or else the only acquisition that there is."""
        if self._process != process_id():
            return None
        acquisition = self._held.get(owner)
        if acquisition is None:
            held = list(self._held.values())
            if len(held) == 1:
                (acquisition,) = held
        return acquisition

    def grant(self, owner: object) -> Grant | None:
        """Return the grant of :meth:`of`."""
        acquisition = self.of(owner)
        return None if acquisition is None else acquisition.grant

    def known_grant(self, owner: object) -> Grant | None:
        """Return the grant whose token this owner sees: first a lost one that it has released."""
        lost = self.lost.get(weakref.ref(owner)) if owner is not None else None
        return lost or self.grant(owner)

    def depth(self, owner: object) -> int:
        """Return how often this owner acquired the permit by this handle and has not released it."""
        acquisition = self._held.get(owner)
        return 0 if acquisition is None or self._process != process_id() else acquisition.levels.count(self)

    # Acquiring

    def acquire(self, notifier: Notifier, owner: object, timeout: float | None) -> Flow[bool]:
        """Return whether the permit was granted in time."""
        self._begin_in_child()
        if owner is None and not self._turn.take():
            raise Rejected(f"cannot acquire {self.label}: this object is already waiting; use one for each holder")
        try:
            mine = self._held.get(owner)
            if mine is None and self.options.reentrant:
                mine = self._by_another_handle(owner)
            if mine is not None:
                return self._acquire_again(owner, mine)
            limit = self.options.timeout if timeout is None else wait_seconds(timeout, self.options.timeout)
            if limit == math.inf:
                return (yield from outlast(functools.partial(self._acquire, notifier, owner)))
            return (yield from self._acquire(notifier, owner, limit))
        finally:
            if owner is None:
                self._turn.put(True)

    def _acquire(self, notifier: Notifier, owner: object, timeout: float) -> Flow[bool]:
        options = self.options
        acquisition = Acquisition(options, notifier, owner)
        acquisition.levels.append(self)
        try:
            if options.max_hold is None:
                granted = yield from acquisition.acquire(timeout)
            else:
                granted = yield from self._acquire_in_own_session(acquisition, timeout)
            if granted:
                if options.max_hold is not None and acquisition.client_session is not None:
                    acquisition.client_session.limit(options.max_hold)
                if self.lost and owner is not None:
                    self.lost.pop(weakref.ref(owner), None)
                self.last_grant = acquisition.grant
                self._held[owner] = acquisition
                self._update_flag(self._held)
                if options.reentrant:
                    _reentrant[id(options.context.backend), options.name, id(owner)] = acquisition
                _remember_task(owner)
        except BaseException:
            self.abandon(acquisition)
            raise
        if not granted:
            self._return_session(acquisition)
        return granted

    def _by_another_handle(self, owner: object) -> Acquisition | None:
        """Return what this owner holds by another reentrant handle of the same lock."""
        acquisition = _reentrant.get((id(self.options.context.backend), self.options.name, id(owner)))
        is_held = acquisition and acquisition.levels and acquisition.grant is not None and acquisition.grant.held()
        return acquisition if is_held else None

    def _acquire_again(self, owner: object, mine: Acquisition) -> bool:
        grant = mine.grant
        assert grant is not None, "a holder has a grant"
        if not grant.held():
            raise LockLost(f"{self.label} was lost: {mine.loss}; release it before you acquire it again")
        if mine.task is not None and mine.task is not _running_task() and not mine.task.done():
            raise Rejected(f"{self.label} is held by another task; tasks of one event loop need quorate.aio")
        if not self.options.reentrant:
            advice = "release it first"
            if isinstance(owner, ThreadOwner) and _running_task() is not None:
                advice += "; tasks of one event loop need quorate.aio"
            elif owner is not None:
                advice += ", or use reentrant=True"
            raise Rejected(f"{self.label} is already held by this {_noun(owner)} (token {grant.token}); {advice}")
        self._add_level(owner, mine)
        return True

    def _add_level(self, owner: object, acquisition: Acquisition) -> None:
        acquisition.levels.append(self)
        if owner not in self._held:
            self._held[owner] = acquisition
            self._update_flag(self._held)

    def _spare_sessions(self) -> SpareSessions:
        spares, key = self.options.context.spare_sessions, (self.options.lease, bool(self.options.full_lease))
        return spares.get(key) or spares.setdefault(key, SpareSessions())

    def _acquire_in_own_session(self, acquisition: Acquisition, timeout: float) -> Flow[bool]:
        """Use a session for this acquisition alone: limiting its renewals must not end what others hold."""
        acquisition.client_session = self._spare_sessions().take()
        if acquisition.client_session is not None:
            deadline = time.monotonic() + timeout
            try:
                return (yield from acquisition.acquire(timeout))
            except LockLost:
                raise
            except SessionLost:  # an outage may have used up most of its lease before this call
                acquisition.client_session, acquisition.phase = None, REQUESTED
                timeout = max(deadline - time.monotonic(), 0.0)
        context = self.options.context
        open_session = context.backend.open_full_lease if self.options.full_lease else context.backend.open_session
        acquisition.client_session = yield from open_session(self.options.lease, "", context.timeout)
        return (yield from acquisition.acquire(timeout))

    def _return_session(self, acquisition: Acquisition) -> None:
        client_session, acquisition.client_session = acquisition.client_session, None
        if client_session is not None and client_session.held():
            client_session.limit(None)
            self._spare_sessions().put(client_session, self.options.context.backend.background)

    # Releasing

    def find(self, owner: object, token: int | None = None) -> Acquisition:
        """Return what this owner may release, or what has this token. Raises Rejected if there is nothing.

        An owner may release its own acquisition, one of the task that started it, one of a thread or task that has
        ended, and one of an earlier job of its thread.
        """
        if self._process != process_id() and self._held:
            raise NodeFailed(
                f"{self.label} belongs to the parent process, which has to release it",
                outcome=NotHappened("nothing was sent"),
            )
        acquisition = self._held.get(owner)
        if token is None and acquisition is not None and acquisition.levels:
            return acquisition
        held = [acquisition for acquisition in list(self._held.values()) if acquisition.levels]
        if token is not None:
            acquisition = next(
                (candidate for candidate in held if candidate.grant and candidate.grant.token == token), None
            )
        else:
            acquisition = acquisition or self._of_parent_task(owner)
            acquisition = acquisition or next((candidate for candidate in held if _has_ended(candidate.owner)), None)
            if acquisition is None and held and _is_later_job(owner, held[0].owner):
                acquisition = held[0]  # the oldest, because only the newest can still protect work
        if acquisition is not None and acquisition.levels:
            return acquisition
        if token is not None:
            raise Rejected(f"{self.label} is not held with the token {token}")
        others = [candidate.grant.token for candidate in held if candidate.grant is not None]
        advice = f"; another one holds it: pass token={others[0]} to release it anyway" if others else ""
        raise Rejected(f"{self.label} is not held by this {_noun(owner)}{advice}")

    def _of_parent_task(self, owner: object) -> Acquisition | None:
        """Return what a task holds that started this one, or its parent: for ``wait_for(lock.release(), 5)``."""
        if isinstance(owner, asyncio.Future):
            for task in reversed(_acquiring_tasks.get()):
                acquisition = self._held.get(task())
                if acquisition is not None:
                    return acquisition
        return None

    def leave(self, owner: object, acquisition: Acquisition) -> Acquisition | None:
        """Count one release. Return what has to be released now, or None if it stays held. Raises Rejected."""
        try:
            acquisition.levels.remove(self)
        except ValueError:
            raise Rejected(f"{self.label} is not held any more: it was released before") from None
        if not acquisition.levels:
            return acquisition
        if self not in acquisition.levels:
            self._remove_holder(acquisition)  # only other handles hold it still
        return None

    def release(self, acquisition: Acquisition, timeout: float | None) -> Flow[None]:
        """Release the permit after the last :meth:`leave`. Raises LockLost if it was lost."""
        try:
            yield from acquisition.release(timeout)
        except LockLost:
            self.keep_token(acquisition)
            raise
        finally:
            self._remove_holder(acquisition)
            self._return_session(acquisition)

    def keep_token(self, acquisition: Acquisition) -> None:
        """Let the owner of a lost permit see its token after the release."""
        if acquisition.owner is not None and acquisition.grant is not None:
            for reference in list(self.lost):
                if reference() is None:
                    self.lost.pop(reference, None)
            self.lost[weakref.ref(acquisition.owner)] = acquisition.grant

    def abandon_above(self, owner: object, depth: int) -> None:
        """Abandon the levels above ``depth``, because an acquisition was interrupted after its flow had ended."""
        acquisition = self._held.get(owner) if self._process == process_id() else None
        if acquisition is None:
            return
        while acquisition.levels.count(self) > depth:
            acquisition.levels.remove(self)
        if not acquisition.levels:
            self.abandon(acquisition)
        elif not depth:
            self._remove_holder(acquisition)

    def abandon(self, acquisition: Acquisition, owner: object = None) -> None:
        """Release the permit in the background, however far the acquisition or the release came."""
        acquisition.levels.clear()
        self._remove_holder(acquisition)
        acquisition.abandon()
        self._return_session(acquisition)

    def _remove_holder(self, acquisition: Acquisition) -> None:
        if self._held.get(acquisition.owner) is acquisition:
            self._held.pop(acquisition.owner, None)
            self._update_flag(self._held)

    def refusal(self) -> Flow[QuorateError]:
        """Return the error for a permit that was not granted in time. It names the holders."""
        return refusal(self.options)

    def __repr__(self) -> str:
        state = ", ".join(map(repr, list(self._held.values()))) or "not held here"
        return f"{self.options.shown_name!r}, {state}, lease {self.options.lease:g} s"


def _remember_task(owner: object) -> None:
    """Let the tasks that this one starts release what it acquires."""
    tasks = _acquiring_tasks.get()
    if isinstance(owner, asyncio.Future) and not (tasks and tasks[-1]() is owner):
        if tasks:
            tasks = tuple(reference for reference in tasks if (task := reference()) is not None and not task.done())
        _acquiring_tasks.set((*tasks, weakref.ref(owner)))


def _has_ended(owner: object) -> bool:
    """Return whether a thread or task has ended, so that others must be able to release what it acquired."""
    if isinstance(owner, ThreadOwner):
        return not owner.thread.is_alive()
    return owner is None or (isinstance(owner, asyncio.Future) and owner.done())


def _is_later_job(caller: object, owner: object) -> bool:
    """Return whether the caller is a later job of the thread that has acquired. A generator releases by itself."""
    if not (isinstance(caller, ThreadOwner) and isinstance(owner, ThreadOwner)):
        return False
    return caller.thread is owner.thread and not owner.began_in_generator


def _running_task() -> asyncio.Task[Any] | None:
    return None if asyncio._get_running_loop() is None else asyncio.current_task()


def _noun(owner: object) -> str:
    if isinstance(owner, asyncio.Future):
        return "task"
    return "object" if owner is None else "thread"
