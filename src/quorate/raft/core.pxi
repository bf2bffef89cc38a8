"""Functions that every part of the protocol uses: sending, quorums, appending, and the end of a step.

They work on :class:`Core` and contain no rule about roles. None reads a clock: ``core.now_us`` came with the event.
"""

cdef enum:
    IDLE_US = 3_600_000_000  # the deadline of a node that waits for nothing
    RECLAIM_ENTRIES = 1024   # of a compacted log, freed in one step: a million at once would delay the next event


cdef uint64_t random_below(Core *core, uint64_t bound) noexcept nogil:
    """Return a number from 0 to ``bound`` - 1 from the node's own generator (SplitMix64), so that a seed repeats a run."""
    cdef uint64_t z
    core.random += <uint64_t>0x9E3779B97F4A7C15
    z = core.random
    z = (z ^ (z >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    z = (z ^ (z >> 27)) * <uint64_t>0x94D049BB133111EB
    z ^= z >> 31
    return z % bound if bound else 0


cdef void reset_election_deadline(Core *core) noexcept nogil:
    """Wait for a new random time. Nodes that all waited equally long would split the vote again and again (Raft §5.2)."""
    core.election_deadline_us = core.now_us + core.settings.election_timeout_min_us + random_below(
        core, core.settings.election_timeout_max_us - core.settings.election_timeout_min_us
    )


cdef NativeMessage *send(Core *core, NativeUpdate *update, uint8_t type, uint64_t receiver, bint after) except NULL nogil:
    """Add a message to ``update`` and return it, to be filled in. The pointer is valid until the next call.

    ``after``: the message promises something that this step writes, so it may leave only when the write is durable.
    """
    cdef vector[NativeMessage] *queue = &update.messages
    cdef NativeMessage *message
    # A crash would break a promise that left early: the node would restart without the vote or the entries that it
    # reported.
    if after and not QUORATE_MUTATION(core, ACK_BEFORE_PERSIST):
        queue = &update.messages_after
    queue.resize(queue.size() + 1)
    message = &queue.back()
    message.type = type
    message.group = core.group
    message.sender = core.id
    message.receiver = receiver
    message.term = core.current_term
    message.incarnation = core.incarnation
    if APPEND_ENTRIES <= type <= INSTALL_SNAPSHOT_RESPONSE:
        message.mark = core.history.mark
    return message


cdef Progress *progress_of(Core *core, uint64_t id) noexcept nogil:
    """Return the progress of the peer ``id``, or NULL if it is not a member or this node does not lead."""
    cdef ordered_map[uint64_t, Progress].iterator peer = core.progress.find(id)
    if peer == core.progress.end():
        return NULL
    return &dereference(peer).second


cdef void enter_replicate(Progress *peer) noexcept nogil:
    peer.mode = REPLICATE
    peer.paused = False
    peer.inflights.clear()
    peer.inflight_bytes = 0
    peer.next_index = peer.match_index + 1


cdef void enter_probe(Progress *peer) noexcept nogil:
    peer.mode = PROBE
    peer.paused = False
    peer.inflights.clear()
    peer.inflight_bytes = 0


# Quorums

cdef uint64_t own_value(Core *core, Quantity quantity) noexcept nogil:
    if quantity == MATCH:
        # Dissertation §10.2.1: the leader sends entries while it writes them. So its own log counts like that of a
        # follower, only as far as it is durable. Otherwise, with three nodes, an entry could be committed while it is on a
        # single disk. If the leader then crashed, it and the third node could form a majority without that entry.
        if QUORATE_MUTATION(core, LEADER_COUNTS_UNPERSISTED):
            return core.log.last_index
        return core.persisted_index
    if quantity == ROOM:
        return 0 if core.disk_full else 1
    return core.round if quantity == ROUND else core.now_us


cdef uint64_t majority_of(Core *core, const vector[uint64_t] *voters, Quantity quantity) noexcept nogil:
    """Return the largest value that a majority of ``voters`` has reached.

    In descending order that is the middle one. With match indexes 9 7 7 4 2, three of five voters have entry 7.
    """
    cdef uint64_t values[128]
    cdef size_t i, j, count = 0
    cdef uint64_t value
    cdef Progress *peer
    if voters.empty():
        return <uint64_t>-1
    for i in range(voters.size()):
        if voters[0][i] == core.id:
            value = own_value(core, quantity)
        else:
            peer = progress_of(core, voters[0][i])
            if peer == NULL:
                value = 0
            elif quantity == MATCH:
                value = peer.match_index
            elif quantity == ROUND:
                value = peer.acked_round
            elif quantity == ROOM:
                value = 0 if peer.disk_full else 1
            else:
                value = peer.last_response_us
        j = count  # insert in descending order
        while j > 0 and values[j - 1] < value:
            values[j] = values[j - 1]
            j -= 1
        values[j] = value
        count += 1
    return values[count // 2]


cdef uint64_t majority_value(Core *core, Quantity quantity) noexcept nogil:
    """Return the largest value that a majority of the voters has reached; of a joint configuration, in both halves (§6)."""
    cdef Configuration *configuration = configuration_of(core)
    cdef uint64_t incoming, outgoing
    cdef vector[uint64_t] voters_and_learners
    # Learners do not count. They do not vote, so an entry on the leader and its learners could be missing on the next
    # leader.
    if QUORATE_MUTATION(core, LEARNER_COUNTS_IN_QUORUM) and configuration.learners.size():
        voters_and_learners = configuration.incoming
        voters_and_learners.insert(voters_and_learners.end(), configuration.learners.begin(), configuration.learners.end())
        return majority_of(core, &voters_and_learners, quantity)
    incoming = majority_of(core, &configuration.incoming, quantity)
    # While some nodes know only the old configuration, a majority of the old voters can elect a leader. An entry that only
    # the new voters have would then be lost.
    if configuration.outgoing.empty() or QUORATE_MUTATION(core, JOINT_NEEDS_ONE_MAJORITY):
        return incoming
    outgoing = majority_of(core, &configuration.outgoing, quantity)
    return min(incoming, outgoing)


cdef Tally tally_of(Core *core, const vector[uint64_t] *voters) noexcept nogil:
    cdef size_t i, granted = 0, refused = 0
    if voters.empty():
        return TALLY_WON
    for i in range(core.votes.size()):
        if contains(voters, core.votes[i].first):
            if core.votes[i].second:
                granted += 1
            else:
                refused += 1
    if granted > voters.size() // 2:
        return TALLY_WON
    if refused >= (voters.size() + 1) // 2:
        return TALLY_LOST
    return TALLY_OPEN


cdef Tally tally_votes(Core *core) noexcept nogil:
    """Return the state of this campaign. A joint configuration must be won in both halves (Raft §6)."""
    cdef Configuration *configuration = configuration_of(core)
    cdef Tally incoming = tally_of(core, &configuration.incoming)
    cdef Tally outgoing = tally_of(core, &configuration.outgoing)
    if QUORATE_MUTATION(core, JOINT_NEEDS_ONE_MAJORITY):
        return incoming
    # With one half alone, the old voters could elect one leader and the new voters another in the same term.
    if configuration.incoming.empty() or incoming == TALLY_LOST or outgoing == TALLY_LOST:
        return TALLY_LOST
    if incoming == TALLY_WON and outgoing == TALLY_WON:
        return TALLY_WON
    return TALLY_OPEN


# The log and its configurations

cdef int append_entry(Core *core, EntryRef *ref) except -1 nogil:
    """Append an entry to the log. A configuration takes effect at once, before it is committed (Raft §6)."""
    cdef entry appended = entry_retained(<const entry *>ref)
    cdef Configuration configuration
    log_append(&core.log, &appended)
    history_add(&core.history.own, core.log.last_index, &appended, core.commit_index)
    # A node does not always learn that an entry is committed. If it waited for that, it could lag several changes behind,
    # and use a majority that no longer overlaps that of the others.
    if appended.kind == ENTRY_CONFIGURATION:
        configuration_decode(entry_bytes(&appended), appended.length, &configuration)
        log_append_configuration(&core.log, core.log.last_index, &configuration)
        adopt_configuration(core)
    return 0


cdef int adopt_configuration(Core *core) except -1 nogil:
    """Use the newest configuration in the log. A leader keeps the progress of exactly its other members."""
    cdef Configuration *configuration = configuration_of(core)
    cdef ordered_map[uint64_t, Progress].iterator peer
    cdef ordered_map[uint64_t, uint64_t].iterator dissenter = core.history.dissenters.begin()
    cdef vector[uint64_t] removed
    cdef size_t i
    core.configuration_index = core.log.configurations.back().first
    while dissenter != core.history.dissenters.end():
        if is_member(configuration, dereference(dissenter).first):
            postincrement(dissenter)
        else:
            core.history.dissenters.erase(postincrement(dissenter))
    if core.role != LEADER:
        return 0
    peer = core.progress.begin()
    while peer != core.progress.end():
        if not is_member(configuration, dereference(peer).first):
            removed.push_back(dereference(peer).first)
        postincrement(peer)
    for i in range(removed.size()):
        core.progress.erase(removed[i])
    for i in range(configuration.incoming.size()):
        track_peer(core, configuration.incoming[i], False)
    for i in range(configuration.outgoing.size()):
        track_peer(core, configuration.outgoing[i], False)
    for i in range(configuration.learners.size()):
        track_peer(core, configuration.learners[i], True)
    if core.transfer_target and not is_voter(configuration, core.transfer_target):
        core.transfer_target = 0
    return 0


cdef int track_peer(Core *core, uint64_t id, bint learner) except -1 nogil:
    """Begin to replicate to ``id`` unless the leader does so already."""
    cdef Progress *peer
    if id == core.id:
        return 0
    peer = progress_of(core, id)
    if peer == NULL:
        peer = &core.progress[id]
        peer.mode = PROBE
        peer.next_index = core.log.last_index + 1
        peer.last_response_us = core.now_us  # count it as active until it had the time to answer
    peer.learner = learner
    return 0


cdef int truncate_conflict(Core *core, uint64_t index) except -1 nogil:
    """Remove the entries from ``index`` on, which conflict with the leader's (Raft §5.3).

    Their configurations are undone (§6), and an entry with the same index must be written again.
    """
    cdef deque[pair[uint64_t, Configuration]] configurations
    # A node that kept a truncated configuration would count majorities among members that the cluster never agreed on.
    if QUORATE_MUTATION(core, CONFIG_NOT_UNDONE):
        configurations = core.log.configurations
        log_truncate(&core.log, index)
        core.log.configurations.swap(configurations)
    else:
        log_truncate(&core.log, index)
    if not QUORATE_MUTATION(core, HISTORY_NOT_TRUNCATED):
        history_cut(&core.history.own, core.log.last_index)
    # The disk has the old entries at these indexes. The new ones must not count as written before they are.
    core.persisted_index = min(core.persisted_index, core.log.last_index)
    core.submitted_index = min(core.submitted_index, core.log.last_index)
    return adopt_configuration(core)


# Small questions

cdef bint disk_is_slow(Core *core) noexcept nogil:
    """Whether the caller reported a stall, or the oldest unfinished write takes longer than ``disk_stall``."""
    if core.disk_stalled:
        return True
    return (not core.pending_writes.empty()
            and core.now_us - core.pending_writes.front().since_us > core.settings.disk_stall_us)


cdef bint sending_paused(Core *core) noexcept nogil:
    """Whether the leader is silent because of a transfer. With leases it must be, so that the voters' promises to it expire."""
    return core.settings.lease_reads and core.transfer_sent and core.transfer_target != 0


cdef bint vote_promised(Core *core) noexcept nogil:
    """Whether this node still owes its leader not to vote. Leases are built on that promise (dissertation §6.4.1)."""
    return core.settings.lease_reads and (
        core.now_us < core.last_leader_contact_us + core.settings.election_timeout_min_us
    )


cdef int answer_proposal(
    Core *core, NativeUpdate *update, uint64_t id, uint8_t status, uint64_t index
) except -1 nogil:
    """Report the outcome of the proposal ``id``; ``index`` is 0 if nothing was appended."""
    cdef ProposalResult *result
    update.proposals.resize(update.proposals.size() + 1)
    result = &update.proposals.back()
    result.id = id
    result.status = status
    result.index = index
    result.term = core.current_term if index else 0
    result.leader = core.leader
    return 0


cdef bint is_electable(Core *core) noexcept nogil:
    """Whether this node is a voter, or may still be one because its removal is not known to be committed.

    A node that was removed may hold the only log with that change, and then no other node can win. So it campaigns and leads,
    without counting itself, until the change is committed (dissertation §4.2.2, Figure 4.6).
    """
    cdef size_t i = core.log.configurations.size()
    while i > 0:
        i -= 1
        if is_voter(&core.log.configurations[i].second, core.id):
            return True
        if core.log.configurations[i].first <= core.commit_index:
            return False
    return False


cdef uint64_t next_deadline(Core *core) noexcept nogil:
    """Return the time at which the next Tick is due."""
    cdef uint64_t due = core.now_us + IDLE_US
    if core.role == LEADER:
        due = min(due, core.heartbeat_deadline_us)
        if core.transfer_target:
            due = min(due, core.transfer_deadline_us)
    elif is_electable(core):
        due = min(due, core.election_deadline_us)
    if not core.forwarded_reads.empty():
        due = min(due, core.forwarded_reads.front().expires_at_us)
    return due


# The end of a step

cdef int finish_update(Core *core, NativeUpdate *update) except -1 nogil:
    """Add to ``update`` the writes, the entries to apply, the reads that became safe, and the next deadline."""
    cdef uint64_t index, size
    cdef HardState hard_state
    cdef bint vote_or_term_changed, hold
    cdef size_t i
    cdef PendingWrite write

    hard_state.term = core.current_term
    hard_state.vote = core.voted_for
    hard_state.commit = core.commit_index
    if QUORATE_MUTATION(core, VOTE_NOT_PERSISTED):
        hard_state.vote = 0
    if QUORATE_MUTATION(core, TERM_NOT_PERSISTED):
        hard_state.term = 0
    vote_or_term_changed = (hard_state.term != core.submitted_hard_state.term
                            or hard_state.vote != core.submitted_hard_state.vote)
    if core.submitted_index < core.log.last_index:
        update.first_index = core.submitted_index + 1
        update.entries.reserve(core.log.last_index - core.submitted_index)
        for index in range(core.submitted_index + 1, core.log.last_index + 1):
            update.entries.push_back(EntryRef(log_at(&core.log, index)[0]))
        core.submitted_index = core.log.last_index
    if vote_or_term_changed or hard_state.commit != core.submitted_hard_state.commit:
        update.has_hard_state = True
        update.hard_state = hard_state
        core.submitted_hard_state = hard_state
    # Figure 2 does not list commitIndex as persistent state: after a restart the leader sends it again. So a commit index
    # alone is written without waiting for the disk.
    update.sync = vote_or_term_changed or not update.entries.empty() or update.has_chunk
    if update.sync or update.has_hard_state:
        write.ticket = core.next_ticket
        core.next_ticket += 1
        update.ticket = write.ticket
        write.since_us = core.now_us
        write.last_index = core.log.last_index if not update.entries.empty() else 0
        write.last_term = core.log.last_term if not update.entries.empty() else 0
        if update.sync:
            core.pending_writes.push_back(write)
        if vote_or_term_changed:
            core.hard_state_ticket = write.ticket

    # Figure 2: term and vote are updated on stable storage before responding to RPCs. A node that forgot its vote in a
    # crash could vote twice. One that forgot its term could accept entries from a leader that it has helped to depose. So
    # no message leaves before both are durable.
    hold = core.hard_state_ticket > core.durable_ticket and not QUORATE_MUTATION(core, ACK_BEFORE_PERSIST)
    if hold and not update.messages.empty():
        if not update.messages_after.empty():
            update.messages.reserve(update.messages.size() + update.messages_after.size())
            for i in range(update.messages_after.size()):
                update.messages.push_back(move(update.messages_after[i]))
            update.messages_after.clear()
        update.messages_after.swap(update.messages)

    # While a received snapshot is being loaded, the state machine gets no entries: the snapshot would overwrite their effect.
    if core.applying == core.last_applied and core.applying < core.commit_index and not core.incoming_snapshot.done:
        update.apply_index = core.applying + 1
        size = 0
        index = core.applying + 1
        while index <= core.commit_index:
            size += log_at(&core.log, index).length
            if size > core.settings.max_apply_bytes and index > update.apply_index:
                break
            update.apply.push_back(EntryRef(log_at(&core.log, index)[0]))
            core.applying = index
            index += 1

    while not core.ready_reads.empty() and core.ready_reads.front().index <= core.last_applied:
        update.reads.push_back(core.ready_reads.front())
        core.ready_reads.pop_front()

    if core.settings.evicts:
        evict_entries(core, EVICTIONS_PER_STEP + 2 * update.apply.size())
    if not core.log.reclaimable.empty():
        log_reclaim(&core.log, RECLAIM_ENTRIES)
    update.role = core.role
    update.term = core.current_term
    update.leader = core.leader
    update.commit = core.commit_index
    update.deadline_us = next_deadline(core)
    return 0
