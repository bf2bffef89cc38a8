"""Counts of large ranges. Counting visits every leaf, so it is spread over turns, in a version of the store that is held.

One count is in progress at a time. The others wait, and get a later version, which is just as valid for their callers.
"""

cdef enum:
    COUNTED_PER_TURN = 65536  # keys, plus the rest of a slice


cdef bint count_slices(const tree_version *version, view *start, view end, uint64_t *total) noexcept nogil:
    """Add one turn's share of a range to `total`, and move `start` past it. Return whether the range is complete."""
    cdef const tree_node *root = version.roots[<int>KEYS]
    cdef uint64_t most = total[0] + COUNTED_PER_TURN
    cdef const item *stop
    while total[0] < most:
        stop = tree_slice_end(root, start.bytes, start.length)
        if stop == NULL or (end.length and tree_compare(item_key(stop), stop.key_length, end.bytes, end.length) >= 0):
            total[0] += tree_count(root, start.bytes, start.length, end.bytes if end.length else NULL, end.length)
            return True
        total[0] += tree_count(root, start.bytes, start.length, item_key(stop), stop.key_length)
        start.bytes = item_key(stop)
        start.length = stop.key_length
    return False


cdef int answer_total(Loop *loop, Request *request, uint64_t revision, uint64_t total) except -1 nogil:
    cdef sink *out = new_answer(loop)
    if sink_u64(out, revision) < 0 or sink_u64(out, total) < 0:
        return refuse_for_memory(loop, request)
    return answer_bytes(loop, request, out)


cdef int take_count(Loop *loop, Request *request, const query *decoded, uint64_t *counted) except -1 nogil:
    """Answer a count, or queue it if its range is large. Add the keys that were visited to `counted`."""
    cdef uint32_t ticket
    cdef const tree_version *version = forest_pin(loop.store.trees, &ticket)
    cdef uint64_t revision = version.revision, total = 0
    cdef view start = decoded.start
    cdef bint is_complete = count_slices(version, &start, decoded.end, &total)
    forest_unpin(loop.store.trees, ticket)
    counted[0] += total
    if is_complete:
        return answer_total(loop, request, revision, total)
    loop.counts.requests.push_back(request)
    return QUERY_HANDLED


cdef Request *end_count(Loop *loop) noexcept nogil:
    """Remove the first count from the queue, and return its request."""
    cdef Request *request = loop.counts.requests.front()
    loop.counts.requests.pop_front()
    if loop.counts.hold != NULL:
        forest_drop(loop.counts.hold)
        loop.counts.hold = NULL
    return request


cdef int continue_counts(Loop *loop) except -1 nogil:
    """Continue the first count. Once a turn."""
    cdef Counts *counts = &loop.counts
    cdef Request *request
    cdef query decoded
    cdef uint64_t revision
    if counts.requests.empty():
        return 0
    request = counts.requests.front()
    if request_abandoned(request) or request.expires_at <= clock_microseconds():
        answer(loop, end_count(loop), OUTCOME_EXPIRED, 0)
        return 0
    if counts.hold == NULL:
        # Backups leave HOLDS_RESERVED free, and this one hold still leaves enough for snapshots.
        counts.hold = forest_keep(loop.store.trees)
        if counts.hold == NULL:
            return refuse_query(loop, end_count(loop), OUTCOME_OVERLOADED)
        request_query(request.command.bytes, request.command.length, &decoded)
        counts.start = decoded.start
        counts.end = decoded.end
        counts.total = 0
    if count_slices(forest_held(counts.hold), &counts.start, counts.end, &counts.total):
        revision = forest_held(counts.hold).revision
        answer_total(loop, end_count(loop), revision, counts.total)
    return 0


cdef void stop_counts(Loop *loop) noexcept nogil:
    """The loop has ended: answer all counts."""
    while not loop.counts.requests.empty():
        answer(loop, end_count(loop), OUTCOME_STOPPED_BEFORE, 0)
