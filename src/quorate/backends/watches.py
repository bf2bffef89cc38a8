"""Keeps a mirror (`history.py`) of each range that a client watches, while it has requests or an open watch.

A mirror that has ended, as with its session, leaves its state to the next one. So a watch can go on from there.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from typing import Final, NamedTuple, final

from quorate.backends.history import Floor, Mirror, key_events, permit_events
from quorate.backends.layout import Layout
from quorate.backends.link import Link, weakly
from quorate.backends.reply import carry, settled
from quorate.backends.service import Found, Session
from quorate.backends.sessions import Sessions
from quorate.client.backend import Events
from quorate.client.flow import Flow
from quorate.engine.slot import Turn
from quorate.errors import NeverSupported, RequestTimeout

__all__ = ["Watches"]

FIRST_STATE_SECONDS: Final = 5.0
"""The minimum time that a request for changes waits for the first state of its range."""
LOAD_SECONDS: Final = 60.0
"""How long a watch may take to load a range that needs many requests, unless the caller's timeout is longer."""
CHECK_SECONDS: Final = 0.25
"""How often the client checks that the service still answers while a range is loading."""
IDLE_SECONDS: Final = 120.0
"""How long a range is followed after its last use, in case its caller asks again."""
IDLE_MIRRORS_MAX: Final = 16
"""How many small ranges are followed that long. Each costs the service a watch, and Consul even a connection."""
SWEEP_SECONDS: Final = 1.0
"""The time between two searches for idle mirrors. The further small ones are stopped after twice that time."""


class _Target(NamedTuple):
    start: bytes
    end: bytes
    is_permit: bool
    is_replay: bool = False
    """Whether the mirror serves requests from before the beginning of the range's main mirror."""


class _Interest:
    """The open watches of a range share one of these."""


@final
class Watches:
    """The watches of :class:`quorate.client.backend.Backend`."""

    def __init__(self, link: Link, layout: Layout, sessions: Sessions, floor: Floor) -> None:
        self._link = link
        self._layout = layout
        self._read = sessions.read
        self._floor = floor if link.service.revisions_go_back else None
        self._turn = Turn()  # held while a watch is started
        self.rollbacks = 0
        """How often the revisions of the service were found to have gone back."""
        self.reset()

    def reset(self) -> None:
        """Start without watches. A forked child must not use those of its parent."""
        self._mirrors: dict[_Target, tuple[Mirror, Callable[[], None]]] = {}  # each with a function that stops it
        self._interests: weakref.WeakValueDictionary[_Target, _Interest] = weakref.WeakValueDictionary()
        self._is_sweeping = False

    def keep_changes(self, start: bytes, end: bytes, after: int) -> object:
        """Collect the changes of a range after a revision, even between requests, while the result is referenced."""
        link, target = self._link, _Target(start, end, False)
        interest = self._interests.setdefault(target, _Interest())
        if self._live_mirror(target) is None:  # if this fails, the first request tries again
            link.background.call(lambda: carry(self._start(target, after, FIRST_STATE_SECONDS), link.at))
        return interest

    def read_and_follow(self, start: bytes, end: bytes, timeout: float) -> Flow[Found | None]:
        """Start to follow a range, and return its rows. Return None if the caller has to read them itself.

        On ZooKeeper, a watch reads all keys anyway. A caller that read the keys separately would have to read them
        again if any changed before the watch began.
        """
        link, target = self._link, _Target(start, end, False)
        if not link.service.page_rows or self._live_mirror(target) is not None:  # an existing mirror may be stale
            return None
        fresh: Found = yield from self._read(lambda session: session.get((), fresh=True), timeout)
        mirror = yield from self._start(target, 0, timeout)
        yield from self._wait_for_state(mirror, timeout)
        state = mirror.state()
        return state if not mirror.has_ended and state.revision >= fresh.revision else None

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        link = self._link
        link.check_open()
        target, rollbacks = _Target(start, end, permits), self.rollbacks
        has_history = link.service.capabilities.watch == "every"
        mirror, _ = self._mirrors.get(target, (None, None))
        if has_history and not permits and mirror is not None and mirror.began_after(after):
            target = target._replace(is_replay=True)
            if (replay := self._live_mirror(target)) is None or replay.began_after(after):
                self._stop(target)
        if (mirror := self._live_mirror(target)) is None:
            # A watch that begins now does not wait, and must not get a deletion for a key that may never have existed.
            is_new = not timeout and not has_history
            mirror = yield from self._start(target, 0 if is_new else after, max(timeout, FIRST_STATE_SECONDS))
        yield from self._wait_for_state(mirror, max(timeout, FIRST_STATE_SECONDS))
        if self.rollbacks != rollbacks:
            return Events([], mirror.revision, True, mirror.revision)
        request = mirror.ask(after, timeout)
        try:
            events: Events = yield request
        finally:
            request.expire()  # withdraws it if the caller has given up
        return events

    def _start(self, target: _Target, after: int, timeout: float) -> Flow[Mirror]:
        """Return a live mirror. With ``after`` 0, the caller needs no earlier changes."""
        former, _ = self._mirrors.get(target, (None, None))
        if former is not None:
            former.used_at = time.monotonic()
            if self._link.service.capabilities.service != "consul":  # its indexes go back without a loss too
                known = former.revision
                fresh: Found = yield from self._read(lambda session: session.get((), fresh=True), timeout)
                if fresh.revision < known and self._mirrors.get(target, (None,))[0] is former:
                    self.rollbacks += 1
                    self.close()
                    after = 0
        session: Session = yield from self._read(settled, timeout)
        return self._follow(session, target, after)

    def _wait_for_state(self, mirror: Mirror, timeout: float) -> Flow[None]:
        """Wait until a mirror has loaded its range. The timeout applies to each answer of the service separately."""
        is_loading = self._link.service.page_rows and self._link.is_reachable
        last_wait_at = time.monotonic() + LOAD_SECONDS - timeout
        while is_loading and not mirror.ready.done and time.monotonic() < last_wait_at:
            try:
                yield mirror.ready.within(CHECK_SECONDS)
            except RequestTimeout:
                yield from self._read(lambda session: session.get((), fresh=True), timeout)
        yield mirror.ready.within(timeout)

    def _live_mirror(self, target: _Target) -> Mirror | None:
        mirror, _ = self._mirrors.get(target, (None, None))
        return None if mirror is None or mirror.has_ended else mirror

    def _follow(self, session: Session, target: _Target, after: int) -> Mirror:
        start, end, is_permit, _ = target
        if is_permit and end != start + b"\0":
            raise NeverSupported("the permits of a range cannot be watched here; watch them one by one")
        with self._turn.taken(self._link.check_open):
            if (mirror := self._live_mirror(target)) is not None:
                return mirror
            if is_permit:
                start, end = self._layout.directory(target.start)
                mirror = Mirror(start, end, permit_events(target.start), after, floor=self._floor)
            else:
                every_change = self._link.service.capabilities.watch == "every"
                mirror = Mirror(
                    start, end, key_events, after, self._layout.own, every_change=every_change, floor=self._floor
                )
            former, _ = self._mirrors.get(target, (None, None))
            if former is not None and former.revision and (after or target in self._interests):
                mirror.inherit(former)
                after = former.revision
            self._mirrors[target] = (mirror, session.watch(start, end, after, mirror))
            if not self._is_sweeping:
                self._is_sweeping = True
                self._link.at(time.monotonic() + SWEEP_SECONDS, weakly(self._stop_idle))
            return mirror

    def unwatch(self, start: bytes, end: bytes) -> None:
        """Stop following a range of keys now, unless it has an open watch. Pending requests have to ask again."""
        if (target := _Target(start, end, False)) not in self._interests:
            self._stop(target)
            self._stop(target._replace(is_replay=True))

    def _stop(self, target: _Target) -> None:
        mirror, stop = self._mirrors.pop(target, (None, None))
        if mirror is not None and stop is not None:
            stop()
            mirror.ended()

    def _stop_idle(self) -> None:
        """Stop following ranges that were not used recently."""
        now, idle = time.monotonic(), []
        for target, (mirror, _) in list(self._mirrors.items()):
            if mirror.is_awaited or not mirror.ready.done or target._replace(is_replay=False) in self._interests:
                mirror.used_at = now
            elif now - mirror.used_at > IDLE_SECONDS:
                self._stop(target)
            elif now - mirror.used_at > 2 * SWEEP_SECONDS and mirror.is_small and not mirror.has_ended:
                idle.append((mirror.used_at, target))
        for _, target in sorted(idle)[:-IDLE_MIRRORS_MAX]:
            self._stop(target)
        self._is_sweeping = False  # first, so that either this thread or one that adds a mirror sets the timer
        if self._mirrors and not self._is_sweeping:
            self._is_sweeping = True
            self._link.at(now + SWEEP_SECONDS, weakly(self._stop_idle))

    def close(self) -> None:
        """End all watches. Pending requests fail."""
        for target in list(self._mirrors):
            self._stop(target)
