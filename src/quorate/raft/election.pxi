"""Elections and transfers of leadership (Raft §5.2, §5.4.1; dissertation §3.10, §4.2.3, §6.2, §9.6).

A node whose election timeout passes first asks for pre-votes, which change nothing on the others. Only if a majority would
vote for it does it raise the term and ask for votes. A leader steps down when it loses contact with a majority. The roles are
drawn in ``structs.hpp``.
"""

cdef enum:
    TRANSFER_RETRY_TIMEOUTS = 10  # a leader with a full disk looks for a voter with space every 10 election timeouts


# Campaigns

cdef bint may_campaign(Core *core) noexcept nogil:
    """Whether this node could lead: it can be elected and can write, and no received snapshot is being loaded."""
    if core.disk_full or core.removed:
        return False
    if missing_entries(core):
        return False  # a candidate votes for itself, and this node may not vote for such a log
    return is_electable(core) and not core.incoming_snapshot.done and not disk_is_slow(core)


cdef int request_vote(
    Core *core, NativeUpdate *update, uint64_t voter, uint64_t term, bint pre_vote, bint transfer
) except -1 nogil:
    cdef NativeMessage *request
    if voter == core.id:
        return 0
    request = send(core, update, REQUEST_VOTE, voter, not pre_vote)
    request.term = term
    request.index = core.log.last_index
    request.log_term = core.log.last_term
    request.pre_vote = pre_vote
    request.transfer = transfer
    request.configuration_index = core.configuration_index
    return 0


cdef int campaign(Core *core, NativeUpdate *update, bint pre_vote, bint transfer) except -1 nogil:
    """Ask every voter for its vote, or only whether it would give it (dissertation §9.6).

    The pre-vote keeps a node that was cut off from raising the term, which would depose a healthy leader when it returns.
    ``transfer`` tells the voters that the leader itself wants this election.
    """
    cdef Configuration *configuration = configuration_of(core)
    cdef uint64_t term = core.current_term + 1
    cdef bint suspected = core.suspects_leader
    cdef size_t i
    core.votes.clear()
    if core.leader:
        fail_forwarded_reads(core, update, LEADER_CHANGED, False)
    # Forget the leader before a pre-vote too. Otherwise two pre-candidates would refuse each other forever.
    core.leader = 0
    core.campaign_transfer = False
    if pre_vote:
        core.role = PRE_CANDIDATE
        # A pre-candidate keeps its term. If it raised the term, a node that was cut off would return with a high one and
        # depose a healthy leader.
        if QUORATE_MUTATION(core, PRE_VOTE_BUMPS_TERM):
            core.current_term = term
            term += 1
    else:
        core.role = CANDIDATE
        core.current_term = term
        core.voted_for = core.id
    reset_election_deadline(core)
    if suspected and (pre_vote or core.settings.pre_vote):
        # The connection from the leader was closed. The others may not have noticed yet, or the vote may split between those
        # that did: ask again soon. Without a pre-vote this would raise the term many times on a node that is cut off.
        core.suspects_leader = True
        core.election_deadline_us = core.now_us + core.settings.heartbeat_us + random_below(
            core, core.settings.heartbeat_us // 2 + 1
        )
    if pre_vote:
        # A pre-vote promises nothing, so the own one needs no disk. The own vote counts in on_vote_durable().
        record_vote(core, core.id, True)
        if tally_votes(core) == TALLY_WON:
            return on_majority(core, update, True)
    for i in range(configuration.incoming.size()):
        request_vote(core, update, configuration.incoming[i], term, pre_vote, transfer)
    for i in range(configuration.outgoing.size()):
        if not contains(&configuration.incoming, configuration.outgoing[i]):
            request_vote(core, update, configuration.outgoing[i], term, pre_vote, transfer)
    return 0


cdef int record_vote(Core *core, uint64_t voter, bint granted) except -1 nogil:
    """Record the first answer of ``voter``. The network may deliver an answer twice, but a voter has one vote."""
    cdef size_t i
    # If a duplicate counted, two candidates could each reach a majority with the votes of a minority.
    if not QUORATE_MUTATION(core, COUNT_REPLY_TWICE):
        for i in range(core.votes.size()):
            if core.votes[i].first == voter:
                return 0
    core.votes.resize(core.votes.size() + 1)
    core.votes.back().first = voter
    core.votes.back().second = granted
    return 0


cdef int on_vote_durable(Core *core, NativeUpdate *update) except -1 nogil:
    """Count a candidate's vote for itself, when it is on disk like every other vote (Raft, Figure 2: persistent state).

    A single voter that counted it earlier could lead, crash, forget its vote, and vote for another node in the same term.
    """
    if core.role != CANDIDATE or core.durable_ticket < core.hard_state_ticket:
        return 0
    record_vote(core, core.id, True)
    return on_majority(core, update, False) if tally_votes(core) == TALLY_WON else 0


cdef int on_majority(Core *core, NativeUpdate *update, bint pre_vote) except -1 nogil:
    """Take the step that a majority of votes allows: after a pre-vote the election, after the election leadership."""
    if pre_vote:
        return campaign(core, update, False, False)
    return become_leader(core, update)


cdef int become_leader(Core *core, NativeUpdate *update) except -1 nogil:
    """Start to lead ``current_term`` with an empty entry, and tell the others at once (Raft §5.2)."""
    cdef EntryRef noop
    cdef uint64_t index
    # Figure 3, Leader Append-Only: the new leader keeps the entries beyond its commit index. An earlier leader may have
    # committed them without telling this node, and dropping them would lose acknowledged writes.
    if QUORATE_MUTATION(core, LEADER_APPENDS_OVER) and core.log.last_index > core.commit_index:
        truncate_conflict(core, core.commit_index + 1)
    core.role = LEADER
    core.leader = core.id
    core.suspects_leader = False
    core.votes.clear()
    # Figure 2: match indexes start at 0. Those of an earlier term may describe entries that another leader has replaced
    # since, and would commit an entry that no majority has.
    core.progress.clear()
    core.rounds.clear()
    core.round = 0
    core.confirmed_round = 0
    core.needs_round = False
    core.lease_until_us = 0
    core.transfer_target = 0
    core.transfer_sent = False
    core.observed_incarnations.clear()
    core.uncommitted_bytes = 0
    for index in range(core.commit_index + 1, core.log.last_index + 1):
        core.uncommitted_bytes += log_at(&core.log, index).length
    adopt_configuration(core)
    # Raft §5.4.2: entries of earlier terms are committed only by one of this term. §8: until then the leader does not know
    # which entries are committed, and serves no reads. Without clients no such entry would come, so the leader appends one.
    core.term_start_index = core.log.last_index + 1
    noop.term = core.current_term
    noop.kind = ENTRY_NOOP
    if core.history.is_compared:
        mark_leadership(core, &noop)
        append_entry(core, &noop)
        broadcast_heartbeat(core, update)  # first, because a follower needs its history to accept an entry
        return send_appends(core, update)
    append_entry(core, &noop)
    send_appends(core, update)
    return broadcast_heartbeat(core, update)


# Votes

cdef bint has_live_leader(Core *core, bint pre_vote) noexcept nogil:
    """Whether this node heard from its leader within the minimum election timeout (dissertation §4.2.3).

    Such a node ignores candidates: a removed or isolated node must not depose a leader that works. A pre-vote always follows
    this rule (§9.6), a vote follows it with ``check_quorum``.
    """
    # The promise behind a lease holds even if the leader seems to be gone: it may be cut off and still serve reads.
    if vote_promised(core) and not QUORATE_MUTATION(core, LEASE_IGNORES_VOTE_PROMISE):
        return True
    if not (core.settings.check_quorum or pre_vote) or core.leader == 0 or core.suspects_leader:
        return False
    if core.role == LEADER:
        return True  # a leader that is cut off steps down by itself, in tick_leader()
    return core.now_us < core.last_leader_contact_us + core.settings.election_timeout_min_us


cdef int on_request_vote(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Answer a RequestVote (Raft, Figure 2) or a pre-vote. ``on_receive`` has already adopted a higher term."""
    cdef NativeMessage *response
    cdef bint may_vote, up_to_date, granted
    cdef uint64_t bound = incarnation_of(configuration_of(core), message.sender)
    if bound and bound != message.incarnation and message.configuration_index <= core.configuration_index:
        # The candidate lost its data directory, and with it perhaps a vote in this term, so it could win a term in which it
        # has already elected another node. An operator must remove the member and add it again. A candidate with a newer
        # configuration than this node may be bound to its new incarnation there.
        core.rejected[REJECT_INCARNATION] += 1
        return 0
    # Raft §5.4.1, the election restriction: a voter refuses a candidate whose log ends in a lower term, or is shorter in
    # the same term. Every committed entry is on a majority, so a candidate that lacks one cannot win. Without this rule it
    # could, and it would overwrite that entry on all other nodes. The term comes first because a long log may consist of
    # entries that a deposed leader never committed.
    up_to_date = message.log_term > core.log.last_term or (
        message.log_term == core.log.last_term and message.index >= core.log.last_index
    )
    if QUORATE_MUTATION(core, VOTE_STALE_LOG):
        up_to_date = True
    if message.pre_vote:
        may_vote = message.term > core.current_term
    else:
        # Raft §5.2: one vote in each term, for the first candidate that asks. Any two majorities share a voter. If that
        # voter could vote twice, the term could have two leaders, which would write different entries with the same index
        # and term.
        may_vote = core.voted_for == message.sender or (core.voted_for == 0 and core.leader == 0)
        if QUORATE_MUTATION(core, VOTE_TWICE):
            may_vote = True
    # The old leader may still hold a lease. With this vote a new leader could commit a write while the old one serves reads
    # without it.
    if may_vote and vote_promised(core) and not QUORATE_MUTATION(core, LEASE_IGNORES_VOTE_PROMISE):
        may_vote = False
    granted = may_vote and up_to_date and history_allows_vote(core, message)
    if granted and not message.pre_vote:
        core.voted_for = message.sender
        reset_election_deadline(core)
    elif granted and core.suspects_leader and core.role == FOLLOWER:
        # Another node noticed first that the leader is gone. Give it the time for an election, so that the vote does not split.
        core.election_deadline_us = max(
            core.election_deadline_us,
            core.now_us + core.settings.heartbeat_us + random_below(core, core.settings.hint_delay_max_us + 1),
        )
    response = send(core, update, REQUEST_VOTE_RESPONSE, message.sender, not message.pre_vote)
    response.success = granted
    response.pre_vote = message.pre_vote
    if message.pre_vote and granted:
        response.term = message.term  # the term that the candidate asks about; this node does not enter it
    return 0


cdef int on_request_vote_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Count a vote. Answers to an earlier campaign, and those of learners, do not count."""
    cdef Tally tally
    # A learner is not part of any quorum. A majority that included it need not overlap a majority of the voters.
    if not is_voter(configuration_of(core), message.sender):
        core.rejected[REJECT_STALE] += 1
        return 0
    if message.pre_vote:
        # A pre-vote binds nobody, and a node may grant it to several candidates. If a candidate counted a late one as a
        # vote, two nodes could win the same term.
        if core.role != PRE_CANDIDATE or (message.success and message.term != core.current_term + 1):
            core.rejected[REJECT_STALE] += 1
            return 0
    elif core.role != CANDIDATE:
        core.rejected[REJECT_STALE] += 1
        return 0
    record_vote(core, message.sender, message.success)
    tally = tally_votes(core)
    if tally == TALLY_WON:
        return on_majority(core, update, core.role == PRE_CANDIDATE)
    if tally == TALLY_LOST:
        return become_follower(core, update, core.current_term, 0)
    return 0


# Time

cdef int tick_leader(Core *core, NativeUpdate *update) except -1 nogil:
    """Step down if this node can no longer lead; else send the heartbeat that is due."""
    if core.settings.check_quorum and not QUORATE_MUTATION(core, CHECK_QUORUM_NEVER):
        # Dissertation §6.2: a leader without contact to a majority steps down. Otherwise its clients would wait for commits
        # that never come, and followers that still hear it would refuse to vote for a leader that can commit.
        if core.now_us - min(core.now_us, majority_value(core, CONTACT)) > core.settings.election_timeout_max_us:
            return become_follower(core, update, core.current_term, 0)
    if disk_is_slow(core):
        # This node cannot commit anything. Heartbeats would only keep the others from electing a leader that can.
        return become_follower(core, update, core.current_term, 0)
    if core.transfer_target and core.now_us >= core.transfer_deadline_us:
        # Dissertation §3.10: after an election timeout without a new leader, accept proposals again.
        core.transfer_target = 0
        core.transfer_sent = False
    if core.disk_full and core.now_us >= core.next_transfer_us:
        transfer_when_full(core, update)
    if core.now_us >= core.heartbeat_deadline_us:
        broadcast_heartbeat(core, update)
    return 0


cdef int on_tick(Core *core, NativeUpdate *update) except -1 nogil:
    """Run the timers that are due. No other event does.

    A process that was paused can therefore read the messages that wait for it before it decides that its leader is gone.
    """
    fail_forwarded_reads(core, update, NO_LEADER, True)
    if core.role == LEADER:
        return tick_leader(core, update)
    if core.now_us < core.election_deadline_us:
        return 0
    if not may_campaign(core):
        reset_election_deadline(core)
        return become_follower(core, update, core.current_term, 0) if core.removed and core.role != FOLLOWER else 0
    if core.campaign_transfer:
        return campaign(core, update, False, True)
    return campaign(core, update, core.settings.pre_vote, False)


cdef int on_campaign(Core *core, NativeUpdate *update) except -1 nogil:
    """Campaign at once because the caller wishes it; a promise to the leader still holds."""
    # A candidate votes for itself, which would break the promise on which the leader's lease depends.
    if core.role == LEADER or not may_campaign(core) or (
        vote_promised(core) and not QUORATE_MUTATION(core, LEASE_IGNORES_VOTE_PROMISE)
    ):
        core.rejected[REJECT_EVENT] += 1
        return 0
    return campaign(core, update, core.settings.pre_vote, False)


cdef int on_leader_connection_closed(Core *core, NativeUpdate *update) except -1 nogil:
    """The leader has probably died: ask for pre-votes after a short random delay instead of a whole election timeout.

    The delay keeps two followers from splitting the vote. If the leader is alive, the pre-vote fails and does no harm.
    """
    cdef uint64_t due
    if core.role != FOLLOWER or core.leader == 0:
        core.rejected[REJECT_EVENT] += 1
        return 0
    core.suspects_leader = True
    due = core.now_us + random_below(core, core.settings.hint_delay_max_us + 1)
    if core.settings.lease_reads:
        due = max(due, core.last_leader_contact_us + core.settings.election_timeout_min_us)
    core.election_deadline_us = min(core.election_deadline_us, due)
    return 0


cdef int on_forget_leader(Core *core, NativeUpdate *update) except -1 nogil:
    """Vote for other candidates from now on, as if the leader had been silent. A promise of a lease is kept."""
    # A node that forgot its leader during the promise could help to elect another one before the lease ends.
    if core.role != FOLLOWER or core.leader == 0 or vote_promised(core):
        core.rejected[REJECT_EVENT] += 1
        return 0
    fail_forwarded_reads(core, update, LEADER_CHANGED, False)
    core.leader = 0
    return 0


cdef int on_disk_stalled(Core *core, NativeUpdate *update, int mode) except -1 nogil:
    """Adopt the state of the disk. ``mode``: 0 it works, 1 it does not answer, 2 it has no space."""
    core.disk_stalled = mode == 1
    core.disk_full = mode == 2
    if core.disk_stalled and core.role != FOLLOWER:
        return become_follower(core, update, core.current_term, 0)
    if core.disk_full and core.role == LEADER:
        return transfer_when_full(core, update)
    return 0


# Transfer of leadership

cdef int transfer_when_full(Core *core, NativeUpdate *update) except -1 nogil:
    """Transfer leadership to the active voter with the longest log among those that have disk space.

    If there is none, this node continues to lead: no other node could do more, and it still accepts proposals that free space.
    """
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    cdef Progress *peer
    cdef uint64_t best = 0, match = 0
    core.next_transfer_us = core.now_us + TRANSFER_RETRY_TIMEOUTS * core.settings.election_timeout_max_us
    while member != core.progress.end():
        peer = &dereference(member).second
        if (
            peer.mode == REPLICATE and not peer.disk_full and is_voter(configuration_of(core), dereference(member).first)
            and is_recently_active(core, peer) and (best == 0 or peer.match_index > match)
        ):
            best = dereference(member).first
            match = peer.match_index
        postincrement(member)
    if best == 0 or core.transfer_target:
        return 0
    return begin_transfer(core, update, best)


cdef int begin_transfer(Core *core, NativeUpdate *update, uint64_t target) except -1 nogil:
    """Stop accepting proposals, so that ``target`` can catch up, and let it campaign when it has (dissertation §3.10)."""
    core.transfer_target = target
    core.transfer_sent = False
    core.transfer_deadline_us = core.now_us + core.settings.election_timeout_max_us
    return maybe_send_timeout_now(core, update)


cdef int on_transfer_leadership(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """Begin a transfer to ``event.id``, and report whether that was possible."""
    if core.role != LEADER:
        return answer_proposal(core, update, event.ticket, NOT_LEADER, 0)
    if event.id == core.id:
        return answer_proposal(core, update, event.ticket, INVALID, 0)
    if progress_of(core, event.id) == NULL or not is_voter(configuration_of(core), event.id):
        return answer_proposal(core, update, event.ticket, NOT_VOTER, 0)
    if core.transfer_target:
        return answer_proposal(core, update, event.ticket, TRANSFERRING, 0)
    answer_proposal(core, update, event.ticket, ACCEPTED, 0)
    return begin_transfer(core, update, event.id)


cdef int maybe_send_timeout_now(Core *core, NativeUpdate *update) except -1 nogil:
    """Send TimeoutNow to the target of a transfer once it has the whole log, because only then can it win (§3.10)."""
    cdef Progress *peer
    if core.transfer_target == 0 or core.transfer_sent:
        return 0
    peer = progress_of(core, core.transfer_target)
    # A target with a shorter log would depose this leader and might then lose the election, leaving the cluster without
    # one.
    if peer == NULL or peer.match_index < core.log.last_index:
        return 0
    send(core, update, TIMEOUT_NOW, core.transfer_target, False)
    core.transfer_sent = True
    return 0


cdef int on_timeout_now(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """The leader asks this node to take over: campaign at once, and without a pre-vote, which the others would refuse."""
    # A transfer bypasses the rule that protects a live leader, so only that leader may start one.
    if not may_campaign(core) or core.role == LEADER or core.leader != message.sender:
        core.rejected[REJECT_STALE] += 1
        return 0
    if vote_promised(core):
        # With leases every voter has promised the leader not to vote. Campaign when the promises have expired.
        core.campaign_transfer = True
        core.transfer_campaign_until_us = core.now_us + 2 * core.settings.election_timeout_max_us
        core.election_deadline_us = core.last_leader_contact_us + core.settings.election_timeout_min_us
        return 0
    return campaign(core, update, False, True)
