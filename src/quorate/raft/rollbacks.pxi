"""Disks that go back in time, which Raft rules out and operators cause when they restore a machine.

This departs from the paper in three ways. All need a leader and a follower with ``History.is_compared``. They use fields that
other nodes ignore, so such nodes can be mixed.

**A node follows a leader only after it has compared their histories.** The first heartbeat of a term has the leader's history,
so an election takes no longer. A node that missed it asks. A node whose history differs is a *dissenter*: it acknowledges
nothing, and counts toward no quorum. If the leader still has a majority, the dissenter is outvoted, and its caller stops it.
Otherwise the leader loses its quorum, and the dissenters may elect one of themselves.

    leader      send_heartbeat
    follower    admit_leader ─► compare_histories
    leader      admit_response ─► note_dissent        then a round without the dissenter decides

**A heartbeat says what its receiver has acknowledged.** If the receiver lacks that, the leader asks again in a new round, because
the first answer may be a late one. It then replicates as to a new member, and tells the follower what it has lost.

    follower    check_acknowledged
    leader      check_rollback

**Where a leader's entries meet those of a follower, their bytes are compared.** A machine may be restored with its memory. A
leader then continues under its old mark, and writes other entries at indexes that it has used before. So a probe has a
checksum of its previous entry, and entries that the follower already has must be equal.

    follower    compare_entries
"""

cdef extern from "crc32c.h" nogil:
    uint32_t crc32c(uint32_t crc, const void *bytes, size_t length)

cdef enum:
    DISSENT_TIMEOUTS = 30  # election timeouts for which a dissenter gets no vote; afterwards it may have been repaired


cdef int entry_from_bytes(const uint8_t *bytes, size_t length, EntryRef *result) except -1 nogil:
    """Give an empty entry a copy of ``bytes`` as its payload."""
    result.data = buffer_from(bytes, <uint32_t>length)
    if result.data == NULL:
        with gil:
            raise MemoryError(f"out of memory for an entry of {length} bytes")
    result.length = <uint32_t>length
    return 0


cdef uint64_t entry_checksum(const entry *source) noexcept nogil:
    """Return a checksum of the payload. It is never 0, which means that a message has none."""
    return 1 + (<uint64_t>crc32c(0, entry_bytes(source), source.length) if source.length else 0)


cdef int add_dissenter(Core *core, uint64_t id) except -1 nogil:
    core.history.dissenters[id] = core.now_us + DISSENT_TIMEOUTS * core.settings.election_timeout_max_us
    return 0


# Elections

cdef int mark_leadership(Core *core, EntryRef *noop) except -1 nogil:
    """Draw the mark of a new leader, and put it into the first entry of its term."""
    cdef uint8_t[MARK_BYTES] payload
    core.history.mark = 1 + random_below(core, <uint64_t>1 << 62)
    core.history.conflict_index = 0
    store_le64(payload, 0 if QUORATE_MUTATION(core, HISTORY_WITHOUT_MARKS) else core.history.mark)
    return entry_from_bytes(payload, MARK_BYTES, noop)


cdef bint covers_acknowledged(Core *core, uint64_t last_index, uint64_t last_term) noexcept nogil:
    """Whether a log is as up to date (Raft §5.4.1) as that of this node was before its disk went back."""
    return last_term > core.history.acknowledged_term or (
        last_term == core.history.acknowledged_term and last_index >= core.history.acknowledged_index
    )


cdef uint64_t missing_entries(Core *core) noexcept nogil:
    """Return how many acknowledged entries this node has yet to get back. Uncommitted ones count, as they may be others."""
    if covers_acknowledged(core, core.log.last_index, core.log.last_term):
        return 0
    return max(core.history.acknowledged_index, core.commit_index + 1) - core.commit_index


cdef bint history_allows_vote(Core *core, const NativeMessage *request) noexcept nogil:
    """Whether the candidate has what this node has lost, and is not known to have another history."""
    cdef ordered_map[uint64_t, uint64_t].iterator dissenter = core.history.dissenters.find(request.sender)
    if dissenter != core.history.dissenters.end() and core.now_us < dereference(dissenter).second:
        return False
    return covers_acknowledged(core, request.index, request.log_term) or QUORATE_MUTATION(core, VOTE_IGNORES_ROLLBACK)


# The follower

cdef int compare_histories(Core *core, const NativeMessage *heartbeat) except -1 nogil:
    """Compare the own history with the one in a heartbeat, and remember the result for that leadership."""
    cdef History *history = &core.history
    cdef const entry *encoded = <const entry *>&heartbeat.entries[0]
    cdef uint64_t loading_index = core.incoming_snapshot.index
    cdef vector[Span] leaders
    history_decode(entry_bytes(encoded), encoded.length, OPEN_END, &leaders)
    if core.incoming_snapshot.done and history_conflict(&history.incoming, loading_index, loading_index, &leaders):
        return 0  # the result depends on whether the snapshot of another leader can be loaded, so ask again
    history.leaders.swap(leaders)
    history.mark = heartbeat.mark
    history.conflict_index = history_conflict(&history.own, core.commit_index, core.log.last_index, &history.leaders)
    if QUORATE_MUTATION(core, HISTORY_NOT_COMPARED):
        history.conflict_index = 0
    if history.conflict_index:
        return add_dissenter(core, heartbeat.sender)
    history.dissenters.erase(heartbeat.sender)
    return 0


cdef uint64_t first_unequal_entry(Log *log, const NativeMessage *message) noexcept nogil:
    """Return the first index of an AppendEntries at which the log has the same term but other bytes, or 0."""
    cdef uint64_t index = message.index
    cdef const entry *own
    cdef const entry *sent
    if (
        message.prev_checksum and index > log.evicted_index and log_matches(log, index, message.log_term)
        and entry_checksum(log_at(log, index)) != message.prev_checksum
    ):
        return index
    for index in range(max(index, log.evicted_index) + 1, min(index + message.entries.size(), log.last_index) + 1):
        own = log_at(log, index)
        sent = <const entry *>&message.entries[index - message.index - 1]
        if own.term != sent.term:
            return 0
        if own.length != sent.length or (own.length and memcmp(entry_bytes(own), entry_bytes(sent), own.length) != 0):
            return index
    return 0


cdef int compare_entries(Core *core, const NativeMessage *message) except -1 nogil:
    core.history.conflict_index = first_unequal_entry(&core.log, message)
    return add_dissenter(core, message.sender) if core.history.conflict_index else 0


cdef bint accepts_verdict(Core *core, const NativeMessage *heartbeat) noexcept nogil:
    """Whether the leader's majority is one for this node too.

    If the members have changed since the histories parted, the leader may be the one that has forgotten it. A founder that
    returns from its time as the only voter is a majority in its own eyes, and must not stop those that joined later.
    """
    cdef const vector[uint64_t] *voters = &configuration_of(core).incoming
    cdef const entry *supporters = <const entry *>&heartbeat.entries[0]
    cdef size_t i, count = 0
    if QUORATE_MUTATION(core, VERDICT_OF_OLD_VOTERS):
        return True
    for i in range(<size_t>supporters.length // 8):
        count += contains(voters, load_le64(entry_bytes(supporters) + 8 * i))
    return core.configuration_index < core.history.conflict_index or 2 * count > voters.size()


cdef int admit_leader(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Return 1 if this node may follow the sender, which leads the current term. Otherwise tell the sender why not."""
    cdef History *history = &core.history
    cdef NativeMessage *response
    cdef bint has_payload = message.type == HEARTBEAT and not message.entries.empty()
    if message.mark == 0:  # this leader compares nothing
        history.mark = history.conflict_index = 0
        history.leaders.clear()
    elif message.mark != history.mark and has_payload and message.comparison != HISTORY_OUTVOTED:
        compare_histories(core, message)
    elif message.mark == history.mark and message.type == APPEND_ENTRIES and history.conflict_index == 0:
        compare_entries(core, message)
    if message.mark == history.mark and history.conflict_index == 0:
        return 1
    # No request may be forwarded to this leader: its answer would name an index of another history. A dissenter's election
    # timeout keeps running, because the dissenters may be the majority.
    if core.leader or message.mark != history.mark:
        become_follower(core, update, core.current_term, 0)
    response = send(core, update, HEARTBEAT_RESPONSE, message.sender, False)
    response.mark = message.mark
    response.comparison = HISTORY_DIFFERS if message.mark == history.mark else HISTORY_UNKNOWN
    if message.mark == history.mark and has_payload and message.comparison == HISTORY_OUTVOTED:
        history.is_outvoted = history.is_outvoted or accepts_verdict(core, message)
    return 0


cdef int adopt_dissenter(Core *core, uint64_t id) except -1 nogil:
    """Report the dissenter that the leader names, in place of those of which this node has no recent proof."""
    cdef ordered_map[uint64_t, uint64_t].iterator dissenter = core.history.dissenters.begin()
    while dissenter != core.history.dissenters.end():
        if dereference(dissenter).second <= core.now_us:
            core.history.dissenters.erase(postincrement(dissenter))
        else:
            postincrement(dissenter)
    if id and id != core.id and not core.history.dissenters.count(id):
        core.history.dissenters[id] = 0
    return 0


cdef bint check_acknowledged(Core *core, const NativeMessage *heartbeat, NativeMessage *response) noexcept nogil:
    """Return whether the log has what the leader counts as acknowledged. Note a loss that the leader has confirmed."""
    cdef History *history = &core.history
    # A late heartbeat may be meant for a former member with the same id.
    if heartbeat.hint_index and heartbeat.receiver_incarnation == core.incarnation:
        response.hint_index = heartbeat.hint_index
        if covers_acknowledged(core, heartbeat.hint_index - 1, heartbeat.hint_term):  # not a repetition
            history.acknowledged_index = heartbeat.hint_index
            history.acknowledged_term = heartbeat.hint_term
            history.rollbacks += 1
            history.rolled_back = core.id
    if heartbeat.index <= core.commit_index or log_matches(&core.log, heartbeat.index, heartbeat.log_term):
        return True
    if heartbeat.log_term or heartbeat.index > core.log.last_index:  # the leader may no longer know the term
        response.reject_index = heartbeat.index
    if QUORATE_MUTATION(core, COMMIT_RESTORED_ENTRIES):
        return heartbeat.commit <= core.log.last_index
    return False


# The leader

cdef uint64_t known_term(Core *core, uint64_t index) noexcept nogil:
    """Return the term of an entry from the log or else from the history, or 0 if neither reaches back so far."""
    cdef uint64_t term = 0
    return term if log_term(&core.log, index, &term) else history_term(&core.history.own, index)


cdef int encode_supporters(Core *core, uint64_t round, vector[uint8_t] *out) except -1 nogil:
    """Store in ``out`` the ids of this leader and of the members that have answered ``round``."""
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    out.resize(8)
    store_le64(out.data(), core.id)
    while member != core.progress.end():
        if dereference(member).second.acked_round >= round:
            out.resize(out.size() + 8)
            store_le64(out.data() + out.size() - 8, dereference(member).first)
        postincrement(member)
    return 0


cdef int send_heartbeat(Core *core, NativeUpdate *update, uint64_t id, Progress *peer, bint with_history) except -1 nogil:
    """Send a heartbeat of the current round."""
    cdef NativeMessage *heartbeat = send(core, update, HEARTBEAT, id, False)
    cdef vector[uint8_t] encoded
    # A heartbeat does not compare the logs, as AppendEntries does. So the peer may commit only what it has acknowledged. The
    # rest of its log may conflict with the leader's, and it would apply entries that no other node applies.
    heartbeat.commit = min(core.commit_index, peer.match_index)
    heartbeat.round = core.round
    heartbeat.turn = core.turn
    if not core.history.is_compared:
        return 0
    heartbeat.index = peer.match_index
    heartbeat.log_term = known_term(core, peer.match_index)
    if peer.lost_index:
        heartbeat.hint_index = peer.lost_index
        heartbeat.hint_term = known_term(core, peer.lost_index)
        heartbeat.receiver_incarnation = peer.lost_incarnation
    if not core.history.dissenters.empty():
        heartbeat.dissenter = dereference(core.history.dissenters.begin()).first
    # A majority has stored this history, and still followed it after the dissent. The commit alone would not prove that: this
    # leader may have been cut off since, while the disks of its followers went back.
    if (0 < peer.dissent_round <= core.confirmed_round and core.commit_index >= core.term_start_index) or (
        QUORATE_MUTATION(core, VERDICT_WITHOUT_MAJORITY) and peer.dissent_round
    ):
        heartbeat.comparison = HISTORY_OUTVOTED
        encode_supporters(core, peer.dissent_round, &encoded)
    elif with_history:
        history_encode(&core.history.own, OPEN_END, &encoded)
    if not encoded.empty():
        heartbeat.entries.resize(1)
        entry_from_bytes(encoded.data(), encoded.size(), &heartbeat.entries[0])
    return 0


cdef void forget_progress(Core *core, Progress *peer) noexcept nogil:
    """Count none of the peer's acknowledgements any more. This is the only place where a match index moves back."""
    enter_probe(peer)
    peer.match_index = 0
    peer.next_index = core.log.last_index + 1


cdef int note_dissent(Core *core, uint64_t id, Progress *peer) except -1 nogil:
    if peer.dissent_round == 0:
        peer.dissent_round = core.round + 1
        core.needs_round = True
        forget_progress(core, peer)
        peer.paused = True
    return add_dissenter(core, id)


cdef int admit_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Return 1 if an answer to a leader may count, because its sender has found no difference."""
    cdef Progress *peer
    if core.role != LEADER or message.mark == 0:
        return 1
    if message.mark != core.history.mark:
        core.rejected[REJECT_STALE] += 1  # it answers another leadership
        return 0
    if message.type == APPEND_ENTRIES_RESPONSE and message.success and message.index > core.log.last_index:
        become_follower(core, update, core.current_term, 0)  # this leader has forgotten entries of its own
        return 0
    peer = progress_of(core, message.sender) if message.type == HEARTBEAT_RESPONSE else NULL
    if peer == NULL:
        return 1
    if message.comparison == HISTORY_AGREES:
        peer.dissent_round = 0
        core.history.dissenters.erase(message.sender)
        return 1
    if message.comparison == HISTORY_DIFFERS:
        note_dissent(core, message.sender, peer)
    elif peer.history_round < core.round and not sending_paused(core):
        peer.history_round = core.round  # the peer asks once for each message in flight
        peer.dissent_round = 0  # it has restarted, so an earlier verdict may be out of date
        send_heartbeat(core, update, message.sender, peer, True)
    return 0


cdef int check_rollback(Core *core, NativeUpdate *update, const NativeMessage *response, Progress *peer) except -1 nogil:
    """Replicate again to a peer that lacks what it has acknowledged, once it has said so in a fresh round."""
    if response.hint_index == peer.lost_index <= peer.match_index:
        peer.lost_index = 0  # the peer knows of its loss, and has caught up
    if peer.doubt_round == 0:
        if response.reject_index and not QUORATE_MUTATION(core, ROLLBACK_NOT_REPAIRED):
            peer.doubt_round = core.round + 1
            core.needs_round = True
        return 0
    if response.round < peer.doubt_round:
        return 0
    peer.doubt_round = 0
    if response.reject_index == 0:
        return 0
    # An entry that is neither committed nor durable here may vanish from all logs, and the peer could then never vote again.
    peer.lost_index = max(peer.lost_index, min(peer.match_index, max(core.commit_index, core.persisted_index)))
    peer.lost_incarnation = response.incarnation
    core.history.rollbacks += 1
    core.history.rolled_back = response.sender
    forget_progress(core, peer)
    return 0 if sending_paused(core) else send_heartbeat(core, update, response.sender, peer, False)
