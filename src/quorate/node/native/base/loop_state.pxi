"""Changes of the loop's own state that the files below loop.pxi need. They call nothing."""


cdef inline uint64_t new_id(Loop *loop) noexcept nogil:
    """Return a number by which the core or another member refers to a request."""
    loop.raft.last_id += 1
    return loop.raft.last_id


cdef inline void note_loop_failure(Loop *loop, uint8_t failure) noexcept nogil:
    """Record why the loop ends. Call it before raising the exception."""
    loop.thread.failure = failure


cdef inline void set_removed(Loop *loop, bint removed) noexcept nogil:
    """Tell the core to start no elections, because the other members refuse this node, or because it may found no cluster."""
    loop.core.removed = removed


cdef inline void set_log_full(Loop *loop, bint is_full) noexcept nogil:
    """Tell the core whether the log has to wait for a snapshot before it grows."""
    loop.core.log_full = is_full


cdef inline void set_wants_turn(Loop *loop, bint is_wanted) noexcept nogil:
    """Tell the core whether a snapshot is due or is being written."""
    loop.core.wants_turn = is_wanted


cdef int step_later(Loop *loop, const Event *event) except -1 nogil:
    """Queue an event that arose during a step. The core takes one event at a time."""
    loop.raft.own_events.push_back(event[0])
    return 0
