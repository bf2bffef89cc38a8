"""Permits: a name, a capacity, and a queue of holders and waiters.

Mutex, semaphore, read-write lock and election are permits with different capacities. The first waiter is granted by the log
entry that makes room for it, and no other waiter overtakes it. The token of a grant is the index of that entry. So the tokens
of an exclusive lock always increase, also after a restart or restore.

The client identifies an acquisition by its session and a number. A repeated request for the same acquisition gets the same
answer.

Rows, numbers little-endian:

    PERMITS   name -> u64 id, idle_since, token, forced_at, forced_token, forced_ms; u32 capacity, held, holders, waiters;
                      u8 kind; u8 length and reason of the forced release
    QUEUE     permit, state, token or place, place -> u64 session, acquisition, token, since_ms, queued_at; u32 units; value
    ACQUIRED  session, acquisition -> u64 permit, queued_at, token (0: waits); name
    REVOKED   session, acquisition -> u64 token, at; u8 length and reason; name
    IDLE      idle since, permit -> name
"""

cdef void permit_load(const item *row, Permit *out) noexcept nogil:
    cdef const uint8_t *at = item_value(row)
    out.id = load_le64(at)
    out.idle_since = load_le64(at + 8)
    out.token = load_le64(at + 16)
    out.forced_at = load_le64(at + 24)
    out.forced_token = load_le64(at + 32)
    out.forced_ms = load_le64(at + 40)
    out.capacity = load_le32(at + 48)
    out.held = load_le32(at + 52)
    out.holders = load_le32(at + 56)
    out.waiters = load_le32(at + 60)
    out.kind = at[64]
    out.reason_length = at[65]
    memcpy(out.reason, at + PERMIT_FIXED, out.reason_length)


cdef int permit_save(StoreState *store, const Permit *permit, view name) except -1 nogil:
    cdef uint8_t row[PERMIT_FIXED + 255]
    store_le64(row, permit.id)
    store_le64(row + 8, permit.idle_since)
    store_le64(row + 16, permit.token)
    store_le64(row + 24, permit.forced_at)
    store_le64(row + 32, permit.forced_token)
    store_le64(row + 40, permit.forced_ms)
    store_le32(row + 48, permit.capacity)
    store_le32(row + 52, permit.held)
    store_le32(row + 56, permit.holders)
    store_le32(row + 60, permit.waiters)
    row[64] = permit.kind
    row[65] = permit.reason_length
    memcpy(row + PERMIT_FIXED, permit.reason, permit.reason_length)
    return row_put(store, PERMITS, name.bytes, name.length, row, PERMIT_FIXED + permit.reason_length)


cdef void place_load(const item *row, Place *out) noexcept nogil:
    cdef const uint8_t *at = item_value(row)
    out.session = load_le64(at)
    out.acquisition = load_le64(at + 8)
    out.token = load_le64(at + 16)
    out.since_ms = load_le64(at + 24)
    out.queued_at = load_le64(at + 32)
    out.units = load_le32(at + 40)


cdef void queue_key(uint8_t *out, uint64_t permit, uint8_t state, uint64_t first, uint64_t second) noexcept nogil:
    store_be64(out, permit)
    out[8] = state
    store_be64(out + 9, first)
    store_be64(out + 17, second)


cdef inline void place_key(uint8_t *out, uint64_t permit, const Place *place) noexcept nogil:
    if place.token:
        queue_key(out, permit, HELD, place.token, place.queued_at)
    else:
        queue_key(out, permit, WAITING, place.queued_at, place.queued_at)


cdef int place_save(StoreState *store, uint64_t permit, const Place *place, view value) except -1 nogil:
    cdef uint8_t key[QUEUE_KEY]
    cdef tree_place at
    cdef item *row
    cdef uint8_t *fill
    place_key(key, permit, place)
    row = forest_item(store.trees, key, QUEUE_KEY, QUEUE_FIXED + value.length)
    if row == NULL:
        no_memory()
    fill = item_value_to_fill(row)
    store_le64(fill, place.session)
    store_le64(fill + 8, place.acquisition)
    store_le64(fill + 16, place.token)
    store_le64(fill + 24, place.since_ms)
    store_le64(fill + 32, place.queued_at)
    store_le32(fill + 40, place.units)
    if value.length:
        memcpy(fill + QUEUE_FIXED, value.bytes, value.length)
    row.mod_revision = store.writing
    forest_seek(store.trees, QUEUE, key, QUEUE_KEY, &at)
    if forest_set(store.trees, &at, row) < 0:
        no_memory()
    return 0


cdef void acquired_key(uint8_t *out, uint64_t session, uint64_t acquisition) noexcept nogil:
    store_be64(out, session)
    store_be64(out + 8, acquisition)


cdef int acquired_save(StoreState *store, uint64_t permit, const Place *place, view name) except -1 nogil:
    cdef uint8_t key[16]
    cdef uint8_t row[ACQUIRED_FIXED + 512]
    acquired_key(key, place.session, place.acquisition)
    store_le64(row, permit)
    store_le64(row + 8, place.queued_at)
    store_le64(row + 16, place.token)
    memcpy(row + ACQUIRED_FIXED, name.bytes, name.length)
    return row_put(store, ACQUIRED, key, 16, row, ACQUIRED_FIXED + name.length)


cdef inline view acquired_name(const item *row) noexcept nogil:
    cdef view name
    name.bytes = item_value(row) + ACQUIRED_FIXED
    name.length = row.value_length - ACQUIRED_FIXED
    return name


cdef inline const item *acquired_place(StoreState *store, const item *acquired) noexcept nogil:
    """Return the row of QUEUE that belongs to a row of ACQUIRED."""
    cdef uint8_t key[QUEUE_KEY]
    cdef Place place
    cdef const uint8_t *at = item_value(acquired)
    place.queued_at = load_le64(at + 8)
    place.token = load_le64(at + 16)
    place_key(key, load_le64(at), &place)
    return forest_get(store.trees, QUEUE, key, QUEUE_KEY)


cdef inline view value_of_holder(const item *row) noexcept nogil:
    cdef view value
    value.bytes = item_value(row) + QUEUE_FIXED
    value.length = row.value_length - QUEUE_FIXED
    return value


cdef int add_permit_event(StoreState *store, uint32_t kind, view name, const Place *place) except -1 nogil:
    return event_add(
        store, kind, forest_get(store.trees, PERMITS, name.bytes, name.length), place.session, place.acquisition, place.token
    )


cdef bint permit_fence(StoreState *store, view name, uint64_t token) noexcept nogil:
    """Return whether a holder of the permit has this token."""
    cdef uint8_t key[QUEUE_KEY]
    cdef tree_cursor cursor
    cdef const item *row = forest_get(store.trees, PERMITS, name.bytes, name.length)
    if row == NULL or token == 0:
        return False
    queue_key(key, load_le64(item_value(row)), HELD, token, 0)
    tree_seek(&cursor, forest_root(store.trees, QUEUE), key, QUEUE_KEY)
    row = tree_at(&cursor)
    return row != NULL and memcmp(item_key(row), key, 17) == 0


# ---- the queue ------------------------------------------------------------------------------------------------------


cdef int mark_due(StoreState *store, view name, bint due) except -1 nogil:
    """Record whether the next entry must continue to grant this permit."""
    cdef string text
    if not due and store.due.empty():
        return 0
    text.assign(<const char *>name.bytes, name.length)
    if due:
        store.due.insert(text)
    else:
        store.due.erase(text)
    return 0


cdef int grant_waiting(StoreState *store, Permit *permit, view name) except -1 nogil:
    """Grant waiters from the head of the queue, as long as the first one fits.

    Since store version 2 an entry grants at most GRANTS_PER_ENTRY waiters: when a writer releases a lock for which a hundred
    thousand readers wait, the node must not stop. The next entries continue, in the order of the permits' names.
    """
    cdef uint8_t key[QUEUE_KEY]
    cdef tree_cursor cursor
    cdef item *row
    cdef Place place
    while permit.waiters:
        queue_key(key, permit.id, WAITING, 0, 0)
        tree_seek(&cursor, forest_root(store.trees, QUEUE), key, QUEUE_KEY)
        row = item_retain(tree_at(&cursor))
        place_load(row, &place)
        if place.units > permit.capacity - permit.held:
            item_release(row)
            break
        if store.cluster_version >= 2:
            if store.granted >= GRANTS_PER_ENTRY:
                item_release(row)
                return mark_due(store, name, True)
            store.granted += 1
        row_remove(store, QUEUE, item_key(row), QUEUE_KEY)
        place.token = store.writing
        place.since_ms = store.clock_ms
        place_save(store, permit.id, &place, value_of_holder(row))
        item_release(row)
        acquired_save(store, permit.id, &place, name)
        permit.waiters -= 1
        permit.holders += 1
        permit.held += place.units
        permit.token = place.token
        add_permit_event(store, EVENT_GRANT, name, &place)
    return mark_due(store, name, False)


cdef int permits_continue_grants(StoreState *store) except -1 nogil:
    """Continue to grant permits for which an earlier entry had no time."""
    cdef string text
    cdef view name
    cdef Permit permit
    while not store.due.empty() and store.granted < GRANTS_PER_ENTRY:
        text = dereference(store.due.begin())
        name.bytes = <const uint8_t *>text.data()
        name.length = <uint32_t>text.size()
        permit_load(forest_get(store.trees, PERMITS, name.bytes, name.length), &permit)
        grant_waiting(store, &permit, name)
        permit_save(store, &permit, name)
    return 0


cdef int trim_idle(StoreState *store) except -1 nogil:
    """Delete the definitions of permits that were idle for longest, if there are more than the limit."""
    cdef tree_cursor cursor
    cdef item *row
    while forest_count(store.trees, IDLE) > store.limits[<int> LIMIT_IDLE_PERMITS]:
        tree_seek(&cursor, forest_root(store.trees, IDLE), b"", 0)
        row = item_retain(tree_at(&cursor))
        row_remove(store, PERMITS, item_value(row), row.value_length)
        row_remove(store, IDLE, item_key(row), row.key_length)
        item_release(row)
    return 0


cdef int grant_next(StoreState *store, Permit *permit, view name) except -1 nogil:
    """Grant the next waiters after a release, record whether the permit is idle, and save it."""
    cdef uint8_t key[16]
    grant_waiting(store, permit, name)
    if permit.holders == 0 and permit.waiters == 0 and permit.idle_since == 0:
        permit.idle_since = store.writing
        acquired_key(key, permit.idle_since, permit.id)
        row_put(store, IDLE, key, 16, name.bytes, name.length)
    permit_save(store, permit, name)
    return trim_idle(store)


cdef int remove_from_queue(StoreState *store, Permit *permit, view name, const item *row, uint32_t kind) except -1 nogil:
    """Remove a holder or waiter from the queue, without granting the next one. `row` is its row of QUEUE."""
    cdef uint8_t key[16]
    cdef Place place
    place_load(row, &place)
    if place.token:
        permit.holders -= 1
        permit.held -= place.units
        add_permit_event(store, kind, name, &place)
    else:
        permit.waiters -= 1
    if row.value_length > QUEUE_FIXED:
        count_values(session_of(store, place.session), QUEUE_FIXED - <int64_t> row.value_length)
    acquired_key(key, place.session, place.acquisition)
    row_remove(store, ACQUIRED, key, 16)
    row_remove(store, QUEUE, item_key(row), QUEUE_KEY)
    return 0


# ---- operations -------------------------------------------------------------------------------------------------------


cdef int answer_revoked(StoreState *store, const item *row, Outcome *out) except -1 nogil:
    """Answer with the reason of the forced release that ended the acquisition."""
    cdef const uint8_t *at = item_value(row)
    out.status = REVOKED_BY_FORCE
    out.number = load_le64(at)
    if sink_put(&store.body, at + REVOKED_FIXED, at[16]) < 0:
        no_memory()
    return 0


cdef int repeat_acquire(StoreState *store, const command *cmd, const item *acquired, Outcome *out) except -1 nogil:
    """Answer a request for an acquisition that exists. Refuse one with other arguments."""
    cdef view name = acquired_name(acquired)
    cdef Permit permit
    cdef Place place
    place_load(acquired_place(store, acquired), &place)
    permit_load(forest_get(store.trees, PERMITS, name.bytes, name.length), &permit)
    if tree_compare(name.bytes, name.length, cmd.name.bytes, cmd.name.length) != 0 or permit.kind != cmd.kind:
        out.status = ACQUISITION_CONFLICT
    elif permit.capacity != cmd.capacity:
        out.status = CAPACITY_MISMATCH
        out.number = permit.capacity
    elif place.units != cmd.units:
        # Two readers that both wait to become the writer would wait for each other forever.
        out.status = UPGRADE_REFUSED if permit.kind == PERMIT_RWLOCK and place.units == 1 else ACQUISITION_CONFLICT
    elif place.token:
        out.number = place.token
        out.flags |= GRANTED
    else:
        out.status = QUEUED
        out.number = place.queued_at
    return 0


cdef uint32_t check_value(StoreState *store, uint64_t length, uint64_t before) noexcept nogil:
    """Return the limit that a value of a holder or waiter would exceed, or 0.

    A place without a value is accepted even if the store is too large, because clients need locks to make room. Their number
    is limited. Since store version 7 a value may use the reserve, so that a restarted candidate can be elected.
    """
    cdef Growth growth
    if store.cluster_version < 3 or length <= before:
        return 0
    growth.reserve = store.cluster_version >= 7
    if forest_bytes(store.trees) + length - before > size_limit(store, LIMIT_STORE_BYTES, &growth):
        return LIMIT_STORE_BYTES
    if store.client != NULL and store.client.bytes + length - before > size_limit(store, LIMIT_CLIENT_BYTES, &growth):
        return LIMIT_CLIENT_BYTES
    return 0


cdef int apply_acquire(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef uint8_t key[16]
    cdef Session *session = session_of(store, cmd.session)
    cdef const item *row
    cdef Permit permit
    cdef Place place
    cdef bint is_new
    cdef bint granted
    acquired_key(key, cmd.session, cmd.acquisition)
    row = forest_get(store.trees, REVOKED, key, 16)
    if row != NULL:
        return answer_revoked(store, row, out)
    row = forest_get(store.trees, ACQUIRED, key, 16)
    if row != NULL:
        return repeat_acquire(store, cmd, row, out)
    row = forest_get(store.trees, PERMITS, cmd.name.bytes, cmd.name.length)
    is_new = row == NULL
    if is_new:
        memset(&permit, 0, sizeof(Permit))
        permit.id = store.writing
        permit.kind = cmd.kind
        permit.capacity = cmd.capacity
    else:
        permit_load(row, &permit)
    granted = permit.waiters == 0 and cmd.units <= permit.capacity - permit.held
    if permit.kind != cmd.kind:
        out.status = KIND_MISMATCH
        out.number = permit.kind
    elif permit.capacity != cmd.capacity:
        out.status = CAPACITY_MISMATCH
        out.number = permit.capacity
    elif not granted and cmd.flags & COMMAND_TRY:
        out.status = WOULD_BLOCK
    elif is_new and forest_count(store.trees, PERMITS) >= store.limits[<int> LIMIT_PERMITS]:
        out.status = LIMIT
        out.number = LIMIT_PERMITS
    elif session.permits >= store.limits[<int> LIMIT_SESSION_PERMITS]:
        out.status = LIMIT
        out.number = LIMIT_SESSION_PERMITS
    elif not granted and permit.waiters >= store.limits[<int> LIMIT_PERMIT_WAITERS]:
        out.status = LIMIT
        out.number = LIMIT_PERMIT_WAITERS
    elif session.client != NULL and session.client.permits >= store.limits[<int> LIMIT_CLIENT_PERMITS]:
        out.status = LIMIT
        out.number = LIMIT_CLIENT_PERMITS
    else:
        out.number = check_value(store, cmd.value.length, 0)
        out.status = LIMIT if out.number else OK
    if out.status:
        return 0
    if permit.idle_since:
        acquired_key(key, permit.idle_since, permit.id)
        row_remove(store, IDLE, key, 16)
        permit.idle_since = 0
    place.session = cmd.session
    place.acquisition = cmd.acquisition
    place.queued_at = store.writing
    place.token = place.queued_at if granted else 0
    place.since_ms = store.clock_ms
    place.units = cmd.units
    if granted:
        permit.token = place.token
        permit.holders += 1
        permit.held += cmd.units
        out.flags |= GRANTED
    else:
        permit.waiters += 1
        out.status = QUEUED
    out.number = place.queued_at
    count_permits(session, 1)
    count_values(session, cmd.value.length)
    place_save(store, permit.id, &place, cmd.value)
    acquired_save(store, permit.id, &place, cmd.name)
    permit_save(store, &permit, cmd.name)
    return add_permit_event(store, EVENT_GRANT if granted else EVENT_WAIT, cmd.name, &place)


cdef int apply_release(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    """Release a holder; a cancellation also removes a waiter. The result is the token, or 0 for a waiter."""
    cdef uint8_t key[16]
    cdef Session *session = session_of(store, cmd.session)
    cdef item *acquired
    cdef item *row
    cdef Permit permit
    cdef view name
    acquired_key(key, cmd.session, cmd.acquisition)
    row = forest_get(store.trees, REVOKED, key, 16)
    if row != NULL:  # answer with the reason once; then the acquisition is over
        answer_revoked(store, row, out)
        count_permits(session, -1)
        row_remove(store, REVOKED, key, 16)
        return 0
    acquired = forest_get(store.trees, ACQUIRED, key, 16)
    if acquired == NULL:
        out.status = NOT_HELD
        return 0
    out.number = load_le64(item_value(acquired) + 16)
    if out.number == 0 and cmd.operation == OPERATION_RELEASE:
        out.status = NOT_HELD
        return 0
    item_retain(acquired)
    name = acquired_name(acquired)
    row = item_retain(acquired_place(store, acquired))
    permit_load(forest_get(store.trees, PERMITS, name.bytes, name.length), &permit)
    remove_from_queue(store, &permit, name, row, EVENT_RELEASE)
    count_permits(session, -1)
    grant_next(store, &permit, name)
    item_release(row)
    item_release(acquired)
    return 0


cdef int set_holder_value(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef uint8_t key[16]
    cdef const item *acquired
    cdef const item *row
    cdef Place place
    cdef uint64_t before
    acquired_key(key, cmd.session, cmd.acquisition)
    acquired = forest_get(store.trees, ACQUIRED, key, 16)
    if acquired == NULL or load_le64(item_value(acquired) + 16) == 0:
        out.status = NOT_HELD
        return 0
    row = acquired_place(store, acquired)
    before = row.value_length - QUEUE_FIXED
    out.number = check_value(store, cmd.value.length, before)
    if out.number:
        out.status = LIMIT
        return 0
    count_values(session_of(store, cmd.session), <int64_t> cmd.value.length - <int64_t> before)
    place_load(row, &place)
    out.number = place.token
    place_save(store, load_le64(item_value(acquired)), &place, cmd.value)
    return add_permit_event(store, EVENT_VALUE, acquired_name(acquired), &place)


cdef int apply_force_release(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    """Release one holder by force, or all. Each holder finds the reason in its acquisition until it releases that."""
    cdef uint8_t key[QUEUE_KEY]
    cdef uint8_t revoked[REVOKED_FIXED + 255 + 512]
    cdef tree_cursor cursor
    cdef item *row = forest_get(store.trees, PERMITS, cmd.name.bytes, cmd.name.length)
    cdef Permit permit
    cdef Place place
    if row == NULL:
        out.status = NOT_FOUND
        return 0
    permit_load(row, &permit)
    permit.forced_ms = store.clock_ms
    permit.reason_length = <uint8_t> cmd.label.length
    if cmd.label.length:
        memcpy(permit.reason, cmd.label.bytes, cmd.label.length)
    while permit.holders:
        queue_key(key, permit.id, HELD, cmd.token, 0)
        tree_seek(&cursor, forest_root(store.trees, QUEUE), key, QUEUE_KEY)
        row = item_retain(tree_at(&cursor))
        if row == NULL or memcmp(item_key(row), key, 17 if cmd.token else 9) != 0:
            item_release(row)
            break
        place_load(row, &place)
        remove_from_queue(store, &permit, cmd.name, row, EVENT_REVOKE)
        item_release(row)
        permit.forced_at = store.writing
        permit.forced_token = place.token
        out.number += 1
        acquired_key(key, place.session, place.acquisition)
        store_le64(revoked, place.token)
        store_le64(revoked + 8, permit.forced_at)
        revoked[16] = permit.reason_length
        memcpy(revoked + REVOKED_FIXED, permit.reason, permit.reason_length)
        memcpy(revoked + REVOKED_FIXED + permit.reason_length, cmd.name.bytes, cmd.name.length)
        row_put(
            store, REVOKED, key, 16, revoked, REVOKED_FIXED + permit.reason_length + cmd.name.length
        )
    if out.number == 0:
        out.status = NOT_HELD
        return 0
    return grant_next(store, &permit, cmd.name)


cdef int permits_apply(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    if cmd.operation == OPERATION_ACQUIRE:
        return apply_acquire(store, cmd, out)
    if cmd.operation == OPERATION_HOLDER_VALUE:
        return set_holder_value(store, cmd, out)
    if cmd.operation == OPERATION_FORCE_RELEASE:
        return apply_force_release(store, cmd, out)
    return apply_release(store, cmd, out)


cdef int permits_end_session(StoreState *store, Session *session) except -1 nogil:
    """Remove all places of the session before any waiter is granted.

    So no waiter of the same session gets a grant, and no exclusive lock is granted twice in one entry.
    """
    cdef uint8_t prefix[8]
    cdef tree_cursor cursor
    cdef item *row
    cdef item *place
    cdef view name
    cdef Permit permit
    cdef vector[item *] removed
    cdef size_t i
    store_be64(prefix, session.id)
    while True:
        tree_seek(&cursor, forest_root(store.trees, ACQUIRED), prefix, 8)
        row = <item *> tree_at(&cursor)
        if row == NULL or memcmp(item_key(row), prefix, 8) != 0:
            break
        item_retain(row)
        removed.push_back(row)
        name = acquired_name(row)
        place = item_retain(acquired_place(store, row))
        permit_load(forest_get(store.trees, PERMITS, name.bytes, name.length), &permit)
        remove_from_queue(store, &permit, name, place, EVENT_RELEASE)
        permit_save(store, &permit, name)
        item_release(place)
    for i in range(removed.size()):
        name = acquired_name(removed[i])
        place = forest_get(store.trees, PERMITS, name.bytes, name.length)
        if place != NULL:  # otherwise the permit became idle before, and was deleted
            permit_load(place, &permit)
            grant_next(store, &permit, name)
        item_release(removed[i])
    while True:
        tree_seek(&cursor, forest_root(store.trees, REVOKED), prefix, 8)
        row = <item *> tree_at(&cursor)
        if row == NULL or memcmp(item_key(row), prefix, 8) != 0:
            break
        item_retain(row)
        row_remove(store, REVOKED, item_key(row), 16)
        item_release(row)
    count_permits(session, -<int64_t> session.permits)
    return 0


cdef int permit_index_idle(StoreState *store, const item *row) except -1 nogil:
    cdef uint8_t key[16]
    cdef const uint8_t *at = item_value(row)
    if load_le64(at + 8):
        acquired_key(key, load_le64(at + 8), load_le64(at))
        row_put(store, IDLE, key, 16, item_key(row), row.key_length)
    return 0


cdef int permit_index_due(StoreState *store, const item *row) except -1 nogil:
    cdef uint8_t key[QUEUE_KEY]
    cdef tree_cursor cursor
    cdef Permit permit
    cdef Place place
    cdef view name
    permit_load(row, &permit)
    if permit.waiters == 0:
        return 0
    queue_key(key, permit.id, WAITING, 0, 0)
    tree_seek(&cursor, forest_root(store.trees, QUEUE), key, QUEUE_KEY)
    place_load(tree_at(&cursor), &place)
    name.bytes = item_key(row)
    name.length = row.key_length
    return mark_due(store, name, place.units <= permit.capacity - permit.held)


cdef int permit_index_place(StoreState *store, const item *row, uint64_t permit, view name) except -1 nogil:
    cdef Place place
    place_load(row, &place)
    return acquired_save(store, permit, &place, name)
