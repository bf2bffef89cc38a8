"""Reserves the keys and permits of a lost Consul session for one more lease period.

Consul ends a session at once when its agent leaves or is deregistered, but the client relies on it until its deadline.
The remedy is Consul's *lock delay*: for that time after the end of a session, no other session can own its keys. The
servers measure it, so it also works for a successor that starts later or tries only once.

**Keys.** A private session has a lock delay. The delay would also follow a clean end, so the session first deletes its
keys. Shared sessions have none, because a reserved claim at the front of a queue would hold up all consumers.

**Permits.** A successor has an entry with another key, so the delay does not stop it. Instead, each entry has a marker
that outlives the session (see `entries.py`), and a *companion* session with a lock delay owns a *guard key*.
A successor deletes the marker in a transaction that also takes the guard key. That succeeds only one lease after the
companion's end, and the holder's deadline is never later than the companion's.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Sequence
from typing import Any, Final, final

from quorate.backends.consul.leases import Lease, SessionRenewer, create_session
from quorate.backends.consul.names import name_of
from quorate.backends.consul.reader import KeyReader
from quorate.backends.consul.wire import OPERATIONS_MAX, Agents
from quorate.backends.entries import MARKER
from quorate.backends.layout import Layout
from quorate.backends.service import KeyRow, Write
from quorate.client.flow import Flow

__all__ = ["Guard", "lock_delay"]

DELAY_SECONDS_MAX: Final = 60.0
"""The longest lock delay of Consul."""


def lock_delay(ttl: float) -> float:
    """Return the lock delay for a time to live."""
    return min(ttl, DELAY_SECONDS_MAX)


def _operation(verb: str, key: bytes, value: bytes = b"", **more: Any) -> dict[str, Any]:
    return {"Verb": verb, "Key": name_of(key), "Value": base64.b64encode(value).decode(), **more}


@final
class Guard:
    """Keeps the keys and permits of one session reserved for a while if that session is lost."""

    def __init__(
        self, lease: Lease, renewer: SessionRenewer, agents: Agents, reader: KeyReader, layout: Layout
    ) -> None:
        self._lease = lease
        self._renewer = renewer
        self._agents = agents
        self._reader = reader
        self._layout = layout
        self._companion: Lease | None = None  # a second session that owns the guard key; opened for the first permit
        self._has_key = False  # whether the companion owns the guard key
        self._reserved: dict[bytes, None] = {}  # keys that the session may own, and that its end would reserve
        lease.release = self._release_keys
        lease.ended.then(lambda _: self._close_companion())

    @property
    def deadline(self) -> float:
        """The deadline of the companion."""
        companion = self._companion
        return companion.deadline if companion and companion.opened.done and not companion.opened.error else math.inf

    def _is_new_entry(self, write: Write) -> bool:
        return write.owned and write.key.startswith(self._layout.permits) and not (write.before and write.before.exists)

    def prepare(self, writes: Sequence[Write]) -> Flow[list[tuple[bytes, dict[str, Any]]]]:
        """Return the operations, with their keys, that a transaction needs in addition to its writes."""
        lease = self._lease
        operations = []
        for write in writes:
            marker = write.key + MARKER
            if self._is_new_entry(write):
                if not self._has_key:
                    key = self._layout.guard(lease.id)
                    operations.append((key, _operation("lock", key, Session=(yield from self._companion_name()))))
                operations.append((marker, _operation("set", marker, b"%d" % (lease.ttl * 1000))))
                self._reserved[write.key] = None
            elif write.value is None and write.key.startswith(self._layout.permits):
                if 2 * len(writes) <= OPERATIONS_MAX:  # after a large forced release, the successors delete them
                    operations.append((marker, _operation("delete", marker)))
            elif write.owned and not write.unique and lease.lock_delay:
                self._reserved[write.key] = None
        return operations

    def committed(self, writes: Sequence[Write]) -> None:
        """Record a transaction that has succeeded."""
        for write in writes:
            if not write.owned:
                self._reserved.pop(write.key, None)
            elif self._is_new_entry(write):
                self._has_key = True

    def forget_keys(self, keys: Sequence[bytes]) -> None:
        """Record that other sessions have taken keys over. Any thread may call this."""
        for key in keys:
            self._reserved.pop(key, None)

    def _companion_name(self) -> Flow[str]:
        lease = self._lease
        if self._companion is None or self._companion.opened.error:
            label = f"guard of {lease.label}"
            self._companion = self._renewer.grant(
                lease.ttl, label, self._handle_event, lock_delay=lock_delay(lease.ttl)
            )
        if lease.is_over:
            self._close_companion()
        yield self._companion.opened
        return self._companion.name

    def _handle_event(self, event: str) -> None:
        if event == "lost":
            self._lease.lose()

    def _transact(self, operations: Sequence[dict[str, Any]]) -> Flow[list[str]]:
        """Send a transaction, and return the names for which it was refused."""
        answer = yield self._agents.ask("PUT", "/v1/txn", [{"KV": operation} for operation in operations])
        return [operations[error["OpIndex"]]["Key"] for error in answer.body["Errors"] or ()]

    # The end of this session

    def _close_companion(self) -> None:
        if self._companion is not None:
            self._companion.close()

    def _release_keys(self) -> Flow[None]:
        """Delete the keys and markers that the session still has, the newest first, so that no successor waits."""
        while keys := list(self._reserved)[-(OPERATIONS_MAX // 3) :]:
            operations = []
            for key in keys:
                operations += [_operation("check-session", key, Session=self._lease.name), _operation("delete", key)]
                if key.startswith(self._layout.permits):
                    operations.append(_operation("delete", key + MARKER))
            refused = yield from self._transact(operations)
            for key in [key for key in keys if name_of(key) in refused] or keys:
                self._reserved.pop(key, None)

    # The end of other sessions

    def remove_marker(self, marker: KeyRow, owner: int, was_held: bool) -> Flow[bool]:
        """See :class:`~quorate.backends.service.MarkingSession`."""
        delete = _operation("delete", marker.key)
        key = self._layout.guard(owner)
        sentinel, guard = (yield from self._reader.get([self._layout.sentinel(owner), key], fresh=True)).rows
        # If the owner's session is alive, an operator has released the permit by force.
        if not was_held or sentinel.exists:
            return not (yield from self._transact([delete]))
        if guard.exists:
            # Consul checks the delay before it orders a write. An attempt would succeed if the companion ended in
            # between.
            return False
        take_guard = [_operation("lock", key, Session=self._lease.name), _operation("delete", key)]
        rest = int(marker.value.partition(b" ")[0]) / 1000 - DELAY_SECONDS_MAX
        if rest <= 0:
            return not (yield from self._transact([*take_guard, delete]))
        if not marker.session and not (yield from self._transact(take_guard)):
            # The lease is longer than the delay. Give the marker to a session that is never renewed, so that it is
            # deleted after the remaining time.
            timer = yield create_session(self._agents, "timer of a lost permit", max(rest, DELAY_SECONDS_MAX), 0.0)
            unchanged = _operation("check-index", marker.key, Index=marker.mod_revision)
            yield from self._transact(
                [unchanged, _operation("lock", marker.key, marker.value, Session=timer.body["ID"])]
            )
        return False
