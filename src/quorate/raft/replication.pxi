"""Log replication (Raft §5.3, §5.4.2): AppendEntries and heartbeats on both sides, and the commit index.

The leader keeps a :class:`Progress` of every peer, whose modes are drawn in ``structs.hpp``. Nothing here decides who leads.
"""

cdef enum:
    ROUNDS_KEPT = 1024


# The leader sends

cdef bint has_inflight_room(Core *core, const Progress *peer) noexcept nogil:
    """Whether one more message may be sent ahead. A message that exceeds the limit of bytes goes alone."""
    return (peer.inflights.size() < core.settings.max_inflight_messages
            and (peer.inflight_bytes < core.settings.max_inflight_bytes or peer.inflights.empty()))


cdef int send_append(
    Core *core, NativeUpdate *update, uint64_t id, Progress *peer, bint even_empty, const NativeEvent *fetched=NULL
) except -1 nogil:
    """Send one AppendEntries if the mode of ``peer`` allows it. Return 1 if it was sent.

    ``even_empty``: also without entries, to tell the commit index or to find out where the peer is. ``fetched``: an event with
    entries that are no longer in memory.
    """
    cdef uint64_t prev = peer.next_index - 1
    cdef uint64_t prev_term = 0, last, size = 0, needed
    cdef bint has_checksum = peer.mode == PROBE and core.history.is_compared and prev > core.log.snapshot_index
    cdef const entry *next
    cdef NativeMessage *request
    cdef Inflight inflight
    if peer.mode == SNAPSHOT or (peer.mode == PROBE and peer.paused):
        return 0
    last = prev
    if peer.mode == PROBE or has_inflight_room(core, peer):
        if prev < core.log.snapshot_index:
            start_snapshot(core, update, id, peer)
            return 0
        needed = prev if has_checksum else prev + 1
        if needed <= core.log.evicted_index and available_entry(core, fetched, needed) == NULL:
            request_fetch(core, update, id, peer, needed)
            if peer.mode == PROBE:
                return 0
        while last < core.log.last_index and last - prev < MESSAGE_ENTRIES_MAX:
            next = available_entry(core, fetched, last + 1)
            if next == NULL or (size + next.length > core.settings.max_message_bytes and last > prev):
                break
            size += next.length
            last += 1
    if last == prev and not even_empty:
        return 0
    if not log_term(&core.log, prev, &prev_term):
        start_snapshot(core, update, id, peer)
        return 0
    request = send(core, update, APPEND_ENTRIES, id, False)
    request.index = prev
    request.log_term = prev_term
    request.commit = core.commit_index
    request.round = core.round
    peer.sent_commit = core.commit_index
    request.entries.reserve(last - prev)
    while prev < last:
        prev += 1
        request.entries.push_back(EntryRef(available_entry(core, fetched, prev)[0]))
    if peer.mode == PROBE:
        peer.paused = True
        if has_checksum and not QUORATE_MUTATION(core, PROBE_WITHOUT_CHECKSUM):
            request.prev_checksum = entry_checksum(available_entry(core, fetched, request.index))
    elif not request.entries.empty():
        peer.next_index = last + 1
        inflight.last_index = last
        inflight.bytes = size
        peer.inflights.push_back(inflight)
        peer.inflight_bytes += size
    return 1


cdef int replicate_to(
    Core *core, NativeUpdate *update, uint64_t id, Progress *peer, const NativeEvent *fetched=NULL
) except -1 nogil:
    """Send ``peer`` the entries that it lacks, within its limits; without any, a commit index that it does not know."""
    cdef bint commit_is_new
    if sending_paused(core) and not (core.transfer_target == id and peer.match_index < core.log.last_index):
        return 0
    commit_is_new = peer.sent_commit < core.commit_index
    while send_append(core, update, id, peer, commit_is_new or (fetched != NULL and peer.mode == PROBE), fetched):
        commit_is_new = False
        if peer.mode != REPLICATE:
            break
        # A commit index needs no answer. A quarter of the messages of a single write would be such answers.
        update.messages.back().quiet = update.messages.back().entries.empty()
    return 0


cdef int send_appends(Core *core, NativeUpdate *update) except -1 nogil:
    """Replicate to every peer."""
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    while member != core.progress.end():
        replicate_to(core, update, dereference(member).first, &dereference(member).second)
        postincrement(member)
    return 0


cdef int broadcast_heartbeat(Core *core, NativeUpdate *update) except -1 nogil:
    """Send a heartbeat to every peer, which begins a new round.

    A peer that answers this round still followed this leader after it began. Reads and leases are built on that
    (dissertation §6.4).
    """
    cdef ordered_map[uint64_t, Progress].iterator member
    cdef Round round
    core.needs_round = False
    core.heartbeat_deadline_us = core.now_us + core.settings.heartbeat_us
    if sending_paused(core):
        return 0
    core.round += 1
    round.number = core.round
    round.sent_at_us = core.now_us
    core.rounds.push_back(round)
    if core.rounds.size() > ROUNDS_KEPT:
        core.rounds.pop_front()  # an old round could only renew a lease that has expired
    pass_turn(core)
    member = core.progress.begin()
    while member != core.progress.end():
        send_heartbeat(core, update, dereference(member).first, &dereference(member).second, core.round == 1)
        postincrement(member)
    return advance_confirmed_round(core, update)  # a single voter is a majority by itself


# Commit

cdef int advance_commit_index(Core *core, NativeUpdate *update) except -1 nogil:
    """Commit the entries that a majority has on disk, if the last of them is of this term. Return 1 if there are any."""
    cdef uint64_t before = core.commit_index
    cdef uint64_t index, committed, term = 0, length
    index = majority_value(core, MATCH)
    if index <= before or index > core.log.last_index:
        return 0
    log_term(&core.log, index, &term)
    if term != core.current_term and not QUORATE_MUTATION(core, COMMIT_OLDER_TERM):
        # Raft §5.4.2 and Figure 8: an entry of an earlier term can be on a majority and still be replaced, by a leader whose last
        # entry has a term between that one and this. An entry of this term on a majority prevents such a leader from being
        # elected, so it commits itself and everything before it.
        return 0
    core.commit_index = index
    if core.uncommitted_bytes:
        for committed in range(before + 1, index + 1):
            length = log_at(&core.log, committed).length
            core.uncommitted_bytes -= min(length, core.uncommitted_bytes)
    if before < core.term_start_index <= index:
        assign_read_indexes(core, update)
    advance_configuration(core, update)
    if core.role == LEADER:
        send_appends(core, update)
    return 1


cdef int append_configuration(Core *core, Configuration *next) except -1 nogil:
    cdef EntryRef ref
    configuration_encode(next, &ref)
    ref.term = core.current_term
    ref.kind = ENTRY_CONFIGURATION
    return append_entry(core, &ref)


cdef int step_down_removed(Core *core, NativeUpdate *update) except -1 nogil:
    """The configuration without this node is committed, so it steps down (Raft §6).

    It first tells the others the new commit index. Then it lets the voter with the longest log campaign at once, which saves
    the cluster an election timeout.
    """
    cdef ordered_map[uint64_t, Progress].iterator member
    cdef Configuration *configuration = configuration_of(core)
    cdef uint64_t best = 0, best_match = 0
    send_appends(core, update)
    member = core.progress.begin()
    while member != core.progress.end():
        if is_voter(configuration, dereference(member).first) and dereference(member).second.match_index > best_match:
            best = dereference(member).first
            best_match = dereference(member).second.match_index
        postincrement(member)
    if best and best_match >= core.commit_index and not core.settings.lease_reads:
        send(core, update, TIMEOUT_NOW, best, False)
    return become_follower(core, update, core.current_term, 0)


cdef int advance_configuration(Core *core, NativeUpdate *update) except -1 nogil:
    """Take the step that follows a committed configuration, if this node leads and has committed an entry of its term.

    The leader ends a joint configuration (dissertation §4.3), steps down if it was removed (§4.2.2), or adds incarnations and
    endpoints that the configuration lacks.
    """
    cdef Configuration *configuration = configuration_of(core)
    cdef Configuration next
    cdef vector[Change] no_changes
    cdef ordered_map[uint64_t, uint64_t].iterator observed
    cdef ordered_map[uint64_t, string].iterator known
    cdef uint64_t id
    cdef bint changed = False
    # The rules of on_propose_change() hold for the leader's own changes too. If it left a joint configuration before that
    # is committed, the old voters alone and the new voters alone could each elect a leader.
    if core.role != LEADER or core.configuration_index > core.commit_index:
        return 0
    if core.commit_index < core.term_start_index:
        return 0
    if not configuration.outgoing.empty():
        if not configuration.auto_leave:
            return 0
        configuration_change(configuration, &no_changes, JOINT_LEAVE, &next)
        append_configuration(core, &next)
        return send_appends(core, update)
    # A removed leader that stayed would keep the voters from electing one of themselves, until an operator shuts it down.
    # It steps down only now, because it may have been the only node with the entry that removes it.
    if not is_voter(configuration, core.id):
        if QUORATE_MUTATION(core, REMOVED_LEADER_STAYS):
            return 0
        return step_down_removed(core, update)
    if core.incarnation == 0:
        return 0  # this cluster does not use incarnations
    next = configuration[0]
    if incarnation_of(configuration, core.id) == 0:
        bind_incarnation(&next, core.id, core.incarnation)
        changed = True
    observed = core.observed_incarnations.begin()
    while observed != core.observed_incarnations.end():
        id = dereference(observed).first
        if is_member(configuration, id) and incarnation_of(configuration, id) == 0:
            bind_incarnation(&next, id, dereference(observed).second)
            changed = True
        postincrement(observed)
    core.observed_incarnations.clear()
    known = core.known_endpoints.begin()
    while known != core.known_endpoints.end():
        # The log of an early version, or of a restored cluster, has no endpoints. Add those that were given at the start.
        id = dereference(known).first
        if is_member(configuration, id) and endpoint_of(configuration, id) == NULL:
            set_endpoint(&next, id, dereference(known).second)
            changed = True
        postincrement(known)
    if changed or core.configuration_index == 0:
        append_configuration(core, &next)
        return send_appends(core, update)
    return 0


# The follower receives

cdef int accept_append(
    Core *core, NativeUpdate *update, const NativeMessage *message, uint64_t match_index
) except -1 nogil:
    """Acknowledge that the log agrees with the leader's up to ``match_index``, when the entries are durable."""
    cdef NativeMessage *response
    if message.quiet:
        return 0
    # The leader may commit on this answer. If it left before the write, a crash could take the entry from that majority.
    response = send(core, update, APPEND_ENTRIES_RESPONSE, message.sender, True)
    response.success = True
    response.index = match_index
    response.round = message.round
    return 0


cdef int reject_append(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Refuse an append whose previous entry is missing here or has another term (Figure 2, AppendEntries rule 2).

    The hint is the last entry that could agree. With it the leader skips a whole term of conflicts at once (§5.3).
    """
    cdef uint64_t hint_term = 0
    cdef NativeMessage *response = send(core, update, APPEND_ENTRIES_RESPONSE, message.sender, True)
    response.success = False
    response.reject_index = message.index
    response.hint_index = log_conflict_by_term(&core.log, min(message.index, core.log.last_index), message.log_term)
    log_term(&core.log, response.hint_index, &hint_term)
    response.hint_term = hint_term
    response.index = core.log.last_index
    response.round = message.round
    return 0


cdef int on_append_entries(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Add the leader's entries to the log. The rules are those of Figure 2, AppendEntries, receiver implementation.

    Rule 1, a lower term, was checked in ``on_receive``.
    """
    cdef uint64_t prev = message.index
    cdef uint64_t count = message.entries.size()
    cdef uint64_t last = prev + count
    cdef uint64_t skip = 0, index, term = 0
    cdef size_t i
    cdef bint agrees
    cdef EntryRef *ref

    on_leader_contact(core, update, message.sender)
    if last <= core.commit_index:
        if log_term(&core.log, last, &term) and term != (message.entries.back().term if count else message.log_term):
            # Figure 3, Leader Completeness: every leader has all committed entries. This sender cannot be one.
            core.rejected[REJECT_TERM] += 1
            return 0
        return accept_append(core, update, message, core.commit_index)  # a late or repeated message
    if prev < core.commit_index:
        # Committed entries are never replaced, so compare only the last of them and begin after it.
        skip = core.commit_index - prev
        log_term(&core.log, core.commit_index, &term)
        if message.entries[skip - 1].term != term:
            core.rejected[REJECT_TERM] += 1  # Leader Completeness, as above
            return 0
        prev = core.commit_index
        agrees = True
    else:
        # Rule 2, Log Matching (§5.3): if the previous entry has the leader's term, all earlier entries agree too. Without
        # this check, new entries could follow entries of a deposed leader, and committing them would commit those too.
        agrees = log_matches(&core.log, prev, message.log_term)
        if QUORATE_MUTATION(core, APPEND_WITHOUT_PREV_CHECK) and prev <= core.log.last_index:
            agrees = True
    if not agrees:
        return reject_append(core, update, message)

    if QUORATE_MUTATION(core, TRUNCATE_ON_DUPLICATE) and core.log.last_index > prev:
        truncate_conflict(core, prev + 1)
    index = prev
    for i in range(skip, count):
        ref = <EntryRef *>&message.entries[i]
        index += 1
        if index <= core.log.last_index:
            if log_matches(&core.log, index, ref.term):
                continue
            # Rule 3: remove entries only if they conflict. A late message may be shorter than the log, and the entries
            # after it may already be acknowledged. The leader counts them toward a majority, so dropping them could lose a
            # committed entry.
            truncate_conflict(core, index)
        append_entry(core, ref)  # rule 4
    if message.commit > core.commit_index:
        # Rule 5: commit at most up to the last entry of this message. Later ones were not compared with the leader's log.
        # They may come from a deposed leader, and this node would apply other commands than the rest of the cluster.
        if QUORATE_MUTATION(core, COMMIT_BEYOND_MATCH):
            last = core.log.last_index
        core.commit_index = max(core.commit_index, min(message.commit, last))
    # Acknowledge the end of the message, not of the log. The leader would count later entries as copies of its own.
    return accept_append(core, update, message, message.index + count)


cdef int on_heartbeat(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Follow the leader for another election timeout, and tell it whether this disk has space."""
    cdef NativeMessage *response
    on_leader_contact(core, update, message.sender)
    response = send(core, update, HEARTBEAT_RESPONSE, message.sender, False)
    response.round = message.round
    response.status = NO_ROOM if core.disk_full else ACCEPTED
    response.turn = core.wants_turn
    core.turn = message.turn
    if core.history.mark:
        adopt_dissenter(core, message.dissenter)
        if not check_acknowledged(core, message, response):
            return 0  # a restored log may have a deposed leader's entries in their place, which must not be committed
    # The leader names only entries that this node has acknowledged. The check keeps a faulty message from moving the commit
    # index beyond the log.
    if message.commit > core.commit_index and message.commit <= core.log.last_index:
        core.commit_index = message.commit
    return 0


# The leader receives answers

cdef int record_response(Core *core, NativeUpdate *update, Progress *peer, uint64_t round) except -1 nogil:
    """Note that the peer is active, and that it followed this leader when it received a message of ``round``."""
    peer.last_response_us = core.now_us
    # An answer to a round that was not sent yet would confirm future reads without asking the peer.
    if round > peer.acked_round and round <= core.round:
        peer.acked_round = round
        advance_confirmed_round(core, update)
    return 0


cdef int on_append_rejected(Core *core, NativeUpdate *update, const NativeMessage *message, Progress *peer) except -1 nogil:
    """Move ``next_index`` back to where the logs may agree, and probe there (Raft §5.3).

    The paper goes back by one entry, or by one term of the follower. Here both logs skip what cannot agree. An example, with the
    term of each entry:

        index       1 2 3 4 5 6 7
        leader      1 1 1 4 4 4        rejected: the append after entry 6
        follower    1 1 1 2 2 2 2      hint: entry 6 has term 2

    The leader has no term 2, so no entry after its term 1 can agree. It continues after entry 3.
    """
    cdef uint64_t hint = message.hint_index
    cdef bint stale = True
    if peer.mode == REPLICATE:
        # At or below match_index the answer is late: those entries were acknowledged. From next_index on nothing was sent.
        # A peer that has really lost them says so in its answers to heartbeats (rollbacks.pxi).
        stale = message.reject_index <= peer.match_index or message.reject_index >= peer.next_index
    elif peer.mode == PROBE:
        stale = message.reject_index != peer.next_index - 1
    # Acting on a late rejection would send entries again that the peer has, and stall the pipeline.
    if stale:
        core.rejected[REJECT_STALE] += 1
        return 0
    if message.hint_term:
        # The follower's entry at the hint may still conflict. The leader skips its own entries of higher terms as well.
        hint = log_conflict_by_term(&core.log, min(hint, core.log.last_index), message.hint_term)
    enter_probe(peer)
    peer.next_index = max(peer.match_index + 1, min(message.reject_index, hint + 1))
    return replicate_to(core, update, message.sender, peer)


cdef int on_append_entries_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Advance the progress of a peer, and with it perhaps the commit index (Figure 2, Rules for Servers: Leaders)."""
    cdef uint64_t id = message.sender
    cdef Progress *peer = progress_of(core, id)
    if core.role != LEADER or peer == NULL:
        core.rejected[REJECT_SENDER] += 1
        return 0
    # No correct peer acknowledges an entry that this leader lacks. Such a match index would count toward future entries.
    if message.success and message.index > core.log.last_index:
        core.rejected[REJECT_INDEX] += 1
        return 0
    record_response(core, update, peer, message.round)
    if not message.success:
        return on_append_rejected(core, update, message, peer)

    peer.paused = False
    while not peer.inflights.empty() and peer.inflights.front().last_index <= message.index:
        peer.inflight_bytes -= peer.inflights.front().bytes
        peer.inflights.pop_front()
    # Answers may arrive out of order, so the match index never moves back.
    if message.index > peer.match_index:
        peer.match_index = message.index
        peer.next_index = max(peer.next_index, message.index + 1)
        if peer.mode == SNAPSHOT and peer.match_index >= min(peer.snapshot_index, core.log.snapshot_index):
            # It installed the snapshot, or caught up without it. If the log was compacted further meanwhile, send_append()
            # starts the next snapshot.
            enter_replicate(peer)
        elif peer.mode == PROBE:
            enter_replicate(peer)
        advance_commit_index(core, update)
    elif peer.mode == PROBE:
        enter_replicate(peer)
    if core.role != LEADER:
        return 0  # the commit removed this node from the configuration
    peer = progress_of(core, id)
    if peer == NULL:
        return 0  # or the peer
    replicate_to(core, update, id, peer)
    return maybe_send_timeout_now(core, update)


cdef int on_heartbeat_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Send again what may have been lost: an answer to a heartbeat shows that the peer can be reached."""
    cdef Progress *peer = progress_of(core, message.sender)
    if core.role != LEADER or peer == NULL:
        core.rejected[REJECT_SENDER] += 1
        return 0
    record_response(core, update, peer, message.round)
    if core.history.is_compared:
        check_rollback(core, update, message, peer)
    peer.disk_full = message.status == NO_ROOM
    peer.wants_turn = message.turn != 0
    peer.paused = False
    if peer.mode == SNAPSHOT:
        # A chunk or its answer was lost, or the peer was away.
        if not peer.snapshot_waiting or core.now_us - peer.snapshot_sent_at_us > core.settings.election_timeout_max_us:
            send_chunk(core, update, message.sender, peer)
        return 0
    if peer.mode == REPLICATE and peer.match_index + 1 < peer.next_index:
        # Entries are not acknowledged yet. If they were lost, the peer rejects this message, which may be empty.
        send_append(core, update, message.sender, peer, True)
    elif peer.match_index < core.log.last_index or peer.mode == PROBE:
        send_append(core, update, message.sender, peer, True)
    return 0


# Reports of the caller

cdef int on_persisted(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """All writes up to ``event.ticket`` are durable.

    Compare the last entry by index *and* term. While entry 7 of term 2 was being written, a new leader may have replaced it by
    entry 7 of term 3, which is not durable yet. The index alone would confirm an entry that a crash can still take away.
    """
    if event.ticket >= core.next_ticket or event.ticket <= core.durable_ticket:
        core.rejected[REJECT_EVENT] += 1
        return 0
    core.durable_ticket = event.ticket
    while not core.pending_writes.empty() and core.pending_writes.front().ticket <= event.ticket:
        core.pending_writes.pop_front()
    if event.index > core.persisted_index and event.index <= core.submitted_index and (
        log_matches(&core.log, event.index, event.term) or QUORATE_MUTATION(core, PERSISTED_BY_INDEX_ALONE)
    ):
        core.persisted_index = event.index
        if core.role == LEADER:
            advance_commit_index(core, update)
    return 0


cdef int on_applied(Core *core, const NativeEvent *event) except -1 nogil:
    """The state machine has applied the entries up to ``event.index``."""
    if event.index <= core.last_applied or event.index > core.applying:
        core.rejected[REJECT_EVENT] += 1
        return 0
    core.last_applied = event.index
    return 0


cdef int on_fetched(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """The caller has read evicted entries for a peer, or has failed to."""
    cdef Progress *peer = progress_of(core, event.id)
    if peer == NULL or peer.fetch_id == 0 or peer.fetch_id != event.ticket:
        core.rejected[REJECT_STALE] += 1  # of an earlier leadership
        return 0
    peer.fetch_id = 0
    if peer.mode == SNAPSHOT:
        return 0
    if fetched_entries_match(core, event):
        return replicate_to(core, update, event.id, peer, event)
    if core.own_snapshot_index >= peer.next_index:
        start_snapshot(core, update, event.id, peer)
    if peer.mode != SNAPSHOT:
        # Try again after its next answer to a heartbeat. By then there may be a newer snapshot.
        enter_probe(peer)
        peer.paused = True
    return 0


cdef int on_unreachable(Core *core, const NativeEvent *event) except -1 nogil:
    """Messages to a peer were probably lost: find out where its log ends before more are sent ahead."""
    cdef Progress *peer = progress_of(core, event.id)
    if core.role != LEADER or peer == NULL:
        core.rejected[REJECT_EVENT] += 1
        return 0
    if peer.mode == REPLICATE:
        enter_probe(peer)
        peer.next_index = peer.match_index + 1
    elif peer.mode == SNAPSHOT:
        peer.snapshot_waiting = False
    return 0
