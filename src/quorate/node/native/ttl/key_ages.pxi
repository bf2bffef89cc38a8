"""How a key's time to live goes on over elections and restarts.

While the store has such keys, every member records when it applied which entry (store/ages.pxi). It keeps these ages in the
note AGES. Once in each term, the leader and each other member ask each other for theirs. So a member that is new, or was down,
learns of the time that it has missed. Only the time in which no member runs is not counted.

None of this is in the log or in a snapshot.

    ages   "QAGE", u64 term and mark of the last checkpoint's entry, the checkpoints

After a disk went back in time, a revision can stand for another write, which must not inherit the age. So ages count only if
this node's history has their last entry (raft/history.pxi).
"""

cdef enum:
    AGES_HEADER = 20

cdef const char *AGES_MAGIC = b"QAGE"
cdef uint64_t AGES_ASK_US = 1000000        # between two attempts to ask a member
cdef uint64_t AGES_SAVE_MIN_US = 500000    # the first saves come sooner, so that time also passes for a node that keeps crashing
cdef uint64_t AGES_SAVE_MAX_US = 10000000


cdef inline bint has_expiring_keys(Loop *loop) noexcept nogil:
    return loop.store.cluster_version >= STORE_VERSION_TTL and forest_count(loop.store.trees, EXPIRING) != 0


cdef const Span *span_of(Core *core, uint64_t index) noexcept nogil:
    """Return the leadership that wrote an entry, or NULL if the history does not have that entry."""
    cdef size_t i = core.history.own.size()
    while i > 0 and core.history.own[i - 1].first_index > index:
        i -= 1
    if i == 0 or not 0 < index <= core.log.last_index:
        return NULL
    return &core.history.own[i - 1]


cdef int encode_ages(Loop *loop, vector[uint8_t] *out) except -1 nogil:
    """Return whether there are ages to write into `out`."""
    cdef vector[Checkpoint] *checkpoints = &loop.key_ages.checkpoints
    cdef const Span *span = span_of(loop.core, 0 if checkpoints.empty() else checkpoints.back().first)
    if span == NULL:
        return 0
    out.resize(AGES_HEADER)
    memcpy(out.data(), AGES_MAGIC, 4)
    store_le64(out.data() + 4, span.term)
    store_le64(out.data() + 12, span.mark)
    ages_encode(checkpoints, clock_microseconds() // 1000, out)
    return 1


cdef int adopt_ages(Loop *loop, const uint8_t *at, size_t length) except -1 nogil:
    """Learn from encoded ages, and ignore other bytes. Return 0 if the history lacks their last entry, which may yet arrive."""
    cdef const Span *span
    cdef uint64_t mark
    if length <= AGES_HEADER or (length - AGES_HEADER) % <size_t>CHECKPOINT_BYTES or memcmp(at, AGES_MAGIC, 4) != 0:
        return 1
    span = span_of(loop.core, load_le64(at + length - <size_t>CHECKPOINT_BYTES))
    mark = load_le64(at + 12)
    if span == NULL or span.term != load_le64(at + 4) or (mark and span.mark and mark != span.mark):
        return 0
    loop.key_ages.corrections += ages_merge(&loop.key_ages.checkpoints, at + <int>AGES_HEADER, length - AGES_HEADER, arrival_ms())
    return 1


# The note


cdef int load_ages(Loop *loop, object storage) except -1:
    cdef bytes note = read_note(storage, AGES_NOTE)
    return adopt_ages(loop, note, len(note))


cdef int save_ages(Loop *loop, uint64_t now) except -1 nogil:
    cdef KeyAges *ages = &loop.key_ages
    cdef vector[uint8_t] note
    ages.save_interval = min(max(2 * ages.save_interval, AGES_SAVE_MIN_US), AGES_SAVE_MAX_US)
    ages.next_save = now + ages.save_interval
    return queue_ages_note(loop, &note) if encode_ages(loop, &note) else 0


cdef void save_last_ages(Loop *loop) noexcept nogil:
    """Write the note when the loop and the snapshot threads have ended."""
    cdef vector[uint8_t] note
    if loop.thread.failure == FAILURE_NONE and has_expiring_keys(loop) and encode_ages(loop, &note):
        write_ages_note(loop.snapshots, &note)


# Other members


cdef int answer_ages(Loop *loop, Request *request) except -1 nogil:
    cdef vector[uint8_t] out
    cdef buffer *result = buffer_from(out.data(), <uint32_t>out.size()) if encode_ages(loop, &out) else NULL
    answer_with(loop, request, OUTCOME_DONE, 0, result)
    return 0


cdef void ages_answered(Request *request) noexcept nogil:
    """A member has sent its ages, or its connection is gone."""
    cdef Loop *loop = <Loop *>request.owner
    cdef bint is_settled = request.outcome == OUTCOME_DONE
    if is_settled and request.result != NULL:
        is_settled = adopt_ages(loop, <const uint8_t *>request.result.bytes, request.result.length)
    if not is_settled:
        loop.key_ages.asked.erase(request.tag)
    request_release(request)


cdef int ask_for_ages(Loop *loop, uint64_t now) except -1 nogil:
    """Ask the leader, or as the leader all members, unless they were asked in this term."""
    cdef KeyAges *ages = &loop.key_ages
    cdef ordered_set[uint64_t] asked  # without the members that have left
    cdef uint64_t member
    cdef size_t i
    if ages.asked_term != loop.raft.term:
        ages.asked_term = loop.raft.term
        ages.asked.clear()
    ages.next_ask = now + AGES_ASK_US
    for i in range(loop.peers.known.size()):
        member = loop.peers.known[i].id
        if member == loop.raft.leader or (loop.raft.role == LEADER and loop.peers.known[i].is_member):
            if ages.asked.count(member) or ask_member(loop, member, MEMBERS_AGES, ages_answered, now):
                asked.insert(member)
    ages.asked.swap(asked)
    return 0


# Each turn


cdef int key_ages_tick(Loop *loop) except -1 nogil:
    """Record what was applied, and save and ask for ages when that is due. Once a turn."""
    cdef KeyAges *ages = &loop.key_ages
    cdef uint64_t now
    if not has_expiring_keys(loop):
        return 0
    now = clock_microseconds()
    ages_record(&ages.checkpoints, loop.store.applied_index, now // 1000 + 1)
    if loop.raft.leader and (ages.asked_term != loop.raft.term or now >= ages.next_ask):
        ask_for_ages(loop, now)
    return save_ages(loop, now) if now >= ages.next_save else 0


cdef uint64_t key_ages_deadline(Loop *loop) noexcept nogil:
    """When key_ages_tick() has something to do. Heartbeats wake the loop often enough for asking."""
    return loop.key_ages.next_save if has_expiring_keys(loop) else NEVER
