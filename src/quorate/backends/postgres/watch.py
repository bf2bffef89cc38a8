"""The watches of a client. One task reads the history for all of them, so they miss nothing.

A notification only says when to read. It has a revision, and the lowest and the highest key that changed. The client
listens on one of the connections that run its statements. If it cannot listen, as behind PgBouncer, the task polls. The
supervisor's rounds wake it too, in case notifications stop, or wait behind a slow statement.

Each notification wakes every client, and every process of an app watches its claims. So two kinds of an app's keys,
whose writes grow with the number of workers, would cost the database the square of that number. Claims are read at the
pace that `claim_pace.py` sets. Stamps, which no process watches, send no notification.

Only the thread of the client's loop uses this file.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import logging
import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate._untraced import starts_no_trace
from quorate.backends.history import Change
from quorate.backends.interpreter import CLAIM_KEY
from quorate.backends.postgres.channel import StatementChannel
from quorate.backends.postgres.claim_pace import ClaimPace
from quorate.backends.postgres.thread import LoopThread, wait_until_set
from quorate.backends.service import Feed, KeyRow
from quorate.errors import Indeterminate, QuorateError, Unreachable
from quorate.limits import KEY_BYTES_MAX
from quorate.postgres.driver import asyncpg
from quorate.postgres.pool import PooledConnection

__all__ = ["NO_END", "Watch", "Watcher", "hint_of", "row_of"]

NO_END: Final = b"\xff" * (KEY_BYTES_MAX + 1)
"""The end of a range without a bound."""
POLL_SECONDS: Final = (0.005, 0.25)
"""Without notifications: the pause after a change, and the longest one, to which it grows while nothing changes."""
LISTENER_SECONDS: Final = 5.0
"""The time limit of an attempt to listen, and the pause after one has failed."""
HINT_BYTES: Final = 1000
"""The length of a key in a notification, which may have 8,000 bytes."""

_STAMP_KEY: Final = re.compile(rb"\.quorate/app/[^/]+/stamps/")

_RANGE_AT: Final = "SELECT * FROM {schema}.quorate_kv_range_at($1, $2, $3, $4, $5)"
_CHANGES: Final = "SELECT * FROM {schema}.quorate_kv_changes($1, $2, $3, $4, $5)"

_log = logging.getLogger("quorate.backends")


def row_of(record: Any) -> KeyRow:
    """Convert a row of the routines that read."""
    modified, key, value, created, version, session = record
    return tuple.__new__(KeyRow, (key, value, created, modified, version, session, None))  # twice as fast as KeyRow()


def hint_of(keys: Sequence[bytes]) -> str | None:
    """Return what a notification says about changed keys. An empty text stands for any keys, and None for none."""
    if not keys or (len(keys) == 1 and _STAMP_KEY.search(keys[0])):
        return None
    low, high = min(keys), max(keys)
    return "" if max(len(low), len(high)) > HINT_BYTES else f"{low.hex()} {high.hex()}"


@dataclasses.dataclass(eq=False)
class Watch:
    """A range with its feed. The feed has, or wants to begin with, the state at the revision ``after``."""

    start: bytes
    end: bytes
    after: int
    feed: Feed
    owner: object
    has_state: bool = False
    is_behind: bool = False
    """Whether the feed has a state, but the history no longer reaches it."""


@final
class Watcher:
    """Passes states and changes to the feeds of one client."""

    def __init__(self, thread: LoopThread, channel: StatementChannel, count_sessions: Callable[[], int]) -> None:
        self._thread = thread
        self._channel = channel
        self._count_sessions = count_sessions
        self._claim_pace = ClaimPace()
        self._claim_alarm: asyncio.TimerHandle | None = None
        self._watches: dict[Watch, None] = {}
        self._wake = asyncio.Event()
        self._listen_again = asyncio.Event()
        self._is_started = False
        self._listener: PooledConnection | None = None
        self._is_notified = False
        """Whether notifications are known to arrive."""

    def add(self, watch: Watch) -> None:
        """Begin a watch."""
        watch.has_state = isinstance(watch.feed, Change)  # it has just read the range
        self._watches[watch] = None
        self._wake.set()
        if not self._is_started:
            self._is_started = True
            self._thread.start(self._follow())
            self._thread.start(self._listen())

    def remove(self, watch: Watch) -> None:
        """End a watch on request of its caller."""
        self._watches.pop(watch, None)

    def end_all(self, owner: object = None, refusal: QuorateError | None = None) -> None:
        """End the watches of an owner, or all, and report that to their feeds."""
        for watch in [watch for watch in self._watches if owner in (None, watch.owner)]:
            self._end(watch, refusal)

    def _end(self, watch: Watch, refusal: QuorateError | None = None) -> None:
        if watch in self._watches:
            del self._watches[watch]
            self._thread.deliver(watch.feed.ended, refusal)

    def follow(self) -> None:
        """Begin with a new run of the server."""
        self._listen_again.set()
        self._wake.set()

    def catch_up(self) -> None:
        """Read the history if the client has seen a later revision than a watch."""
        if any(watch.after < self._channel.revision for watch in self._watches):
            self._wake.set()

    def announce(self, revision: int, hint: str, *, is_own: bool = True) -> None:
        """Handle a change of the keys that :func:`hint_of` has described. ``is_own`` is False for a notification."""
        if not self._watches:
            return
        low, high = map(bytes.fromhex, hint.split(" ")) if hint else (b"", NO_END)
        for watch in list(self._watches):
            if watch.after < revision and watch.start <= high and low < watch.end:
                if isinstance(watch.feed, Change):
                    self._end(watch)  # a waiter reads its queue next, and needs no events
                elif not is_own and CLAIM_KEY.search(low) and CLAIM_KEY.search(high):
                    self._wake_for_claims()
                else:
                    self._wake.set()

    def _wake_for_claims(self) -> None:
        if self._claim_alarm is None and not self._wake.is_set():
            seconds = self._claim_pace.reserve_read(time.monotonic(), self._count_sessions())
            self._claim_alarm = asyncio.get_running_loop().call_later(seconds, self._wake.set)

    # Reading

    async def _follow(self) -> None:
        shortest, longest = POLL_SECONDS
        pause = shortest
        while True:
            # A listener that has had no notification yet polls only shortly after a change.
            can_wait = self._is_notified or (self._listener is not None and pause == longest)
            await wait_until_set(self._wake, None if can_wait or not self._watches else pause)
            if self._claim_alarm is not None:  # this read includes those claims
                self._claim_alarm.cancel()
                self._claim_alarm = None
            try:
                has_news = any([await self._read_state(watch) for watch in list(self._watches) if not watch.has_state])
                has_news |= await self._read_changes()
            except Unreachable, Indeterminate:
                await asyncio.sleep(longest)
                self._wake.set()
            except QuorateError as refusal:
                self.end_all(refusal=refusal)
            else:
                has_waiter = any(isinstance(watch.feed, Change) for watch in self._watches)
                pause = shortest if has_news else min(pause * (1.2 if has_waiter else 2), longest)

    async def _read_state(self, watch: Watch) -> bool:
        after = min(watch.after, 2**63 - 1)
        *records, last = await self._channel.fetch(_RANGE_AT, lambda: (watch.start, watch.end, after))
        head, revision = self._channel.head, last[0]
        went_back = head is not None and (0 < watch.after < head.era or watch.after > revision)
        # Only a feed that can compare the rows with its own would notice that the revision `after` was lost.
        since = (watch.is_behind and last[3]) or revision
        watch.after, watch.has_state = revision, True
        if watch in self._watches:
            self._thread.deliver(watch.feed.reset, list(map(row_of, records)), revision, since, went_back)
        return True

    async def _read_changes(self) -> bool:
        """Pass on a page of the history. Return whether it had changes."""
        watches = [watch for watch in self._watches if watch.has_state]
        if not watches:
            return False
        after = min(watch.after for watch in watches)
        starts, ends = zip(*{(watch.start, watch.end) for watch in watches}, strict=True)
        *records, (complete, _, _, oldest, current, _) = await self._channel.fetch(
            _CHANGES, lambda: (after, starts, ends)
        )
        rows = list(map(row_of, records))
        if self._claim_pace.note_changes(rows, time.monotonic()) and self._claim_alarm is not None:
            self._wake.set()
        for watch in watches:
            if watch in self._watches:
                self._pass_on(watch, rows, oldest, complete)
        if complete < current:
            self._wake.set()
        return bool(rows)

    def _pass_on(self, watch: Watch, rows: list[KeyRow], oldest: int, complete: int) -> None:
        own = [row for row in rows if watch.start <= row.key < watch.end and row.mod_revision > watch.after]
        if isinstance(watch.feed, Change):
            if own or watch.after < oldest:
                self._end(watch)
        elif watch.after < oldest:  # a second state tells the feed whether changes are missing
            watch.has_state, watch.is_behind = False, True
            self._wake.set()
            return
        else:
            for revision, changed in itertools.groupby(own, lambda row: row.mod_revision):
                self._thread.deliver(watch.feed.changed, list(changed), revision)
            if complete > (own[-1].mod_revision if own else watch.after):
                self._thread.deliver(watch.feed.changed, [], complete)
        watch.after = max(watch.after, complete)

    # Listening

    async def _listen(self) -> None:
        while True:
            self._listen_again.clear()
            seconds: float | None = LISTENER_SECONDS
            try:
                seconds = POLL_SECONDS[1] if await self._listen_once() else None
            except Exception as error:
                _log.debug("watches poll, because the client cannot listen: %r", error)
            self._listener, self._is_notified = None, False
            self._wake.set()
            await wait_until_set(self._listen_again, seconds)

    @starts_no_trace
    async def _listen_once(self) -> bool:
        """Listen until the connection is closed or the server changes. Return False if listening is of no use."""
        head, pool = await self._channel.attached(), self._channel.database.pool
        connection, is_reusable = await pool.acquire(), False
        driver = connection.driver
        try:
            # A pooler would pass our notifications to other clients, or drop them.
            if is_direct := await connection.is_direct(LISTENER_SECONDS):
                driver.add_termination_listener(self._handle_termination)
                await asyncio.wait_for(driver.add_listener(head.channel, self._handle_notification), LISTENER_SECONDS)
            is_reusable = True
        except asyncpg.PostgresError as error:
            is_reusable = error.severity_en == "ERROR"
            raise
        finally:
            pool.release(connection, is_reusable=is_reusable)
        if not is_direct:
            return False
        self._listener, connection.is_listening = connection, True
        self._wake.set()  # for the changes from before the client listened
        while head is self._channel.head and not driver.is_closed():
            await wait_until_set(self._listen_again, None)
        connection.is_listening = False
        return True

    def _handle_termination(self, driver: Any) -> None:
        self._listen_again.set()

    def _handle_notification(self, driver: Any, process: int, channel: str, payload: str) -> None:
        self._is_notified = self._listener is not None
        revision, _, hint = payload.partition(" ")
        with contextlib.suppress(ValueError):  # another program has sent it
            self.announce(int(revision), hint, is_own=False)
