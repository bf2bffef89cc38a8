"""Watches: iterators over changes that can be closed and resumed, and that report lost history.

Each look at the history is a query of its own (`Backend.events`), so a watch survives elections, lost connections and
changes of nodes. A node also indexes the changes of the keys that it was asked for, so that changes of other keys do
not end a watch between two queries (`node/native/requests/watched_ranges.pxi`).
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Final, NoReturn, final

from quorate.api.core import Core
from quorate.client.flow import Flow, Pause
from quorate.client.keys import Key, key_of, prefix_end
from quorate.client.rollback import HistoryMark
from quorate.errors import Compacted, Indeterminate, InvalidArgument, NoQuorum, NotLeader, Overloaded
from quorate.recipes.context import NOT_PICKLED, TaskRunner, TaskWatchRunner
from quorate.recipes.endless import watch_limit, within
from quorate.store.views import EventKind, WatchEvent

__all__ = ["AsyncWatch", "Event", "WatchedHistory"]

POLL_SECONDS: Final = 30.0
"""How long one query for further changes stays open."""
RETRY_SECONDS: Final = 0.05
"""Pause when no node can answer."""
NO_ANSWER: Final = (NotLeader, NoQuorum, Overloaded, Indeterminate)


@dataclass(frozen=True)
class Event:
    """A change of one key.

    ``kind`` is PUT, DELETE, or EXPIRE for a key whose session or ttl has ended. ``value`` is the new value, or the
    last one of a deleted key. ``last_of_revision`` is true if no other event of this watch has this revision.
    """

    kind: EventKind
    key: bytes
    value: bytes
    revision: int
    version: int
    session: int
    last_of_revision: bool


class WatchedHistory:
    """The position of a watch in the history of its keys."""

    def __init__(self, core: Core, key: Key, prefix: bool, revision: int | None) -> None:
        if not isinstance(prefix, bool):
            raise InvalidArgument(f'invalid prefix {prefix!r}: expected True or False: watch("config/", prefix=True)')
        if revision is not None and (
            isinstance(revision, bool) or not isinstance(revision, int) or not 0 <= revision < 1 << 64
        ):
            raise InvalidArgument(f"invalid revision {revision!r}: expected that of the last known change, or None")
        name = core.prefix if prefix and not key else key_of(key, core.prefix)
        self.events: deque[WatchEvent] = deque()  # fetched, and not returned yet; names include the namespace
        self.returned = revision or 0  # all changes up to this revision have been returned
        self._fetched = revision  # all changes up to this revision have been fetched
        self._interest: object = None  # while it exists, the client of another service keeps the changes
        self._backend = core.backend
        self._mark = HistoryMark(core.backend)
        self._prefix_length = len(core.prefix)
        self._start = name
        self._end = prefix_end(name) if prefix else name + b"\x00"
        self._shown = f"{key!r}{', prefix=True' if prefix else ''}"

    @property
    def keys(self) -> tuple[bytes, bytes]:
        """The first watched key, and the end of the range."""
        return self._start, self._end

    def begin(self, timeout: float) -> Flow[None]:
        """Watch from now on, unless a revision was given, and let the node index the changes of these keys."""
        if self._fetched is None:
            self._fetched = self.returned = yield from self._backend.barrier(timeout)
            self._mark = HistoryMark(self._backend)
            if self._backend.capabilities.watch == "latest":
                # The service keeps no history, so the client has to listen from now on.
                self._keep_changes(0)
                page = yield from self._backend.events(self._start, self._end, self._fetched, False, 0.0)
                if page.compacted:
                    self._fetched = self.returned = page.first_available
        if self._backend.capabilities.service == "quorate":
            with contextlib.suppress(*NO_ANSWER):  # the first fetch asks again
                page = yield from self._backend.events(self._start, self._end, self._fetched, False, 0.0)
                if page.events:
                    self._fetched = page.complete
                    self.events.extend(page.events)
        self._keep_changes(self._fetched)

    def _keep_changes(self, after: int) -> None:
        if (keep_changes := getattr(self._backend, "keep_changes", None)) is not None:
            self._interest = keep_changes(self._start, self._end, after)

    def close(self) -> None:
        """Let the client drop the changes of these keys."""
        self._interest = None

    def fetch(self, timeout: float) -> Flow[None]:
        """Wait up to ``timeout`` seconds for changes."""
        deadline = time.monotonic() + timeout
        while not self.events:
            assert self._fetched is not None, "a watch begins before it fetches"
            left = min(deadline - time.monotonic(), POLL_SECONDS)
            if left < 0:
                return
            self._check_history()
            try:
                page = yield from self._backend.events(self._start, self._end, self._fetched, False, left)
            except NO_ANSWER:
                # No node can answer now. Nothing is missed, because the next query begins at the same revision.
                yield Pause(max(min(RETRY_SECONDS, left), 0.0))
                continue
            if page.compacted:
                raise Compacted(
                    f"the changes after revision {self._fetched} are no longer kept; read the keys again, and watch "
                    "from the revision of that read",
                    first_available=page.first_available,
                )
            self._check_history()
            self._fetched = page.complete
            self.events.extend(page.events)
            if not self.events:
                self.returned = self._fetched

    def _check_history(self) -> None:
        if self._mark.is_lost:
            raise Compacted(
                f"the cluster went back in time after this watch had reached revision {self._fetched}; read the keys "
                "again, and watch from the revision of that read"
            )

    def take(self) -> Event:
        """Return the next event that was fetched."""
        change, event = self.events.popleft(), Event.__new__(Event)
        event.__dict__.update(  # __init__ of a frozen dataclass takes twice as long
            kind=change.kind, key=change.name[self._prefix_length :], value=change.value, revision=change.revision,
            version=change.version, session=change.session, last_of_revision=change.last_of_revision,
        )  # fmt: skip
        if not self.events:
            assert self._fetched is not None, "a watch with events has begun"
            self.returned = self._fetched
        elif event.last_of_revision:
            self.returned = event.revision
        return event

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        return f"{self._shown}, after revision {self.returned}, {len(self.events)} events fetched"


@final
class AsyncWatch:
    """An iterator over the changes of a key, or of all keys with a prefix. It yields each change once and in order.

    To continue later, in this process or another, call ``client.watch(key, revision=watch.revision)``. That raises
    Compacted if the cluster no longer has these changes: read the keys again, and watch from the ``revision`` of that
    read.

    Only one task at a time may iterate. :meth:`close` from any task ends the iteration. Made by
    :meth:`Client.watch`.

    asyncio: It starts in the background when it is made. ``async with`` and the first :meth:`next` wait for that, up
    to the timeout of the watch. If the start fails, they raise, and you need a new watch. This client's writes of its
    keys wait too, with its later writes behind them. Other changes can come first: those of ``submit``, of other
    clients, and of a session that ends. Enter the watch before you cause those, and before you read its
    ``revision``.
    """

    def __init__(
        self, core: Core, runner: TaskRunner, key: Key, prefix: bool, revision: int | None, timeout: float | None
    ) -> None:
        self._history = WatchedHistory(core, key, prefix, revision)
        self._runner = TaskWatchRunner(runner, self._history.begin(core.seconds(timeout)))
        self._runner.while_starting(partial(core.starts.add, *self._history.keys))

    @property
    def revision(self) -> int:
        """The revision up to which all changes have been returned."""
        return self._history.returned

    async def next(self, timeout: float = math.inf) -> Event | None:
        """Return the next change, or None if there is none within ``timeout`` seconds or the watch is closed.

        The cluster has to answer within that time, so it gets at least 10 ms.
        """
        limit = watch_limit(timeout)
        await self._runner.begun()
        if not self._history.events:
            await self._runner.run(within(limit, self._history.fetch))
        return self._history.take() if self._history.events and not self._runner.closed else None

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Event:
        while not self._runner.closed:
            if self._history.events:
                return self._history.take()
            event = await self.next(POLL_SECONDS)
            if event is not None:
                return event
        raise StopAsyncIteration

    async def close(self) -> None:
        """End the watch. An iteration ends. A second call does nothing."""
        self._runner.close()
        self._history.close()

    async def __aenter__(self) -> AsyncWatch:
        await self._runner.begun()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Watch {self._history}{', closed' if self._runner.closed else ''}>"
