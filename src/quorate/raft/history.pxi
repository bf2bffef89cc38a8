"""The history of a log: which leadership wrote which entries, including those that a snapshot has replaced.

In Raft an index and a term identify an entry and all entries before it (§5.3), because a term has one leader. A disk that is
restored from a copy forgets its votes, so a term can then have a second leader. Each leader therefore draws a random *mark*, and
puts it into the no-op that begins its term. Index, term and mark identify an entry even then. A hash of the entries would do
the same, but a mark costs nothing for each entry, and a short list of marks can be compared long after the log was compacted.

The functions here work on such lists, and depend on no role or message. rollbacks.pxi has the rules that use them.
"""

cdef enum:
    MARK_BYTES = 8
    HISTORY_VERSION = 1
    HISTORY_HEADER = 9       # u8 version, u64 last index
    SPAN_BYTES = 24          # u64 first index, term, mark
    SPANS_KEPT = 1024        # of committed entries
    SPANS_ENCODED = 65536    # uncommitted ones included; so many fit into a message

cdef uint64_t OPEN_END = <uint64_t>-1  # the last index of a leader's history, whose last span still grows


cdef inline uint64_t entry_mark(const entry *source) noexcept nogil:
    """Return the mark in the no-op that begins a term, or 0 if the entry has none."""
    return load_le64(entry_bytes(source)) if source.kind == ENTRY_NOOP and source.length == MARK_BYTES else 0


cdef int history_add(vector[Span] *spans, uint64_t index, const entry *added, uint64_t commit_index) except -1 nogil:
    """Note the entry at ``index``, which is the last one of the log."""
    cdef Span span
    if not spans.empty() and spans.back().term == added.term:
        return 0
    span.first_index = index
    span.term = added.term
    span.mark = entry_mark(added)
    return history_push(spans, span, commit_index)


cdef int history_push(vector[Span] *spans, Span span, uint64_t commit_index) except -1 nogil:
    """Append the span of a new term."""
    spans.push_back(span)
    # Only committed spans displace old ones. Members that differ may hold many elections that commit nothing, and must not
    # forget their difference by that.
    while spans.size() > SPANS_KEPT and spans[0][<size_t>SPANS_KEPT].first_index <= commit_index:
        spans.erase(spans.begin())
    return 0


cdef void history_cut(vector[Span] *spans, uint64_t last_index) noexcept nogil:
    """Forget the entries after ``last_index``."""
    while not spans.empty() and spans.back().first_index > last_index:
        spans.pop_back()


cdef int history_end_at(vector[Span] *spans, uint64_t index, uint64_t term) except -1 nogil:
    """Let a history end with the last entry of a snapshot. If it lacks that entry, only the entry itself is known."""
    cdef Span span
    history_cut(spans, index)
    if index and (spans.empty() or spans.back().term != term):
        span.first_index = index
        span.term = term
        span.mark = 0
        spans.assign(1, span)
    return 0


cdef uint64_t history_term(const vector[Span] *spans, uint64_t index) noexcept nogil:
    """Return the term of the entry at ``index``, or 0 if the history begins later."""
    cdef size_t i = spans.size()
    while i > 0 and spans[0][i - 1].first_index > index:
        i -= 1
    return spans[0][i - 1].term if i else 0


cdef inline uint64_t span_end(const vector[Span] *spans, size_t i, uint64_t last_index) noexcept nogil:
    return spans[0][i + 1].first_index - 1 if i + 1 < spans.size() else last_index


cdef uint64_t history_conflict(
    const vector[Span] *own, uint64_t commit_index, uint64_t last_index, const vector[Span] *leaders
) noexcept nogil:
    """Return the index from which a log differs from its leader's, if Raft rules that difference out. Otherwise return 0.

    Raft rules out two kinds. A leader has every committed entry (Figure 3, Leader Completeness). And after a difference, no
    index has the same term in both logs (Log Matching). An entry or a mark that one side does not know is no difference.
    """
    cdef size_t i = 0, j = 0
    cdef uint64_t first, own_end, leaders_end, difference = 0
    cdef bint is_same_term, is_other_mark
    while i < own.size() and j < leaders.size():
        first = max(own[0][i].first_index, leaders[0][j].first_index)
        own_end = span_end(own, i, last_index)
        leaders_end = span_end(leaders, j, OPEN_END)
        if first <= min(own_end, leaders_end):
            is_same_term = own[0][i].term == leaders[0][j].term
            is_other_mark = own[0][i].mark != 0 and leaders[0][j].mark != 0 and own[0][i].mark != leaders[0][j].mark
            if difference == 0 and (is_other_mark or not is_same_term):
                difference = first
            if difference and (difference <= commit_index or is_same_term):
                return difference
        if own_end <= leaders_end:
            i += 1
        else:
            j += 1
    return 0


# Byte form


cdef int history_encode(const vector[Span] *spans, uint64_t last_index, vector[uint8_t] *out) except -1 nogil:
    """Store the byte form of a history up to ``last_index`` in ``out``."""
    cdef size_t i, count, end = spans.size()
    cdef uint8_t *at
    while end and spans[0][end - 1].first_index > last_index:
        end -= 1
    count = min(end, <size_t>SPANS_ENCODED)
    out.resize(HISTORY_HEADER + count * SPAN_BYTES)
    at = out.data()
    at[0] = HISTORY_VERSION
    store_le64(at + 1, last_index)
    at += <int>HISTORY_HEADER
    for i in range(end - count, end):
        store_le64(at, spans[0][i].first_index)
        store_le64(at + 8, spans[0][i].term)
        store_le64(at + 16, spans[0][i].mark)
        at += <int>SPAN_BYTES
    return 0


cdef int history_decode(const uint8_t *at, size_t length, uint64_t needed_index, vector[Span] *spans) except -1 nogil:
    """Read a history. Leave ``spans`` empty if the bytes are not valid, or if the history ends before ``needed_index``."""
    cdef const uint8_t *end
    cdef Span span
    spans.clear()
    if length < HISTORY_HEADER or (length - HISTORY_HEADER) % SPAN_BYTES or at[0] != HISTORY_VERSION:
        return 0
    if load_le64(at + 1) < needed_index:
        return 0
    end = at + length
    at += <int>HISTORY_HEADER
    while at < end:
        span.first_index = load_le64(at)
        span.term = load_le64(at + 8)
        span.mark = load_le64(at + 16)
        if span.first_index == 0 or (
            not spans.empty() and (span.first_index <= spans.back().first_index or span.term <= spans.back().term)
        ):
            spans.clear()
            return 0
        spans.push_back(span)
        at += <int>SPAN_BYTES
    return 0


# Beside snapshots


cdef int history_for_snapshot(Core *core, uint64_t index, vector[uint8_t] *out) except -1 nogil:
    """Store in ``out`` what the caller keeps beside the snapshot that ends at ``index``, its own or a received one."""
    cdef bint is_received = index == core.incoming_snapshot.index and index > core.commit_index
    return history_encode(&core.history.incoming if is_received else &core.history.own, index, out)


cdef int load_history(Core *core, const uint8_t *stored, size_t length, vector[Span] *evicted) except -1 nogil:
    """Build the history at a start, from what was kept beside the snapshot, the spans of evicted entries, and the log."""
    cdef Span span
    cdef vector[Span] *spans = &core.history.own
    cdef uint64_t index
    history_decode(stored, length, core.log.snapshot_index, spans)
    history_end_at(spans, core.log.snapshot_index, core.log.snapshot_term)
    for span in evicted[0]:
        if spans.empty() or spans.back().term != span.term:
            history_push(spans, span, core.commit_index)
    for index in range(log_first(&core.log), core.log.last_index + 1):
        history_add(spans, index, log_at(&core.log, index), core.commit_index)
    return 0
