"""The invariants of a node, checked after every step. Each message names the rule that was violated.

``broken_invariant`` runs after every step in every build. ``broken_log_invariant`` reads the whole log, so only debug builds
run it after every step. A violation stops the node, because a node that continued could damage the whole cluster. The
checks only read.
"""

cdef inline void save_previous_state(Core *core) noexcept nogil:
    """Save the values that the next check compares with."""
    core.previous.term = core.current_term
    core.previous.vote = core.voted_for
    core.previous.commit = core.commit_index
    core.previous.applied = core.last_applied
    core.previous.last_index = core.log.last_index
    core.previous.role = core.role


cdef inline const char *broken_progress(Core *core) noexcept nogil:
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    cdef Progress *peer
    while member != core.progress.end():
        peer = &dereference(member).second
        if peer.match_index >= peer.next_index and peer.mode != SNAPSHOT:
            return b"match_index < next_index does not hold for a peer"
        if peer.match_index > core.log.last_index:
            return b"match_index of a peer is beyond the leader's log"
        if peer.next_index > core.log.last_index + 1:
            return b"next_index of a peer is beyond the leader's log"
        postincrement(member)
    return NULL


cdef const char *broken_invariant(Core *core) noexcept nogil:
    """Return which invariant is violated, or NULL."""
    # Within one state
    if core.commit_index > core.log.last_index:
        return b"commit_index is beyond the log: an uncommitted or truncated entry counts as committed"
    if core.last_applied > core.applying or core.applying > core.commit_index:
        return b"last_applied <= applying <= commit_index does not hold: an uncommitted entry was applied"
    if core.log.snapshot_index > core.last_applied:
        return b"the log was compacted beyond last_applied"
    if not core.log.snapshot_index <= core.log.evicted_index <= min(core.last_applied, core.persisted_index):
        return b"an entry was evicted from memory that is not both applied and durable"
    if core.persisted_index > core.submitted_index or core.submitted_index > core.log.last_index:
        return (b"persisted_index <= submitted_index <= last_index does not hold: an entry counts as durable that was never "
                b"written")
    if core.log.last_term > core.current_term:
        return b"the log contains an entry of a term above current_term"
    if core.configuration_index != core.log.configurations.back().first:
        return b"the configuration in force is not the newest in the log (Raft section 6)"
    if core.configuration_index > core.log.last_index:
        return b"the configuration in force was truncated"
    # Between two states
    if core.current_term < core.previous.term:
        return b"current_term decreased"
    if core.current_term == core.previous.term and core.previous.vote != 0 and core.voted_for != core.previous.vote:
        return b"the vote changed within a term: two leaders could be elected (Raft section 5.2: Election Safety)"
    if core.commit_index < core.previous.commit:
        return b"commit_index decreased: a committed entry was lost"
    if core.last_applied < core.previous.applied:
        return b"last_applied decreased"
    if core.role == LEADER:
        if core.leader != core.id:
            return b"a leader follows another node"
        if core.term_start_index == 0 or core.term_start_index > core.log.last_index:
            return b"a leader has no entry of its own term"
        if core.previous.role == LEADER and core.previous.term == core.current_term and (
            core.log.last_index < core.previous.last_index
        ):
            return b"a leader removed entries of its own log (Raft section 5.3: Leader Append-Only)"
        return broken_progress(core)
    return NULL


cdef const char *broken_history(Core *core) noexcept nogil:
    """The history must describe the log. A wrong one would hide a restored disk, or stop a healthy node."""
    cdef vector[Span] *spans = &core.history.own
    cdef Span *span
    cdef uint64_t last_index
    cdef size_t i
    if core.history.conflict_index and core.leader:
        return b"a node follows a leader whose history contradicts its own"
    if core.log.last_index and (spans.empty() or spans.back().first_index > core.log.last_index):
        return b"the history does not end with the log"
    for i in range(spans.size()):
        span = &spans[0][i]
        last_index = span_end(spans, i, core.log.last_index)
        if last_index < span.first_index or (i > 0 and spans[0][i - 1].term >= span.term):
            return b"the spans of the history are out of order"
        if last_index < core.log.snapshot_index:
            continue
        # Terms never decrease within the log, so it is enough to compare both ends of a span.
        if not (
            log_matches(&core.log, max(span.first_index, core.log.snapshot_index), span.term)
            and log_matches(&core.log, last_index, span.term)
        ):
            return b"the history and the log differ in the term of an entry"
        if span.first_index > core.log.evicted_index and span.mark != entry_mark(log_at(&core.log, span.first_index)):
            return b"the history and the log differ in the mark of a term"
    return NULL


cdef const char *broken_log_invariant(Core *core) noexcept nogil:
    """Return which invariant of the whole log is violated, or NULL. Takes time in proportion to the length of the log."""
    cdef uint64_t index, term = core.log.snapshot_term, bytes = 0
    cdef size_t i
    cdef entry *stored
    log_term(&core.log, core.log.evicted_index, &term)
    for index in range(log_first(&core.log), core.log.last_index + 1):
        stored = log_at(&core.log, index)
        if stored.term < term:
            return b"terms decrease within the log"
        term = stored.term
        bytes += stored.length
    if term != core.log.last_term:
        return b"last_term is not the term of the last entry"
    if bytes != core.log.payload_bytes:
        return b"payload_bytes is not the sum of the payloads"
    for i in range(core.log.configurations.size()):
        if not configuration_valid(&core.log.configurations[i].second):
            return b"a configuration in the log is not valid"
        if i > 0 and core.log.configurations[i - 1].first >= core.log.configurations[i].first:
            return b"the configurations of the log are out of order"
        if i > 0 and core.log.configurations[i].first <= core.log.snapshot_index:
            return b"a configuration below the snapshot was kept"
    return broken_history(core) if core.history.is_compared else NULL
