"""Reads as bytes, for remote clients. ``reader.pxi`` returns objects to threads of this process.

The caller chooses the version of the store, and decides whether it is new enough. None of this takes the GIL.
"""

cdef int put_row(sink *out, const item *row) noexcept nogil:
    if (
        sink_u16(out, row.key_length) < 0
        or sink_put(out, item_key(row), row.key_length) < 0
        or sink_u32(out, row.value_length) < 0
        or sink_put(out, item_value(row), row.value_length) < 0
        or sink_u64(out, row.create_revision) < 0
        or sink_u64(out, row.mod_revision) < 0
        or sink_u64(out, row.version) < 0
        or sink_u64(out, row.session) < 0
    ):
        return -1
    return 0


cdef int put_head(sink *out, uint64_t revision, uint8_t state) noexcept nogil:
    if sink_u64(out, revision) < 0 or sink_u8(out, state) < 0:
        return -1
    return 0


cdef int put_value(sink *out, const item *row) noexcept nogil:
    if sink_u32(out, row.value_length) < 0 or sink_put(out, item_value(row), row.value_length) < 0:
        return -1
    return 0


cdef int read_key(const tree_version *version, view key, sink *out) noexcept nogil:
    cdef const item *row = tree_get(version.roots[<int> KEYS], key.bytes, key.length)
    if put_head(out, version.revision, <uint8_t> (row != NULL)) < 0:
        return -1
    return put_row(out, row) if row != NULL else 0


cdef inline int put_row_name(sink *out, const item *row) noexcept nogil:
    return -1 if sink_u16(out, row.key_length) < 0 else sink_put(out, item_key(row), row.key_length)


cdef int read_range(
    const tree_version *version, view start, view end, uint32_t limit, bint keys_only, uint64_t bytes_most, sink *out
) noexcept nogil:
    cdef tree_cursor cursor
    cdef const item *row
    cdef uint32_t count = 0
    cdef uint64_t bytes_ = 0
    cdef size_t count_offset
    if put_head(out, version.revision, 0) < 0:
        return -1
    count_offset = out.length
    if sink_u32(out, 0) < 0:
        return -1
    tree_seek(&cursor, version.roots[<int> KEYS], start.bytes, start.length)
    while True:
        row = tree_at(&cursor)
        if row == NULL or (
            end.length and tree_compare(item_key(row), row.key_length, end.bytes, end.length) >= 0
        ):
            break
        bytes_ += row.key_length + 2 if keys_only else item_cost(row)
        if (limit and count == limit) or (count and bytes_ > bytes_most):
            out.bytes[count_offset - 1] = 1
            break
        if not keys_only:
            if put_row(out, row) < 0:
                return -1
        elif put_row_name(out, row) < 0:
            return -1
        count += 1
        tree_next(&cursor)
    store_le32(out.bytes + count_offset, count)
    return 0


cdef int read_count(const tree_version *version, view start, view end, sink *out) noexcept nogil:
    cdef uint64_t count = tree_count(
        version.roots[<int> KEYS], start.bytes, start.length, end.bytes if end.length else NULL, end.length
    )
    if sink_u64(out, version.revision) < 0 or sink_u64(out, count) < 0:
        return -1
    return 0


cdef int read_session(const tree_version *version, uint64_t session, sink *out) noexcept nogil:
    cdef uint8_t key[8]
    cdef const item *row
    store_be64(key, session)
    row = tree_get(version.roots[<int> SESSIONS], key, 8)
    if put_head(out, version.revision, <uint8_t> (row != NULL)) < 0:
        return -1
    if row == NULL:
        return 0
    if sink_u64(out, session) < 0:
        return -1
    return put_value(out, row)


cdef int read_acquisition(
    const tree_version *version, uint64_t session, uint64_t acquisition, sink *out
) noexcept nogil:
    cdef uint8_t key[16]
    cdef uint8_t row_key[QUEUE_KEY]
    cdef uint64_t token
    cdef uint64_t queued_at
    cdef const item *row
    cdef const uint8_t *at
    acquired_key(key, session, acquisition)
    row = tree_get(version.roots[<int> ACQUIRED], key, 16)
    if row == NULL:
        row = tree_get(version.roots[<int> REVOKED], key, 16)
        if put_head(out, version.revision, TAKEN_AWAY if row != NULL else 0) < 0:
            return -1
        return put_value(out, row) if row != NULL else 0
    at = item_value(row)
    queued_at = load_le64(at + 8)
    token = load_le64(at + 16)
    if (
        put_head(out, version.revision, HELD if token else WAITING) < 0
        or sink_u16(out, <uint16_t> (row.value_length - ACQUIRED_FIXED)) < 0
        or sink_put(out, at + ACQUIRED_FIXED, row.value_length - ACQUIRED_FIXED) < 0
    ):
        return -1
    queue_key(row_key, load_le64(at), HELD if token else WAITING, token if token else queued_at, queued_at)
    return put_value(out, tree_get(version.roots[<int> QUEUE], row_key, QUEUE_KEY))


cdef int read_permit(const tree_version *version, view name, uint32_t limit, sink *out) noexcept nogil:
    cdef uint8_t key[QUEUE_KEY]
    cdef tree_cursor cursor
    cdef const item *row = tree_get(version.roots[<int> PERMITS], name.bytes, name.length)
    cdef uint64_t permit
    cdef uint32_t count = 0
    cdef size_t count_offset
    if put_head(out, version.revision, <uint8_t> (row != NULL)) < 0:
        return -1
    if row == NULL:
        return 0
    if put_value(out, row) < 0:
        return -1
    count_offset = out.length
    if sink_u32(out, 0) < 0:
        return -1
    permit = load_le64(item_value(row))
    queue_key(key, permit, 0, 0, 0)
    tree_seek(&cursor, version.roots[<int> QUEUE], key, QUEUE_KEY)
    while count < limit:
        row = tree_at(&cursor)
        if row == NULL or load_be64(item_key(row)) != permit:
            break
        if put_value(out, row) < 0:
            return -1
        count += 1
        tree_next(&cursor)
    store_le32(out.bytes + count_offset, count)
    return 0


cdef int read_permit_names(
    const tree_version *version, view start, view end, uint32_t limit, uint32_t scanned_most, sink *out
) noexcept nogil:
    cdef tree_cursor cursor
    cdef const item *row
    cdef Permit permit
    cdef uint32_t count = 0, scanned = 0
    cdef size_t count_offset = out.length + 8
    if sink_u64(out, version.revision) < 0 or sink_u32(out, 0) < 0:
        return -1
    tree_seek(&cursor, version.roots[<int> PERMITS], start.bytes, start.length)
    while True:
        row = tree_at(&cursor)
        if row == NULL or (end.length and tree_compare(item_key(row), row.key_length, end.bytes, end.length) >= 0):
            return sink_u16(out, 0)
        if (limit and count == limit) or scanned == scanned_most:
            return put_row_name(out, row)
        permit_load(row, &permit)
        if permit.holders or permit.waiters:
            if put_row_name(out, row) < 0:
                return -1
            count += 1
            store_le32(out.bytes + count_offset, count)
        scanned += 1
        tree_next(&cursor)


def encoded(object reader, str kind, *arguments) -> bytes:
    """Return the answer that a remote client would get, for tests: ``encoded(reader, "key", b"k")``.

    ``kind`` is key, range (start, end, limit, keys_only, bytes_most), count (start, end), session, acquisition (session,
    acquisition) or permit (name, limit).
    """
    cdef forest *trees = (<Reader?> reader).trees
    cdef const tree_version *version
    cdef uint32_t ticket
    cdef sink out
    cdef view a
    cdef view b
    cdef bint short
    out.bytes = NULL
    out.length = out.capacity = 0
    if kind in ("key", "range", "count", "permit"):
        view_of(arguments[0], &a)
    if kind in ("range", "count"):
        view_of(arguments[1], &b)
    version = forest_pin(trees, &ticket)
    try:
        if kind == "key":
            short = read_key(version, a, &out) < 0
        elif kind == "range":
            short = read_range(version, a, b, arguments[2], arguments[3], arguments[4], &out) < 0
        elif kind == "count":
            short = read_count(version, a, b, &out) < 0
        elif kind == "session":
            short = read_session(version, arguments[0], &out) < 0
        elif kind == "acquisition":
            short = read_acquisition(version, arguments[0], arguments[1], &out) < 0
        else:
            short = read_permit(version, a, arguments[1], &out) < 0
        if short:
            raise MemoryError("out of memory for an answer")
        return out.bytes[: out.length]
    finally:
        forest_unpin(trees, ticket)
        sink_free(&out)
