"""Snapshots (Raft §7): sending one in chunks, receiving one, and compacting the log.

The core knows only the index, term, size and digest of a snapshot. The caller reads the bytes of a chunk when it sends an
InstallSnapshot message, and writes them when an update contains a chunk. A transfer that was interrupted resumes at its offset.

    leader      start_snapshot ─► send_chunk
    follower    on_install_snapshot               answers with the offset of the next chunk
    leader      on_install_snapshot_response      sends that chunk
    follower    on_snapshot_persisted             the caller has loaded the snapshot: the log begins after it
    leader      on_append_entries_response        the follower has the snapshot: back to entries
"""

cdef bint is_recently_active(Core *core, const Progress *peer) noexcept nogil:
    return core.now_us - peer.last_response_us <= core.settings.election_timeout_max_us


# The leader sends

cdef int start_snapshot(Core *core, NativeUpdate *update, uint64_t id, Progress *peer) except -1 nogil:
    """Send the newest snapshot, because the next entry that ``peer`` needs is compacted. An inactive peer gets none."""
    if core.own_snapshot_index == 0 or not is_recently_active(core, peer):
        return 0
    peer.mode = SNAPSHOT
    peer.inflights.clear()
    peer.inflight_bytes = 0
    peer.snapshot_index = core.own_snapshot_index
    peer.snapshot_term = core.own_snapshot_term
    peer.snapshot_size = core.own_snapshot_size
    peer.snapshot_digest = core.own_snapshot_digest
    peer.snapshot_configuration = core.own_snapshot_configuration
    peer.snapshot_configuration_index = core.own_snapshot_configuration_index
    peer.snapshot_offset = 0
    peer.snapshot_waiting = False
    return send_chunk(core, update, id, peer)


cdef int send_chunk(Core *core, NativeUpdate *update, uint64_t id, Progress *peer) except -1 nogil:
    """Send the chunk at ``peer.snapshot_offset``. The next one follows when this one is acknowledged."""
    cdef NativeMessage *request = send(core, update, INSTALL_SNAPSHOT, id, False)
    request.index = peer.snapshot_index
    request.log_term = peer.snapshot_term
    request.offset = peer.snapshot_offset
    request.length = min(core.settings.snapshot_chunk_bytes, peer.snapshot_size - peer.snapshot_offset)
    request.size = peer.snapshot_size
    request.digest = peer.snapshot_digest
    request.configuration = peer.snapshot_configuration
    request.configuration_index = peer.snapshot_configuration_index
    request.round = core.round
    peer.snapshot_waiting = True
    peer.snapshot_sent_at_us = core.now_us
    return 0


cdef int on_install_snapshot_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Continue the transfer at the offset that the peer names."""
    cdef Progress *peer = progress_of(core, message.sender)
    if core.role != LEADER or peer == NULL:
        core.rejected[REJECT_SENDER] += 1
        return 0
    peer.last_response_us = core.now_us
    if peer.mode != SNAPSHOT or message.index != peer.snapshot_index or message.log_term != peer.snapshot_term:
        core.rejected[REJECT_STALE] += 1
        return 0
    if not message.success:
        # The peer could not install the snapshot. Start again after its next answer to a heartbeat, with the newest snapshot.
        peer.mode = PROBE
        peer.next_index = peer.match_index + 1
        peer.paused = True
        return 0
    if message.offset > peer.snapshot_size:
        core.rejected[REJECT_SNAPSHOT] += 1
        return 0
    if peer.snapshot_offset == message.offset and message.offset == peer.snapshot_size:
        return 0  # the peer has all bytes and is installing them
    if peer.snapshot_waiting and peer.snapshot_offset == message.offset:
        return 0  # a second answer to the previous chunk; acting on it would double all later chunks
    peer.snapshot_offset = message.offset
    peer.snapshot_waiting = False
    if message.offset < peer.snapshot_size:
        send_chunk(core, update, message.sender, peer)
    return 0


# The follower receives

cdef int on_install_snapshot(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil:
    """Receive a chunk of the leader's snapshot (Raft, Figure 13). Its rule 1, a lower term, was checked in ``on_receive``."""
    cdef NativeMessage *response
    cdef SnapshotChunk *incoming = &core.incoming_snapshot
    on_leader_contact(core, update, message.sender)
    if message.index <= core.commit_index:
        # This node has committed everything in the snapshot. Loading it would move the state machine back in time, and
        # could discard later entries that this node has acknowledged (§7).
        return accept_append(core, update, message, core.commit_index)
    # Two leaders may have different bytes for the same index and term. Chunks of both would add up to a corrupt snapshot.
    if not (incoming.index == message.index and incoming.term == message.log_term and incoming.size == message.size
            and incoming.digest == message.digest):
        if incoming.done:
            # The state machine is loading another snapshot. Until the caller reports the end, refuse even a newer one:
            # otherwise the state machine would contain a snapshot that this node has forgotten.
            core.rejected[REJECT_STALE] += 1
            return 0
        incoming.index = message.index
        incoming.term = message.log_term
        incoming.size = message.size
        incoming.digest = message.digest
        incoming.offset = 0
        incoming.done = False
        incoming.configuration = message.configuration
        incoming.configuration_index = message.configuration_index
    if message.offset == incoming.offset and not incoming.done:
        if message.data.length != message.length or message.length > incoming.size - incoming.offset or (
            message.length == 0 and incoming.size != 0
        ):
            core.rejected[REJECT_SNAPSHOT] += 1
            return 0
        update.has_chunk = True
        update.chunk = incoming[0]
        update.chunk.data = message.data
        incoming.offset += message.length
        incoming.done = incoming.offset == incoming.size
        update.chunk.done = incoming.done
        if incoming.done:
            core.history.incoming = core.history.leaders
            history_end_at(&core.history.incoming, incoming.index, incoming.term)
    # A chunk with another offset is a repetition, or follows one that was lost. The answer names the offset to continue at.
    response = send(core, update, INSTALL_SNAPSHOT_RESPONSE, message.sender, True)
    response.index = message.index
    response.log_term = message.log_term
    response.offset = incoming.offset
    response.success = True
    response.round = message.round
    return 0


cdef void discard_incoming_snapshot(Core *core) noexcept nogil:
    core.incoming_snapshot.index = 0
    core.incoming_snapshot.term = 0
    core.incoming_snapshot.offset = 0
    core.incoming_snapshot.size = 0
    core.incoming_snapshot.digest = 0
    core.incoming_snapshot.done = False


cdef int on_snapshot_persisted(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """The received snapshot is durable, and the state machine has loaded it: let the log begin after it."""
    cdef NativeMessage *response
    cdef SnapshotChunk *incoming = &core.incoming_snapshot
    cdef Configuration *configuration = &incoming.configuration
    cdef uint64_t configuration_index = incoming.configuration_index
    cdef bint log_continues
    if not incoming.done or incoming.index != event.index or incoming.term != event.term:
        core.rejected[REJECT_EVENT] += 1
        return 0
    if event.index > core.commit_index:
        # The snapshot replaces entries that may have changed the members. With its old configuration, this node could win
        # an election among voters that are no longer a majority.
        if QUORATE_MUTATION(core, SNAPSHOT_WITHOUT_CONFIGURATION):
            configuration = configuration_of(core)
        log_continues = log_matches(&core.log, event.index, event.term)
        if QUORATE_MUTATION(core, SNAPSHOT_KEEPS_CONFLICT) and core.log.last_index > event.index:
            log_continues = True
        if log_continues:
            # Figure 13, rule 6: the log has the last entry of the snapshot, so the entries after it are kept. This node may
            # have acknowledged them, and the leader may count them toward a majority.
            log_compact(&core.log, event.index)
            core.log.snapshot_term = event.term
        else:
            # Figure 13, rule 7: the log is shorter, or conflicts with committed entries. Discard all of it. Entries after a
            # conflict come from a deposed leader; behind the snapshot they would look like its valid continuation.
            log_reset(&core.log, event.index, event.term, configuration_index, configuration)
            if not QUORATE_MUTATION(core, SNAPSHOT_WITHOUT_HISTORY):
                core.history.own.swap(core.history.incoming)
        core.submitted_index = max(min(core.submitted_index, core.log.last_index), event.index)
        core.persisted_index = max(min(core.persisted_index, core.log.last_index), event.index)
        core.commit_index = event.index
        adopt_configuration(core)
    core.last_applied = max(core.last_applied, event.index)
    core.applying = max(core.applying, core.last_applied)
    core.own_snapshot_index = incoming.index
    core.own_snapshot_term = incoming.term
    core.own_snapshot_size = incoming.size
    core.own_snapshot_digest = incoming.digest
    core.own_snapshot_configuration = incoming.configuration
    core.own_snapshot_configuration_index = incoming.configuration_index
    discard_incoming_snapshot(core)
    if core.leader and core.leader != core.id:
        response = send(core, update, APPEND_ENTRIES_RESPONSE, core.leader, True)
        response.success = True
        response.index = event.index
    return 0


cdef int on_snapshot_failed(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil:
    """The caller could not send a snapshot to the peer ``event.id``, or (0) could not install the one that it received."""
    cdef Progress *peer
    cdef NativeMessage *response
    if event.id == 0 or event.id == core.id:
        if core.incoming_snapshot.index == 0 or (event.index and event.index != core.incoming_snapshot.index):
            core.rejected[REJECT_EVENT] += 1
            return 0
        if core.leader and core.leader != core.id:
            response = send(core, update, INSTALL_SNAPSHOT_RESPONSE, core.leader, False)
            response.index = core.incoming_snapshot.index
            response.log_term = core.incoming_snapshot.term
        discard_incoming_snapshot(core)
        return 0
    peer = progress_of(core, event.id)
    if core.role != LEADER or peer == NULL or peer.mode != SNAPSHOT:
        core.rejected[REJECT_EVENT] += 1
        return 0
    peer.mode = PROBE
    peer.next_index = peer.match_index + 1
    peer.paused = True  # until it answers a heartbeat
    return 0


# Compaction

cdef int on_compact(Core *core, const NativeEvent *event) except -1 nogil:
    """The caller has written a snapshot of this node: offer it to slow followers, and compact the log that it replaces (§7).

    It may contain only entries that are applied and durable here. If a crash took entries from the log that the snapshot
    contains, the two would contradict each other.
    """
    cdef uint64_t term, configuration_index
    cdef Configuration *configuration
    if (
        event.index == 0
        or event.index > core.last_applied
        or event.index > core.persisted_index
        or event.index < core.own_snapshot_index
        or (event.index == core.own_snapshot_index and event.mode != 1)  # only its base may still move
        or (event.mode == 1 and event.ticket > event.index)
        or not log_term(&core.log, event.index, &term)
    ):
        core.rejected[REJECT_EVENT] += 1
        return 0
    configuration = log_configuration(&core.log, event.index, &configuration_index)
    if configuration.incoming.empty():
        # Raft §7: a snapshot contains the configuration as of its last entry. A node that is still joining knows none.
        core.rejected[REJECT_EVENT] += 1
        return 0
    core.own_snapshot_index = event.index
    core.own_snapshot_term = term
    core.own_snapshot_size = event.size
    core.own_snapshot_digest = event.digest
    core.own_snapshot_configuration = configuration[0]
    core.own_snapshot_configuration_index = configuration_index
    return log_compact(&core.log, event.ticket if event.mode == 1 else tail_base(core, event.index))


cdef uint64_t tail_base(Core *core, uint64_t index) noexcept nogil:
    """Return up to where a snapshot at ``index`` should replace the log.

    Its newest entries stay, so that a follower that is only a little behind needs no snapshot. Evicted ones do not, because
    their sizes are not known.
    """
    cdef uint64_t base = index, tail_bytes = 0
    while base > core.log.evicted_index and index - base < core.settings.compaction_tail:
        tail_bytes += log_at(&core.log, base).length
        if tail_bytes > core.settings.compaction_tail_bytes:
            break
        base -= 1
    return base


cdef uint64_t base_for_peers(Core *core) noexcept nogil:
    """Return up to where the log can be compacted without taking entries from a peer that is catching up.

    Under load, a snapshot may be older than the log's base by the time that a peer has installed it. The peer would then get
    one snapshot after another.
    """
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    cdef uint64_t base = core.log.last_index, reached
    cdef bint is_served
    cdef Progress *peer
    while member != core.progress.end():
        peer = &dereference(member).second
        reached = peer.snapshot_index if peer.mode == SNAPSHOT else peer.match_index
        is_served = (peer.mode != PROBE or peer.fetch_id != 0) and is_recently_active(core, peer) and not peer.disk_full
        if is_served and reached >= core.log.snapshot_index:
            base = min(base, reached)
        postincrement(member)
    return base


# Turns
#
# All voters apply the same entries, so their snapshots become due together. If all their disks were busy at once, every commit
# would wait for one of them. So the leader's heartbeats name one voter at a time. This is only advice, and safety never depends
# on it.

cdef bint is_waiting_for_turn(Core *core, uint64_t id) noexcept nogil:
    cdef Progress *peer = progress_of(core, id)
    if id == core.id:
        return core.wants_turn
    return peer != NULL and peer.wants_turn and not peer.learner and is_recently_active(core, peer)


cdef void pass_turn(Core *core) noexcept nogil:
    """When the voter whose turn it was has finished, choose the next one in the order of the ids."""
    cdef vector[uint64_t] *voters = &configuration_of(core).incoming
    cdef uint64_t previous = core.turn, id
    cdef size_t i
    if previous and is_waiting_for_turn(core, previous):
        return
    core.turn = 0
    for i in range(voters.size()):
        id = voters[0][i]
        if (core.turn == 0 or core.turn < previous < id) and is_waiting_for_turn(core, id):
            core.turn = id


cdef bint has_turn(Core *core) noexcept nogil:
    """Whether this node may begin a snapshot. A learner always may, because no commit waits for it."""
    return core.turn == core.id or not contains(&configuration_of(core).incoming, core.id)
