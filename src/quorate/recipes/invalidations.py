"""How a process commits the invalidations of a cache, and waits for the members to confirm them.

Both happen in the background. So concurrent calls share a commit, and a canceled call still takes effect: the caller's
database has changed either way. For the same reason, a commit that fails is repeated, even after its caller has got the
error. `cache_lease.py` says why a confirmed invalidation has reached every process.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final, final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause
from quorate.client.outcomes import checked
from quorate.errors import NoRoom, QuorateError, Rejected, RequestTimeout
from quorate.recipes._entries import Entries
from quorate.recipes.cache_lease import CacheLease
from quorate.recipes.cache_rows import MEMBERS, SLOT_NAMES, Invalidation, confirmed_revisions, in_rows
from quorate.recipes.endless import is_temporary
from quorate.recipes.names import Name, wait_for_events
from quorate.store import commands
from quorate.store.views import EventKind

__all__ = ["Invalidations"]

UNSENT_KEYS_MAX: Final = 100_000
"""More keys than this are replaced by an invalidation of all keys."""
LEASES_WAITED: Final = 3
"""How many leases a call waits by default, beyond the client's timeout. A service may keep a dead session that long."""
RETRY_SECONDS: Final = 0.25
POLL_SECONDS: Final = 1.0
"""How often a waiting call reads the members again. Not every service reports all deletions to a new watch."""


@dataclass(slots=True)
class _Call:
    reply: Reply[None]
    waits: bool
    deadline: float
    is_committed: bool = False


@final
class Invalidations:
    """The invalidations that one cache sends. All threads may call :meth:`invalidate`."""

    def __init__(self, name: Name, entries: Entries, lease: CacheLease, writer: bytes) -> None:
        self._name: Final = name
        self._context: Final = name.context
        self._entries: Final = entries
        self._lease: Final = lease
        self._writer: Final = writer
        # Only the background loop uses these.
        self._unsent: dict[bytes, None] | None = {}  # None: all keys
        self._calls: list[_Call] = []
        self._is_committing = False
        self._slot = int(writer, 16) % len(SLOT_NAMES)
        self._revisions = [0] * len(SLOT_NAMES)  # of the slots, as this writer has last written or read them

    def invalidate(self, keys: list[bytes] | None, waits: bool, timeout: float | None) -> Flow[None]:
        """Invalidate encoded keys, or all keys for None."""
        context = self._context
        seconds = context.seconds(timeout) + (LEASES_WAITED * self._lease.seconds if waits and timeout is None else 0)
        if keys is None:
            self._entries.clear()
        elif keys:
            self._entries.drop(keys)
        else:
            return
        call = _Call(Reply(seconds), waits, time.monotonic() + seconds)
        context.backend.background.start(self._commit(keys, call))
        try:
            yield call.reply
        except RequestTimeout:
            state = "not every process has confirmed it" if call.is_committed else "the cluster has not answered"
            raise RequestTimeout(
                f"an invalidation of the cache {self._name} is unfinished after {seconds:g} s: {state}. It goes on in "
                "the background; repeat it to know when it is done"
            ) from None

    # In the background

    def _add(self, keys: list[bytes] | None) -> None:
        if keys is None or self._unsent is None or len(self._unsent) + len(keys) > UNSENT_KEYS_MAX:
            self._unsent = None
        else:
            self._unsent |= dict.fromkeys(keys)

    def _commit(self, keys: list[bytes] | None, call: _Call) -> Flow[None]:
        """Add a call. Commit what is unsent, unless another flow does."""
        self._add(keys)
        self._calls.append(call)
        if self._is_committing:
            return
        self._is_committing = True
        calls: list[_Call] = []
        try:
            while self._unsent != {}:
                keys = None if self._unsent is None else list(self._unsent)
                calls, self._calls, self._unsent = self._calls, [], {}
                try:
                    yield from self._commit_keys(keys, calls)
                except QuorateError as error:
                    _fail(calls, error)
                    if is_temporary(error) or isinstance(error, NoRoom):
                        self._add(keys)
                        yield Pause(RETRY_SECONDS)
        except BaseException:
            _fail(calls + self._calls, Rejected("the client is closed"))
            raise
        finally:
            self._is_committing = False

    def _commit_keys(self, keys: list[bytes] | None, calls: list[_Call]) -> Flow[None]:
        waiting = [call for call in calls if call.waits]
        written: dict[int, int] = {}
        for row in [None] if keys is None else in_rows(keys):
            slot = yield from self._write(row, bool(waiting))
            written[slot] = self._revisions[slot]
        for call in calls:
            call.is_committed = True
            if not call.waits:
                call.reply.set(None)
        if waiting:
            self._context.backend.background.start(self._await_members(written, waiting))

    def _write(self, keys: list[bytes] | None, is_awaited: bool) -> Flow[int]:
        """Overwrite a slot, and return its number."""
        backend, timeout = self._context.backend, self._context.timeout
        is_known = self._entries.is_leased
        while True:
            slot = self._slot = (self._slot + 1) % len(SLOT_NAMES)
            key = self._name.key(SLOT_NAMES[slot])
            if is_known:
                previous = max(self._revisions[slot], self._lease.revisions[slot])
            else:
                row = yield from backend.get(key, False, timeout)
                previous = 0 if row is None else row.mod_revision
            put = commands.do_put(key, Invalidation(self._writer, previous, keys, is_awaited).encode())
            is_unchanged = commands.compare(key, "mod_revision", "==", previous)
            result = checked(
                (yield from backend.write(commands.transaction([is_unchanged], [put], reserve=True), timeout))
            )
            if result.succeeded:
                self._revisions[slot] = result.revision
                return slot
            # Writers that have met would meet again if they all took the next slot.
            self._slot += result.revision
            is_known = False

    def _await_members(self, written: dict[int, int], calls: list[_Call]) -> Flow[None]:
        """End the calls when each member has confirmed these revisions of slots, or is gone."""
        deadline = max(call.deadline for call in calls)
        # A node answers a client's local read only when it has that client's writes.
        is_local = self._context.backend.capabilities.service == "quorate"
        error: QuorateError = Rejected("the client is closed")
        try:
            while time.monotonic() < deadline:
                try:
                    if (yield from self._watch_members(written, is_local)):
                        for call in calls:
                            call.reply.set(None)
                        return
                except QuorateError as failure:
                    if not is_temporary(failure):
                        error = failure
                        return
                    yield Pause(RETRY_SECONDS)
                is_local = False
            error = RequestTimeout("not confirmed in time")
        finally:
            _fail(calls, error)

    def _watch_members(self, written: dict[int, int], is_local: bool) -> Flow[bool]:
        """Read the members and follow them while they change. Return whether all have confirmed."""

        def has_confirmed(value: bytes) -> bool:
            revisions = confirmed_revisions(value)
            return all(revisions[slot] >= revision for slot, revision in written.items())

        start, end = self._name.span(MEMBERS)
        backend, timeout = self._context.backend, self._context.timeout
        members = yield from backend.range(start, end, 0, is_local, timeout)
        rows, revision = list(members.rows), members.revision
        if is_local and revision < max(written.values()):
            return False
        while members.more:
            members = yield from backend.range(rows[-1].key + b"\0", end, 0, is_local, timeout)
            rows += members.rows
        own = self._lease.member_prefix
        missing = {row.key for row in rows if not row.key.startswith(own) and not has_confirmed(row.value)}
        read_again_at = time.monotonic() + POLL_SECONDS
        while missing and time.monotonic() < read_again_at:
            page = yield from wait_for_events(self._context, start, end, revision, POLL_SECONDS)
            if page is None or page.compacted:
                return False
            revision = max(revision, page.complete)
            for event in page.events:
                if event.kind is not EventKind.PUT or has_confirmed(event.value):
                    missing.discard(event.name)
        return not missing


def _fail(calls: list[_Call], error: QuorateError) -> None:
    for call in calls:
        call.reply.fail(error)
