"""Notifications of rows that have become waiting, and of new times. They may get lost, so each wait has a time limit.

A statement sends at most one notification of each kind, after its commit. It has the lowest new position in each range
(see ``floors.py``), or no ranges if they are too many. A process listens only while somebody waits and shortly after,
on one of the connections that run its statements. If it cannot listen, as behind PgBouncer, its waits are short.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import contextvars
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate._untraced import starts_no_trace
from quorate.app.common.entropy import random_bits
from quorate.app.tasks.stores.postgres.columns import TAIL_BYTES, Values, encode_time
from quorate.app.tasks.stores.postgres.floors import Floors, Range
from quorate.postgres.driver import asyncpg
from quorate.postgres.pool import Pool, PooledConnection

__all__ = ["WAKE_RANGE", "Moment", "NewsListener", "channel_of", "encode_news", "lane_news", "time_news"]

WAKE_RANGE: Final[Range] = ("", b"wake_at")
PAYLOAD_BYTES_MAX: Final = 7999
NEWS_KEPT: Final = 256
WAIT_SECONDS: Final = 5.0
"""The longest wait of a process that listens. Also the time limit of LISTEN."""
POLL_SECONDS: Final = (0.005, 0.25)
"""Otherwise: the wait after there was work, and the longest one, to which it grows while there is none."""
RETRY_SECONDS: Final = 1.0
POOLER_SECONDS: Final = 60.0
"""The pauses before the next attempt to listen, after one has failed or has found a pooler."""
BORROW_SECONDS: Final = 0.01
"""How often a process that wants to stop listening looks whether the connection is free."""

type Positions = Mapping[Range, bytes]

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[int, list[tuple[Range, bytes]]]).decode
_log = logging.getLogger("quorate.app")


class Moment(NamedTuple):
    """A mark of this driver."""

    stretch: object
    """Stands for a time in which the process has listened without a break, or is None."""
    news_count: int


def channel_of(identity: str) -> str:
    """Return the start of the names of an app's channels. Only roles that can read its tables know its identity."""
    return f"quorate_{identity[:40]}"


def lane_news(rows: Iterable[Values]) -> Positions:
    """Return the lowest place in each lane. A row that was already waiting counts: its lock hid it from claims."""
    lowest: dict[Range, bytes] = {}
    for values in rows:
        if (place := values[8]) is not None and place < lowest.setdefault(
            lane := (values[0], place[:-TAIL_BYTES]), place
        ):
            lowest[lane] = place
    return lowest


def time_news(times: Iterable[float | None]) -> Positions:
    """Return the earliest of some values of ``wake_at``."""
    earliest = min((one for one in times if one is not None), default=None)
    return {} if earliest is None else {WAKE_RANGE: encode_time(earliest)}


def encode_news(positions: Positions, sender: int = 0) -> str | None:
    """Return the payload of a notification, or None if there is nothing to tell."""
    if not positions:
        return None
    payload = base64.b64encode(_encode((sender, list(positions.items()))))
    return (payload if len(payload) <= PAYLOAD_BYTES_MAX else base64.b64encode(_encode((sender, [])))).decode()


@final
class NewsListener:
    """The news of one channel, and those that this process has caused.

    It stops listening when it has not been in use for ``linger_seconds``.
    """

    def __init__(self, pool: Pool, channel: str, floors: Floors, linger_seconds: float) -> None:
        self.sender: Final = random_bits(63) + 1
        """Marks the notifications of this object, which has heard of them through :meth:`announce`."""
        self._pool = pool
        self._channel = channel
        self._floors = floors
        self._stretch: object = None
        self._news: deque[Positions] = deque(maxlen=NEWS_KEPT)
        self._news_count = 0
        self._waiters: dict[asyncio.Future[None], Callable[[Range], bool]] = {}
        self._user_count = 0
        self._linger_seconds = linger_seconds
        self._linger: asyncio.TimerHandle | None = None
        self._is_unused = asyncio.Event()
        self._pause = POLL_SECONDS[0]
        self._task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Stop waiting for news. The connection listens until the pool closes it."""
        if self._linger is not None:
            self._linger.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def mark(self) -> Moment:
        """Return the present moment. A read that begins later sees all that is not news since then."""
        return Moment(self._stretch, self._news_count)

    def expect_more(self) -> None:
        """Poll more often, because there was work."""
        self._pause = POLL_SECONDS[0]

    def announce(self, positions: Positions) -> None:
        """Note new positions. No positions stand for any."""
        self._news.append(positions)
        self._news_count += 1
        for range, position in positions.items():
            self._floors.lower(range, position)
        for waiter, is_wanted in self._waiters.items():
            if not positions or any(map(is_wanted, positions)):
                _wake(waiter)

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep listening until shortly after this block, in which the caller waits."""
        self._user_count += 1
        self._is_unused.clear()
        if self._linger is not None:
            self._linger.cancel()
        try:
            yield
        finally:
            self._user_count -= 1
            if not self._user_count:
                self._linger = asyncio.get_running_loop().call_later(self._linger_seconds, self._is_unused.set)

    async def wait(self, since: Moment, is_wanted: Callable[[Range], bool]) -> set[Range] | None:
        """Return the wanted ranges that have had news since a moment, as soon as there are any.

        None means that news may have been missed, so the caller has to look.
        """
        if self._task is None or self._task.done():
            self._task = contextvars.Context().run(asyncio.create_task, self._listen())
        if self._stretch is not None and since.stretch is not self._stretch:
            return None
        if (ranges := self._find_news(since, is_wanted)) == set():
            if self._stretch is None:
                seconds, self._pause = self._pause, min(2 * self._pause, POLL_SECONDS[1])
            else:
                seconds = min(max(self._floors.seconds_left(is_wanted), POLL_SECONDS[1]), WAIT_SECONDS)
            loop = asyncio.get_running_loop()
            waiter: asyncio.Future[None] = loop.create_future()
            alarm = loop.call_later(seconds, _wake, waiter)
            self._waiters[waiter] = is_wanted
            try:
                await waiter
            finally:
                alarm.cancel()
                del self._waiters[waiter]
            ranges = self._find_news(since, is_wanted)
        return ranges if ranges and since.stretch is self._stretch is not None else None

    def _find_news(self, since: Moment, is_wanted: Callable[[Range], bool]) -> set[Range] | None:
        count = self._news_count - since.news_count
        news = list(itertools.islice(reversed(self._news), count))
        if len(news) < count or not all(news):
            return None
        return {range for positions in news for range in positions if is_wanted(range)}

    # Listening

    async def _listen(self) -> None:
        try:
            if (connection := await self._subscribe()) is None:
                await asyncio.sleep(POOLER_SECONDS)
                return
        except Exception as error:
            _log.debug("tasks are polled for, because this process cannot listen: %r", error)
            await asyncio.sleep(RETRY_SECONDS)
            return
        connection.driver.add_termination_listener(self._handle_termination)
        self._begin_stretch(object())
        try:
            while not connection.driver.is_closed():
                await self._is_unused.wait()
                if await self._unsubscribe(connection):
                    break
                await asyncio.sleep(BORROW_SECONDS)
        finally:
            self._begin_stretch(None)
            connection.driver.remove_termination_listener(self._handle_termination)

    def _begin_stretch(self, stretch: object) -> None:
        self._stretch = stretch
        for waiter in self._waiters:
            _wake(waiter)

    @starts_no_trace
    async def _subscribe(self) -> PooledConnection | None:
        """Return a connection that listens, or None behind a pooler, which would send notifications elsewhere."""
        connection, is_reusable = await self._pool.acquire(), False
        try:
            if is_direct := connection.is_listening or await connection.is_direct(WAIT_SECONDS):
                await asyncio.wait_for(connection.driver.add_listener(self._channel, self._handle), WAIT_SECONDS)
                connection.is_listening = True
            is_reusable = True
        except asyncpg.PostgresError as error:
            is_reusable = error.severity_en == "ERROR"
            raise
        finally:
            self._pool.release(connection, is_reusable=is_reusable)
        return connection if is_direct else None

    @starts_no_trace
    async def _unsubscribe(self, connection: PooledConnection) -> bool:
        """Stop listening and return True, unless a statement is using the connection."""
        if not self._pool.acquire_if_idle(connection):
            return False
        is_reusable = False
        try:
            with contextlib.suppress(Exception):
                await asyncio.wait_for(connection.driver.remove_listener(self._channel, self._handle), WAIT_SECONDS)
                is_reusable = True
        finally:
            self._pool.release(connection, is_reusable=is_reusable)
        return True

    def _handle_termination(self, driver: Any) -> None:
        if self._task is not None:
            self._task.cancel()

    def _handle(self, driver: Any, process: int, channel: str, payload: str) -> None:
        try:
            sender, positions = _decode(base64.b64decode(payload))
        except ValueError:  # another program has sent it
            return
        if sender != self.sender:
            self.announce(dict(positions))


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
