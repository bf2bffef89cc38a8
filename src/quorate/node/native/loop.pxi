"""The thread of a node. Each turn takes what has arrived, steps the core, writes, sends, applies and answers.

The thread blocks all signals. It takes the GIL when it begins, which gives it a thread state, and then only after a final
failure: the thread state keeps the exception until the owner of the node asks for it.

The time is read again for each event. After a pause of the process, what waits in sockets and comes from the disk is processed
before the clock is checked. So heartbeats of the leader that have arrived already count.

While the thread waits, two others may do a little of its work, which saves waking it: a caller sends its lone request, and the
writer of the log sends the acknowledgement of a batch. Neither waits for anything meanwhile. See "Help from other threads" below.
"""

cdef enum:
    EVENTS_PER_TURN = 64  # ready descriptors that one turn processes


# Steps


cdef int raise_broken_invariant(Loop *loop) except -1 nogil:
    loop.thread.failure = FAILURE_INVARIANT
    with gil:
        raise InvariantBroken("an invariant of the protocol is broken")


cdef int loop_step(Loop *loop, Event *event) except -1 nogil:
    """Pass an event to the core, and carry out its update in the required order."""
    cdef Update update
    event.now_us = clock_microseconds()
    stamp_proposals(loop, event)
    if raft_step(loop.core, event, &update) != 0:
        return raise_broken_invariant(loop)
    loop.raft.steps += 1
    loop.raft.deadline = update.deadline_us
    time_commits(loop, event.now_us)
    # 1. Write first, so that the disk works while messages travel (dissertation §10.2.1).
    if update.ticket:
        write_update(loop, &update)
    # 2. Send what may leave at once. The rest waits until everything that was written so far is durable.
    send_messages(loop, &update.messages)
    if update.has_chunk:
        receive_chunk(loop, &update)
    if not update.fetches.empty():
        fetch_entries(loop, &update)
    if not update.messages_after.empty():
        if loop.disk.durable_ticket >= loop.disk.wanted_ticket:
            send_messages(loop, &update.messages_after)
        else:
            defer_messages(loop).swap(update.messages_after)
    # 3. Note the log entries of proposals before entries are applied, because they may be among them.
    if not update.proposals.empty():
        proposals_decided(loop, &update)
    if not update.apply.empty():
        apply_entries(loop, &update)
        count_applied(loop, <const entry *>update.apply.data(), update.apply.size())
    if not update.reads.empty():
        reads_confirmed(loop, &update)
    if update.role != loop.raft.role or update.leader != loop.raft.leader or update.term != loop.raft.term:
        leadership_changed(loop, &update)
        maybe_follow_configuration(loop, &update)
        return found_cluster(loop)  # last, because it takes a step of its own
    return maybe_follow_configuration(loop, &update)


cdef int send_messages(Loop *loop, vector[Message] *messages) except -1 nogil:
    """Send messages to members. Those that carry a chunk of a snapshot are sent when the chunk is read."""
    cdef uint64_t now = clock_microseconds()
    cdef size_t i
    cdef int sent
    for i in range(messages.size()):
        if messages[0][i].type == INSTALL_SNAPSHOT:
            send_chunk(loop, &messages[0][i])  # when its bytes are read
            continue
        sent = send_message(&loop.peers, &messages[0][i], now)
        if sent != PEERS_QUEUED and messages[0][i].type == FORWARD_PROPOSAL_RESPONSE:
            note_lost_answer(&loop.peers, messages[0][i].receiver)
        if sent != PEERS_QUEUED and messages[0][i].type == FORWARD_PROPOSAL:
            # It never left this process, which proves that nothing was appended.
            batch_refused(loop, messages[0][i].id, OUTCOME_OVERLOADED if sent == PEERS_FULL else OUTCOME_NO_LEADER)
    return 0


cdef int leadership_changed(Loop *loop, const Update *update) except -1 nogil:
    """The role, the leader or the term of this node is another one."""
    cdef bint leader_changed = update.leader != loop.raft.leader or update.term != loop.raft.term
    expiry_leadership_changed(loop)
    if update.role == LEADER and loop.raft.role != LEADER:
        loop.raft.elections += 1
    if update.leader != loop.raft.leader and update.leader:
        loop.raft.leader_changes += 1
    loop.raft.role = update.role
    loop.raft.leader = update.leader
    loop.raft.term = update.term
    if leader_changed:
        doubt_forwarded(loop)
        client_sessions_connected(loop.client_sessions, loop.raft.leader != 0, clock_microseconds())
        event_post(loop.event_queue, EVENT_STATE, STATE_CONNECTED if loop.raft.leader else STATE_SUSPENDED, 0)
        event_post(loop.event_queue, EVENT_LEADER, loop.raft.leader, loop.raft.term)
    publish_stats(loop)
    pthread_mutex_lock(&loop.shared.lock)
    pthread_cond_broadcast(&loop.shared.changed)
    pthread_mutex_unlock(&loop.shared.lock)
    return 0


# Receiving


cdef bint only_frees(const Message *message) noexcept nogil:
    """Return whether a forwarded proposal only frees something, so that it may use the reserve."""
    cdef const EntryRef *proposed
    cdef size_t i
    for i in range(message.entries.size()):
        proposed = &message.entries[i]
        if proposed.kind != ENTRY_COMMAND or not command_frees(entry_bytes(<const entry *>proposed), proposed.length):
            return False
    return True


cdef bint needs_room(const Message *message) noexcept nogil:
    """Return whether a message has a command that frees nothing."""
    cdef const EntryRef *sent
    cdef size_t i
    for i in range(message.entries.size()):
        sent = &message.entries[i]
        if sent.kind == ENTRY_COMMAND and not command_frees(entry_bytes(<const entry *>sent), sent.length):
            return True
    return False


cdef int receive_messages(Loop *loop, uint32_t slot) except -1 nogil:
    """Pass everything that was read from a member's connection to the core."""
    cdef Event event
    cdef Message message
    cdef int result
    event.type = RECEIVE
    # Everything that was read has to be processed now: no event would report the rest.
    while True:
        message = Message()
        result = next_message(&loop.peers, slot, clock_microseconds(), &message)
        if result == 0:
            return 0
        if result == 2:
            if receive_frame(loop, slot) < 1:
                return refuse_damaged(&loop.peers, slot, clock_microseconds())
            continue
        if is_held_vote(loop, &message):
            continue
        if loop.core.log_full and message.type == APPEND_ENTRIES and needs_room(&message):
            continue  # as if it were lost: heartbeats go on, and the leader sends the entries again
        if message.type == APPEND_ENTRIES or message.type == HEARTBEAT:
            check_caught_up(loop, message.commit)
        elif message.type == FORWARD_PROPOSAL or message.type == FORWARD_READ:
            note_forwarded(&loop.peers, message.sender, clock_microseconds())
        event.message = &message
        event.mode = 0
        if message.type == FORWARD_PROPOSAL:
            event.mode = only_frees(&message)
        loop_step(loop, &event)


cdef int read_unread(Loop *loop) except -1 nogil:
    """Read from members whose last bytes are in the buffers of the encryption, where the poller cannot see them."""
    cdef vector[uint32_t] slots
    cdef size_t i
    slots.swap(loop.peers.unread)
    for i in range(slots.size()):
        if read_decrypted(&loop.peers, slots[i], clock_microseconds()) >= 0:
            receive_messages(loop, slots[i])
    return 0


cdef int adopt_secret(Loop *loop) except -1 nogil:
    """Use the secret that another thread has set."""
    replace_peers_secret(&loop.peers, <tls_secret *>pointer_swap(<void **>&loop.thread.new_secret, NULL), clock_microseconds())
    return replace_clients_secret(loop, clock_microseconds())


cdef int receive_frame(Loop *loop, uint32_t slot) except -1 nogil:
    """Process a frame of a member that is not a Raft message. Return 0 if it is not valid."""
    cdef uint64_t peer = loop.peers.connections[slot].peer
    cdef uint8_t kind = loop.peers.frame_kind
    cdef Peer *sender
    cdef bint proven
    if kind == KIND_GOODBYE:
        # It proves nothing if an answer may have been lost with an older connection that is not processed yet.
        sender = find_peer(&loop.peers, peer)
        proven = sender != NULL and not sender.incoming_closed
        fail_forwarded(loop, peer, proven)
        fail_member_requests(loop, peer, proven)
        return 1
    if kind == KIND_RENEW or kind == KIND_RENEWED:
        return receive_renewal_frame(loop, peer, kind, loop.peers.frame_payload, loop.peers.frame_length) == 0
    if receive_speed_frame(loop, peer, kind, loop.peers.frame_payload, loop.peers.frame_length):
        return 1
    return receive_member_frame(loop, peer, kind, loop.peers.frame_payload, loop.peers.frame_length)


cdef int report_connections(Loop *loop) except -1 nogil:
    """Tell the core which members disconnected, and which lost messages.

    A lost connection to the leader is a hint that the leader has failed. A member that lost messages must be asked what it has.
    """
    cdef Event event
    cdef size_t i
    cdef bint leader_gone = False
    for i in range(loop.peers.disconnected.size()):
        leader_gone = leader_gone or loop.peers.disconnected[i] == loop.raft.leader
        fail_forwarded(loop, loop.peers.disconnected[i], False)
        fail_member_requests(loop, loop.peers.disconnected[i], False)
    loop.peers.disconnected.clear()
    for i in range(loop.peers.known.size()):
        if take_closed(&loop.peers.known[i]):
            fail_forwarded(loop, loop.peers.known[i].id, False)
            fail_member_requests(loop, loop.peers.known[i].id, False)
        if take_lost_messages(&loop.peers.known[i]) and loop.raft.role == LEADER:
            event.type = UNREACHABLE
            event.id = loop.peers.known[i].id
            loop_step(loop, &event)
    if leader_gone and loop.raft.leader and loop.raft.role != LEADER:
        event.type = LEADER_CONNECTION_CLOSED
        event.id = 0
        loop_step(loop, &event)
    return 0


cdef int step_own_events(Loop *loop) except -1 nogil:
    """Pass the events that other steps caused to the core."""
    cdef Event event
    while not loop.raft.own_events.empty():
        event = loop.raft.own_events.front()
        loop.raft.own_events.pop_front()
        loop_step(loop, &event)
    return 0


# One turn


cdef uint64_t next_deadline(Loop *loop) noexcept nogil:
    """Return when something is due."""
    cdef uint64_t due = min(loop.raft.deadline, peers_deadline(&loop.peers))
    due = min(min(due, requests_deadline(loop)), min(queries_deadline(loop), expiry_deadline(loop)))
    due = min(min(due, clients_deadline(loop)), min(members_deadline(loop), client_sessions_deadline(loop.client_sessions)))
    return min(due, key_ages_deadline(loop), key_expiry_deadline(loop), loop.latency.probe_at)


cdef bint has_work(Loop *loop) noexcept nogil:
    """Return whether the loop must not wait. Otherwise the next request wakes it."""
    cdef bint busy = snapshots_busy(loop) or clients_busy(loop) or queries_busy(loop) or not mailbox_sleeps(loop.requests.urgent)
    busy = busy or loop.applied.unreported or not loop.raft.own_events.empty() or not loop.counts.requests.empty()
    busy = busy or not loop.peers.unread.empty() or has_lost_peers(&loop.peers)
    # With too many unanswered requests, the loop leaves its queues and sessions alone. When they are full, they refuse more.
    return busy or (accepts_requests(loop) and (
        has_client_requests(loop) or client_sessions_ready(loop.client_sessions) or not mailbox_sleeps(loop.requests.inbox)
    ))


cdef int loop_turn(Loop *loop) except -1 nogil:
    """One turn of the loop. The order of the calls below is the order in which things happen."""
    cdef poller_event[EVENTS_PER_TURN] events
    cdef Event tick
    cdef uint64_t due = max(next_deadline(loop), clock_microseconds())
    cdef uint64_t woke
    cdef int count, i, slot
    count = poller_wait(loop.poll, events, EVENTS_PER_TURN, 0 if has_work(loop) or flag_get(&loop.thread.stopping) else due)
    if loop.thread.failure != FAILURE_NONE:
        return 0  # of a thread that has helped
    woke = clock_microseconds()
    mailbox_awake(loop.requests.inbox)
    mailbox_awake(loop.requests.urgent)
    if count < 0:
        loop.thread.failure = FAILURE_POLLER
        with gil:
            raise NodeFailed("cannot wait for descriptors: the system refused")
    step_own_events(loop)  # that the writer has left
    for i in range(count):
        if events[i].token == TOKEN_DISK:
            writes_completed(loop)
        elif events[i].token in (TOKEN_LISTENER, <uint64_t> TOKEN_LISTENER + 1):
            accept_connections(&loop.peers, loop.peers.listeners[events[i].token - TOKEN_LISTENER], clock_microseconds())
        elif <uint32_t>events[i].token == TOKEN_PROCESS:
            process_exited(loop, events[i].token)
        elif is_client_token(events[i].token):
            client_ready(loop, events[i].token, events[i].ready)
        else:
            slot = connection_ready(&loop.peers, events[i].token, events[i].ready, clock_microseconds())
            if slot >= 0:
                wal_cork(loop.disk.wal, True)
                receive_messages(loop, slot)
                wal_cork(loop.disk.wal, False)
    if not loop.peers.unread.empty():
        read_unread(loop)
    if pointer_get(<void **>&loop.thread.new_secret) != NULL:
        adopt_secret(loop)
    if pointer_get(&loop.thread.new_listener) != NULL:
        replace_local_listener(&loop.peers, <int><size_t>pointer_swap(&loop.thread.new_listener, NULL), clock_microseconds())
    if must_withdraw(loop):
        withdraw(loop)
    accept_clients(loop)
    watch_member_processes(loop)
    continue_clients(loop)
    continue_queries(loop)
    continue_counts(loop)
    take_requests(loop)
    process_renewals(loop)
    confirmation_tick(loop, woke)
    step_own_events(loop)
    limit_backups(loop)  # before a received snapshot can replace the store that they hold
    snapshots_tick(loop)
    rollbacks_tick(loop)
    disk_tick(loop)
    if clock_microseconds() >= loop.raft.deadline:
        if count == EVENTS_PER_TURN:
            return 0  # first process everything that waits; the next turn begins at once
        tick.type = TICK
        loop_step(loop, &tick)
    report_applied(loop)
    expiry_tick(loop, due, woke, count == EVENTS_PER_TURN)
    key_ages_tick(loop)
    key_expiry_tick(loop)
    members_tick(loop, clock_microseconds())
    speeds_tick(loop, woke)
    foundings_tick(loop)
    peers_tick(&loop.peers, clock_microseconds())
    report_connections(loop)
    if loop.peers.urgent:
        flush_members(loop, clock_microseconds())
    expire_requests(loop, clock_microseconds())
    queries_tick(loop, clock_microseconds())
    clients_tick(loop, clock_microseconds())
    flush_clients(loop, clock_microseconds())
    # A client waits for its result, but nothing waits for the commit index.
    flush_members(loop, clock_microseconds())
    publish_stats(loop)
    return 0


# Help from other threads


ctypedef int (*loop_function)(Loop *) noexcept nogil


cdef bint run_for_loop(Loop *loop, loop_function work) noexcept nogil:
    """Do work of the loop in another thread. Return False if it has failed, which ends the loop."""
    if work(loop) >= 0:
        return True
    if loop.thread.failure == FAILURE_NONE:
        loop.thread.failure = FAILURE_RAISED
    failure_keep(loop)
    return False


cdef int send_lone_request(Loop *loop) except -1 nogil:
    step_own_events(loop)
    wal_cork(loop.disk.wal, True)  # the way through the followers is longer than that through this disk
    take_requests(loop)
    process_renewals(loop)
    flush_members(loop, clock_microseconds())
    wal_cork(loop.disk.wal, False)
    return publish_stats(loop)


cdef uint64_t help_with_request(void *context) noexcept nogil:
    """A caller has put a request into the queue; see engine/requests.pxi. Among many, the loop sends them together."""
    cdef Loop *loop = <Loop *>context
    if loop.requests.pending or loop.thread.failure != FAILURE_NONE or must_withdraw(loop):
        return 0
    if not run_for_loop(loop, <loop_function>send_lone_request) or has_work(loop) or not loop.clients.unsent.empty():
        return 0
    return next_deadline(loop)


cdef bint may_commit_by_own_write(Core *core) noexcept nogil:
    """Return whether a leader may lack only its own disk for a majority."""
    cdef const Configuration *members = &core.log.configurations.back().second
    position = core.progress.begin()
    while position != core.progress.end():
        if dereference(position).second.match_index > core.commit_index:
            return True
        postincrement(position)
    return members.incoming.size() < 2 or not members.outgoing.empty()


cdef int acknowledge_batch(Loop *loop) except -1 nogil:
    cdef Event event
    if take_durable(loop, &event):
        step_later(loop, &event)
    return flush_members(loop, clock_microseconds())


cdef uint64_t help_with_batch(void *context) noexcept nogil:
    """The writer has finished a batch. If nothing but an acknowledgement waits for that, the core learns of it in its next turn.

    The writer has no state of Python, so it must not step the core, which may raise an exception that explains a failure.
    """
    cdef Loop *loop = <Loop *>context
    cdef Completion completion
    cdef cbool full = False
    cdef bint is_usual = (
        loop.thread.failure == FAILURE_NONE and loop.raft.leader != 0 and loop.disk.backlog.empty() and not loop.disk.full
        and wal_state(loop.disk.wal, &completion, &full) == 0 and not full and not must_withdraw(loop)
    )
    if not is_usual or (loop.raft.role == LEADER and (may_commit_by_own_write(loop.core) or not loop.disk.deferred.empty())):
        return NEVER
    loop.thread.has_taken_batch = True
    if not run_for_loop(loop, <loop_function>acknowledge_batch) or has_lost_peers(&loop.peers):
        return 0
    return peers_deadline(&loop.peers)


cdef bint report_durable(void *context) noexcept nogil:
    """Called by the writer after each batch. Return False if the loop has to be notified."""
    cdef Loop *loop = <Loop *>context
    loop.thread.has_taken_batch = False
    poller_help(loop.poll, help_with_batch, loop)
    return loop.thread.has_taken_batch


# The thread


cdef int loop_run(Loop *loop) except -1 nogil:
    """Run until the node is told to stop, or until something fails permanently. Return 1 for a pause, and 2 if
    another thread has failed in its work.
    """
    cdef Event tick
    watch_listeners(&loop.peers)
    # Before the first tick, at which a sole voter would elect itself.
    update_standing(loop)
    if must_withdraw(loop):
        withdraw(loop)
    tick.type = TICK
    loop_step(loop, &tick)
    report_first_snapshot(loop)
    while not flag_get(&loop.thread.stopping):
        if flag_get(&loop.thread.pausing):
            pause_listeners(&loop.peers, 0)
            return 1
        loop_turn(loop)
        if loop.thread.failure != FAILURE_NONE:
            return 2
    # A goodbye says that this node never appended what it has not answered. That is not true while an answer waits for the
    # disk.
    if loop.disk.deferred.empty():
        send_goodbye(loop)
        flush_peers(&loop.peers, clock_microseconds())
    return 0


cdef void loop_main(void *context) noexcept nogil:
    """The native thread."""
    cdef Loop *loop = <Loop *>context
    # This type has no exception, so Cython leaves a pending one in the state of this thread, where failure_keep() finds it.
    cdef loop_function body = <loop_function>loop_run
    cdef int result
    wal_set_reporter(loop.disk.wal, report_durable, loop)
    result = body(loop)
    wal_set_reporter(loop.disk.wal, NULL, NULL)
    wal_cork(loop.disk.wal, False)
    if result == 1:
        return
    if result:
        if loop.thread.failure == FAILURE_NONE:
            loop.thread.failure = FAILURE_RAISED
        failure_keep(loop)
        flag_set(&loop.thread.failed)
    # No thread can add a request after this. Those in the queues are answered here. A request that came at the last moment is
    # answered by its own thread, which sees that the loop has ended.
    mailbox_close(loop.requests.inbox)
    mailbox_close(loop.requests.urgent)
    stop_counts(loop)
    stop_requests(loop)
    close_clients(loop)
    flush_commit_index(loop)
    # Also after a failure: the other members see closed connections, and need not wait for a timeout.
    close_peers(&loop.peers)
    loop.raft.leader = 0
    loop.raft.role = 0
    publish_end(loop)
    wal_hurry(loop.disk.wal, True)  # or the stop would wait while a large file is deleted in steps
    # After publish_end(): these threads may need the GIL, which a waiting thread may hold until it sees the end.
    stop_snapshot_threads(loop)
    save_last_ages(loop)


cdef int loop_start(Loop *loop, const char *name) except -1:
    """Start the thread."""
    cdef int result = poller_add(loop.poll, loop.disk.fd, POLLER_READ, TOKEN_DISK)
    if result:
        raise OSError(result, "cannot watch the log's descriptor")
    poller_set_work(loop.poll, help_with_request, loop)
    start_snapshot_threads(loop)
    return loop_resume(loop, name)


cdef void loop_pause(Loop *loop) noexcept nogil:
    """End the thread between two turns. Until loop_resume(), the caller owns the loop, and requests wait in their queues."""
    flag_set(&loop.thread.pausing)
    poller_wake(loop.poll)
    pthread_join(loop.thread.handle, NULL)
    loop.thread.running = False
    loop.thread.pausing = 0


cdef int loop_resume(Loop *loop, const char *name) except -1:
    """Let a new thread continue the loop."""
    thread_start(&loop.thread.handle, loop_main, loop, name)
    loop.thread.running = True
    return 0


cdef void loop_stop(Loop *loop) noexcept nogil:
    """End the thread, which answers all requests first. Call it without the GIL, which a failing thread may need."""
    if not loop.thread.running:
        return
    flag_set(&loop.thread.stopping)
    poller_wake(loop.poll)
    pthread_join(loop.thread.handle, NULL)
    loop.thread.running = False


cdef void loop_clear(Loop *loop) noexcept nogil:
    """Free what a loop holds that does not run."""
    close_peers(&loop.peers)
    clear_expiry(loop)
    sink_free(&loop.applied.results)
    close_clients(loop)
    clear_queries(loop)
    clear_snapshots(loop)
    pthread_cond_destroy(&loop.shared.changed)
    pthread_mutex_destroy(&loop.shared.lock)
