"""Follows the keys with a prefix: reads them once, then long-polls for changes, through elections and outages.

A follower reports whole revisions, so the writes of one transaction arrive together. It does not interpret values.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol, TypeAlias, final

from quorate.client.confirmations import range_barrier
from quorate.client.flow import Flow, Pause
from quorate.client.keys import range_of
from quorate.client.rollback import HistoryMark
from quorate.engine.shutdown import is_over
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, QuorateError, Rejected, RequestTimeout
from quorate.mapping.spawner import Spawner
from quorate.mapping.wakeup import Wakeup
from quorate.recipes.context import RecipeContext
from quorate.store.views import EventKind

__all__ = ["Changes", "KeyChange", "PrefixFollower", "Subscriber", "read_prefix"]

CONFIRM_SECONDS: Final = 5.0
"""How often a leader is asked to confirm the copy. It is also the timeout of a long poll."""
CATCH_UP_SECONDS: Final = 0.05
"""The timeout of a poll for a revision that the leader has."""
IDLE_SECONDS: Final = 30.0
"""How often the subscriber is asked whether it is still needed."""
SLOW_REPORT_SECONDS: Final = 0.001
DEBOUNCE_SECONDS: Final = 0.05
"""The time between two reports if they are slow, so that a burst of writes does not keep the process busy."""
FIRST_CHECK_SECONDS: Final = 0.005
"""How long a wait for a revision expects an event, before it asks whether that revision has changed other keys."""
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
        self.confirmed_at = -math.inf  # the subscriber has all changes before this time of time.monotonic()
        self._barrier = (0, -math.inf)  # the revision of the last barrier, and the time before its request
        self._waits: set[Wakeup] = set()  # for a higher revision
        self._context = context
        self._prefix = prefix
        self._span = range_of("", "", prefix, context.prefix)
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
        self._advance(self._revision)

    def wait_for(self, revision: int, timeout: float) -> Flow[None]:
        """Wait until the subscriber has all changes up to a revision."""
        deadline, pause = time.monotonic() + timeout, FIRST_CHECK_SECONDS
        self._waits.add(wakeup := Wakeup())
        try:
            while self._revision < revision:
                if self.closed:
                    raise Rejected(f"the settings are closed, and will not reach revision {revision}")
                if (left := deadline - time.monotonic()) <= 0:
                    raise RequestTimeout(
                        f"the settings have not reached revision {revision} within {timeout:g} s; check that the "
                        "cluster has a leader, and that it has returned this revision"
                    )
                before = self._revision
                yield from wakeup.wait(min(pause, left))
                if self._revision == before and not self.closed:
                    with contextlib.suppress(NotLeader, NoQuorum, Overloaded, Indeterminate):
                        if (yield from self._is_unchanged_until(revision, max(deadline - time.monotonic(), 0.0))):
                            return
                    pause = min(2 * pause, RETRY_SECONDS)
        finally:
            self._waits.discard(wakeup)

    def _is_unchanged_until(self, revision: int, timeout: float) -> Flow[bool]:
        backend, after, count = self._context.backend, self._revision, len(self._known)
        if backend.capabilities.service == "quorate":
            page = yield from backend.events(*self._span, after, False, min(timeout, CATCH_UP_SECONDS / 10))
            return not page.compacted and page.complete >= revision and all(e.revision > revision for e in page.events)
        if (yield from backend.barrier(timeout)) < revision:
            return False
        return (yield from range_barrier(backend, *self._span, after, count, timeout)) <= after

    def abandon(self) -> None:
        """Stop without telling the subscriber. Takes no lock, because the garbage collector calls it."""
        self.closed = True
        if self._stop_job is not None:
            self._stop_job()

    def _read(self, timeout: float | None = None) -> Flow[None]:
        mark, began = HistoryMark(self._context.backend), time.monotonic()
        rows, revision = yield from read_prefix(self._context, self._prefix, timeout)
        if self.closed:  # an answer can overtake the end of the job
            return
        changes = {key: KeyChange(None, revision) for key in self._known if key not in rows}
        known = {} if self._mark.is_lost else self._known  # after a rollback, equal revisions may have other values
        changes.update((key, row) for key, row in rows.items() if known.get(key) != row.revision)
        self._barrier = (revision, began)
        self._report(changes, revision)
        self._mark = mark

    def _report(self, changes: Changes, revision: int) -> None:
        self._subscriber.apply(changes, revision)
        for key, change in changes.items():
            if change.value is None:
                self._known.pop(key, None)
            else:
                self._known[key] = change.revision
        self._advance(revision)

    def _advance(self, revision: int) -> None:
        """Note that the subscriber has all changes up to a revision."""
        self._revision = revision
        if revision >= self._barrier[0]:
            self.confirmed_at = self._barrier[1]
        for wakeup in list(self._waits):
            wakeup.set()

    def _confirm(self) -> Flow[None]:
        """Ask the leader which revision is current. The answer of a node that is cut off confirms nothing."""
        began, backend, count = time.monotonic(), self._context.backend, len(self._known)
        revision = yield from range_barrier(backend, *self._span, self._revision, count, CONFIRM_SECONDS / 5)
        self._barrier = (revision, began)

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
        start, end = self._span
        after = self._revision
        changes: dict[bytes, KeyChange] = {}
        report_at = catch_up_until = 0.0
        confirm_at = time.monotonic() + CONFIRM_SECONDS
        idle_check_at = time.monotonic() + IDLE_SECONDS
        while not self.closed and not self._mark.is_lost:
            now = time.monotonic()
            if not changes:
                self._advance(after)
            elif now >= report_at:
                self._report(changes, after)
                changes = {}
                report_at = now + DEBOUNCE_SECONDS if time.monotonic() - now > SLOW_REPORT_SECONDS else 0.0
            if now >= idle_check_at:
                if not self._subscriber.is_needed():
                    self.close()
                    return
                idle_check_at = now + IDLE_SECONDS
            timeout = max(report_at - now if changes else confirm_at - now, 0.0)
            if after < self._barrier[0] and now < catch_up_until:
                timeout = min(timeout, CATCH_UP_SECONDS)
            try:
                if now >= confirm_at and not changes:
                    confirm_at, catch_up_until = now + CONFIRM_SECONDS, now + CONFIRM_SECONDS / 5
                    yield from self._confirm()
                    continue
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
