"""The end of keys whose time to live has passed.

As for sessions, the leader runs the timers and the log decides. They count from the times of `key_ages.pxi`. One entry
deletes about a thousand keys, and only two such entries are in flight. So other requests get their turn, on every member,
however many keys expire at once.
"""

cdef enum:
    KEY_EXPIRIES_IN_FLIGHT = 2


cdef inline bint expires_keys(Loop *loop) noexcept nogil:
    return loop.store.cluster_version >= STORE_VERSION_TTL and decides_expiry(loop)


cdef uint64_t next_key_expiry(Loop *loop) noexcept nogil:
    """When the next entry may be proposed."""
    cdef KeyExpiry *expiry = &loop.key_expiry
    cdef uint64_t next_ms = key_timers_next(&expiry.timers)
    if next_ms == 0 or (expiry.proposed.size() == KEY_EXPIRIES_IN_FLIGHT and expiry.proposed.front() > loop.applied.index):
        return NEVER
    # After a pause of the loop, writes that have waited in sockets come first.
    return max(next_ms * 1000, expiry.next_check, loop.expiry.settled_at)


cdef int propose_key_expiry(Loop *loop, const vector[Cohort] *due) except -1 nogil:
    """Propose to delete these cohorts. Return whether the entry was appended.

    If so, it is committed unless this leader's term ends, and then the next leader has timers of its own.
    """
    cdef KeyExpiry *expiry = &loop.key_expiry
    cdef uint64_t last_index = loop.core.log.last_index
    cdef string body
    cdef size_t i
    append_u16(&body, <uint16_t>due.size())
    for i in range(due.size()):
        append_u64(&body, due[0][i].first)
        append_u64(&body, due[0][i].second)
    propose_command(loop, OPERATION_EXPIRE_KEYS, <const uint8_t *>body.data(), body.size())
    # In the same step, the core may append a configuration of its own.
    if loop.core.log.last_index == last_index or log_at(&loop.core.log, last_index + 1).kind != ENTRY_COMMAND:
        return 0
    if expiry.proposed.size() == KEY_EXPIRIES_IN_FLIGHT:
        expiry.proposed.pop_front()
    expiry.proposed.push_back(last_index + 1)
    return 1


cdef int expire_keys(Loop *loop, uint64_t now) except -1 nogil:
    """Propose one entry for keys that have expired."""
    cdef KeyExpiry *expiry = &loop.key_expiry
    cdef vector[Cohort] due
    key_timers_due(&expiry.timers, loop.store, now // 1000, &due)
    expiry.next_check = now + EXPIRY_CHECK_US
    if not due.empty() and not propose_key_expiry(loop, &due):
        return key_timers_retry(&expiry.timers, now // 1000, &due)
    if 0 < key_timers_next(&expiry.timers) <= now // 1000:
        expiry.next_check = now  # there are more
    return 0


cdef int key_expiry_tick(Loop *loop) except -1 nogil:
    """Start the timers of new keys, and delete keys that have expired. Once a turn."""
    cdef KeyExpiry *expiry = &loop.key_expiry
    cdef uint64_t due
    if expiry.led_term != loop.expiry.led_term:
        expiry.led_term = loop.expiry.led_term
        expiry.proposed.clear()
        key_timers_clear(&expiry.timers)
    if not expires_keys(loop):
        return 0
    if expiry.corrections != loop.key_ages.corrections:
        expiry.corrections = loop.key_ages.corrections
        key_timers_clear(&expiry.timers)
    if key_timers_are_behind(&expiry.timers, loop.store):
        key_timers_update(&expiry.timers, loop.store, &loop.key_ages.checkpoints, arrival_ms())
    due = next_key_expiry(loop)
    if due != NEVER and due <= clock_microseconds():
        expire_keys(loop, clock_microseconds())
    return 0


cdef uint64_t key_expiry_deadline(Loop *loop) noexcept nogil:
    """When key_expiry_tick() has something to do."""
    if not expires_keys(loop):
        return NEVER
    return 0 if key_timers_are_behind(&loop.key_expiry.timers, loop.store) else next_key_expiry(loop)
