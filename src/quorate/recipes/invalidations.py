"""How a process commits the invalidations of a cache, and waits for the members to confirm them.

One caller at a time commits by itself, and the others share a commit in the background. So does an invalidation whose
caller was canceled or has got an error, because that caller's database has changed either way. `cache_lease.py` says
why a confirmed invalidation has reached every process.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final, final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause
from quorate.client.outcomes import checked
from quorate.engine.slot import Slot
from quorate.errors import NoRoom, QuorateError, Rejected, RequestTimeout
from quorate.recipes._entries import Entries
from quorate.recipes.cache_lease import CacheLease
from quorate.recipes.cache_rows import MEMBERS, SLOT_NAMES, Invalidation, confirmed_revisions, in_rows
from quorate.recipes.endless import is_temporary, watch_limit
from quorate.recipes.names import Name, wait_for_events
from quorate.store import commands
from quorate.store.views import EventKind

__all__ = ["Invalidations"]

type Keys = list[bytes] | None
"""Encoded keys, or None for all keys."""
type Written = dict[int, int]
"""The revision of each slot that a commit has written."""

UNSENT_KEYS_MAX: Final = 100_000
"""More keys than this are replaced by an invalidation of all keys."""
LEASES_WAITED: Final = 3
"""How many leases a call waits by default, beyond the client's timeout. A service may keep a dead session that long."""
RETRY_SECONDS: Final = 0.25
POLL_SECONDS: Final = 1.0
"""How often a waiting call reads the members again. Not every service reports all deletions to a new watch."""


def _may_pass(error: BaseException) -> bool:
    """Return whether an invalidation that has ended with this exception could succeed later."""
    return not isinstance(error, QuorateError) or is_temporary(error) or isinstance(error, NoRoom)


@final
class Invalidations:
    """The invalidations that one cache sends. All threads may call :meth:`invalidate`."""

    def __init__(self, name: Name, entries: Entries, lease: CacheLease, writer: bytes) -> None:
        self._name: Final = name
        self._context: Final = name.context
        self._entries: Final = entries
        self._lease: Final = lease
        self._writer: Final = writer
        self._turn: Final = Slot(True)  # taken by the caller that commits by itself
        # These two only spare conflicts.
        self._slot = int(writer, 16) % len(SLOT_NAMES)
        self._revisions = [0] * len(SLOT_NAMES)  # that this writer has given the slots
        # Only the background loop uses these.
        self._unsent: dict[bytes, None] | None = {}
        self._callers: list[tuple[Reply[Written], bool]] = []  # each with whether it waits for the members
        self._is_committing = False

    def invalidate(self, keys: Keys, waits: bool, timeout: float | None) -> Flow[None]:
        """Invalidate encoded keys, or all keys for None."""
        seconds = self._context.seconds(timeout)
        deadline = time.monotonic() + seconds + (LEASES_WAITED * self._lease.seconds if timeout is None else 0)
        if keys is None:
            self._entries.clear()
        elif keys:
            self._entries.drop(keys)
        else:
            return
        written = yield from self._commit(keys, waits, seconds)
        if waits:
            yield from self._await_members(written, deadline)

    # Committing

    def _commit(self, keys: Keys, is_awaited: bool, timeout: float) -> Flow[Written]:
        background = self._context.backend.background
        if not self._turn.take():
            reply: Reply[Written] = Reply(timeout)
            background.start(self._commit_together(keys, (reply, is_awaited)))
            written: Written = yield reply
            return written
        try:
            return (yield from self._write_rows(keys, is_awaited, timeout))
        except BaseException as error:
            if _may_pass(error):
                with contextlib.suppress(QuorateError):  # the client is closed
                    background.start(self._commit_together(keys))
            raise
        finally:
            self._turn.put(True)

    def _add(self, keys: Keys) -> None:
        if keys is None or self._unsent is None or len(self._unsent) + len(keys) > UNSENT_KEYS_MAX:
            self._unsent = None
        else:
            self._unsent |= dict.fromkeys(keys)

    def _commit_together(self, keys: Keys, *new_callers: tuple[Reply[Written], bool]) -> Flow[None]:
        """Add keys, and commit all that are unsent, unless another flow does. Repeat a commit that fails."""
        self._add(keys)
        self._callers += new_callers
        if self._is_committing:
            return
        self._is_committing = True
        callers = []
        try:
            while self._unsent != {}:
                keys = None if self._unsent is None else list(self._unsent)
                callers, self._callers, self._unsent = self._callers, [], {}
                is_awaited = any(waits for _, waits in callers)
                try:
                    written = yield from self._write_rows(keys, is_awaited, self._context.timeout)
                except QuorateError as error:
                    for reply, _ in callers:
                        reply.fail(error)
                    if _may_pass(error):
                        self._add(keys)
                        yield Pause(RETRY_SECONDS)
                else:
                    for reply, _ in callers:
                        reply.set(written)
        finally:
            self._is_committing = False
            for reply, _ in callers + self._callers:
                reply.fail(Rejected("the client is closed"))

    def _write_rows(self, keys: Keys, is_awaited: bool, timeout: float) -> Flow[Written]:
        deadline = time.monotonic() + timeout
        written: Written = {}
        for row in [None] if keys is None else in_rows(keys):
            slot, revision = yield from self._write_row(row, is_awaited, deadline)
            written[slot] = self._revisions[slot] = revision
        return written

    def _write_row(self, keys: Keys, is_awaited: bool, deadline: float) -> Flow[tuple[int, int]]:
        """Overwrite a slot. Return its number and its revision."""
        backend = self._context.backend
        is_known = self._entries.is_leased
        while True:
            slot = self._slot = (self._slot + 1) % len(SLOT_NAMES)
            key = self._name.key(SLOT_NAMES[slot])
            if is_known:
                previous = max(self._revisions[slot], self._lease.revisions[slot])
            else:
                row = yield from backend.get(key, False, max(deadline - time.monotonic(), 0.0))
                previous = 0 if row is None else row.mod_revision
            put = commands.do_put(key, Invalidation(self._writer, previous, keys, is_awaited).encode())
            command = commands.transaction([commands.compare(key, "mod_revision", "==", previous)], [put], reserve=True)
            result = checked((yield from backend.write(command, max(deadline - time.monotonic(), 0.0))))
            if result.succeeded:
                return slot, result.revision
            if time.monotonic() >= deadline:
                raise RequestTimeout(f"other invalidations of the cache {self._name} came first; repeat this one")
            # Writers that have met would meet again if they all took the next slot.
            self._slot += result.revision
            is_known = False

    # Waiting

    def _await_members(self, written: Written, deadline: float) -> Flow[None]:
        """Return when each member has confirmed these revisions of slots, or is gone."""
        # A node answers a client's local read only when it has that client's writes.
        is_local = self._context.backend.capabilities.service == "quorate"
        while True:
            try:
                if (yield from self._watch_members(written, is_local, deadline)):
                    return
            except QuorateError as error:
                if not is_temporary(error):
                    raise
                yield Pause(min(RETRY_SECONDS, max(deadline - time.monotonic(), 0.0)))
            if time.monotonic() >= deadline:
                raise RequestTimeout(
                    f"an invalidation of the cache {self._name} is committed, but not every process has confirmed it "
                    "in time; repeat it, or pass a longer timeout"
                )
            is_local = False

    def _watch_members(self, written: Written, is_local: bool, deadline: float) -> Flow[bool]:
        """Read the members, and follow them for a while. Return whether all have confirmed."""

        def has_confirmed(value: bytes) -> bool:
            revisions = confirmed_revisions(value)
            return all(revisions[slot] >= revision for slot, revision in written.items())

        context, (start, end) = self._context, self._name.span(MEMBERS)
        timeout = max(deadline - time.monotonic(), 0.0)
        members = yield from context.backend.range(start, end, 0, is_local, timeout)
        rows, revision = list(members.rows), members.revision
        if is_local and revision < max(written.values()):
            return False
        while members.more:
            members = yield from context.backend.range(rows[-1].key + b"\0", end, 0, is_local, timeout)
            rows += members.rows
        own = self._lease.member_prefix
        missing = {row.key for row in rows if not row.key.startswith(own) and not has_confirmed(row.value)}
        read_again_at = min(time.monotonic() + POLL_SECONDS, deadline)
        while missing and (now := time.monotonic()) < read_again_at:
            page = yield from wait_for_events(context, start, end, revision, watch_limit(read_again_at - now))
            if page is None or page.compacted:
                return False
            revision = max(revision, page.complete)
            for event in page.events:
                if event.kind is not EventKind.PUT or has_confirmed(event.value):
                    missing.discard(event.name)
        return not missing
