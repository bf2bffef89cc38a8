"""The end of a request: its outcome and its result go back to the client or thread that asked."""

# Results of take_query().
cdef enum:
    QUERY_HANDLED = 0      # answered, parked or forwarded
    QUERY_NEEDS_ROUND = 1  # call answer_read() after a quorum round

cdef enum:
    RESULT_BYTES_MAX = 33550336  # a frame with an answer has room for more


cdef inline void count_pending(Loop *loop, int change) noexcept nogil:
    """Count a request that starts (1) or stops (-1) waiting for an answer outside of this file."""
    loop.requests.pending += change


cdef void answer_with(Loop *loop, Request *request, uint8_t outcome, uint64_t index, buffer *result) noexcept nogil:
    """Answer a request that counts as pending. Takes over `result`."""
    loop.requests.pending -= 1
    request_answer(request, outcome, index, loop.raft.term, loop.raft.leader, result)


cdef void answer(Loop *loop, Request *request, uint8_t outcome, uint64_t index) noexcept nogil:
    """Answer a request that counts as pending, without a result."""
    answer_with(loop, request, outcome, index, NULL)


cdef uint8_t outcome_of(uint8_t status) noexcept nogil:
    """Return the outcome for a refusal of the core, which proves that nothing was appended."""
    if status == NO_LEADER or status == LEADER_CHANGED:
        return OUTCOME_NO_LEADER
    if status == NOT_LEADER:
        return OUTCOME_NOT_LEADER
    if status == OVERLOADED:
        return OUTCOME_OVERLOADED
    if status == TRANSFERRING:
        return OUTCOME_TRANSFERRING
    if status == STALLED:
        return OUTCOME_STALLED
    if status == NO_ROOM:
        return OUTCOME_DISK_FULL
    return OUTCOME_REFUSED


cdef inline sink *new_answer(Loop *loop) noexcept nogil:
    """Return the empty buffer for one answer."""
    loop.queries.scratch.length = 0
    return &loop.queries.scratch


cdef int refuse_for_memory(Loop *loop, Request *request) noexcept nogil:
    """There is no memory for an answer. Only this request fails."""
    sink_free(&loop.queries.scratch)
    return refuse_query(loop, request, OUTCOME_OVERLOADED)


cdef int answer_bytes(Loop *loop, Request *request, const sink *result) except -1 nogil:
    """Answer with the bytes of new_answer()."""
    cdef buffer *data
    if result.length > RESULT_BYTES_MAX:
        answer(loop, request, OUTCOME_REFUSED, 0)
        return 0
    data = buffer_from(result.bytes, <uint32_t>result.length)
    if data == NULL:
        return refuse_for_memory(loop, request)
    loop.queries.produced += result.length + 64
    answer_with(loop, request, OUTCOME_DONE, applied_revision(loop.store), data)
    return 0


cdef int refuse_query(Loop *loop, Request *request, uint8_t outcome) noexcept nogil:
    """Refuse a request, and count it."""
    loop.queries.refused += 1
    answer(loop, request, outcome, 0)
    return QUERY_HANDLED


cdef inline void count_abandoned(Queries *queries, uint32_t requests) noexcept nogil:
    """Note that so many requests have lost their client. Some of them may be parked."""
    queries.abandoned += requests
