"""Follows the keys with a prefix: reads them once, then long-polls for changes, through elections and outages.

A follower reports whole revisions, so the writes of one transaction arrive together. It does not interpret values.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol, TypeAlias, final

from quorate.client.flow import Flow, Pause
from quorate.client.keys import range_of
from quorate.client.rollback import HistoryMark
from quorate.engine.shutdown import is_over
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, QuorateError, Rejected
from quorate.mapping.spawner import Spawner
from quorate.recipes.context import RecipeContext
from quorate.store.views import EventKind

__all__ = ["Changes", "KeyChange", "PrefixFollower", "Subscriber", "read_prefix"]

LONG_POLL_SECONDS: Final = 30.0
"""Long-poll timeout."""
DEBOUNCE_SECONDS: Final = 0.05
"""Minimum time between two reports, so that a thousand writes do not cause a thousand reports."""
RECONNECT_SECONDS: Final = 0.05
"""Pause before the next long poll while no node can answer."""
RETRY_SECONDS: Final = 0.5
"""Pause after any other error."""

_log = logging.getLogger("quorate.services")


class KeyChange(NamedTuple):
    """The new value of a key, or None if it was deleted, and the revision of the change."""

    value: bytes | None
    revision: int


Changes: TypeAlias = Mapping[bytes, KeyChange]
"""Changes by key, without the prefix."""


class Subscriber(Protocol):
    """The object that a follower keeps up to date."""

    def apply(self, changes: Changes, revision: int) -> None:
        """Apply changes. The first call gets all keys, and its exception is raised by :meth:`PrefixFollower.start`."""

    def is_needed(self) -> bool:
        """Return whether to keep following. Called periodically."""

    def on_fork(self) -> None:
        """Called when the follower resumes in a forked child."""

    def on_close(self) -> None:
        """Called when the follower or its client is closed."""


def read_prefix(
    context: RecipeContext, prefix: bytes, timeout: float | None
) -> Flow[tuple[dict[bytes, KeyChange], int]]:
    """Return all keys with a prefix, and the revision at which the read began."""
    start, end = range_of("", "", prefix, context.prefix)
    prefix_length = len(start)
    rows: dict[bytes, KeyChange] = {}
    revision = 0
    while True:
        page = yield from context.backend.range(start, end, 0, False, context.seconds(timeout))
        rows.update((row.key[prefix_length:], KeyChange(row.value, row.mod_revision)) for row in page.rows)
        revision = revision or page.revision
        if not page.more:
            return rows, revision
        start = page.rows[-1].key + b"\0"


@final
class PrefixFollower:
    """Keeps a subscriber up to date."""

    def __init__(self, context: RecipeContext, prefix: bytes, spawner: Spawner, subscriber: Subscriber) -> None:
        self.closed = False
        self._context = context
        self._prefix = prefix
        self._spawner = spawner
        self._subscriber = subscriber
        self._process = os.getpid()
        self._revision = 0
        self._mark = HistoryMark(context.backend)
        self._known: dict[bytes, int] = {}  # the revision of each key that the subscriber has
        self._stop_job: Callable[[], None] | None = None

    def start(self, timeout: float | None) -> Flow[None]:
        """Read the keys, then follow them in the background."""
        yield from self._read(timeout)
        self._stop_job = self._spawner.start(self._follow, f"quorate follows {self._prefix!r}", after_fork=True)

    def close(self) -> None:
        """Stop following. Any thread may call this, and it does not wait."""
        if self.closed:
            return
        self.abandon()
        self._subscriber.on_close()

    def abandon(self) -> None:
        """Stop without telling the subscriber. Takes no lock, because the garbage collector calls it."""
        self.closed = True
        if self._stop_job is not None:
            self._stop_job()

    def _read(self, timeout: float | None = None) -> Flow[None]:
        mark = HistoryMark(self._context.backend)
        rows, revision = yield from read_prefix(self._context, self._prefix, timeout)
        if self.closed:  # an answer can overtake the end of the job
            return
        changes = {key: KeyChange(None, revision) for key in self._known if key not in rows}
        known = {} if self._mark.is_lost else self._known  # after a rollback, equal revisions may have other values
        changes.update((key, row) for key, row in rows.items() if known.get(key) != row.revision)
        self._report(changes, revision)
        self._mark = mark

    def _report(self, changes: Changes, revision: int) -> None:
        self._subscriber.apply(changes, revision)
        for key, change in changes.items():
            if change.value is None:
                self._known.pop(key, None)
            else:
                self._known[key] = change.revision
        self._revision = revision

    def _follow(self) -> Flow[None]:
        if self._process != os.getpid():
            self._process = os.getpid()
            self._subscriber.on_fork()
        is_current, failures = True, 0
        while not self.closed:
            try:
                if not is_current:
                    yield from self._read()
                    failures = 0
                yield from self._poll()
            except Rejected:
                self.close()  # the client is closed
            except QuorateError as error:
                if is_over():
                    return
                failures += 1
                if failures == 2:  # the first error may only mean that the client is being closed
                    _log.warning("cannot follow the keys %r; trying again: %s", self._prefix, error)
                if failures > 1:
                    yield Pause(RETRY_SECONDS)
            is_current = False

    def _poll(self) -> Flow[None]:
        """Report changes until the follower is closed, or the cluster no longer has the history that it needs."""
        start, end = range_of("", "", self._prefix, self._context.prefix)
        after = self._revision
        changes: dict[bytes, KeyChange] = {}
        report_at = 0.0
        idle_check_at = time.monotonic() + LONG_POLL_SECONDS
        while not self.closed and not self._mark.is_lost:
            now = time.monotonic()
            if changes and now >= report_at:
                self._report(changes, after)
                changes = {}
                report_at = now + DEBOUNCE_SECONDS
            if now >= idle_check_at:
                if not self._subscriber.is_needed():
                    self.close()
                    return
                idle_check_at = now + LONG_POLL_SECONDS
            timeout = report_at - now if changes else LONG_POLL_SECONDS
            try:
                page = yield from self._context.backend.events(start, end, after, False, timeout)
            except NotLeader, NoQuorum, Overloaded, Indeterminate:
                # Nothing is missed, because the next poll begins at the same revision.
                yield Pause(min(RECONNECT_SECONDS, timeout))
                continue
            if page.compacted:
                return
            after = page.complete
            for event in page.events:
                key = event.name[len(start) :]
                # After a read of several pages, the history repeats changes that the later pages already had.
                if event.revision > self._known.get(key, 0):
                    changes[key] = KeyChange(event.value if event.kind is EventKind.PUT else None, event.revision)
