"""The reads and transactions on the keys of one object. Knows nothing of its state.

Every write has a condition that makes it harmless if it comes late: after a pause of its process, after the object was
deleted, or after the cluster was restored.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol, final

import xxhash

from quorate.client.flow import Flow
from quorate.client.keys import Key, prefix_end
from quorate.client.outcomes import checked
from quorate.errors import LimitExceeded, NeverSupported, QuorateError, Rejected, ReplicaStopped, StoreFull, Unsupported
from quorate.recipes.context import RecipeContext
from quorate.recipes.names import Name, new_token
from quorate.replicated import records
from quorate.replicated.records import DATA, LIVE, LOG, OBJECT, SNAPSHOT, TAIL, WRITER, Identity, Record, Snapshot
from quorate.store import commands
from quorate.store.views import EventKind, Result

__all__ = ["Context", "Page", "Storage", "checksum_of"]

CHUNK_BYTES: Final = 256 << 10
PAGE_CHUNKS: Final = 8
PAGE_ENTRIES: Final = 4096
DELETES_PER_TRANSACTION: Final = 64


class Context(RecipeContext, Protocol):
    """The client of a replica."""

    def transact(
        self, conditions: list[bytes], then: list[bytes], otherwise: list[bytes], timeout: float, *, reserve: bool
    ) -> Flow[Result]:
        """Commit a transaction, which may use the reserve of a full store."""


class Page(NamedTuple):
    """Records in order, up to a revision. ``entries`` is how many were appended until then, if that is known."""

    records: list[Record]
    revision: int
    entries: int | None
    is_trimmed: bool = True  # false if the read has met entries that a snapshot includes


def checksum_of(data: bytes) -> str:
    """Return the checksum of an encoded state."""
    return xxhash.xxh3_64_hexdigest(data)


@final
class Storage:
    """The keys of one object. ``timeout`` limits each request."""

    def __init__(self, context: Context, name: Key, timeout: float) -> None:
        self.name: Final = Name(context, "replicated", name)
        self.backend: Final = context.backend
        self.timeout: Final = timeout
        self.context: Final = context
        self._home = self.name.home
        self._live = self.name.span(LIVE)
        self._identity = b""  # the value of OBJECT
        self._created = 0  # its revision
        self._exists = b""  # the condition that it is unchanged

    @property
    def may_show_unconfirmed(self) -> bool:
        """Whether reads and watches may report a write that a failover can still lose."""
        return self.backend.capabilities.service == "postgresql"

    def open(self, encoding: str) -> Flow[None]:
        """Find the object, or create it."""
        if self.backend.capabilities.watch != "every":
            raise NeverSupported(
                f"replicated objects need watches that report every change, which {self.backend.capabilities.service} "
                "does not have; use Quorate's nodes, PostgreSQL or etcd"
            )
        while (row := (yield from self.backend.get(self._home + OBJECT, False, self.timeout))) is None:
            new = records.to_json(Identity(records.FORMAT, new_token().decode(), encoding))
            yield from self.name.write([self._is_at(OBJECT, 0)], [self._put(OBJECT, new)], self.timeout)
        try:
            identity = records.from_json(Identity, row.value)
        except ValueError, TypeError, AttributeError:
            raise self.name.foreign_value(row.key, row.value) from None
        if identity.format != records.FORMAT:
            raise Unsupported(
                f"the object {self.name} is stored in the newer format {identity.format}; upgrade Quorate"
            )
        if identity.encoding != encoding:
            raise Rejected(
                f"the commands of the object {self.name} are {identity.encoding}, but those of this class are "
                f"{encoding}; use the class that created the object, or another name"
            )
        self._identity, self._created, self._exists = row.value, row.create_revision, self._has(OBJECT, row.value)

    def delete(self) -> Flow[None]:
        """Delete the object at once, and then its data. A later object of this name removes what a crash leaves."""
        keys = [self.name._definition_key, *(self._home + key for key in (OBJECT, SNAPSHOT, TAIL, WRITER))]
        deletion = commands.transaction([self._exists], [commands.do_delete(key) for key in keys])
        result = checked((yield from self.backend.write(deletion, self.timeout)))
        for prefix in (LOG, DATA):
            yield from self._remove(prefix, prefix_end(prefix), result.revision, self._is_at(OBJECT, 0))

    def stopped(self, reason: str) -> ReplicaStopped:
        """Return the error of a replica that cannot continue."""
        return ReplicaStopped(f"the replica of {self.name} has stopped: {reason}")

    def deleted(self) -> ReplicaStopped:
        """Return the error of a replica whose object is gone."""
        return self.stopped("the object was deleted; client.replicated() creates a new one")

    # The log

    def append(self, key: bytes, entry: bytes, timeout: float) -> Flow[None]:
        """Add an entry to the log. The version of TAIL counts the entries, so that a missing one is noticed."""
        command = commands.transaction([self._exists], [self._put(key, entry), self._put(TAIL, key)])
        if not checked((yield from self.backend.write(command, timeout))).succeeded:
            raise self.deleted()

    def read_tail(self) -> Flow[Record]:
        """Return TAIL by a linearizable read, with a revision at which it was current."""
        page = yield from self.backend.range(self._home + OBJECT, self._home + WRITER, 0, False, self.timeout)
        if not page.rows or page.rows[0].value != self._identity:
            raise self.deleted()
        row = page.rows[-1]
        if row.key != self._home + TAIL:
            return Record(page.revision, TAIL, b"", 0)
        return Record(max(page.revision, row.mod_revision), TAIL, row.value, row.version)

    def read_log(self) -> Flow[tuple[Snapshot, Page]]:
        """Return the latest snapshot and all records after it. Before the first snapshot, its checksum is empty."""
        tail = yield from self.read_tail()
        # The log may be trimmed between two pages. But SNAPSHOT is read last, so it covers every entry that is gone.
        rows = yield from self._read(*self._live, PAGE_ENTRIES)
        values = {row.key: row.value for row in rows}
        if values.get(OBJECT) != self._identity:
            raise self.deleted()
        snapshot = records.from_json(Snapshot, values[SNAPSHOT]) if SNAPSHOT in values else Snapshot(self._created)
        later = sorted(row for row in rows if snapshot.revision < row.revision <= tail.revision)
        is_trimmed = not any(row.revision <= snapshot.revision and row.key.startswith(LOG) for row in rows)
        revision, entries = max(tail.revision, snapshot.revision), max(tail.version, snapshot.entries)
        return snapshot, Page(later, revision, entries, is_trimmed)

    def poll(self, after: int, seconds: float) -> Flow[Page | None]:
        """Wait for records after a revision. Return None if the caller has to use :meth:`read_log` instead."""
        answer = yield from self.backend.events(*self._live, after, False, seconds)
        if answer.compacted:
            return None
        written, entries, skip = [], None, len(self._home)
        for event in answer.events:
            key = event.name[skip:]
            if key == OBJECT:
                return None
            if event.kind is not EventKind.PUT:
                continue  # the event of a trimmed entry carries its commands again
            if key == TAIL:
                entries = event.version
            else:
                written.append(Record(event.revision, key, event.value, event.version))
        return Page(sorted(written), max(answer.complete, after), entries)

    # Snapshots

    def read_state(self, snapshot: Snapshot) -> Flow[bytes | None]:
        """Return the encoded state of a snapshot, or None if a later snapshot has replaced it."""
        chunks = yield from self._read(*self.name.span(records.chunk_prefix(snapshot.revision)), PAGE_CHUNKS)
        data = b"".join([chunk.value for chunk in chunks])
        if checksum_of(data) == snapshot.checksum:
            return data
        latest, _ = yield from self._read_snapshot()
        if latest == snapshot:
            raise self.stopped("keys of its snapshot were changed or deleted; restore a backup")
        return None

    def claim(self, claim: bytes, previous: int) -> Flow[bool]:
        """Become the writer of the next snapshot, unless the claim of the revision ``previous`` has been replaced."""
        return self._put_if([self._exists, self._is_at(WRITER, previous)], WRITER, claim)

    def write_snapshot(self, claim: bytes, snapshot: Snapshot, data: bytes) -> Flow[None]:
        """Store the chunks of a state, and then the key that makes them count. Give up if the claim is replaced."""
        is_writer, prefix = self._has(WRITER, claim), records.chunk_prefix(snapshot.revision)
        latest, _ = yield from self._read_snapshot()
        abandoned = prefix_end(records.chunk_prefix(latest.revision))
        yield from self._remove(abandoned, prefix, snapshot.revision, is_writer)
        conditions, offset, size = [is_writer], 0, CHUNK_BYTES
        while offset < len(data):
            key = b"%s%016x" % (prefix, offset)
            try:
                if not (yield from self._put_if(conditions, key, data[offset : offset + size])):
                    return
            except LimitExceeded as error:
                if isinstance(error, StoreFull) or size == 1:
                    now = yield from self.backend.barrier(self.timeout)
                    yield from self._remove(prefix, key, now, is_writer)  # others need the reserve too
                    raise
                size //= 2  # the cluster has a lower limit for values
            else:
                conditions, offset = [is_writer, commands.compare(self._home + key, "version", "==", 1)], offset + size
        yield from self._put_if(conditions, SNAPSHOT, records.to_json(snapshot))

    def trim(self) -> Flow[None]:
        """Delete the entries and chunks that the latest snapshot has made obsolete."""
        snapshot, value = yield from self._read_snapshot()
        if value:
            is_latest = self._has(SNAPSHOT, value)
            yield from self._remove(DATA, records.chunk_prefix(snapshot.revision), snapshot.revision, is_latest)
            yield from self._remove(LOG, prefix_end(LOG), snapshot.revision, is_latest)

    def _read_snapshot(self) -> Flow[tuple[Snapshot, bytes]]:
        row = yield from self.backend.get(self._home + SNAPSHOT, False, self.timeout)
        return (Snapshot(), b"") if row is None else (records.from_json(Snapshot, row.value), row.value)

    # Keys

    def _read(self, start: bytes, end: bytes, limit: int) -> Flow[list[Record]]:
        rows: list[Record] = []
        while True:
            page = yield from self.backend.range(start, end, limit, False, self.timeout)
            rows += [Record(row.mod_revision, row.key[len(self._home) :], row.value, row.version) for row in page.rows]
            if not page.more:
                return rows
            start = page.rows[-1].key + b"\0"

    def _remove(self, start: bytes, end: bytes, revision: int, condition: bytes) -> Flow[None]:
        """Delete the keys of a range that were written up to a revision, for as long as a condition holds.

        Each key is named, because a new entry may appear anywhere between the old ones.
        """
        limit = PAGE_CHUNKS if start.startswith(DATA) else PAGE_ENTRIES
        start, end, size = self._home + start, self._home + end, DELETES_PER_TRANSACTION
        while start < end:
            page = yield from self.backend.range(start, end, limit, False, self.timeout)
            deletes = [commands.do_delete(row.key) for row in page.rows if row.mod_revision <= revision]
            writes = [commands.transaction([condition], deletes[i : i + size]) for i in range(0, len(deletes), size)]
            try:
                for outcome in (yield from self.backend.write_many(writes, self.timeout)):
                    if isinstance(outcome, QuorateError):
                        raise outcome
                    if not checked(Result.decode(outcome)).succeeded:
                        return
            except LimitExceeded:
                if size == 1:
                    raise
                size //= 2  # the cluster has a lower limit for transactions
            else:
                start = page.rows[-1].key + b"\0" if page.more else end

    def _put_if(self, conditions: list[bytes], key: bytes, value: bytes) -> Flow[bool]:
        """Write a key of a snapshot. This may use the reserve of a full store, because it lets the log be trimmed."""
        then = [self._put(key, value)]
        return (yield from self.context.transact(conditions, then, [], self.timeout, reserve=True)).succeeded

    def _put(self, key: bytes, value: bytes) -> bytes:
        return commands.do_put(self._home + key, value)

    def _has(self, key: bytes, value: bytes) -> bytes:
        return commands.compare(self._home + key, "value", "==", value)

    def _is_at(self, key: bytes, revision: int) -> bytes:
        return commands.compare(self._home + key, "mod_revision", "==", revision)
