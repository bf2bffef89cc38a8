"""The whole state as bytes, and back. Stores with the same state have the same bytes.

Numbers are little-endian. Tables that can be derived from others are left out, and built again.

    head      8 bytes "QUORSTOR", u32 format version, u8 cluster version, u64 revision, term, clock_ms, history floor,
              u16 count and u64 of each limit, u32 length and bytes of the membership,
              [from cluster version 2 on: 16 bytes origin], [from version 7 on: u64 by which the revision is above the index]
    row       u8 table + 1, u16 key length, u32 value length, [of a user key: u64 create_revision, mod_revision, version,
              session], [from version 3 on, of a user key and of a session: u16 client], key, value; tables in the order of
              ORDER, rows in the order of their keys
    end       u8 0, u64 count of rows of each table of ORDER

Before version 3 there is no table CLIENTS, and there are fewer limits. From version 5 on, the row of a user key with a time to live
begins with KEY_WITH_TTL, and has u64 milliseconds after its value. From version 6 on, a row that begins with KEY_WITH_KEPT_TTL
also has the u64 revision at which that time began.

The writer reads a fixed version of the tables, so entries can be applied meanwhile. The reader checks every length, and
compares every row with the rows that it depends on, which come first. Files and checksums are the business of
`quorate.storage`.
"""

cdef enum:
    FORMAT = 1
    SECTIONS = 7
    HEAD_FIXED = 47   # before the limits
    MEMBERSHIP_MAX = 1 << 20
    ROW_HEAD = 7
    KEY_WITH_TTL = 129
    KEY_WITH_KEPT_TTL = 130
    KEY_NUMBERS = 32
    SESSION_ROW_MAX = SESSION_ROW_FIXED + 255

cdef uint32_t[7] ORDER = [CLIENTS, SESSIONS, KEYS, RESULTS, PERMITS, QUEUE, REVOKED]
cdef uint32_t[10] KEY_LEAST = [1, 0, 8, 16, 1, QUEUE_KEY, 0, 16, 0, 2]
cdef uint32_t[10] KEY_MOST = [4096, 0, 8, 16, 512, QUEUE_KEY, 0, 16, 0, 2]
cdef uint32_t[10] VALUE_MOST = [
    8 << 20, 0, SESSION_ROW_MAX, 16 << 20, PERMIT_FIXED + 255, QUEUE_FIXED + 65_536, 0, REVOKED_FIXED + 255 + 512, 0, 254
]


cdef inline uint32_t first_section(uint8_t version) noexcept nogil:
    return 0 if version >= 3 else 1


cdef inline size_t numbers_of(uint32_t table, uint8_t version) noexcept nogil:
    """Return the size of the numbers between the head of a row and its key."""
    cdef size_t client = 2 if version >= 3 else 0
    if table == KEYS:
        return KEY_NUMBERS + client
    return client if table == SESSIONS else 0


# ---- writing --------------------------------------------------------------------------------------------------------


cdef int too_many_snapshots() except -1 nogil:
    with gil:
        raise Overloaded("cannot begin another snapshot: too many are being written; wait until one is complete")


cdef int write_head(StoreState *store, sink *out) except -1 nogil:
    cdef uint32_t i
    cdef bint failed = sink_put(out, b"QUORSTOR", 8) < 0
    failed |= sink_u32(out, FORMAT) < 0
    failed |= sink_u8(out, store.cluster_version) < 0
    failed |= sink_u64(out, applied_revision(store)) < 0
    failed |= sink_u64(out, store.applied_term) < 0
    failed |= sink_u64(out, store.clock_ms) < 0
    failed |= sink_u64(out, store.history_floor) < 0
    failed |= sink_u16(out, <uint16_t> limits_end(store.cluster_version)) < 0
    for i in range(limits_end(store.cluster_version)):
        failed |= sink_u64(out, store.limits[i]) < 0
    failed |= sink_u32(out, <uint32_t> store.membership.length) < 0
    failed |= sink_put(out, store.membership.bytes, store.membership.length) < 0
    if store.cluster_version >= 2:
        failed |= sink_put(out, store.origin, sizeof(store.origin)) < 0
    if store.cluster_version >= STORE_VERSION_FOUNDING:
        failed |= sink_u64(out, store.revision_offset) < 0
    if failed:
        no_memory()
    return 0


cdef SnapshotWriter *snapshot_begin(StoreState *store) except NULL nogil:
    cdef SnapshotWriter *writer
    store_publish(store)
    writer = <SnapshotWriter *> calloc(1, sizeof(SnapshotWriter))
    if writer == NULL:
        no_memory()
    writer.hold = forest_keep(store.trees)
    if writer.hold == NULL:
        free(writer)
        too_many_snapshots()
    writer.version = forest_held(writer.hold)
    writer.index = store.applied_index
    write_head(store, &writer.ready)
    writer.store_version = store.cluster_version
    writer.section = first_section(store.cluster_version)
    tree_seek(&writer.cursor, writer.version.roots[ORDER[writer.section]], b"", 0)
    return writer


cdef uint64_t snapshot_index(const SnapshotWriter *writer) noexcept nogil:
    return writer.index


cdef int write_next(SnapshotWriter *writer) except -1 nogil:
    """Encode the next row, or the end."""
    cdef const item *row = tree_at(&writer.cursor)
    cdef uint8_t *fill
    cdef uint32_t table
    cdef size_t numbers
    cdef size_t content
    cdef uint32_t first
    cdef uint32_t i
    while row == NULL and writer.section + 1 < <uint32_t> SECTIONS:
        writer.section += 1
        tree_seek(&writer.cursor, writer.version.roots[ORDER[writer.section]], b"", 0)
        row = tree_at(&writer.cursor)
    if row == NULL:
        first = first_section(writer.store_version)
        fill = sink_grow(&writer.ready, 1 + 8 * (SECTIONS - first))
        if fill == NULL:
            no_memory()
        fill[0] = 0
        for i in range(first, <uint32_t> SECTIONS):
            store_le64(fill + 1 + 8 * (i - first), writer.version.counts[ORDER[i]])
        writer.done = True
        return 0
    table = ORDER[writer.section]
    numbers = numbers_of(table, writer.store_version)
    content = <size_t> row.key_length + row.value_length + item_ttl_bytes(row)
    fill = sink_grow(&writer.ready, ROW_HEAD + numbers + content)
    if fill == NULL:
        no_memory()
    fill[0] = <uint8_t> (table + 1)
    if item_has_ttl(row):
        fill[0] = KEY_WITH_TTL if item_ttl_bytes(row) == ITEM_TTL_BYTES else KEY_WITH_KEPT_TTL
    store_le16(fill + 1, row.key_length)
    store_le32(fill + 3, row.value_length)
    if table == KEYS:
        store_le64(fill + 7, row.create_revision)
        store_le64(fill + 15, row.mod_revision)
        store_le64(fill + 23, row.version)
        store_le64(fill + 31, row.session)
    if numbers & 2:
        store_le16(fill + ROW_HEAD + numbers - 2, row.client)
    # The value and the time to live follow the key in the item as well.
    memcpy(fill + ROW_HEAD + numbers, item_key(row), content)
    tree_next(&writer.cursor)
    return 0


cdef int64_t snapshot_read(SnapshotWriter *writer, uint8_t *out, size_t capacity) except -1 nogil:
    cdef size_t given = 0
    cdef size_t some
    while given < capacity:
        if writer.taken == writer.ready.length:
            if writer.done:
                break
            writer.taken = writer.ready.length = 0
            # Encode several rows at once, which makes the copies below larger.
            while writer.ready.length < 4096 and not writer.done:
                write_next(writer)
        some = min(capacity - given, writer.ready.length - writer.taken)
        memcpy(out + given, writer.ready.bytes + writer.taken, some)
        writer.taken += some
        given += some
    writer.written += given
    return <int64_t> given


cdef void snapshot_end(SnapshotWriter *writer) noexcept nogil:
    if writer != NULL:
        forest_drop(writer.hold)
        sink_free(&writer.ready)
        free(writer)


# ---- reading --------------------------------------------------------------------------------------------------------


cdef int raise_damaged(const SnapshotReader *reader, const char *why) except -1 nogil:
    with gil:
        raise StorageError(
            f"the snapshot is damaged: {why.decode()}", offset=reader.offset,
            advice="Use another snapshot, or one of another member",
        )


cdef int newer_format(uint32_t format, uint8_t version, uint8_t known) except -1 nogil:
    with gil:
        raise NodeFailed(
            f"cannot read a snapshot of format {format} and store version {version}: this program supports format "
            f"{<int> FORMAT} and versions up to {known}; install the version that wrote the snapshot"
        )


cdef SnapshotReader *restore_begin(uint8_t known_version) except NULL nogil:
    cdef SnapshotReader *reader = <SnapshotReader *> calloc(1, sizeof(SnapshotReader))
    if reader == NULL:
        no_memory()
    reader.permits = new unordered_map[uint64_t, Tally]()
    reader.store = store_new(known_version)
    return reader


cdef void restore_free(SnapshotReader *reader) noexcept nogil:
    if reader != NULL:
        item_release(reader.last)
        store_free(reader.store)
        sink_free(&reader.pending)
        del reader.permits
        free(reader)


cdef int64_t read_head(SnapshotReader *reader, const uint8_t *at, size_t left) except -1 nogil:
    """Read the head. Return its length, or 0 if it is not complete yet."""
    cdef StoreState *store = reader.store
    cdef uint32_t limits
    cdef uint32_t membership
    cdef uint32_t i
    cdef uint64_t value
    cdef size_t total
    cdef size_t origin_at
    if left < HEAD_FIXED:
        return 0
    if memcmp(at, b"QUORSTOR", 8) != 0:
        raise_damaged(reader, b"its first bytes are not those of a snapshot")
    if load_le32(at + 8) != FORMAT or at[12] > store.known_version:
        newer_format(load_le32(at + 8), at[12], store.known_version)
    limits = load_le16(at + 45)
    if at[12] == 0 or limits != limits_end(at[12]):
        raise_damaged(reader, b"its version or number of limits is not valid")
    if left < HEAD_FIXED + 8 * <size_t> limits + 4:
        return 0
    membership = load_le32(at + HEAD_FIXED + 8 * limits)
    if membership > MEMBERSHIP_MAX:
        raise_damaged(reader, b"its membership is too long")
    origin_at = HEAD_FIXED + 8 * <size_t> limits + 4 + membership
    total = origin_at + (sizeof(store.origin) if at[12] >= 2 else 0) + (8 if at[12] >= STORE_VERSION_FOUNDING else 0)
    if left < total:
        return 0
    store.cluster_version = at[12]
    reader.section = first_section(at[12])
    store.writing = load_le64(at + 13)
    store.revision_offset = load_le64(at + total - 8) if at[12] >= STORE_VERSION_FOUNDING else 0
    if store.revision_offset > store.writing:
        raise_damaged(reader, b"its revision is below its offset")
    store.applied_index = store.writing - store.revision_offset
    store.applied_term = load_le64(at + 21)
    store.clock_ms = load_le64(at + 29)
    store.history_floor = load_le64(at + 37)
    if store.history_floor > store.writing:
        raise_damaged(reader, b"its history begins after its last entry")
    for i in range(limits):
        value = load_le64(at + HEAD_FIXED + 8 * i)
        if value < limit_least(i) or value > limit_most(i):
            raise_damaged(reader, b"a limit is outside of its range")
        store.limits[i] = value
    if sink_put(&store.membership, at + HEAD_FIXED + 8 * limits + 4, membership) < 0:
        no_memory()
    if at[12] >= 2:
        memcpy(store.origin, at + origin_at, sizeof(store.origin))
    forest_write_at(store.trees, store.writing)
    reader.begun = True
    return <int64_t> total


cdef const char *check_result(SnapshotReader *reader, const item *row) noexcept nogil:
    cdef Session *session = session_of(reader.store, load_be64(item_key(row)))
    cdef uint64_t number = load_be64(item_key(row) + 8)
    if session == NULL:
        return b"a result has no session"
    if number <= session.mark or number > session.applied or row.value_length < RESULT_HEAD:
        return b"a result is outside of the range that its session retains"
    session.result_bytes += row.value_length - RESULT_HEAD
    return NULL


cdef const char *check_permit(SnapshotReader *reader, const item *row, Tally *tally) noexcept nogil:
    cdef Permit permit
    if row.value_length < PERMIT_FIXED or row.value_length != <uint32_t> PERMIT_FIXED + item_value(row)[65]:
        return b"a permit has a wrong length"
    permit_load(row, &permit)
    tally.row = row
    tally.held = permit.held
    tally.holders = permit.holders
    tally.waiters = permit.waiters
    if (
        permit.kind == 0 or permit.kind > PERMIT_ELECTION or permit.capacity == 0 or permit.held > permit.capacity
        or permit.id == 0 or permit.id > applied_revision(reader.store) or permit.idle_since > applied_revision(reader.store)
        or permit.token > applied_revision(reader.store) or reader.permits.count(permit.id)
        or (permit.idle_since != 0) != (permit.holders == 0 and permit.waiters == 0)
    ):
        return b"a permit is not valid"
    return NULL


cdef const char *check_place(SnapshotReader *reader, const item *row, view *name) noexcept nogil:
    cdef uint8_t key[QUEUE_KEY]
    cdef Place place
    cdef Tally *tally
    cdef uint64_t permit = load_be64(item_key(row))
    cdef Session *session
    position = reader.permits.find(permit)
    if position == reader.permits.end() or row.value_length < QUEUE_FIXED:
        return b"a holder or waiter has no permit"
    place_load(row, &place)
    if place.token:
        queue_key(key, permit, HELD, place.token, place.queued_at)
    else:
        queue_key(key, permit, WAITING, place.queued_at, place.queued_at)
    tally = &dereference(position).second
    session = session_of(reader.store, place.session)
    if memcmp(key, item_key(row), QUEUE_KEY) != 0 or session == NULL or place.token > applied_revision(reader.store):
        return b"a holder or waiter is not valid"
    acquired_key(key, place.session, place.acquisition)
    if forest_get(reader.store.trees, ACQUIRED, key, 16) != NULL:
        return b"an acquisition exists twice"
    if place.token:
        if not tally.holders or tally.held < place.units:
            return b"a permit has more holders than its row says"
        tally.holders -= 1
        tally.held -= place.units
    else:
        if not tally.waiters:
            return b"a permit has more waiters than its row says"
        tally.waiters -= 1
    count_permits(session, 1)
    count_values(session, <int64_t> row.value_length - QUEUE_FIXED)
    name.bytes = item_key(tally.row)
    name.length = tally.row.key_length
    return NULL


cdef const char *check_revoked(SnapshotReader *reader, const item *row) noexcept nogil:
    cdef Session *session = session_of(reader.store, load_be64(item_key(row)))
    if session == NULL or row.value_length <= REVOKED_FIXED:
        return b"a forced release has no session"
    if row.value_length <= <uint32_t> REVOKED_FIXED + item_value(row)[16] or (
        row.value_length > <uint32_t> REVOKED_FIXED + item_value(row)[16] + <uint32_t> PERMIT_NAME_MAX
    ):
        return b"a forced release has a wrong length"
    count_permits(session, 1)
    return NULL


cdef int add_row(SnapshotReader *reader, uint32_t table, item *row) except -1 nogil:
    """Check a row and add it to its table. Takes ownership of the row."""
    cdef tree_place at
    cdef Tally tally
    cdef view name
    cdef const char *error = NULL
    if reader.last != NULL and tree_compare(
        item_key(reader.last), reader.last.key_length, item_key(row), row.key_length
    ) >= 0:
        error = b"its rows are not in order"
    elif table == CLIENTS:
        if client_restore(reader.store, row) == 0:
            error = b"a client is not valid"
    elif table == SESSIONS:
        if load_be64(item_key(row)) - 1 >= applied_revision(reader.store) or not session_restore(reader.store, row):
            error = b"a session is not valid"
    elif table == KEYS:
        if key_restore(reader.store, row) == 0:
            error = b"a key is not valid"
    elif table == RESULTS:
        error = check_result(reader, row)
    elif table == PERMITS:
        error = check_permit(reader, row, &tally)
        if error == NULL:
            reader.permits[0][load_le64(item_value(row))] = tally
            permit_index_idle(reader.store, row)
    elif table == QUEUE:
        error = check_place(reader, row, &name)
        if error == NULL:
            permit_index_place(reader.store, row, load_be64(item_key(row)), name)
    else:
        error = check_revoked(reader, row)
    if error != NULL:
        item_release(row)
        raise_damaged(reader, error)
    item_release(reader.last)
    reader.last = item_retain(row)
    reader.rows[table] += 1
    forest_seek(reader.store.trees, table, item_key(row), row.key_length, &at)
    if forest_set(reader.store.trees, &at, row) < 0:
        no_memory()
    return 0


cdef int64_t read_row(SnapshotReader *reader, const uint8_t *at, size_t left) except -1 nogil:
    """Read the next row, or the end. Return its length, or 0 if it is not complete yet."""
    cdef uint32_t table
    cdef uint32_t section
    cdef uint32_t first = first_section(reader.store.cluster_version)
    cdef uint32_t key_length
    cdef uint32_t value_length
    cdef uint32_t ttl_length = 0
    cdef size_t numbers
    cdef size_t total
    cdef item *row
    cdef uint32_t i
    if left == 0:
        return 0
    if at[0] == 0:
        if left < 1 + 8 * (SECTIONS - first):
            return 0
        for i in range(first, <uint32_t> SECTIONS):
            if load_le64(at + 1 + 8 * (i - first)) != reader.rows[ORDER[i]]:
                raise_damaged(reader, b"its number of rows does not match its end")
        reader.done = True
        return 1 + 8 * (SECTIONS - first)
    table = at[0] - 1
    if at[0] == KEY_WITH_TTL and reader.store.cluster_version >= STORE_VERSION_TTL:
        table = KEYS
        ttl_length = ITEM_TTL_BYTES
    elif at[0] == KEY_WITH_KEPT_TTL and reader.store.cluster_version >= STORE_VERSION_KEPT_TTL:
        table = KEYS
        ttl_length = ITEM_KEPT_TTL_BYTES
    section = reader.section
    while section < <uint32_t> SECTIONS and ORDER[section] != table:
        section += 1
    if section == <uint32_t> SECTIONS:
        raise_damaged(reader, b"a table is unknown, or out of order")
    if left < ROW_HEAD:
        return 0
    key_length = load_le16(at + 1)
    value_length = load_le32(at + 3)
    if key_length < KEY_LEAST[table] or key_length > KEY_MOST[table] or value_length > VALUE_MOST[table]:
        raise_damaged(reader, b"a row is too long or too short")
    numbers = numbers_of(table, reader.store.cluster_version)
    total = ROW_HEAD + numbers + key_length + value_length + ttl_length
    if left < total:
        return 0
    if section != reader.section:
        reader.section = section
        item_release(reader.last)
        reader.last = NULL
    row = forest_item(reader.store.trees, at + ROW_HEAD + numbers, <uint16_t> key_length, value_length + ttl_length)
    if row == NULL:
        no_memory()
    memcpy(item_value_to_fill(row), at + ROW_HEAD + numbers + key_length, value_length + ttl_length)
    row.value_length = value_length  # the rest is the time to live
    row.mod_revision = applied_revision(reader.store)
    if numbers & 2:
        row.client = load_le16(at + ROW_HEAD + numbers - 2)
    if table == KEYS:
        row.create_revision = load_le64(at + 7)
        row.mod_revision = load_le64(at + 15)
        row.version = load_le64(at + 23)
        row.session = load_le64(at + 31)
    add_row(reader, table, row)
    return <int64_t> total


cdef int restore_feed(SnapshotReader *reader, const uint8_t *bytes, size_t length) except -1 nogil:
    cdef size_t consumed = 0
    cdef int64_t some
    if sink_put(&reader.pending, bytes, length) < 0:
        no_memory()
    while True:
        if reader.done and reader.pending.length > consumed:
            raise_damaged(reader, b"bytes follow its end")
        some = 0
        if not reader.begun:
            some = read_head(reader, reader.pending.bytes, reader.pending.length)
        elif not reader.done:
            some = read_row(reader, reader.pending.bytes + consumed, reader.pending.length - consumed)
        if some == 0:
            break
        consumed += some
        reader.offset += some
    reader.pending.length -= consumed
    if consumed:
        memmove(reader.pending.bytes, reader.pending.bytes + consumed, reader.pending.length)
    return 0


cdef StoreState *restore_finish(SnapshotReader *reader) except NULL nogil:
    cdef StoreState *store = reader.store
    cdef uint64_t retained = 0
    if not reader.done:
        raise_damaged(reader, b"it is truncated")
    for one in reader.permits[0]:
        if one.second.holders or one.second.waiters or one.second.held:
            raise_damaged(reader, b"a permit has fewer holders or waiters than its row says")
        permit_index_due(store, one.second.row)
    for client in store.clients[0]:
        if client != NULL and client.sessions == 0 and client.bytes == 0:
            raise_damaged(reader, b"a client has no session and no key")
    for some in store.sessions[0]:
        retained += some.second.applied - some.second.mark
    if retained != reader.rows[<int> RESULTS]:
        raise_damaged(reader, b"a session has fewer results than its row says")
    store.history.since = applied_revision(store)
    store_publish(store)
    reader.store = NULL
    return store


cdef int store_exchange(StoreState *store, StoreState *fresh) except -1 nogil:
    cdef sink membership = fresh.membership
    cdef History history = store.history
    if fresh.applied_index <= store.applied_index:
        with gil:
            raise InvalidArgument(
                f"cannot install a snapshot at index {fresh.applied_index}: the store is at index "
                f"{store.applied_index} already")
    if forest_adopt(store.trees, fresh.trees, applied_revision(fresh)) < 0:
        no_memory()
    # Watchers have positions in the history, so the numbering continues. The old events leave with the old state.
    store.history = fresh.history
    store.history.first = store.history.end = history.end
    store.history.since = applied_revision(fresh)
    fresh.history = history
    store.clients.swap(fresh.clients[0])
    store.client_names.swap(fresh.client_names[0])
    store.first_free = fresh.first_free
    store.client = NULL
    store.sessions.swap(fresh.sessions[0])
    store.nonces.swap(fresh.nonces[0])
    store.changes.swap(fresh.changes[0])
    store.due.swap(fresh.due[0])
    store.dirty.clear()
    fresh.membership = store.membership
    store.membership = membership
    store.applied_index = store.published_index = fresh.applied_index
    store.revision_offset = fresh.revision_offset
    store.writing = fresh.writing
    store.applied_term = fresh.applied_term
    store.clock_ms = fresh.clock_ms
    store.history_floor = fresh.history_floor
    store.cluster_version = fresh.cluster_version
    memcpy(store.origin, fresh.origin, sizeof(store.origin))
    memcpy(store.limits, fresh.limits, sizeof(store.limits))
    return 0


cdef int store_adopt(StoreState *store, StoreState *fresh) except -1 nogil:
    try:
        store_exchange(store, fresh)
    finally:
        store_free(fresh)
    return 0
