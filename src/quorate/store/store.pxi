"""The Python classes for a store, for tests, tools and benchmarks. A node uses the structs.

A node applies entries on one thread. Here a lock takes its place. Reads need no lock, as in a node.
"""


cdef StoreState *restored(object chunks, uint8_t known_version) except NULL:
    cdef SnapshotReader *reader = restore_begin(known_version)
    cdef view bytes_
    try:
        for chunk in chunks:
            view_of(chunk, &bytes_)
            with nogil:
                restore_feed(reader, bytes_.bytes, bytes_.length)
        return restore_finish(reader)
    finally:
        restore_free(reader)


@cython.final
cdef class Store:
    """A replicated store without its log. Apply entries in order.

    >>> from quorate.store import Store, commands
    >>> store = Store()
    >>> store.apply(1, 1, commands.put("greeting", "hello"))
    Result(status=<Status.OK: 0>, flags=..., revision=1, number=0, body=b'')
    >>> store.reader.get("greeting")
    KeyValue(b'greeting', b'hello', mod_revision=1, version=1)

    ``known_version`` is the newest store version that this program supports; tests change it.
    """

    def __cinit__(self, *, uint8_t known_version=STORE_VERSION):
        self.store = store_new(known_version)
        self.known_version = known_version

    def __dealloc__(self):
        store_free(self.store)

    @property
    def reader(self) -> Reader:
        """A reader of the published state, for any thread."""
        return reader_new(self.store.trees, self)

    def apply(self, uint64_t index, uint64_t term, object command not None) -> Result:
        """Apply one command and publish the result.

        Raises InvariantBroken if the index does not follow the last one, and NodeFailed if the command needs a newer version of
        this program. Then nothing has changed.
        """
        cdef sink results
        cdef Py_buffer source
        results.bytes = NULL
        results.length = results.capacity = 0
        PyObject_GetBuffer(command, &source, PyBUF_SIMPLE)
        try:
            with nogil, self.lock:
                store_apply(self.store, index, term, <const uint8_t *> source.buf, source.len, &results)
                store_publish(self.store)
            return Result.decode(PyBytes_FromStringAndSize(<const char *> results.bytes, results.length))
        finally:
            PyBuffer_Release(&source)
            sink_free(&results)

    def apply_batch(self, uint64_t first_index, uint64_t term, list commands not None, *, bint decode=True) -> list[Result]:
        """Apply consecutive commands as a node does, and publish once."""
        cdef vector[entry] entries
        cdef vector[size_t] ends
        cdef sink results
        cdef buffer *shared = NULL
        cdef entry log_entry
        cdef size_t begin
        cdef bytes joined = b"".join(commands)
        results.bytes = NULL
        results.length = results.capacity = 0
        if len(joined) > 0xFFFFFFFF:
            raise InvalidArgument(f"batch too large: {len(joined)} bytes; the limit is 4 GiB")
        try:
            # All commands share a buffer, as in a frame that a node receives.
            shared = buffer_from(<const char *> joined, <uint32_t> len(joined))
            if shared == NULL:
                raise MemoryError
            log_entry.term = term
            log_entry.data = shared
            log_entry.kind = ENTRY_COMMAND
            log_entry.offset = 0
            for command in commands:
                log_entry.length = <uint32_t> len(command)
                entries.push_back(log_entry)
                log_entry.offset += log_entry.length
            with nogil, self.lock:
                store_apply_batch(self.store, first_index, entries.data(), entries.size(), &results, &ends)
            if not decode:
                return []
            decoded = []
            begin = 0
            for end in ends:
                decoded.append(Result.decode(PyBytes_FromStringAndSize(<const char *> results.bytes + begin, end - begin)))
                begin = end
            return decoded
        finally:
            buffer_release(shared)
            sink_free(&results)

    def skip(self, uint64_t index, uint64_t term) -> None:
        """Apply an entry without a command."""
        with nogil, self.lock:
            store_skip(self.store, index, term)
            store_publish(self.store)

    def configure(self, uint64_t index, uint64_t term, bytes membership not None) -> None:
        """Apply an entry with a cluster configuration. The store only keeps its bytes."""
        cdef view bytes_
        view_of(membership, &bytes_)
        with nogil, self.lock:
            store_configure(self.store, index, term, bytes_.bytes, bytes_.length)
            store_publish(self.store)

    def rebase(self, uint64_t index) -> None:
        """Continue at a higher index, for a new cluster with old data."""
        with nogil, self.lock:
            store_rebase(self.store, index)

    @property
    def applied_index(self) -> int:
        with self.lock:
            return self.store.applied_index

    @property
    def revision(self) -> int:
        """The revision of the last entry that was applied."""
        with self.lock:
            return applied_revision(self.store)

    @property
    def applied_term(self) -> int:
        with self.lock:
            return self.store.applied_term

    @property
    def cluster_version(self) -> int:
        with self.lock:
            return self.store.cluster_version

    @property
    def membership(self) -> bytes:
        with self.lock:
            return PyBytes_FromStringAndSize(<const char *> self.store.membership.bytes, self.store.membership.length)

    @property
    def limits(self) -> dict[Limit, int]:
        """The limits of the replicated state."""
        with self.lock:
            return {limit: self.store.limits[<int> limit] for limit in Limit}

    def figures(self) -> dict[str, int]:
        """Return counts and sizes in bytes, for measurements."""
        cdef forest_figures measured
        with self.lock:
            measured = forest_measure(self.store.trees)
            return {
                "keys": forest_count(self.store.trees, KEYS),
                "sessions": self.store.sessions.size(),
                "results": forest_count(self.store.trees, RESULTS),
                "permits": forest_count(self.store.trees, PERMITS),
                "idle": forest_count(self.store.trees, IDLE),
                "owned": forest_count(self.store.trees, OWNED),
                "expiring": forest_count(self.store.trees, EXPIRING),
                "acquired": forest_count(self.store.trees, ACQUIRED),
                "bytes": forest_bytes(self.store.trees),
                "nodes": measured.nodes,
                "node_bytes": measured.node_bytes,
                "retired": measured.retired,
                "slabs": pool_measure(forest_pool(self.store.trees)).slabs,
                "events": self.store.history.end - self.store.history.first,
                "event_bytes": self.store.history.bytes,
            }

    def clients(self) -> dict[str, tuple[int, int, int]]:
        """Return how many sessions, permits and bytes count for each client, by its name.

        The store counts since version 3.
        """
        cdef Client *client
        with self.lock:
            return {
                client.name[:client.name_length].decode(errors="replace"): (client.sessions, client.permits, client.bytes)
                for client in self.store.clients[0] if client != NULL
            }

    def reclaim(self, uint32_t budget=100_000) -> int:
        """Free up to ``budget`` nodes that readers or snapshots needed. Returns how many are left."""
        cdef uint64_t left
        with nogil, self.lock:
            left = forest_reclaim(self.store.trees, budget)
        return left

    def tidy(self, uint64_t now_us) -> bool:
        """Take one step toward giving unused memory back to the system. Returns whether the next one is due at once."""
        cdef bint has_more
        with nogil, self.lock:
            has_more = store_tidy(self.store, now_us, False)
        return has_more

    def watch(
        self, object start=b"", object end=b"", *, object after=None, bint keys=True, bint permits=False
    ) -> Watch:
        """Watch the names in [start, end) from the revision ``after`` on (default: from now on)."""
        cdef view first
        cdef view last
        cdef Watch watch
        cdef uint64_t revision
        view_of(start, &first)
        view_of(end, &last)
        watch = Watch.__new__(Watch)
        watch.owner = self
        with self.lock:
            revision = applied_revision(self.store) if after is None else after
            watch.watcher = watcher_open(
                self.store, first, last, (WATCH_KEYS if keys else 0) | (WATCH_PERMITS if permits else 0), revision
            )
        return watch

    def snapshot(self) -> Snapshot:
        """Begin a snapshot of the current state. Raises Overloaded if too many are open."""
        cdef Snapshot snapshot = Snapshot.__new__(Snapshot)
        snapshot.owner = self
        with self.lock:
            snapshot.writer = snapshot_begin(self.store)
        return snapshot

    @staticmethod
    def restore(object chunks, *, uint8_t known_version=STORE_VERSION) -> Store:
        """Return a store from the bytes of a snapshot, in chunks of any size.

        Raises StorageError if they are damaged or incomplete, NodeFailed if they need a newer version of this program.
        """
        cdef Store result = Store(known_version=known_version)
        cdef StoreState *state = restored(chunks, known_version)
        store_free(result.store)
        result.store = state
        return result

    def install(self, object chunks) -> None:
        """Replace the state by that of a newer snapshot, as a follower does that received one.

        Readers see a single change, and watches are compacted. Raises the exceptions of :meth:`restore`, and InvalidArgument if
        the snapshot is not newer. Then nothing has changed.
        """
        cdef StoreState *fresh = restored(chunks, self.known_version)
        with nogil, self.lock:
            store_adopt(self.store, fresh)

    def __repr__(self) -> str:
        figures = self.figures()
        return f"Store(applied_index={self.applied_index}, keys={figures['keys']}, sessions={figures['sessions']})"


@cython.final
cdef class Watch:
    """A watch, with its position in the history."""

    def __init__(self):
        raise TypeError("Watch cannot be called: use Store.watch()")

    def __dealloc__(self):
        watcher_free(self.watcher)

    def collect(self, int most=1000, uint64_t bytes_most=1 << 30) -> list[WatchEvent]:
        """Return the next events, at most ``most``. Raises Compacted if the history no longer has them."""
        cdef Event *events
        cdef const item *row
        cdef int count
        cdef int i
        if most < 1:
            raise InvalidArgument(f"invalid most={most}: expected at least 1")
        events = <Event *> malloc(most * sizeof(Event))
        if events == NULL:
            raise MemoryError
        with self.owner.lock:
            count = watch_collect(self.owner.store, self.watcher, events, most, bytes_most)
            first = watch_first_available(self.owner.store)
        collected = []
        for i in range(count):
            row = events[i].row
            collected.append(WatchEvent(
                revision=events[i].revision, kind=EventKind(events[i].kind),
                name=PyBytes_FromStringAndSize(<const char *> item_key(row), row.key_length),
                value=b"" if events[i].kind >= EVENT_GRANT else PyBytes_FromStringAndSize(
                    <const char *> item_value(row), row.value_length
                ),
                version=row.version, session=events[i].session, acquisition=events[i].acquisition,
                token=events[i].token, last_of_revision=bool(events[i].last_of_revision),
            ))
            item_release(row)
        free(events)
        if count == WATCH_COMPACTED:
            raise Compacted(first_available=first)
        return collected

    @property
    def revision(self) -> int:
        """All events up to this revision were collected, so another watch can resume after it."""
        with self.owner.lock:
            return self.watcher.complete


@cython.final
@cython.no_gc_clear  # __dealloc__ needs the store
cdef class Snapshot:
    """The bytes of the store at one index. The store can change meanwhile."""

    def __init__(self):
        raise TypeError("Snapshot cannot be called: use Store.snapshot()")

    def __dealloc__(self):
        snapshot_end(self.writer)

    @property
    def index(self) -> int:
        with self.lock:
            if self.writer == NULL:
                raise InvalidArgument("cannot read this snapshot: it is closed")
            return snapshot_index(self.writer)

    def read(self, size_t size=1 << 20) -> bytes:
        """Return the next bytes; empty at the end."""
        cdef uint8_t *out
        cdef int64_t length
        with self.lock:
            if self.writer == NULL:
                raise InvalidArgument("cannot read this snapshot: it is closed")
            out = <uint8_t *> malloc(size)
            if out == NULL:
                raise MemoryError
            try:
                with nogil:
                    length = snapshot_read(self.writer, out, size)
                return PyBytes_FromStringAndSize(<const char *> out, length)
            finally:
                free(out)

    def close(self) -> None:
        """Free the version that the snapshot reads. A second call does nothing."""
        with self.lock:
            snapshot_end(self.writer)
            self.writer = NULL

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self):
        while chunk := self.read():
            yield chunk


def constants() -> dict[str, int]:
    """Return the numbers that the compiled code uses. A test compares them with ``views``."""
    return {
        "Status.OK": OK, "Status.COMPARE_FAILED": COMPARE_FAILED, "Status.FENCED": FENCED, "Status.LIMIT": LIMIT,
        "Status.NOT_A_NUMBER": NOT_A_NUMBER, "Status.OVERFLOW": OVERFLOW, "Status.QUEUED": QUEUED,
        "Status.WOULD_BLOCK": WOULD_BLOCK, "Status.KIND_MISMATCH": KIND_MISMATCH,
        "Status.CAPACITY_MISMATCH": CAPACITY_MISMATCH, "Status.UPGRADE_REFUSED": UPGRADE_REFUSED,
        "Status.ACQUISITION_CONFLICT": ACQUISITION_CONFLICT, "Status.NOT_HELD": NOT_HELD,
        "Status.REVOKED_BY_FORCE": REVOKED_BY_FORCE, "Status.NOT_FOUND": NOT_FOUND, "Status.INVALID": INVALID,
        "Status.SESSION_LOST": SESSION_LOST, "Status.GAP": GAP, "Status.BELOW_MARK": BELOW_MARK,
        "Status.WINDOW_FULL": WINDOW_FULL, "Status.MALFORMED": MALFORMED,
        "Status.VERSION_NOT_ENABLED": VERSION_NOT_ENABLED,
        "ResultFlag.REPLAYED": REPLAYED, "ResultFlag.MORE": MORE, "ResultFlag.GRANTED": GRANTED,
        "ResultFlag.SUCCEEDED": SUCCEEDED, "ResultFlag.SHORT": SHORT,
        "PermitKind.MUTEX": PERMIT_MUTEX, "PermitKind.SEMAPHORE": PERMIT_SEMAPHORE, "PermitKind.RWLOCK": PERMIT_RWLOCK,
        "PermitKind.ELECTION": PERMIT_ELECTION,
        "SessionEnd.GOODBYE": END_GOODBYE, "SessionEnd.EXPIRED": END_EXPIRED,
        "SessionEnd.PROCESS_EXIT": END_PROCESS_EXIT, "SessionEnd.FORCED": END_FORCED,
        "EventKind.PUT": EVENT_PUT, "EventKind.DELETE": EVENT_DELETE, "EventKind.EXPIRE": EVENT_EXPIRE,
        "EventKind.GRANT": EVENT_GRANT, "EventKind.RELEASE": EVENT_RELEASE, "EventKind.REVOKE": EVENT_REVOKE,
        "EventKind.VALUE": EVENT_VALUE, "EventKind.WAIT": EVENT_WAIT,
        "Limit.KEY_BYTES": LIMIT_KEY_BYTES, "Limit.VALUE_BYTES": LIMIT_VALUE_BYTES, "Limit.KEYS": LIMIT_KEYS,
        "Limit.STORE_BYTES": LIMIT_STORE_BYTES, "Limit.TRANSACTION_OPERATIONS": LIMIT_TRANSACTION_OPERATIONS,
        "Limit.RESULT_BYTES": LIMIT_RESULT_BYTES, "Limit.DELETE_RANGE_KEYS": LIMIT_DELETE_RANGE_KEYS,
        "Limit.SESSIONS": LIMIT_SESSIONS, "Limit.SESSION_KEYS": LIMIT_SESSION_KEYS,
        "Limit.SESSION_RESULTS": LIMIT_SESSION_RESULTS, "Limit.SESSION_RESULT_BYTES": LIMIT_SESSION_RESULT_BYTES,
        "Limit.SESSION_PERMITS": LIMIT_SESSION_PERMITS, "Limit.SESSION_TTL_MIN_MS": LIMIT_SESSION_TTL_MIN_MS,
        "Limit.SESSION_TTL_MAX_MS": LIMIT_SESSION_TTL_MAX_MS, "Limit.PERMITS": LIMIT_PERMITS,
        "Limit.PERMIT_WAITERS": LIMIT_PERMIT_WAITERS, "Limit.IDLE_PERMITS": LIMIT_IDLE_PERMITS,
        "Limit.HISTORY_EVENTS": LIMIT_HISTORY_EVENTS, "Limit.HISTORY_BYTES": LIMIT_HISTORY_BYTES,
        "Limit.CLIENT_SESSIONS": LIMIT_CLIENT_SESSIONS, "Limit.CLIENT_PERMITS": LIMIT_CLIENT_PERMITS,
        "Limit.CLIENT_BYTES": LIMIT_CLIENT_BYTES,
        "RWLOCK_CAPACITY": RWLOCK_CAPACITY,
    }
