"""When a leader last confirmed the node's copy of the store.

Only a linearizable read proves that: at its end, the copy has everything that was acknowledged before it began. A heartbeat does
not, because it may have waited in a buffer, or come from a leader that is cut off. So a node whose process has clients makes such
a read by itself once a second, unless they do. It waits for a turn that a heartbeat causes anyway.

Such a read also tells the leader that this node wants its entries at once (transport/bursts.pxi). So a follower makes them more
often while a burst of entries wakes its watches.
"""

cdef uint64_t CONFIRM_US = 1000000


cdef inline void note_confirmation(Loop *loop, uint64_t began_at) noexcept nogil:
    """A read that began at this time has succeeded."""
    if began_at > loop.confirmation.at:
        atomic_store64(&loop.confirmation.at, began_at)


cdef int confirm_copy(Loop *loop) except -1 nogil:
    """Begin a read that belongs to no request."""
    cdef Batch *batch
    cdef Event event
    event.type = READ_INDEX
    event.id = new_id(loop)
    batch = &loop.requests.batches[event.id]
    batch[0] = zeroed[Batch]()
    batch.read = True
    batch.began_at = loop.confirmation.asked_at = clock_microseconds()
    batch.expires_at = batch.began_at + CONFIRM_US
    return step_later(loop, &event)


cdef int confirmation_tick(Loop *loop, uint64_t now) except -1 nogil:
    cdef Confirmation *confirmation = &loop.confirmation
    cdef bint is_in_burst = False, has_woken = confirmation.woken != loop.queries.woken
    confirmation.woken = loop.queries.woken
    if confirmation.applied != loop.applied.index:
        is_in_burst = now < confirmation.applied_at + 4 * WINDOW_US
        confirmation.applied, confirmation.applied_at = loop.applied.index, now
    if not loop.raft.leader or now < confirmation.asked_at + PROMPT_US // 2:
        return 0
    if is_in_burst and has_woken and loop.raft.role != LEADER:
        return confirm_copy(loop)
    if flag_get(&confirmation.is_wanted) and now >= max(confirmation.at, confirmation.asked_at) + CONFIRM_US:
        return confirm_copy(loop)
    return 0
