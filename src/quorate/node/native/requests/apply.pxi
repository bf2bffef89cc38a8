"""The apply loop: committed entries go into the store, and their results go to the requests that proposed them here.

store/apply.pxi says what each command does. proposals.pxi explains why an entry's index and term decide a request's outcome.
"""

cdef enum:
    APPLIES_PER_TURN = 4  # batches that one turn applies; the rest waits for what has arrived meanwhile

cdef uint64_t APPLY_BUDGET_US = 5000  # time that one turn may spend on applying


cdef int apply_entries(Loop *loop, Update *update) except -1 nogil:
    """Apply committed entries, publish the new state, and answer the requests that proposed them here."""
    cdef size_t count = update.apply.size()
    cdef uint64_t first = update.apply_index
    cdef proposal_iterator at
    cdef Request *request
    cdef buffer *result
    cdef uint64_t index, revision
    cdef size_t start, end
    loop.applied.results.length = 0
    apply_and_hold(loop, first, <const entry *>update.apply.data(), count, &loop.applied.results, &loop.applied.result_ends)
    loop.applied.index = first + count - 1
    loop.applied.unreported = True
    check_caught_up(loop, loop.core.commit_index)
    track_sessions(loop)
    publish_store_figures(loop)
    while not loop.requests.proposals.empty():
        at = loop.requests.proposals.begin()
        index = dereference(at).first
        if index > loop.applied.index:
            break
        request = dereference(at).second.request
        if index < first:
            # A snapshot covers this entry, so its result is not known.
            loop.requests.proposals.erase(at)
            answer(loop, request, OUTCOME_CONNECTION_LOST, 0)
            continue
        if dereference(at).second.term != update.apply[index - first].term:
            loop.requests.proposals.erase(at)
            answer(loop, request, OUTCOME_REPLACED, 0)
            continue
        loop.requests.proposals.erase(at)
        start = loop.applied.result_ends[index - first - 1] if index > first else 0
        end = loop.applied.result_ends[index - first]
        result = buffer_from(loop.applied.results.bytes + start, end - start)
        # The number of a refused command is not a session.
        if (request.process and end - start >= RESULT_HEAD and loop.applied.results.bytes[start] == STATUS_OK
                and (<uint8_t *>request.command.bytes)[1] == OPERATION_SESSION_OPEN):
            bind_session(loop, request.process, load_le64(loop.applied.results.bytes + start + RESULT_NUMBER))
        # It was applied. If there is no memory for the result, the outcome is reported as unknown.
        revision = index + loop.store.revision_offset
        answer_with(loop, request, OUTCOME_DONE if result != NULL else OUTCOME_CONNECTION_LOST, revision, result)
    return wake_waiters(loop)


cdef int report_applied(Loop *loop) except -1 nogil:
    """Tell the core what was applied. It may return more entries then."""
    cdef Event event
    cdef uint64_t until = clock_microseconds() + APPLY_BUDGET_US
    cdef int i
    for i in range(APPLIES_PER_TURN):
        if not loop.applied.unreported or (i and clock_microseconds() > until):
            return 0
        loop.applied.unreported = False
        event.type = APPLIED
        event.index = loop.applied.index
        loop_step(loop, &event)
    return 0


cdef void check_caught_up(Loop *loop, uint64_t commit) noexcept nogil:
    """Take note of a commit index, of this node or of a leader. A node has caught up once it has applied all that it heard of."""
    cdef Applied *applied = &loop.applied
    if not applied.has_caught_up:
        applied.known_commit = max(applied.known_commit, commit)
        if 0 < applied.known_commit <= applied.index:
            flag_set(&applied.has_caught_up)


cdef int skip_to_snapshot(Loop *loop, uint64_t index) except -1 nogil:
    """Continue after an installed snapshot. The results of the entries that it covers are not known."""
    cdef proposal_iterator at
    loop.applied.index = index
    loop.applied.unreported = False
    track_sessions(loop)
    while not loop.requests.proposals.empty():
        at = loop.requests.proposals.begin()
        if dereference(at).first > loop.applied.index:
            break
        answer(loop, dereference(at).second.request, OUTCOME_CONNECTION_LOST, 0)
        loop.requests.proposals.erase(at)
    return wake_waiters(loop)
