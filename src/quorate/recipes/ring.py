"""The ring of a group: a consistent-hash ring that follows the members.

It always shows a whole `quorate.ring.Ring`, the value of one revision of the group. The client's background thread
follows the group, so a look-up waits for nothing. All users of the ring agree on its number of points and its seed, in
the key ``ring`` beside the members.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, final

from quorate._process.forks import after_fork, resume_in_child
from quorate.client.background import BackgroundTask
from quorate.client.flow import Flow, Pause
from quorate.client.keys import Key
from quorate.engine.slot import Slot
from quorate.errors import InvalidArgument, LimitExceeded, QuorateError, Rejected
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import RecipeContext, TaskRunner, ThreadRunner
from quorate.recipes.group_view import GroupMember, GroupView
from quorate.recipes.names import Name
from quorate.recipes.ordered_calls import Arguments, Backlog
from quorate.ring import Member, Move, Ring
from quorate.ring._member import stored_member
from quorate.ring.fitting import fitted_ring
from quorate.store import commands

__all__ = ["AsyncLiveRing", "OnChange"]

POLL_SECONDS: Final = 5.0
"""How long one query for further changes stays open, and so how old the ring may be without a sign of it."""
RETRY_SECONDS: Final = 0.25
"""Pause when no node can answer."""
CALLBACK_SECONDS: Final = 0.01
"""How long a new ring waits for a callback that is still busy with an earlier one."""
MEMBERS_PER_CHANGE: Final = 32
"""The ring is rebuilt if more than this fraction (1/n) of its members changed. Single changes would take longer."""

_log = logging.getLogger("quorate.recipes")

OnChange = Callable[[Ring, Ring, list[Move]], Any]
"""Called with the ring before, the ring now, and the ranges of hashes that change their owner."""


class RingFollower:
    """Keeps a ring up to date with its group."""

    def __init__(
        self, context: RecipeContext, name: Key, vnodes: int, seed: int, runner: ThreadRunner | TaskRunner
    ) -> None:
        self.ring = Ring((), vnodes=vnodes, seed=seed)  # checks both
        self.name: Final = Name(context, "group", name)
        self.closed = False
        self.show: Callable[[Ring], None] = lambda ring: None
        self.view: Final = GroupView(context, self.name)
        self._context = context
        self._runner = runner
        self._callbacks: list[Backlog] = []
        self._is_dropped = False  # the program has no handle any more
        self._task: BackgroundTask | None = None
        self._changed: dict[str, None] = {}  # names of members that the ring does not show as they are
        self._is_scaled = False  # the weights of the members would give the ring too many points

    def start(self, timeout: float | None) -> Flow[None]:
        """Read the group, and follow it from then on."""
        limit = self._context.seconds(timeout)
        yield from self.name.check(limit)
        yield from self._agree_on_parameters(limit)
        yield from self.view.read(limit)
        self.ring = self._build()
        self._task = self._context.backend.background.start(self.follow())
        _followers.add(self)

    def follow_in_child(self) -> None:
        """Go on in a forked child, to which the parent's background thread does not belong."""
        if not self.closed:
            with contextlib.suppress(QuorateError):  # this client has no node in the child
                self._task = self._context.backend.background.start(self._read_and_follow())

    def _read_and_follow(self) -> Flow[None]:
        """Read the group first, because the fork may have come in the middle of a change."""
        while not self.closed:
            try:
                yield from self.view.read(self._context.timeout)
                break
            except Rejected:
                return  # the client is closed
            except QuorateError:
                yield Pause(RETRY_SECONDS)
        self._changed.update(dict.fromkeys([*self.ring, *self.view.members]))
        self._publish()
        yield from self.follow()

    def _agree_on_parameters(self, limit: float) -> Flow[None]:
        """Write the parameters of the ring if there are none. Raises Rejected if other ones are in use."""
        key = self.name.key(b"ring")
        ours = b"vnodes=%d seed=%d" % (self.ring.vnodes, self.ring.seed)
        while True:
            row = yield from self._context.backend.get(key, False, limit)
            if row is None:
                is_unset = commands.compare(key, "version", "==", 0)
                if (yield from self.name.write([is_unset], [commands.do_put(key, ours)], limit)).succeeded:
                    return
                continue
            if row.value != ours:
                theirs = row.value.decode(errors="backslashreplace")
                raise Rejected(
                    f"the ring of the group {self.name} uses {theirs}, not {ours.decode()}: all its users must pass "
                    "the same values, or a key would have several owners"
                )
            return

    def follow(self) -> Flow[None]:
        """Follow the group until this is closed."""
        confirm_at = self.view.confirmed_at + POLL_SECONDS
        while not self.closed:
            try:
                if (seconds := confirm_at - time.monotonic()) > 0:
                    changes = yield from self.view.next_changes(seconds)
                else:
                    confirm_at = time.monotonic() + POLL_SECONDS
                    changes = yield from self.view.confirm(POLL_SECONDS / 2)
                if changes:
                    self._changed.update(dict.fromkeys(change.member.name for change in changes))
                    self._publish()
            except Rejected:
                return  # the client is closed
            except LimitExceeded as error:
                _log.warning("the ring of the group %s stays as it was: %s", self.name, error)
            except QuorateError:
                yield Pause(RETRY_SECONDS)

    def _build(self) -> Ring:
        members = [member for entry in self.view.members.values() if (member := _ring_member(entry)) is not None]
        ring, self._is_scaled = fitted_ring(members, self.ring.vnodes, self.ring.seed, self.view.last_change)
        return ring

    def _follow_changes(self) -> Ring:
        """Return the ring with the members that have changed as they are now."""
        if not self._is_scaled and len(self._changed) * MEMBERS_PER_CHANGE <= len(self.view.members):
            with contextlib.suppress(LimitExceeded):
                return self._change_each()
        return self._build()

    def _change_each(self) -> Ring:
        ring, epoch = self.ring, self.view.last_change
        for name in self._changed:
            known = self.view.members.get(name)
            new = None if known is None else _ring_member(known)
            old = ring.member(name) if name in ring else None
            if old is not None and new is not None and old.zone == new.zone:
                if old.weight != new.weight:
                    ring = ring.with_weight(name, new.weight, epoch=epoch)
                continue
            if old is not None:
                ring = ring.remove(name, epoch=epoch)
            if new is not None:
                ring = ring.add(new, epoch=epoch)
        return ring

    def _publish(self) -> None:
        if self.closed:  # an answer can overtake the cancellation of the task
            return
        old = self.ring
        new = self._follow_changes()
        self._changed.clear()
        if new == old:
            return  # only data changed, which the ring does not use
        callbacks = list(self._callbacks)
        moves = old.diff(new) if callbacks else []
        self.ring = new
        unshown, shown = Slot(new), threading.Event()

        def show() -> None:
            ring = unshown.take()
            if ring is not None:
                self.show(ring)
                shown.set()

        # The thread that calls back shows the ring just before, so the call comes as soon as a program sees the ring.
        for backlog in callbacks:
            backlog(show, old, new, moves)
        if not callbacks or not shown.wait(CALLBACK_SECONDS):
            show()
            shown.wait()

    def on_change(self, callback: OnChange) -> Callable[[], None]:
        """Call back after each change. Return a function that removes the callback."""
        check_callback("callback", callback, ("old", "new", "moves"), self._runner.can_await)

        def show_and_call(show: Callable[[], None], old: Ring, new: Ring, moves: list[Move]) -> Any:
            show()
            return callback(old, new, moves)

        listener = Backlog(self._runner.in_order(), show_and_call, _merge)
        self._callbacks.append(listener)

        def remove() -> None:
            with contextlib.suppress(ValueError):
                self._callbacks.remove(listener)
            if self._is_dropped:
                self.drop()

        return remove

    def drop(self) -> None:
        """Stop following because the ring was garbage-collected, unless callbacks wait for its changes."""
        self._is_dropped = True
        if not self._callbacks:
            self.close()

    def close(self) -> None:
        """Stop following. The garbage collector calls this, so it may interrupt any other code."""
        self.closed = True
        self._callbacks.clear()
        _followers.discard(self)
        if self._task is not None:
            self._task.cancel()

    def __repr__(self) -> str:
        state = "closed" if self.closed else f"as of {max(time.monotonic() - self.view.confirmed_at, 0.0):.1f} s ago"
        return f"of the group {self.name}: {len(self.ring)} members, epoch {self.ring.epoch}, {state}"


_followers: Final[weakref.WeakSet[RingFollower]] = weakref.WeakSet()


def _follow_in_child() -> None:
    for follower in list(_followers):
        resume_in_child(follower.follow_in_child)


after_fork(_follow_in_child)


def _merge(earlier: Arguments, later: Arguments) -> Arguments:
    """Return one change for two that follow each other."""
    (_, old, _, _), (show, _, new, _) = earlier, later
    return show, old, new, old.diff(new)


def _ring_member(member: GroupMember) -> Member | None:
    try:
        return stored_member(member.name, member.weight, member.zone)
    except InvalidArgument, TypeError:  # another program wrote it
        _log.warning("ignored an invalid group member %r: weight %r, zone %r", member.name, member.weight, member.zone)
        return None


def _stop_following(reference: weakref.ref[RingFollower]) -> None:
    """Close the follower of a collected ring. The reference is weak, because callbacks may refer to the ring."""
    if (follower := reference()) is not None:
        follower.drop()


class LiveRingView:
    """Look-ups in a live ring, the same for threads and for asyncio."""

    __slots__ = ("__weakref__", "_finalizer", "_follower", "_ring")

    def __init__(self, follower: RingFollower) -> None:
        self._follower = follower
        self._ring = follower.ring
        self._finalizer = weakref.finalize(self, _stop_following, weakref.ref(follower))
        self._finalizer.atexit = False
        reference = weakref.ref(self)

        def show(ring: Ring) -> None:
            live = reference()
            if live is not None:
                live._ring = ring

        follower.show = show

    def __getitem__(self, key: Key) -> str:
        return self._ring[key]

    def nodes(self, key: Key, n: int, *, zones: bool = False) -> tuple[str, ...]:
        """Return the owner of a key and its successors, ``n`` members in all: see :meth:`quorate.ring.Ring.nodes`."""
        return self._ring.nodes(key, n, zones=zones)

    @property
    def ring(self) -> Ring:
        """The current ring as an unchanging value. Use it for several look-ups that must agree.

        If the members' weights would give it too many points, all are divided by the same power of two.
        """
        return self._ring

    @property
    def epoch(self) -> int:
        """The revision of the group that the ring shows. Equal epochs mean equal rings, and a greater one is newer.

        Processes that started at different times may show the same ring under two epochs until the next change.
        """
        return self._ring.epoch

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed that the ring is current. Above 10, the cluster cannot be reached."""
        return max(time.monotonic() - self._follower.view.confirmed_at, 0.0)

    def on_change(self, callback: OnChange) -> Callable[[], None]:
        """Call ``callback(old, new, moves)`` after each change of the ring. Return a function that removes the
        callback.

        ``moves`` has the exact ranges of hashes that changed their owner, as :meth:`quorate.ring.Ring.diff` returns
        them. The calls come in order and never overlap, in a thread of their own, or in the event loop with asyncio.
        If a hundred calls wait, later changes are merged into the last one. A ring with callbacks follows its group
        until it is closed, even if the program does not keep it.
        """
        return self._follower.on_change(callback)

    def __len__(self) -> int:
        return len(self._ring)

    def __contains__(self, member: object) -> bool:
        return member in self._ring

    def __bool__(self) -> bool:
        return True  # even if the ring is empty

    def _close(self) -> None:
        self._follower.close()
        self._finalizer.detach()  # `weak_values.pyx` says why

    def __repr__(self) -> str:
        return f"<LiveRing {self._follower}>"


@final
class AsyncLiveRing(LiveRingView):
    """The hash ring of a group, which follows its members. A context manager, made by :meth:`Client.ring`.

    ``live[key]`` returns the owner of a key without asking anyone. It raises EmptyRing if the group is empty.

    * CONNECTED: the ring is current within milliseconds.
    * SUSPENDED and LOST: look-ups continue with the last ring, and ``age`` grows. It catches up when the cluster is
      back.

    Two processes may briefly have different rings. Where only one may act, use a lock.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     async with client.group("cache").join("c1"), client.ring("cache") as live:
    ...         live["user:42"], live.nodes("user:42", 1), live.ring.names
    ('c1', ('c1',), ('c1',))
    """

    __slots__ = ()

    @classmethod
    async def open(
        cls, context: RecipeContext, runner: TaskRunner, name: Key, vnodes: int, seed: int, timeout: float | None
    ) -> AsyncLiveRing:
        """Read the group, and follow it."""
        follower = RingFollower(context, name, vnodes, seed, runner)
        try:
            await runner.run(follower.start(timeout))
        except BaseException:
            follower.close()
            raise
        return cls(follower)

    async def close(self) -> None:
        """Stop following the group. The last ring stays usable. A second call does nothing."""
        self._close()

    async def __aenter__(self) -> AsyncLiveRing:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
