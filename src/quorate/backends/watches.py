"""Keeps one mirror (`history.py`) for each range that a client watches, as long as there are requests for it."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, NamedTuple, final

from quorate.backends.history import Floor, Mirror, key_events, permit_events
from quorate.backends.layout import Layout
from quorate.backends.link import Link, weakly
from quorate.backends.reply import settled
from quorate.backends.service import Found, Session
from quorate.backends.sessions import Sessions
from quorate.client.backend import Events
from quorate.client.flow import Flow
from quorate.engine.slot import Turn
from quorate.errors import RequestTimeout, never_supported

__all__ = ["Watches"]

FIRST_STATE_SECONDS: Final = 5.0
"""The minimum time that a request for changes waits for the first state of its range."""
LOAD_SECONDS: Final = 60.0
"""How long a watch may take to load a range that needs many requests, unless the caller's timeout is longer."""
CHECK_SECONDS: Final = 0.25
"""How often the client checks that the service still answers while a range is loading."""
IDLE_SECONDS: Final = 120.0
"""How long a range is followed after the last request for its changes."""


class _Target(NamedTuple):
    start: bytes
    end: bytes
    is_permit: bool


@final
class Watches:
    """The watches of :class:`quorate.client.backend.Backend`."""

    def __init__(self, link: Link, layout: Layout, sessions: Sessions, floor: Floor) -> None:
        self._link = link
        self._layout = layout
        self._read = sessions.read
        self._floor = floor if link.service.revisions_go_back else None
        self._turn = Turn()  # held while a watch is started
        self.reset()

    def reset(self) -> None:
        """Start without watches. A forked child must not use those of its parent."""
        self._mirrors: dict[_Target, tuple[Mirror, Callable[[], None]]] = {}  # each with a function that stops it

    def read_and_follow(self, start: bytes, end: bytes, timeout: float) -> Flow[Found | None]:
        """Start to follow a range, and return its rows. Return None if the caller has to read them itself.

        On ZooKeeper, a watch reads all keys anyway. A caller that read the keys separately would have to read them
        again if any changed before the watch began.
        """
        link, target = self._link, _Target(start, end, False)
        if not link.service.page_rows or self._live_mirror(target) is not None:  # an existing mirror may be stale
            return None
        fresh: Found = yield from self._read(lambda session: session.get((), fresh=True), timeout)
        mirror = self._follow((yield from self._read(settled, timeout)), target, 0)
        yield from self._wait_for_state(mirror, timeout)
        state = mirror.state()
        return state if not mirror.has_ended and state.revision >= fresh.revision else None

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        link = self._link
        link.check_open()
        target = _Target(start, end, permits)
        mirror = self._live_mirror(target)
        if mirror is None:
            session: Session = yield from self._read(settled, max(timeout, FIRST_STATE_SECONDS))
            # A watch that begins now does not wait, and must not get a deletion for a key that may never have existed.
            is_new = not timeout and link.service.capabilities.watch == "latest"
            mirror = self._follow(session, target, 0 if is_new else after)
        yield from self._wait_for_state(mirror, max(timeout, FIRST_STATE_SECONDS))
        events: Events = yield mirror.ask(after, timeout)
        return events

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
        start, end, is_permit = target
        if is_permit and end != start + b"\0":
            raise never_supported("the permits of a range cannot be watched here; watch them one by one")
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
            stop = session.watch(start, end, after, mirror)
            if not self._mirrors:
                self._link.at(time.monotonic() + IDLE_SECONDS, weakly(self._stop_idle))
            self._mirrors[target] = (mirror, stop)
            return mirror

    def unwatch(self, start: bytes, end: bytes) -> None:
        """Stop following a range of keys now, and not after ``IDLE_SECONDS``. Pending requests have to ask again."""
        mirror, stop = self._mirrors.get(_Target(start, end, False), (None, None))
        if mirror is not None and stop is not None and not mirror.has_ended:
            stop()
            mirror.ended()

    def _stop_idle(self) -> None:
        """Stop following ranges without recent requests."""
        now = time.monotonic()
        for target, (mirror, stop) in list(self._mirrors.items()):
            if mirror.has_ended or now - mirror.asked_at > IDLE_SECONDS:
                self._mirrors.pop(target, None)
                stop()
        if self._mirrors:
            self._link.at(now + IDLE_SECONDS, weakly(self._stop_idle))

    def close(self) -> None:
        """End all watches. Pending requests fail."""
        for mirror, stop in list(self._mirrors.values()):
            stop()
            mirror.ended()
        self._mirrors.clear()
