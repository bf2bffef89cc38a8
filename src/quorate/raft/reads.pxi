"""Linearizable reads without a log entry (Raft §8, dissertation §6.4): ReadIndex on leaders and followers, and leases.

A leader may have been replaced without knowing it. So it answers a read only if it was still the leader after the read
arrived: it notes its commit index, waits until a majority has answered a heartbeat round that was sent later, and serves the
read when the state machine has reached that index. With leases, an earlier round of a majority is enough for a while:

    leader   sends a round ├────── serves reads: lease ──────┤
    voter         receives it ├─── votes for nobody: election_timeout_min ───┤

The lease begins earlier than the promises of the voters, and is shorter by a margin for clocks of different speed. So it ends
before another leader can be elected.

This file asks for rounds; ``replication.pxi`` sends them.
"""

cdef int answer_read(
    Core *core, NativeUpdate *update, uint64_t id, uint64_t requester, uint64_t index, uint8_t status
) except -1 nogil:
    """Send the result to the follower that forwarded the read, or report it to the caller of this node.

    An accepted read of this node is reported only when the state machine has applied ``index``.
    """
    cdef ReadResult result
    cdef NativeMessage *response
    if requester != core.id:
        response = send(core, update, FORWARD_READ_RESPONSE, requester, False)
        response.id = id
        response.index = index
        response.status = status
        return 0
    result.id = id
    result.index = index
    result.status = status
    if status != ACCEPTED:
        update.reads.push_back(result)
    else:
        # A state machine that has not reached `index` lacks writes that were acknowledged before the read began.
        core.ready_reads.push_back(result)
    return 0


cdef bint lease_is_valid(Core *core) noexcept nogil:
    """Whether no other leader can exist yet, because a majority promised not to vote (dissertation §6.4.1)."""
    if not core.settings.lease_reads or core.transfer_target:
        return False  # the target of a transfer may win at any moment
    # Every read compares the clock. A process that was paused has not noticed that it was replaced, and would serve stale
    # reads if the lease ended only at its next tick.
    return core.now_us < core.lease_until_us or (QUORATE_MUTATION(core, LEASE_IGNORES_PAUSE) and core.lease_until_us > 0)


cdef bint is_confirmed_by_sender(Core *core, const NativeMessage *message) noexcept nogil:
    """Whether a forwarded read needs no round, because its sender and this leader are a majority.

    This goes beyond the dissertation. A round proves that a majority was still in this term after the read began. The sender was
    when it sent the message, and the leader is now. So with up to three voters, no later leader was elected before the read.
    """
    cdef Configuration *configuration = configuration_of(core)
    return (
        message.term == core.current_term and core.commit_index >= core.term_start_index
        and configuration.outgoing.empty() and configuration.incoming.size() <= 3
        and is_voter(configuration, core.id) and is_voter(configuration, message.sender) and message.sender != core.id
    )


cdef int on_read_index(
    Core *core, NativeUpdate *update, uint64_t id, uint64_t requester, bint bypass_lease
) except -1 nogil:
    """Accept a read on the leader. ``requester`` is this node, or the follower that forwarded the read."""
    cdef PendingRead pending
    if core.pending_reads.size() + core.ready_reads.size() >= core.settings.max_pending_reads:
        return answer_read(core, update, id, requester, 0, OVERLOADED)
    pending.id = id
    pending.requester = requester
    pending.index = core.commit_index
    if core.commit_index < core.term_start_index and not QUORATE_MUTATION(core, READ_BEFORE_COMMIT):
        # Raft §8: a new leader has every committed entry, but learns which ones are committed only when it commits an entry
        # of its own term. Until then its commit index may be below a write that its predecessor acknowledged, and a read at
        # that index would miss the write. assign_read_indexes() continues after the commit.
        pending.round = 0
        pending.index = 0
    elif (not bypass_lease and lease_is_valid(core)) or QUORATE_MUTATION(core, READ_WITHOUT_QUORUM):
        return answer_read(core, update, id, requester, core.commit_index, ACCEPTED)
    else:
        # Without a lease, a majority must confirm the leader. One that was cut off and replaced would otherwise serve
        # values that its successor has overwritten. The current round may have been answered before the read arrived, which
        # would prove nothing, so the read waits for the next one.
        pending.round = core.round + 1
        core.needs_round = True
    core.pending_reads.push_back(pending)
    return 0


cdef int assign_read_indexes(Core *core, NativeUpdate *update) except -1 nogil:
    """The first entry of this term is committed: the reads that waited for it get their index and a round."""
    cdef size_t i
    for i in range(core.pending_reads.size()):
        if core.pending_reads[i].round == 0:
            core.pending_reads[i].index = core.commit_index
            core.pending_reads[i].round = core.round + 1
            core.needs_round = True
    return 0


cdef int advance_confirmed_round(Core *core, NativeUpdate *update) except -1 nogil:
    """A peer answered a round. If a majority has answered it now, renew the lease and answer the reads that waited for it."""
    cdef uint64_t confirmed = majority_value(core, ROUND)
    cdef PendingRead pending
    if confirmed > core.confirmed_round:
        core.confirmed_round = confirmed
        while not core.rounds.empty() and core.rounds.front().number <= confirmed:
            # Dissertation §6.4.1: the lease starts when the round was sent, because the voters' promises may be that old.
            # Counted from the answers, it could outlast the promises by the delay of the network.
            core.lease_until_us = core.rounds.front().sent_at_us + core.settings.lease_us
            core.rounds.pop_front()
    while not core.pending_reads.empty():
        pending = core.pending_reads.front()
        if pending.round == 0 or pending.round > core.confirmed_round:
            break
        core.pending_reads.pop_front()
        answer_read(core, update, pending.id, pending.requester, pending.index, ACCEPTED)
    return 0


cdef int fail_pending_reads(Core *core, NativeUpdate *update, uint8_t status) except -1 nogil:
    """This node stops leading: answer every read that still waits with ``status``."""
    cdef PendingRead pending
    while not core.pending_reads.empty():
        pending = core.pending_reads.front()
        core.pending_reads.pop_front()
        answer_read(core, update, pending.id, pending.requester, 0, status)
    return 0


cdef int forward_read(Core *core, NativeUpdate *update, uint64_t id) except -1 nogil:
    """Ask the leader for a read index, so that a follower can serve the read itself (dissertation §6.4).

    The request carries a token and not ``id``: tokens differ in every run of this node, so a late answer to an earlier run
    cannot match another read.
    """
    cdef ForwardedRead forwarded
    cdef NativeMessage *request
    if core.leader == 0 or not core.settings.forward:
        return answer_read(core, update, id, core.id, 0, NO_LEADER)
    if core.forwarded_reads.size() + core.ready_reads.size() >= core.settings.max_pending_reads:
        return answer_read(core, update, id, core.id, 0, OVERLOADED)
    # If a token were used twice, the index for an earlier read could answer this one, which would miss the writes in
    # between.
    core.read_token += 1
    forwarded.token = core.read_token
    forwarded.id = id
    forwarded.expires_at_us = core.now_us + core.settings.election_timeout_max_us
    core.forwarded_reads.push_back(forwarded)
    request = send(core, update, FORWARD_READ, core.leader, False)
    request.id = forwarded.token
    return 0


cdef int on_forward_read_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Answer the read that ``message`` belongs to. An answer that matches no read is late, and ignored."""
    cdef size_t i
    cdef uint64_t id
    for i in range(core.forwarded_reads.size()):
        if core.forwarded_reads[i].token == message.id:
            id = core.forwarded_reads[i].id
            core.forwarded_reads.erase(core.forwarded_reads.begin() + i)
            return answer_read(core, update, id, core.id, message.index, message.status)
    core.rejected[REJECT_STALE] += 1
    return 0


cdef int fail_forwarded_reads(Core *core, NativeUpdate *update, uint8_t status, bint expired_only) except -1 nogil:
    """Stop waiting for the leader's answers: for all of them when it changed, or for those whose time is over."""
    while not core.forwarded_reads.empty():
        if expired_only and core.forwarded_reads.front().expires_at_us > core.now_us:
            break
        answer_read(core, update, core.forwarded_reads.front().id, core.id, 0, status)
        core.forwarded_reads.pop_front()
    return 0
