"""Sessions: opening and ending them, and exactly-once requests.

The client numbers the requests of a session. Each one is applied once and in order, and its result is retained until the client
has it (``mark``), so a repeated request gets the old result (dissertation §6.3).

The leader measures the time to live (`deadlines.pxi`) and proposes an entry that ends an expired session. That entry also
removes the session's permits, keys and results. The counters of a session are in memory, and written to its row before each
publication.

The results of a session have a limit in bytes. Since store version 7, the store itself holds back a session that is above it,
and so retains every result that is not too large by itself. Before, a client had to assume that any read fills the limit, and
send such commands one at a time. The result of opening a session has the store version, so that a client knows which rule holds.

    SESSIONS  session -> u32 ttl_ms; u64 opened_ms, applied, mark; 16 bytes nonce; u8 length and label
    RESULTS   session, number -> the encoded result
"""

cdef enum:
    STORE_VERSION_HELD_BACK = 7


cdef inline void result_key(uint8_t *out, uint64_t session, uint64_t number) noexcept nogil:
    store_be64(out, session)
    store_be64(out + 8, number)


cdef inline int mark_dirty(StoreState *store, Session *session) except -1 nogil:
    if not session.dirty:
        session.dirty = 1
        store.dirty.push_back(session.id)
    return 0


cdef int delete_results(StoreState *store, Session *session, uint64_t mark) except -1 nogil:
    """Delete the results up to `mark`, because the client has them."""
    cdef uint8_t key[16]
    cdef tree_place at
    while session.mark < mark:
        session.mark += 1
        result_key(key, session.id, session.mark)
        forest_seek(store.trees, RESULTS, key, 16, &at)
        if at.found != NULL:
            session.result_bytes -= at.found.value_length - RESULT_HEAD
            if forest_remove(store.trees, &at) < 0:
                no_memory()
    return 0


cdef int session_admit(StoreState *store, const command *cmd, Outcome *out, sink *results) except -1 nogil:
    cdef uint8_t key[16]
    cdef uint64_t mark = cmd.number - cmd.window
    cdef const item *row
    cdef size_t offset
    cdef Session *session
    store.client = NULL
    if not cmd.session:
        return EXECUTE
    session = session_of(store, cmd.session)
    if session == NULL:
        out.status = SESSION_LOST
        return REFUSED
    store.client = session.client
    if not cmd.flags & COMMAND_NUMBERED:
        return EXECUTE
    if mark > session.mark and mark <= session.applied:
        mark_dirty(store, session)
        delete_results(store, session, mark)
    if cmd.number <= session.mark:
        out.status = BELOW_MARK
        out.number = session.mark
        return REFUSED
    if cmd.number <= session.applied:
        result_key(key, session.id, cmd.number)
        row = forest_get(store.trees, RESULTS, key, 16)
        offset = results.length
        if sink_put(results, item_value(row), RESULT_HEAD if item_value(row)[1] & SHORT else row.value_length) < 0:
            no_memory()
        results.bytes[offset + 1] |= REPLAYED
        return ANSWERED
    if cmd.number != session.applied + 1:
        out.status = GAP
        out.number = session.applied + 1
        return REFUSED
    if cmd.number - session.mark > store.limits[<int> LIMIT_SESSION_RESULTS] or (
        session.result_bytes > store.limits[<int> LIMIT_SESSION_RESULT_BYTES] and store.cluster_version >= STORE_VERSION_HELD_BACK
    ):
        out.status = WINDOW_FULL
        out.number = store.limits[<int> LIMIT_SESSION_RESULTS]
        return REFUSED
    return EXECUTE


cdef int session_retain(StoreState *store, const command *cmd, const uint8_t *result, size_t length) except -1 nogil:
    """Retain a result. One that does not fit is marked SHORT, and is replayed without the data that the request read."""
    cdef uint8_t key[16]
    cdef Session *session = session_of(store, cmd.session)
    cdef uint64_t limit = store.limits[<int> LIMIT_SESSION_RESULT_BYTES]
    cdef bint holds_back = store.cluster_version >= STORE_VERSION_HELD_BACK
    mark_dirty(store, session)
    session.applied = cmd.number
    result_key(key, session.id, cmd.number)
    if length - RESULT_HEAD + (0 if holds_back else session.result_bytes) > limit:
        # A body above the limit holds the session back, which bounds its large answers too.
        length = RESULT_HEAD + (limit + 1 if holds_back else 0)
        store.body.length = 0
        if sink_put(&store.body, result, length) < 0:
            no_memory()
        store.body.bytes[1] |= SHORT
        result = store.body.bytes
    session.result_bytes += length - RESULT_HEAD
    return row_put(store, RESULTS, key, 16, result, <uint32_t> length)


# ---- opening and ending ---------------------------------------------------------------------------------------------


cdef inline NonceKey nonce_key(const uint8_t *nonce) noexcept nogil:
    cdef NonceKey key
    key.first = load_le64(nonce)
    key.second = load_le64(nonce + 8)
    return key


cdef Session *session_of_nonce(StoreState *store, const uint8_t *nonce) noexcept nogil:
    """Return the session that this nonce opened, or NULL."""
    position = store.nonces.find(nonce_key(nonce))
    if position == store.nonces.end():
        return NULL
    return session_of(store, dereference(position).second)


cdef int add_session(StoreState *store, Session *session) except -1 nogil:
    cdef SessionChange change
    store.sessions[0][session.id] = session
    store.nonces[0][nonce_key(session.nonce)] = session.id
    change.id = session.id
    change.ttl_ms = session.ttl_ms
    store.changes.push_back(change)
    return 0


cdef int report_store_version(StoreState *store) except -1 nogil:
    if store.cluster_version >= STORE_VERSION_HELD_BACK and sink_u8(&store.body, store.cluster_version) < 0:
        no_memory()
    return 0


cdef int apply_session_open(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef Session *session = session_of_nonce(store, cmd.nonce.bytes)
    if session != NULL:
        out.flags |= REPLAYED
        out.number = session.id
        return report_store_version(store)
    out.status = LIMIT
    if cmd.ttl_ms < store.limits[<int> LIMIT_SESSION_TTL_MIN_MS]:
        out.number = LIMIT_SESSION_TTL_MIN_MS
        return 0
    if cmd.ttl_ms > store.limits[<int> LIMIT_SESSION_TTL_MAX_MS]:
        out.number = LIMIT_SESSION_TTL_MAX_MS
        return 0
    if store.sessions.size() >= store.limits[<int> LIMIT_SESSIONS]:
        out.number = LIMIT_SESSIONS
        return 0
    store.client = client_of_label(store, cmd.label.bytes, cmd.label.length)
    if store.client != NULL and store.client.sessions >= store.limits[<int> LIMIT_CLIENT_SESSIONS]:
        out.number = LIMIT_CLIENT_SESSIONS
        return 0
    out.status = OK
    report_store_version(store)
    session = <Session *> calloc(1, sizeof(Session))
    if session == NULL:
        no_memory()
    session.id = out.number = store.writing
    session.ttl_ms = cmd.ttl_ms
    session.opened_ms = store.clock_ms
    memcpy(session.nonce, cmd.nonce.bytes, NONCE_BYTES)
    session.label_length = <uint8_t> cmd.label.length
    if cmd.label.length:
        memcpy(session.label, cmd.label.bytes, cmd.label.length)
    add_session(store, session)
    if store.cluster_version >= 3:
        client_join(store, session, store.client)
    # Write the row now and not at the next publication: commands are refused by the size of the store, which must be the same
    # on every node at every entry.
    return session_save(store, session)


cdef int apply_session_end(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef uint8_t key[8]
    cdef SessionChange change
    cdef Session *session = session_of(store, cmd.target)
    if session == NULL:
        out.status = NOT_FOUND
        return 0
    out.number = session.permits + session.keys
    permits_end_session(store, session)
    keys_end_session(store, session)
    delete_results(store, session, session.applied)
    client_leave(store, session)
    store_be64(key, session.id)
    row_remove(store, SESSIONS, key, 8)
    store.nonces.erase(nonce_key(session.nonce))
    store.sessions.erase(session.id)
    change.id = session.id
    change.ttl_ms = 0
    store.changes.push_back(change)
    free(session)
    return 0


cdef int session_save(StoreState *store, const Session *session) except -1 nogil:
    cdef uint8_t key[8]
    cdef uint8_t row[SESSION_ROW_FIXED + 255]
    store_be64(key, session.id)
    store_le32(row, session.ttl_ms)
    store_le64(row + 4, session.opened_ms)
    store_le64(row + 12, session.applied)
    store_le64(row + 20, session.mark)
    memcpy(row + 28, session.nonce, NONCE_BYTES)
    row[44] = session.label_length
    memcpy(row + SESSION_ROW_FIXED, session.label, session.label_length)
    return row_put_for(
        store, session.client.number if session.client != NULL else 0, SESSIONS, key, 8, row,
        SESSION_ROW_FIXED + session.label_length
    )


cdef int sessions_flush(StoreState *store) except -1 nogil:
    cdef Session *session
    cdef size_t i
    for i in range(store.dirty.size()):
        session = session_of(store, store.dirty[0][i])
        if session == NULL or not session.dirty:
            continue
        session.dirty = 0
        session_save(store, session)
    store.dirty.clear()
    return 0


cdef int session_restore(StoreState *store, const item *row) except -1 nogil:
    """Restore a session from its row. Return 0 if the row is not valid."""
    cdef const uint8_t *at = item_value(row)
    cdef Session *session
    cdef Client *client
    if row.key_length != 8 or row.value_length < SESSION_ROW_FIXED or row.value_length != <uint32_t> SESSION_ROW_FIXED + at[44]:
        return 0
    client = client_of_number(store, row.client)
    if row.client and (client == NULL or client != client_of_label(store, at + SESSION_ROW_FIXED, at[44])):
        return 0
    if load_le32(at) == 0 or load_le64(at + 20) > load_le64(at + 12) or session_of_nonce(store, at + 28) != NULL:
        return 0
    session = <Session *> calloc(1, sizeof(Session))
    if session == NULL:
        no_memory()
    session.id = load_be64(item_key(row))
    session.ttl_ms = load_le32(at)
    session.opened_ms = load_le64(at + 4)
    session.applied = load_le64(at + 12)
    session.mark = load_le64(at + 20)
    memcpy(session.nonce, at + 28, NONCE_BYTES)
    session.label_length = at[44]
    memcpy(session.label, at + SESSION_ROW_FIXED, session.label_length)
    add_session(store, session)
    if row.client:
        add_session_to(client, session)
    return 1
