"""Reads as objects, for any thread of this process, while another thread applies entries.

A read pins the published version, retains the rows, unpins the version, and then creates the Python objects. So it never sees
half an entry, and never delays the thread that applies. A value becomes `bytes` when it is read.
"""

cdef enum:
    ROWS_PER_GIL = 8192  # objects that a read creates before it lets other threads run


cdef inline bytes bytes_of(const uint8_t *at, Py_ssize_t length):
    return PyBytes_FromStringAndSize(<const char *> at, length)


@cython.final
@cython.freelist(256)
cdef class KeyValue:
    """A key at one revision. Immutable.

    ``create_revision`` and ``mod_revision`` name writes, ``version`` counts the writes since the key was created, and
    ``session`` is its owner or 0.
    """

    def __dealloc__(self):
        if self.row != NULL:
            item_release(self.row)

    def __init__(self):
        raise TypeError("KeyValue cannot be called: read a key from a store")

    @property
    def key(self) -> bytes:
        return bytes_of(item_key(self.row) + self.skip, self.row.key_length - self.skip)

    def without(self, Py_ssize_t length) -> KeyValue:
        """Return the same key and value without the first ``length`` bytes of the key, as a namespace shows it.

        Raises InvalidArgument if the key is shorter.

        >>> from quorate.store import Store, commands
        >>> store = Store()
        >>> store.apply(1, 1, commands.put("app/rate", b"1")).revision
        1
        >>> store.reader.get("app/rate").without(4).key
        b'rate'
        """
        if length < 0 or length > self.row.key_length - self.skip:
            raise InvalidArgument(f"cannot remove {length} bytes from the key {self.key!r}: it is shorter")
        return key_value(item_retain(self.row), self.skip + length)

    def __copy__(self) -> KeyValue:
        """Return an equal row that does not refer to the memory of a store."""
        cdef item *row = item_new(item_key(self.row), self.row.key_length, self.row.value_length)
        if row == NULL:
            raise MemoryError("out of memory for a KeyValue")
        memcpy(item_value_to_fill(row), item_value(self.row), self.row.value_length)
        row.create_revision = self.row.create_revision
        row.mod_revision = self.row.mod_revision
        row.version = self.row.version
        row.session = self.row.session
        return key_value(row, self.skip)

    @property
    def value(self) -> bytes:
        return bytes_of(item_value(self.row), self.row.value_length)

    @property
    def create_revision(self) -> int:
        return self.row.create_revision

    @property
    def mod_revision(self) -> int:
        return self.row.mod_revision

    @property
    def version(self) -> int:
        return self.row.version

    @property
    def session(self) -> int:
        return self.row.session

    def __reduce__(self) -> tuple[object, ...]:
        value = bytes_of(item_value(self.row), self.row.value_length)
        return restored_key_value, (
            bytes_of(item_key(self.row), self.row.key_length), value, self.row.create_revision, self.row.mod_revision,
            self.row.version, self.row.session, self.skip,
        )

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, KeyValue):
            return NotImplemented
        cdef const item *a = self.row
        cdef const item *b = (<KeyValue> other).row
        return (
            a.value_length == b.value_length and a.key_length == b.key_length and a.create_revision == b.create_revision
            and self.skip == (<KeyValue> other).skip and a.mod_revision == b.mod_revision and a.version == b.version
            and a.session == b.session and memcmp(item_key(a), item_key(b), a.key_length + a.value_length) == 0
        )

    def __hash__(self) -> int:
        return hash((self.key, self.mod_revision))

    def __repr__(self) -> str:
        value = self.value
        shown = repr(value) if len(value) <= 60 else f"{value[:50]!r}… ({len(value)} bytes)"
        owner = f", session={self.session}" if self.session else ""
        return f"KeyValue({self.key!r}, {shown}, mod_revision={self.mod_revision}, version={self.version}{owner})"


def restored_key_value(
    bytes key not None, bytes value not None, uint64_t created, uint64_t modified, uint64_t version, uint64_t session,
    Py_ssize_t skip,
) -> KeyValue:
    """Return a KeyValue from its pickle."""
    cdef item *row
    if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX or not 0 <= skip <= len(key):
        raise InvalidArgument("the pickled bytes are not a KeyValue: pickle it again with this version of quorate")
    row = item_new(<const char *> key, <uint16_t> len(key), <uint32_t> len(value))
    if row == NULL:
        raise MemoryError("out of memory for a KeyValue")
    memcpy(item_value_to_fill(row), <const char *> value, len(value))
    row.create_revision = created
    row.mod_revision = modified
    row.version = version
    row.session = session
    return key_value(row, skip)


cdef KeyValue key_value(const item *row, Py_ssize_t skip):
    cdef KeyValue result = KeyValue.__new__(KeyValue)
    result.row = row
    result.skip = skip
    return result


# Rows that a read has retained while their version was pinned.
cdef struct RetainedRows:
    const item **rows
    size_t count
    size_t size


cdef int retain_row(RetainedRows *retained, const item *row) noexcept nogil:
    cdef const item **rows
    cdef size_t i
    if retained.count == retained.size:
        retained.size = retained.size * 2 if retained.size else 64
        rows = <const item **> malloc(retained.size * sizeof(item *))
        if rows == NULL:
            return -1
        for i in range(retained.count):
            rows[i] = retained.rows[i]
        free(retained.rows)
        retained.rows = rows
    retained.rows[retained.count] = item_retain(row)
    retained.count += 1
    return 0


cdef void release_rows(RetainedRows *retained) noexcept nogil:
    cdef size_t i
    for i in range(retained.count):
        if retained.rows[i] != NULL:
            item_release(retained.rows[i])
    free(retained.rows)


cdef int retain_rows(
    const tree_node *root, view start, view end, uint64_t limit, RetainedRows *out
) noexcept nogil:
    """Retain the rows of a range. Return 1 if more follow, -1 if there is no memory."""
    cdef tree_cursor cursor
    cdef const item *row
    tree_seek(&cursor, root, start.bytes, start.length)
    while True:
        row = tree_at(&cursor)
        if row == NULL or (
            end.length and tree_compare(item_key(row), row.key_length, end.bytes, end.length) >= 0
        ):
            return 0
        if out.count == limit:
            return 1
        if retain_row(out, row) < 0:
            return -1
        tree_next(&cursor)


cdef object acquisition_of(const item *row, bytes name):
    cdef Place place
    place_load(row, &place)
    return Acquisition(
        state="held" if place.token else "waiting",
        name=name,
        session=place.session,
        acquisition=place.acquisition,
        token=place.token,
        units=place.units,
        since_ms=place.since_ms,
        queued_at=place.queued_at,
        value=bytes_of(item_value(row) + QUEUE_FIXED, row.value_length - QUEUE_FIXED),
    )


@cython.final
cdef class Reader:
    """The published state of a store. All methods may be called from any thread."""

    def __init__(self):
        raise TypeError("Reader cannot be called: use Store.reader")

    @property
    def revision(self) -> int:
        """The revision of the newest entry that is visible."""
        cdef uint32_t ticket
        cdef uint64_t revision = forest_pin(self.trees, &ticket).revision
        forest_unpin(self.trees, ticket)
        return revision

    def get(self, object key) -> KeyValue | None:
        """Return the key, or None.

        >>> from quorate.store import Store, commands
        >>> store = Store()
        >>> store.apply(1, 1, commands.put("a", b"1")).revision
        1
        >>> store.reader.get("a").value
        b'1'
        """
        cdef view name
        cdef uint32_t ticket
        cdef const item *row
        view_of(key, &name)
        row = tree_get(forest_pin(self.trees, &ticket).roots[<int> KEYS], name.bytes, name.length)
        if row != NULL:
            item_retain(row)
        forest_unpin(self.trees, ticket)
        return None if row == NULL else key_value(row, 0)

    def get_many(self, list keys not None) -> tuple[int, list[KeyValue | None]]:
        """Return a revision, and each key or None as it was then."""
        cdef vector[view] names
        cdef vector[const item *] rows
        cdef const tree_version *version
        cdef uint64_t revision
        cdef uint32_t ticket
        cdef size_t i, count = len(keys)
        cdef list found = [None] * count
        names.resize(count)
        rows.resize(count)
        for i in range(count):
            view_of(keys[i], &names[i])
        version = forest_pin(self.trees, &ticket)
        revision = version.revision
        for i in range(count):
            rows[i] = tree_get(version.roots[<int> KEYS], names[i].bytes, names[i].length)
            if rows[i] != NULL:
                item_retain(rows[i])
        forest_unpin(self.trees, ticket)
        for i in range(count):
            if rows[i] != NULL:
                found[i] = key_value(rows[i], 0)
        return revision, found

    def value(self, object key) -> bytes | None:
        """Return the value of a key, or None: :meth:`get` without the revisions."""
        cdef view name
        cdef uint32_t ticket
        cdef const item *row
        view_of(key, &name)
        row = tree_get(forest_pin(self.trees, &ticket).roots[<int> KEYS], name.bytes, name.length)
        if row != NULL:
            item_retain(row)
        forest_unpin(self.trees, ticket)
        if row == NULL:
            return None
        value = bytes_of(item_value(row), row.value_length)
        item_release(row)
        return value

    def range(
        self, object start=b"", object end=b"", *, uint64_t limit=0, bint keys_only=False
    ) -> tuple[list[KeyValue] | list[bytes], bool]:
        """Return the keys with start <= key < end, in order, and whether more follow after ``limit``.

        An empty ``end`` means no end.
        """
        cdef view first
        cdef view last
        cdef uint32_t ticket
        cdef RetainedRows rows
        cdef int cut
        cdef size_t i
        view_of(start, &first)
        view_of(end, &last)
        rows.rows = NULL
        rows.count = rows.size = 0
        with nogil:
            cut = retain_rows(
                forest_pin(self.trees, &ticket).roots[<int> KEYS], first, last, limit or <uint64_t> -1, &rows
            )
            forest_unpin(self.trees, ticket)
        keys = []
        try:
            if cut < 0:
                raise MemoryError
            for i in range(rows.count):
                if (i + 1) % ROWS_PER_GIL == 0:
                    with nogil:
                        usleep(1)  # without a pause, this thread would have the GIL again before another one wakes
                if keys_only:
                    keys.append(bytes_of(item_key(rows.rows[i]), rows.rows[i].key_length))
                    item_release(rows.rows[i])
                else:
                    keys.append(key_value(rows.rows[i], 0))
                rows.rows[i] = NULL
        finally:
            release_rows(&rows)
        return keys, cut > 0

    def count(self, object start=b"", object end=b"") -> int:
        """Return the number of keys with start <= key < end."""
        cdef view first
        cdef view last
        cdef uint32_t ticket
        cdef uint64_t count
        view_of(start, &first)
        view_of(end, &last)
        with nogil:
            count = tree_count(
                forest_pin(self.trees, &ticket).roots[<int> KEYS],
                first.bytes, first.length, last.bytes if last.length else NULL, last.length,
            )
            forest_unpin(self.trees, ticket)
        return count

    def session(self, uint64_t session) -> SessionView | None:
        """Return a session, or None if it is not open."""
        cdef uint8_t[8] key
        cdef uint32_t ticket
        cdef const item *row
        store_be64(key, session)
        row = tree_get(forest_pin(self.trees, &ticket).roots[<int> SESSIONS], key, 8)
        if row != NULL:
            item_retain(row)
        forest_unpin(self.trees, ticket)
        if row == NULL:
            return None
        result = session_view(row)
        item_release(row)
        return result

    def sessions(self, uint64_t limit=1000) -> list[SessionView]:
        """Return the open sessions, oldest first."""
        cdef view whole
        cdef uint32_t ticket
        cdef RetainedRows rows
        whole.bytes = NULL
        whole.length = 0
        rows.rows = NULL
        rows.count = rows.size = 0
        retain_rows(forest_pin(self.trees, &ticket).roots[<int> SESSIONS], whole, whole, limit, &rows)
        forest_unpin(self.trees, ticket)
        try:
            return [session_view(rows.rows[i]) for i in range(rows.count)]
        finally:
            release_rows(&rows)

    def acquisition(self, uint64_t session, uint64_t acquisition) -> Acquisition | None:
        """Return the state of an acquisition by its session and number: held, waiting, revoked, or None if it is over."""
        cdef uint8_t[16] key
        cdef uint8_t[25] row_key
        cdef uint32_t ticket
        cdef const tree_version *version
        cdef const item *row
        cdef const item *acquired
        cdef const uint8_t *at
        cdef uint64_t queued_at
        cdef uint64_t token
        acquired_key(key, session, acquisition)
        version = forest_pin(self.trees, &ticket)
        acquired = tree_get(version.roots[<int> ACQUIRED], key, 16)
        if acquired != NULL:
            at = item_value(acquired)
            queued_at = load_le64(at + 8)
            token = load_le64(at + 16)
            queue_key(row_key, load_le64(at), HELD if token else WAITING, token or queued_at, queued_at)
            row = item_retain(tree_get(version.roots[<int> QUEUE], row_key, QUEUE_KEY))
            item_retain(acquired)
        else:
            row = tree_get(version.roots[<int> REVOKED], key, 16)
            if row != NULL:
                item_retain(row)
        forest_unpin(self.trees, ticket)
        if row == NULL:
            return None
        at = item_value(row)
        if acquired != NULL:
            result = acquisition_of(
                row, bytes_of(item_value(acquired) + ACQUIRED_FIXED, acquired.value_length - ACQUIRED_FIXED)
            )
            item_release(acquired)
        else:
            result = Acquisition(
                state="revoked", name=bytes_of(at + REVOKED_FIXED + at[16], row.value_length - REVOKED_FIXED - at[16]),
                session=session, acquisition=acquisition, token=load_le64(at), queued_at=load_le64(at + 8),
                reason=bytes_of(at + REVOKED_FIXED, at[16]),
            )
        item_release(row)
        return result

    def permit(self, object name, uint64_t limit=100) -> PermitView | None:
        """Return a permit with up to ``limit`` holders and waiters, or None if the name is not defined."""
        cdef view wanted
        cdef view first
        cdef view last
        cdef uint8_t[25] start
        cdef uint8_t[25] end
        cdef uint32_t ticket
        cdef const tree_version *version
        cdef const item *row
        cdef RetainedRows rows
        cdef Permit permit
        view_of(name, &wanted)
        rows.rows = NULL
        rows.count = rows.size = 0
        version = forest_pin(self.trees, &ticket)
        row = tree_get(version.roots[<int> PERMITS], wanted.bytes, wanted.length)
        if row != NULL:
            item_retain(row)
            permit_load(row, &permit)
            queue_key(start, permit.id, 0, 0, 0)
            queue_key(end, permit.id + 1, 0, 0, 0)
            first.bytes = start
            last.bytes = end
            first.length = last.length = QUEUE_KEY
            retain_rows(version.roots[<int> QUEUE], first, last, limit, &rows)
        forest_unpin(self.trees, ticket)
        if row == NULL:
            return None
        shown = bytes_of(item_key(row), row.key_length)
        item_release(row)
        try:
            return PermitView(
                name=shown, kind=PermitKind(permit.kind), capacity=permit.capacity, held=permit.held,
                holders=permit.holders, waiters=permit.waiters, token=permit.token,
                queue=tuple([acquisition_of(rows.rows[i], shown) for i in range(rows.count)]),
                forced_at=permit.forced_at, forced_token=permit.forced_token, forced_ms=permit.forced_ms,
                reason=bytes_of(permit.reason, permit.reason_length),
            )
        finally:
            release_rows(&rows)

    def __repr__(self) -> str:
        return f"Reader(revision={self.revision}, keys={self.count()})"


cdef object session_view(const item *row):
    cdef const uint8_t *at = item_value(row)
    return SessionView(
        id=load_be64(item_key(row)), ttl_ms=load_le32(at), opened_ms=load_le64(at + 4), applied=load_le64(at + 12),
        mark=load_le64(at + 20), nonce=bytes_of(at + 28, NONCE_BYTES), label=bytes_of(at + 45, at[44]),
    )


cdef Reader reader_new(forest *trees, object owner):
    cdef Reader reader = Reader.__new__(Reader)
    reader.trees = trees
    reader.owner = owner
    return reader
