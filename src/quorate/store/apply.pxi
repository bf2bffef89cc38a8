"""From log entries to results.

A command passes these steps: decode; check its version; find its session, and return the old result if it was applied before;
check its fence; execute it as a whole or refuse it.

Every node must get the same result from the same bytes. So nothing here depends on clocks, randomness or settings of this node.
"""

cdef enum:
    GROUP = 32           # entries that are decoded together, so that their memory accesses overlap
    PUBLISH_EVERY = 128  # entries; a longer batch would copy more tree nodes than the CPU caches hold


cdef int out_of_order(uint64_t index, uint64_t applied) except -1 nogil:
    with gil:
        raise InvariantBroken(f"cannot apply entry {index} after entry {applied}: entries must be applied in order")


cdef int newer_version(uint64_t index, unsigned int version, unsigned int known) except -1 nogil:
    with gil:
        raise NodeFailed(
            f"entry {index} needs store version {version}, and this program supports versions up to {known}: install the "
            "version that the other members run, and start again; no data is lost"
        )


cdef int apply_limits(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    """Set all limits, or none if one is unknown or outside of its range."""
    cdef const uint8_t *at = cmd.body.bytes
    cdef uint32_t limit
    cdef uint32_t i
    cdef uint64_t value
    cdef uint64_t ttl_least = store.limits[<int> LIMIT_SESSION_TTL_MIN_MS]
    cdef uint64_t ttl_most = store.limits[<int> LIMIT_SESSION_TTL_MAX_MS]
    for i in range(cmd.limits):
        limit = load_le16(at + 10 * i)
        value = load_le64(at + 10 * i + 2)
        if limit >= limits_end(store.cluster_version) or value < limit_least(limit) or value > limit_most(limit):
            out.status = INVALID
            out.number = limit
            return 0
        if limit == LIMIT_SESSION_TTL_MIN_MS:
            ttl_least = value
        if limit == LIMIT_SESSION_TTL_MAX_MS:
            ttl_most = value
    if ttl_least > ttl_most:
        out.status = INVALID
        out.number = LIMIT_SESSION_TTL_MIN_MS
        return 0
    for i in range(cmd.limits):
        store.limits[load_le16(at + 10 * i)] = load_le64(at + 10 * i + 2)
    return 0


cdef int raise_store_version(StoreState *store, uint8_t version) except -1 nogil:
    if version >= 3 and store.cluster_version < 3:
        clients_begin(store)
    store.cluster_version = max(store.cluster_version, version)
    return 0


cdef int execute(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef uint8_t operation = cmd.operation
    if cmd.now_ms > store.clock_ms:
        store.clock_ms = cmd.now_ms
    if cmd.flags & COMMAND_FENCED and not permit_fence(store, cmd.fence_name, cmd.fence_token):
        out.status = FENCED
        return 0
    if operation <= OPERATION_TRANSACTION:
        return keys_apply(store, cmd, out)
    if operation == OPERATION_SESSION_OPEN:
        return apply_session_open(store, cmd, out)
    if operation == OPERATION_SESSION_END:
        return apply_session_end(store, cmd, out)
    if operation <= OPERATION_FORCE_RELEASE:
        return permits_apply(store, cmd, out)
    if operation == OPERATION_EXPIRE_KEYS:
        return keys_expire(store, cmd, out)
    if operation == OPERATION_TAKE:
        return buckets_take(store, cmd, out)
    if operation == OPERATION_SET_LIMITS:
        return apply_limits(store, cmd, out)
    if operation == OPERATION_SET_VERSION:
        if cmd.new_version < store.cluster_version:
            out.status = INVALID
        elif cmd.new_version > store.known_version:
            newer_version(store.applied_index + 1, cmd.new_version, store.known_version)
        else:
            raise_store_version(store, cmd.new_version)
            if cmd.nonce.length and not has_origin(store.origin):
                memcpy(store.origin, cmd.nonce.bytes, sizeof(store.origin))
                if cmd.version >= STORE_VERSION_FOUNDING:
                    move_up_to_clock(store, cmd.revision)
        out.number = store.cluster_version
        return 0
    if cmd.revision > store.history_floor: # OPERATION_COMPACT_HISTORY
        store.history_floor = min(cmd.revision, store.writing)
    if store.history_floor > store.history.since:
        store.history.since = store.history_floor
    out.number = store.history_floor
    return 0


cdef int write_result(StoreState *store, const Outcome *out, sink *results) except -1 nogil:
    cdef uint8_t *head = sink_grow(results, RESULT_HEAD)
    if head == NULL:
        no_memory()
    head[0] = <uint8_t> out.status
    head[1] = <uint8_t> out.flags
    store_le64(head + 2, store.writing)
    store_le64(head + 10, out.number)
    if store.body.length and sink_put(results, store.body.bytes, store.body.length) < 0:
        no_memory()
    return 0


cdef inline const char *check_store_version(const StoreState *store, const command *cmd) noexcept nogil:
    """Refuse what a later store version has added, as those members do that do not know it."""
    if cmd.flags & COMMAND_NUMBERS and store.cluster_version < STORE_VERSION_COUNTERS:
        return b"unknown flags"
    if cmd.flags & COMMAND_KEPT_TTL and store.cluster_version < STORE_VERSION_KEPT_TTL:
        return b"unknown flags"
    if cmd.operation == OPERATION_TAKE and store.cluster_version < STORE_VERSION_BUCKETS:
        return b"an unknown operation"
    if store.cluster_version >= STORE_VERSION_TTL:
        return NULL
    if cmd.flags & COMMAND_TTL or (cmd.flags & COMMAND_RESERVE and store.cluster_version < 4):
        return b"unknown flags"
    if cmd.operation == OPERATION_EXPIRE_KEYS:
        return b"an unknown operation"
    return NULL


cdef int apply_decoded(StoreState *store, const command *cmd, const char *error, sink *results) except -1 nogil:
    cdef Outcome out
    cdef size_t offset = results.length
    cdef int admission
    out.status = OK
    out.flags = 0
    out.number = 0
    store.body.length = 0
    if error == NULL:
        error = check_store_version(store, cmd)
    if error != NULL:
        out.status = MALFORMED
        if sink_put(&store.body, error, strlen(error)) < 0:
            no_memory()
        return write_result(store, &out, results)
    if cmd.version > store.cluster_version and cmd.operation != OPERATION_SET_VERSION:
        out.status = VERSION_NOT_ENABLED
        out.number = store.cluster_version
        return write_result(store, &out, results)
    admission = session_admit(store, cmd, &out, results)
    if admission == ANSWERED:
        return 0
    if admission == EXECUTE:
        execute(store, cmd, &out)
        if out.status == LIMIT and LIMIT_CLIENT_SESSIONS <= out.number <= LIMIT_CLIENT_BYTES:
            # The error of the client names it.
            if sink_put(&store.body, store.client.name, store.client.name_length) < 0:
                no_memory()
    write_result(store, &out, results)
    if admission == EXECUTE and cmd.flags & COMMAND_NUMBERED:
        session_retain(store, cmd, results.bytes + offset, results.length - offset)
    return 0


cdef inline int begin_entry(StoreState *store, uint64_t index) except -1 nogil:
    if index != store.applied_index + 1:
        out_of_order(index, store.applied_index)
    store.writing = index + store.revision_offset
    store.granted = 0
    forest_write_at(store.trees, store.writing)
    return 0


cdef inline int finish_entry(StoreState *store, uint64_t index, uint64_t term) except -1 nogil:
    if not store.due.empty():
        permits_continue_grants(store)
    store.applied_index = index
    store.applied_term = term
    history_trim(store)
    return 0


cdef int store_apply(
    StoreState *store, uint64_t index, uint64_t term, const uint8_t *command_bytes, size_t length, sink *results
) except -1 nogil:
    cdef command cmd
    cdef int newer
    cdef const char *error = command_decode(command_bytes, length, store.known_version, &cmd, &newer)
    if newer:
        newer_version(index, cmd.version, store.known_version)
    begin_entry(store, index)
    apply_decoded(store, &cmd, error, results)
    finish_entry(store, index, term)
    return 0


cdef int store_skip(StoreState *store, uint64_t index, uint64_t term) except -1 nogil:
    begin_entry(store, index)
    finish_entry(store, index, term)
    return 0


cdef int store_configure(
    StoreState *store, uint64_t index, uint64_t term, const uint8_t *membership, size_t length
) except -1 nogil:
    begin_entry(store, index)
    store.membership.length = 0
    if sink_put(&store.membership, membership, length) < 0:
        no_memory()
    finish_entry(store, index, term)
    return 0


cdef int store_publish(StoreState *store) except -1 nogil:
    if store.published_index == store.applied_index:
        return 0
    sessions_flush(store)
    if forest_publish(store.trees, applied_revision(store)) < 0:
        no_memory()
    store.published_index = store.applied_index
    return 0


cdef int apply_group(
    StoreState *store, uint64_t index, const entry *entries, size_t count, sink *results, vector[size_t] *ends
) except -1 nogil:
    """Apply up to GROUP entries: decode all, load all rows that they need into the cache, then apply one by one."""
    cdef command commands[GROUP]
    cdef const char *errors[GROUP]
    cdef int newer[GROUP]
    cdef const tree_node *leaves[GROUP]
    cdef const entry *log_entry
    cdef size_t i
    for i in range(count):
        log_entry = &entries[i]
        leaves[i] = NULL
        if log_entry.kind != ENTRY_COMMAND:
            continue
        errors[i] = command_decode(entry_bytes(log_entry), log_entry.length, store.known_version, &commands[i], &newer[i])
        if errors[i] == NULL and commands[i].operation <= OPERATION_INCREMENT:
            leaves[i] = forest_near_leaf(store.trees, KEYS, commands[i].key.bytes, commands[i].key.length)
    for i in range(count):
        if leaves[i] != NULL:
            forest_near_item(leaves[i], commands[i].key.bytes, commands[i].key.length)
    for i in range(count):
        log_entry = &entries[i]
        if log_entry.kind == ENTRY_COMMAND:
            if newer[i]:
                newer_version(index + i, commands[i].version, store.known_version)
            begin_entry(store, index + i)
            apply_decoded(store, &commands[i], errors[i], results)
            finish_entry(store, index + i, log_entry.term)
        elif log_entry.kind == ENTRY_CONFIGURATION:
            store_configure(store, index + i, log_entry.term, entry_bytes(log_entry), log_entry.length)
        else:
            store_skip(store, index + i, log_entry.term)
        ends.push_back(results.length)
    return 0


cdef int store_apply_batch(
    StoreState *store, uint64_t first_index, const entry *entries, size_t count, sink *results, vector[size_t] *ends
) except -1 nogil:
    cdef size_t done = 0
    cdef size_t some
    ends.clear()
    while done < count:
        some = min(count - done, <size_t> GROUP)
        apply_group(store, first_index + done, entries + done, some, results, ends)
        done += some
        if done % PUBLISH_EVERY == 0:
            store_publish(store)
    return store_publish(store)
