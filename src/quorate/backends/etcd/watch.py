"""Watches of etcd. All watches of a client share one stream."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from typing import Any, Final, final

from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.etcd.lease_ids import session_of
from quorate.backends.etcd.moves import is_move
from quorate.backends.etcd.ranges import read_pages
from quorate.backends.etcd.wire import DELETED, PROXY_ADVICE, MemberConnection, message, range_request, row_of
from quorate.backends.reply import Reply, carry, no_pause
from quorate.backends.service import Feed, Found, KeyRow
from quorate.client.flow import Flow
from quorate.engine.slot import Slot
from quorate.errors import AccessDenied, Indeterminate, NoQuorum, QuorateError, Rejected

__all__ = ["EtcdWatch", "WatchSet", "WatchStream"]

CREATE_SECONDS: Final = 5.0
"""The time to wait for the confirmation of a watch before the client connects again."""
PROGRESS_SECONDS: Final = (5.0, 600.0)
"""The shortest and the longest time between two requests for progress. It grows while etcd leaves them unanswered.

By itself, etcd reports progress every ten minutes. A quiet watch could then not resume after a compaction.
"""
ALL_WATCHES: Final = -1
"""The id in the answer to such a request."""


@final
class EtcdWatch:
    """Reads a range once, and then receives every change, even after the client has connected again."""

    def __init__(
        self, channel: MemberChannel, watches: WatchSet, start: bytes, end: bytes, after: int, feed: Feed
    ) -> None:
        self.alive: Final = Slot(True)  # emptied by the one call that ends the watch
        self.was_ignored = False  # whether a healthy server has failed to confirm the latest watch request
        self._channel = channel
        self._watches = watches
        self._start = start
        self._end = end
        self._after = after  # the last revision that the feed has; at first, the revision to read the range at
        self._feed = feed
        self._has_snapshot = False  # whether the feed has received the whole range
        self._may_read_range = Slot(True)  # empty while a read of the whole range is under way

    def begin(self) -> None:
        """Start or continue the watch on the current connection. This is called again after each reconnect."""
        if not self.alive:
            return
        if self._has_snapshot:
            if (stream := self._watches.stream) is not None:
                stream.add(self)
        elif self._may_read_range.take():
            request = range_request(self._start, self._end, revision=self._after)
            carry(read_pages(request, self._read_page), no_pause).then(self._handle_snapshot)

    def _read_page(self, request: Any) -> Flow[tuple[Any, int]]:
        answer = yield self._channel.ask("KV/Range", request)
        return answer, answer.header.revision

    def request(self) -> Any:
        """Return the request for all further changes. Progress reports keep an idle watch ahead of compactions."""
        return message["WatchCreateRequest"](
            key=self._start or b"\0",
            range_end=self._end or b"\0",
            start_revision=self._after + 1,
            progress_notify=True,
            prev_kv=True,
        )

    def _handle_snapshot(self, answered: Reply[Found]) -> None:
        error = answered.error
        self._has_snapshot = error is None
        if self.alive and error is None:
            rows, self._after, _ = answered.wait()
            self._feed.reset(rows, self._after, self._after)
        elif isinstance(error, Rejected) and self._after:
            self._after = 0  # etcd has deleted the history since then
        elif isinstance(error, QuorateError) and not isinstance(error, (NoQuorum, Indeterminate)):
            self.end(error)
        self._may_read_range.put(True)
        if self._channel.is_connected:
            self.begin()

    def handle_events(self, response: Any) -> None:
        """Pass changes or a progress report to the feed. The move of a key to another lease is not a change."""
        if not self.alive:
            return
        if not response.events and response.header.revision > self._after:
            self._after = response.header.revision
            self._feed.changed([], self._after)
        for revision, events in itertools.groupby(response.events, lambda event: event.kv.mod_revision):
            rows = []
            for event in events:
                before = event.prev_kv
                if event.type == DELETED:
                    rows.append(KeyRow(event.kv.key, before.value, 0, revision, 0, session_of(before.lease)))
                elif not is_move(before, event.kv):
                    rows.append(row_of(event.kv))
            self._after = revision
            self._feed.changed(rows, revision)

    def check_history(self, probe: Reply[Any]) -> None:
        """End the watch if a linearizable read, which was just sent, shows that etcd went back to an earlier state."""
        known = self._after if self._has_snapshot else 0
        probe.then(lambda _: self.end() if probe.error is None and probe.wait().header.revision < known else None)

    def handle_cancellation(self, response: Any) -> None:
        """Handle the end of the watch in the server."""
        if response.compact_revision:
            self._has_snapshot, self._after = False, 0  # a second reset tells the feed that changes are missing
            self.begin()
        elif "permission denied" in response.cancel_reason:
            self.end(AccessDenied("etcd refuses the watch: permission denied; check the user's roles"))
        else:
            self.end()

    def stop(self) -> None:
        """End the watch on request of its caller."""
        if self.alive.take():
            self._watches.discard(self)
            if (stream := self._watches.stream) is not None:
                stream.remove(self)

    def end(self, refusal: QuorateError | None = None) -> None:
        """End the watch after an error, and report it to the feed."""
        if self.alive:
            self.stop()
            self._feed.ended(refusal)


@final
class WatchSet:
    """The watches of a client, each with an owner; a watch ends when its owner does."""

    def __init__(self) -> None:
        self.stream: WatchStream | None = None  # of the current connection
        self._owners: dict[EtcdWatch, object] = {}

    def add(self, watch: EtcdWatch, owner: object) -> None:
        self._owners[watch] = owner

    def discard(self, watch: EtcdWatch) -> None:
        self._owners.pop(watch, None)

    def end_all(self, owner: object) -> None:
        """End the watches of an owner."""
        for watch, candidate in dict(self._owners).items():
            if candidate is owner:
                watch.end()

    def resume(self, probe: Callable[[], Reply[Any]]) -> None:
        """Continue all watches on a new connection. ``probe`` sends a linearizable read."""
        watches = list(self._owners)
        if not watches:
            return
        probed = probe()
        for watch in watches:
            watch.check_history(probed)
            watch.begin()


@final
class WatchStream:
    """Matches responses to watches. Only the thread of the connection changes its fields.

    `etcd grpc-proxy` ignores the ids that a client proposes, and may confirm concurrent requests in any order. So
    watches are created one at a time, and each gets the id of the next confirmation.
    """

    def __init__(self, connection: MemberConnection) -> None:
        self._connection = connection
        self._watches: dict[int, EtcdWatch] = {}
        self._ids: dict[EtcdWatch, int] = {}
        self._unconfirmed: dict[EtcdWatch, None] = {}  # only the first has been requested
        self._requested: float | None = None  # when the first was requested
        self._progress_seconds = PROGRESS_SECONDS[0]
        self._progress_asked_at = time.monotonic()
        self._is_progress_due = False
        self._confirmed_at: dict[EtcdWatch, int] = {}  # the revision of etcd when it confirmed each watch
        self._send = connection.stream("Watch/Watch", self._handle_response)

    def add(self, watch: EtcdWatch) -> None:
        """Create a watch, unless this stream has it already."""
        self._connection.soon(lambda: self._add(watch))

    def remove(self, watch: EtcdWatch) -> None:
        """Cancel a watch that has ended."""
        self._connection.soon(lambda: self._cancel(watch))

    def check(self, now: float, probe: Callable[[MemberConnection], Reply[Any]]) -> None:
        """Give up the connection if a missing confirmation holds up all new watches. ``probe`` sends a read."""
        requested = self._requested
        if requested is not None and now - requested > CREATE_SECONDS:
            probe(self._connection).then(lambda _: self._give_up(requested))
        if now > self._progress_asked_at + self._progress_seconds:
            self._connection.soon(self._request_progress)

    def _request_progress(self) -> None:
        self._progress_asked_at = time.monotonic()
        if not self._ids or self._connection.why or not self._connection.reports_progress:
            return
        if self._is_progress_due:  # nothing was written, a watch is catching up, or a proxy is in between
            self._progress_seconds = min(2 * self._progress_seconds, PROGRESS_SECONDS[1])
        self._is_progress_due = True
        self._send(message["WatchRequest"](progress_request={}))

    def _handle_progress(self, response: Any) -> None:
        self._is_progress_due, self._progress_seconds = False, PROGRESS_SECONDS[0]
        for watch, confirmed_at in list(self._confirmed_at.items()):
            if response.header.revision > confirmed_at:  # otherwise the answer may be older than the watch
                watch.handle_events(response)

    def _give_up(self, requested: float) -> None:
        connection = self._connection
        if connection.why or self._requested != requested:
            return
        # The server answers reads. A new login may help once, if the token of the stream has expired.
        watch = next(iter(self._unconfirmed))
        if watch.was_ignored and connection.has_user:
            watch.end(AccessDenied(f"etcd at {connection.address} answers reads, but ignores a watch. {PROXY_ADVICE}"))
        watch.was_ignored = True
        connection.fail(f"etcd at {connection.address} does not confirm a watch")

    def _add(self, watch: EtcdWatch) -> None:
        if watch not in self._ids and not self._connection.why:
            self._unconfirmed[watch] = None
            self._request_next()

    def _request_next(self) -> None:
        if self._unconfirmed and self._requested is None:
            self._requested = time.monotonic()
            self._send(message["WatchRequest"](create_request=next(iter(self._unconfirmed)).request()))

    def _cancel(self, watch: EtcdWatch) -> None:
        number = self._ids.pop(watch, None)
        if number is not None:
            del self._watches[number], self._confirmed_at[watch]
            request = message["WatchRequest"]()
            request.cancel_request.watch_id = number
            self._send(request)

    def _handle_response(self, response: Any) -> None:
        if response.watch_id == ALL_WATCHES and not (response.created or response.canceled):
            self._handle_progress(response)
            return
        watch = self._watches.get(response.watch_id)
        if response.created and self._unconfirmed and (watch is None or response.canceled):
            watch = next(iter(self._unconfirmed))
            del self._unconfirmed[watch]
            watch.was_ignored = False
            if not response.canceled:
                self._watches[response.watch_id], self._ids[watch] = watch, response.watch_id
                self._confirmed_at[watch] = response.header.revision
            self._requested = None
            self._request_next()
        if watch is None:
            return
        if "auth token" in response.cancel_reason or "auth store" in response.cancel_reason:
            self._connection.fail("the token for etcd has expired; the client logs in again")
        elif response.canceled or response.compact_revision or not watch.alive:
            self._cancel(watch)  # a proxy keeps a compacted watch until then
            watch.handle_cancellation(response)
        elif not response.created:
            watch.handle_events(response)
