"""One step of the protocol: check the event, apply the rule that it belongs to, and collect what follows from it.

Messages are checked and terms are compared here (Raft, Figure 2, Rules for Servers). A message that no correct node would
send, or that is meant for another node, only increases a counter.
"""

cdef extern from *:
    """
    #ifdef QUORATE_DEBUG
    #define QUORATE_DEEP_CHECKS 1
    #else
    #define QUORATE_DEEP_CHECKS 0
    #endif
    """
    const bint QUORATE_DEEP_CHECKS

cdef enum:
    ROUNDS_AHEAD = 4  # heartbeat rounds without a majority's answer; reads that come meanwhile share the next one

cdef uint64_t UNREACHABLE_INDEX = <uint64_t>1 << 62  # no correct node reaches this index or term


# Checks of messages

cdef int validate_entries(const NativeMessage *message) except -1 nogil:
    """Return 0 if the entries can follow (index, log_term) in the log of a leader of this term; else the reason."""
    cdef uint64_t term = message.log_term
    cdef size_t i
    cdef const EntryRef *ref
    cdef Configuration configuration
    if message.entries.size() > MESSAGE_ENTRIES_MAX:
        return REJECT_LIMIT
    for i in range(message.entries.size()):
        ref = &message.entries[i]
        if ref.kind >= ENTRY_KINDS or ref.length > ENTRY_BYTES_MAX:
            return REJECT_LIMIT
        if ref.term < term or ref.term == 0 or ref.term > message.term:
            return REJECT_TERM
        term = ref.term
        if ref.kind == ENTRY_CONFIGURATION:
            if configuration_decode(entry_bytes(<const entry *>ref), ref.length, &configuration) != <Py_ssize_t>ref.length:
                return REJECT_TYPE
    return 0


cdef int validate_message(Core *core, const NativeMessage *message) except -2 nogil:
    """Return -1 if a correct node could have sent the message to this one; else the reason for rejecting it."""
    cdef uint8_t type = message.type
    cdef int reason
    if message.group != core.group:
        return REJECT_GROUP
    if message.receiver != core.id:
        return REJECT_RECEIVER
    if message.sender == 0 or message.sender == core.id:
        return REJECT_SENDER
    if type == 0 or type >= MESSAGE_TYPES:
        return REJECT_TYPE
    if message.term == 0 or message.term >= UNREACHABLE_INDEX or message.log_term > message.term:
        return REJECT_TERM
    if message.index >= UNREACHABLE_INDEX or message.commit >= UNREACHABLE_INDEX or message.status >= STATUSES:
        return REJECT_INDEX
    if type == REQUEST_VOTE:
        if message.log_term >= message.term:
            return REJECT_TERM  # a candidate raises its term above all terms in its log
        if (message.index == 0) != (message.log_term == 0):
            return REJECT_INDEX
    elif type == APPEND_ENTRIES:
        if (message.index == 0) != (message.log_term == 0):
            return REJECT_INDEX
        reason = validate_entries(message)
        if reason:
            return reason
    elif type == INSTALL_SNAPSHOT:
        if (
            message.index == 0 or message.log_term == 0 or message.offset > message.size
            or message.length > message.size - message.offset or message.configuration_index > message.index
            or message.configuration.incoming.empty() or not configuration_valid(&message.configuration)
        ):
            return REJECT_SNAPSHOT
    elif type == FORWARD_PROPOSAL:
        if message.entries.empty() or message.entries.size() > MESSAGE_ENTRIES_MAX:
            return REJECT_LIMIT
        for i in range(message.entries.size()):
            if message.entries[i].kind != ENTRY_COMMAND or message.entries[i].length > ENTRY_BYTES_MAX:
                return REJECT_LIMIT
    return -1


cdef int learn_incarnation(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Remember the incarnation of a member that is not bound to one. The leader's next configuration binds it."""
    cdef Configuration *configuration = configuration_of(core)
    if core.role != LEADER or core.incarnation == 0 or message.incarnation == 0:
        return 0
    if not is_member(configuration, message.sender) or incarnation_of(configuration, message.sender):
        return 0
    core.observed_incarnations[message.sender] = message.incarnation
    return advance_configuration(core, update)


cdef bint wrong_incarnation(Core *core, const NativeMessage *message) noexcept nogil:
    """Whether the sender lost its data directory, and its message could contradict what it promised before.

    That is so for votes and acknowledgements (Raft §5.2 and §5.3 need them to survive a crash). Messages of a leader are
    accepted from any incarnation, because a majority elected it. A candidate whose configuration is newer than the own one is
    accepted too, because that configuration may bind its new incarnation.
    """
    cdef uint64_t bound = incarnation_of(configuration_of(core), message.sender)
    if bound == 0 or bound == message.incarnation:
        return False
    if message.type == REQUEST_VOTE:
        return message.configuration_index <= core.configuration_index
    return message.type in (
        REQUEST_VOTE_RESPONSE, APPEND_ENTRIES_RESPONSE, HEARTBEAT_RESPONSE, INSTALL_SNAPSHOT_RESPONSE,
    )


cdef bint may_be_unknown_peer(uint8_t type) noexcept nogil:
    """Whether a node that is not in the own configuration may send this type.

    A leader or candidate may have been added by a configuration that this node did not receive yet (dissertation §4.1).
    """
    return type in (APPEND_ENTRIES, HEARTBEAT, INSTALL_SNAPSHOT, REQUEST_VOTE)


cdef int answer_older_term(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Tell a leader or candidate of a lower term the current one, so that it steps down (Raft §5.1)."""
    cdef NativeMessage *response
    if message.type in (APPEND_ENTRIES, HEARTBEAT, INSTALL_SNAPSHOT):
        response = send(core, update, APPEND_ENTRIES_RESPONSE, message.sender, False)
        response.reject_index = message.index
    elif message.type == REQUEST_VOTE:
        response = send(core, update, REQUEST_VOTE_RESPONSE, message.sender, False)
        response.pre_vote = message.pre_vote
    else:
        core.rejected[REJECT_STALE] += 1
    return 0


cdef int on_receive(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Check a message, compare its term with the own one (Raft §5.1), and apply the rule for its type."""
    cdef uint8_t type = message.type
    cdef int reason = validate_message(core, message)
    cdef bint from_leader
    # A member with an empty disk may vote twice in a term, or elect a leader that lacks entries which it had acknowledged.
    if reason < 0 and wrong_incarnation(core, message):
        reason = REJECT_INCARNATION
    elif reason < 0 and not may_be_unknown_peer(type) and message.sender != core.leader and not is_member(
        configuration_of(core), message.sender
    ):
        reason = REJECT_SENDER
    if reason >= 0:
        core.rejected[reason] += 1
        return 0
    # Forwarded requests are not part of the protocol: their terms are not compared.
    if type == FORWARD_PROPOSAL:
        return on_forward_proposal(core, update, message)
    if type == FORWARD_PROPOSAL_RESPONSE:
        answer_proposal(core, update, message.id, message.status, message.index)
        update.proposals.back().term = message.term if message.status == ACCEPTED else 0
        update.proposals.back().leader = message.leader
        return 0
    if type == FORWARD_READ:
        return on_forward_read(core, update, message)
    if type == FORWARD_READ_RESPONSE:
        return on_forward_read_response(core, update, message)

    from_leader = type in (APPEND_ENTRIES, HEARTBEAT, INSTALL_SNAPSHOT)
    if message.term < core.current_term:
        # Raft §5.1: the sender has missed an election. A deposed leader could otherwise overwrite its successor's entries,
        # and an old vote or acknowledgement could count in this term.
        return answer_older_term(core, update, message)
    if message.term > core.current_term:
        if type == REQUEST_VOTE:
            # Dissertation §4.2.3: ignore a candidate while the leader is alive, so that it does not raise the term for
            # nothing. A transfer is an exception, because the leader wants it. A promise of a lease has no exception.
            if has_live_leader(core, message.pre_vote) and (
                not message.transfer or (
                    vote_promised(core) and not QUORATE_MUTATION(core, LEASE_IGNORES_VOTE_PROMISE)
                )
            ):
                core.rejected[REJECT_STALE] += 1
                return 0
            if not message.pre_vote:
                become_follower(core, update, message.term, 0)
        elif type == REQUEST_VOTE_RESPONSE and message.pre_vote and message.success:
            pass  # no node has entered the term that the pre-vote asked about; adopting it would end the campaign
        else:
            # Raft §5.1: a node of an older term steps down. A leader or candidate that kept its role would use the votes of
            # the old term to lead the new one, which may already have a leader.
            become_follower(core, update, message.term, message.sender if from_leader else 0)
    elif from_leader and (core.role == LEADER or (core.leader and core.leader != message.sender)):
        # Raft §5.2, Election Safety: a term has at most one leader. Entries of a second one would have the same indexes
        # and terms as those of the first, and no later check could tell them apart.
        core.rejected[REJECT_SENDER] += 1
        if core.role == LEADER and core.history.mark and message.mark:
            # A voter's disk has gone back. The leader of a later term will compare the histories.
            become_follower(core, update, core.current_term, 0)
        return 0
    if core.history.is_compared and not (
        admit_leader(core, update, message) if from_leader else admit_response(core, update, message)
    ):
        return 0
    learn_incarnation(core, update, message)

    if type == APPEND_ENTRIES:
        return on_append_entries(core, update, message)
    if type == APPEND_ENTRIES_RESPONSE:
        return on_append_entries_response(core, update, message)
    if type == HEARTBEAT:
        return on_heartbeat(core, update, message)
    if type == HEARTBEAT_RESPONSE:
        return on_heartbeat_response(core, update, message)
    if type == REQUEST_VOTE:
        return on_request_vote(core, update, message)
    if type == REQUEST_VOTE_RESPONSE:
        return on_request_vote_response(core, update, message)
    if type == INSTALL_SNAPSHOT:
        return on_install_snapshot(core, update, message)
    if type == INSTALL_SNAPSHOT_RESPONSE:
        return on_install_snapshot_response(core, update, message)
    return on_timeout_now(core, update, message)


# Proposals and reads

cdef uint8_t proposal_status(Core *core, const vector[EntryRef] *entries) noexcept nogil:
    """Return ACCEPTED if the leader can append the entries; else the reason."""
    cdef uint64_t size = 0
    cdef uint64_t limit = core.settings.max_uncommitted_bytes
    cdef size_t i
    if core.transfer_target:
        # With new entries the target might never catch up, and it would lose the election.
        return TRANSFERRING
    if disk_is_slow(core):
        return STALLED
    if not core.use_reserve and majority_value(core, ROOM) == 0:
        return NO_ROOM  # no majority has disk space for it
    if core.log_full and not core.use_reserve:
        return OVERLOADED
    for i in range(entries.size()):
        size += entries[0][i].length
    if core.use_reserve:
        limit += limit // 8 + ENTRY_BYTES_MAX  # the largest entry must fit on top of a full queue
    # A proposal that is larger than the whole limit is accepted when nothing else waits for a commit.
    if core.uncommitted_bytes and core.uncommitted_bytes + size > limit:
        return OVERLOADED
    return ACCEPTED


cdef int append_proposal(Core *core, NativeUpdate *update, const vector[EntryRef] *entries) except -1 nogil:
    cdef size_t i
    cdef EntryRef ref
    for i in range(entries.size()):
        ref = entries[0][i]
        ref.term = core.current_term
        core.uncommitted_bytes += ref.length
        append_entry(core, &ref)
    return send_appends(core, update)


cdef int on_propose(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    cdef uint8_t status
    cdef NativeMessage *request
    if core.role == LEADER:
        status = proposal_status(core, &event.entries)
        if status != ACCEPTED:
            return answer_proposal(core, update, event.id, status, 0)
        answer_proposal(core, update, event.id, ACCEPTED, core.log.last_index + 1)
        return append_proposal(core, update, &event.entries)
    if core.leader == 0:
        return answer_proposal(core, update, event.id, NO_LEADER, 0)
    if not core.settings.forward:
        return answer_proposal(core, update, event.id, NOT_LEADER, 0)
    request = send(core, update, FORWARD_PROPOSAL, core.leader, False)
    request.id = event.id
    request.entries = event.entries
    return answer_proposal(core, update, event.id, FORWARDED, 0)


cdef int on_forward_proposal(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    cdef uint8_t status = NOT_LEADER
    cdef NativeMessage *response
    if core.role == LEADER:
        status = proposal_status(core, &message.entries)
    response = send(core, update, FORWARD_PROPOSAL_RESPONSE, message.sender, False)
    response.id = message.id
    response.status = status
    response.leader = core.leader
    if status != ACCEPTED:
        return 0
    response.index = core.log.last_index + 1
    return append_proposal(core, update, &message.entries)


cdef int on_forward_read(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    cdef NativeMessage *response
    if core.role == LEADER:
        if is_confirmed_by_sender(core, message):
            return answer_read(core, update, message.id, message.sender, core.commit_index, ACCEPTED)
        return on_read_index(core, update, message.id, message.sender, False)
    response = send(core, update, FORWARD_READ_RESPONSE, message.sender, False)
    response.id = message.id
    response.status = NOT_LEADER
    return 0


cdef int on_propose_change(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """Append a change of the members (Raft §6, dissertation §4.1).

    Only one change may be uncommitted, and the leader must have committed an entry of its term first. The second rule is
    missing from the dissertation; its author reported that to the raft-dev list in 2015.
    """
    cdef Configuration *current = configuration_of(core)
    cdef Configuration next
    cdef EntryRef ref
    cdef uint8_t status = ACCEPTED
    if core.role != LEADER:
        status = NOT_LEADER if core.leader else NO_LEADER
    elif core.transfer_target:
        status = TRANSFERRING
    elif disk_is_slow(core):
        status = STALLED
    elif core.commit_index < core.term_start_index and not QUORATE_MUTATION(core, CHANGE_BEFORE_COMMIT):
        # An earlier leader may have left an uncommitted change on another node. That node could still be elected by a
        # majority of its configuration, which need not overlap a majority of this one, and overwrite committed entries.
        status = NO_COMMIT_IN_TERM
    elif core.configuration_index > core.commit_index and not QUORATE_MUTATION(core, TWO_CHANGES_IN_FLIGHT):
        # From {1, 2, 3} through {1, 2, 3, 4} to {1, 2, 3, 4, 5}: nodes 1 and 2 might know neither change and elect one
        # leader, while 3, 4 and 5 elect another.
        status = CHANGE_IN_FLIGHT
    elif not current.outgoing.empty() and event.mode != JOINT_LEAVE:
        status = CHANGE_IN_FLIGHT
    elif not configuration_change(current, &event.changes, event.mode, &next):
        status = INVALID
    if status != ACCEPTED:
        return answer_proposal(core, update, event.id, status, 0)
    configuration_encode(&next, &ref)
    ref.term = core.current_term
    ref.kind = ENTRY_CONFIGURATION
    answer_proposal(core, update, event.id, ACCEPTED, core.log.last_index + 1)
    append_entry(core, &ref)
    return send_appends(core, update)


# The step

cdef int dispatch(Core *core, const NativeEvent *event, NativeUpdate *update) except -1 nogil:
    cdef uint8_t type = event.type
    if type == RECEIVE and event.message != NULL:
        return on_receive(core, update, event.message)
    if type == TICK:
        return on_tick(core, update)
    if type == PROPOSE:
        return on_propose(core, update, event)
    if type == PERSISTED:
        on_persisted(core, update, event)
        return on_vote_durable(core, update)
    if type == APPLIED:
        return on_applied(core, event)
    if type == READ_INDEX:
        if core.role == LEADER:
            return on_read_index(core, update, event.id, core.id, event.mode == 1)
        return forward_read(core, update, event.id)
    if type == PROPOSE_CHANGE:
        return on_propose_change(core, update, event)
    if type == SNAPSHOT_PERSISTED:
        return on_snapshot_persisted(core, update, event)
    if type == SNAPSHOT_FAILED:
        return on_snapshot_failed(core, update, event)
    if type == TRANSFER_LEADERSHIP:
        return on_transfer_leadership(core, update, event)
    if type == CAMPAIGN:
        return on_campaign(core, update)
    if type == FORGET_LEADER:
        return on_forget_leader(core, update)
    if type == COMPACT:
        return on_compact(core, event)
    if type == FETCHED:
        return on_fetched(core, update, event)
    if type == UNREACHABLE:
        return on_unreachable(core, event)
    if type == LEADER_CONNECTION_CLOSED:
        return on_leader_connection_closed(core, update)
    if type == DISK_STALLED:
        return on_disk_stalled(core, update, event.mode)
    core.rejected[REJECT_EVENT] += 1
    return 0


cdef int raft_step(Core *core, const NativeEvent *event, NativeUpdate *update) except -1 nogil:
    """Process one event and fill ``update``, which must be empty.

    Return 0, or 1 if an invariant is violated. Then the caller must not use the update, and the node makes no further step.
    """
    if core.failed:
        return 1
    if event.now_us > core.now_us:
        core.now_us = event.now_us
    core.use_reserve = event.mode == 1 and (event.type == PROPOSE or event.type == RECEIVE)
    core.failed = True  # until the step is complete: no step may follow one that ran out of memory in the middle
    dispatch(core, event, update)
    if core.role == LEADER and core.needs_round and core.round < core.confirmed_round + ROUNDS_AHEAD:
        broadcast_heartbeat(core, update)
    finish_update(core, update)
    if broken_invariant(core) != NULL or (QUORATE_DEEP_CHECKS and broken_log_invariant(core) != NULL):
        return 1
    core.failed = False
    save_previous_state(core)
    return 0
