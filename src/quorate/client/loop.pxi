"""The native thread of a client. Begin here: `loop_turn` shows the way of a request.

The thread owns everything in ClientLoop but the request queue, a few flags and what it publishes. While it waits, a
caller may use them (`help_loop`). It blocks all signals, and
takes the GIL only in its first and last moment, for the reason that the loop of a node states.
"""

cdef enum:
    EVENTS_MAX = 32  # poller events in one turn

cdef uint64_t NUDGED_WAIT_US = 400000  # less than PROBE_AFTER_US


cdef inline uint64_t loop_deadline(ClientLoop *loop, uint64_t now) noexcept nogil:
    return min(inflight_deadline(loop, now), loop.check_at, client_sessions_due(loop))


cdef int loop_turn(ClientLoop *loop) except -1 nogil:
    cdef poller_event[EVENTS_MAX] events
    cdef uint64_t now = clock_microseconds()
    cdef uint64_t due = loop_deadline(loop, now)
    cdef int count, i, slot
    cdef bint has_work = not loop.unread.empty() or (inflight_has_room(loop) and not mailbox_sleeps(loop.mail))
    cdef vector[uint32_t] unread
    if loop.was_nudged:
        # The next request that a caller sends itself needs no earlier deadline then, and so does not wake this thread.
        due, loop.was_nudged = min(due, now + NUDGED_WAIT_US), False
    count = poller_wait(loop.poll, events, EVENTS_MAX, 0 if has_work or flag_get(&loop.stopping) else due)
    if loop.has_failed_helper:
        return 0
    mailbox_awake(loop.mail)
    if count < 0:
        with gil:
            raise NodeFailed("cannot wait for descriptors: the system refused")
    now = clock_microseconds()
    for i in range(count):
        slot = connections_ready(loop, events[i].token, events[i].ready, now)
        if slot >= 0:
            process_input(loop, slot, now)
    unread.swap(loop.unread)
    for i in range(<int> unread.size()):
        connection_read_buffered(loop, unread[i], now)
        process_input(loop, unread[i], now)
    inflight_take(loop, now)
    inflight_expire(loop, now)
    inflight_withdraw(loop, now)
    # In this order: the check of connections may find that a node lags, and then another one gets the local reads.
    due = inflight_check_connections(loop, now)
    loop.check_at = min(due, connections_maintain(loop, now))
    inflight_send_waiting(loop, now)
    client_sessions_turn(loop, now)
    connections_flush(loop, now)
    publish(loop)
    return end_refused_requests(loop)


ctypedef int (*loop_function)(ClientLoop *) noexcept nogil


cdef int send_new_requests(ClientLoop *loop) except -1 nogil:
    cdef uint64_t now = clock_microseconds()
    inflight_take(loop, now)
    inflight_send_waiting(loop, now)
    client_sessions_turn(loop, now)
    connections_flush(loop, now)
    return 0


cdef uint64_t help_loop(void *context) noexcept nogil:
    """Send a lone request in its caller's thread; see engine/requests.pxi. Among many, the loop sends them together."""
    cdef ClientLoop *loop = <ClientLoop *> context
    cdef int slot = loop.client_sessions_connection
    if slot < 0 or loop.connections[slot].in_flight_short or loop.stats.waiting or loop.has_failed_helper:
        return 0
    loop.was_nudged = True
    if (<loop_function> send_new_requests)(loop) < 0:
        failure_keep(loop)
        loop.has_failed_helper = True
        return 0
    if loop.stats.waiting or loop.client_sessions_connection < 0 or not mailbox_sleeps(loop.mail):
        return 0
    return loop_deadline(loop, clock_microseconds())


cdef int process_input(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    """Process everything that was received before the connection closed."""
    cdef uint64_t leader = loop.leader
    cdef frame reply
    # Until the buffer has no complete frame: the poller reports only new input.
    while connection_next_reply(loop, slot, now, &reply) != 0:
        inflight_reply(loop, slot, &reply, now)
        if loop.connections[slot].error == -1:
            break
    if loop.leader != leader:
        inflight_leader_changed(loop, leader, now)
    return close_if_failed(loop, slot, now)


cdef int close_if_failed(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef uint8_t error = ERROR_LOST
    if connection.state != CONNECTION_OPEN or not connection.error:
        return 0
    if connection.error == ENOMEM:
        inflight_reply_dropped(loop, slot)
    inflight_connection_lost(loop, slot, now)
    if connection.error < 0:
        error = loop.endpoints[connection.endpoint].last_error.kind
    return connection_close(loop, slot, error, max(connection.error, 0), now)


# What Python threads can see


cdef int publish(ClientLoop *loop) except -1 nogil:
    cdef PublishedState *published = &loop.published
    cdef ClientStats *stats = &loop.stats
    cdef uint64_t leader, term
    cdef bint connected
    cdef int slot
    stats.turns += 1
    stats.connections = 0
    stats.output_bytes = 0
    for slot in range(CONNECTIONS_MAX):
        if loop.connections[slot].state == CONNECTION_OPEN:
            stats.connections += 1
            stats.output_bytes += loop.connections[slot].out.size() - loop.connections[slot].sent
    stats.client_sessions = loop.client_sessions.all.size()
    stats.client_session_commands = loop.client_sessions.queued
    stats.client_session_sent = loop.client_sessions.sent
    stats.client_session_retries = loop.client_sessions.again
    stats.client_sessions_lost = loop.client_sessions.lost
    stats.client_sessions_renewed = loop.client_sessions.renewed
    connected = loop.leader != 0 and stats.connections > 0 and not loop.leader_suspect
    pthread_mutex_lock(&loop.lock)
    published.stats = stats[0]
    published.revision = loop.revision
    leader = published.leader
    term = published.term
    if loop.topology_changed or connected != published.connected:
        loop.topology_changed = False
        publish_topology(loop, connected)
        pthread_cond_broadcast(&loop.changed)
    pthread_mutex_unlock(&loop.lock)
    if loop.leader != leader or loop.term != term:
        event_post(loop.events, EVENT_LEADER, loop.leader, loop.term)
    if connected != loop.was_connected:
        loop.was_connected = connected
        event_post(loop.events, EVENT_STATE, STATE_CONNECTED if connected else STATE_SUSPENDED, 0)
    return 0


cdef int publish_topology(ClientLoop *loop, bint connected) except -1 nogil:
    cdef PublishedState *published = &loop.published
    cdef size_t i
    published.leader = loop.leader
    published.term = loop.term
    published.connected = connected
    published.cluster_known = loop.cluster_known
    memcpy(published.cluster, loop.cluster, 16)
    published.members = loop.members
    keep_for_children(loop)
    published.connected_nodes.clear()
    for i in range(<uint32_t> CONNECTIONS_MAX):
        if loop.connections[i].state == CONNECTION_OPEN:
            published.connected_nodes.push_back(loop.connections[i].node)
    published.endpoints.clear()
    for i in range(loop.endpoints.size()):
        if loop.endpoints[i].used:
            published.endpoints.push_back(loop.endpoints[i])
            published.endpoints.back().name_lookup = NULL
    return 0


# The thread


cdef int loop_run(ClientLoop *loop) except -1 nogil:
    while not flag_get(&loop.stopping) and not loop.has_failed_helper:
        loop_turn(loop)
    return 0


cdef void loop_main(void *owner) noexcept nogil:
    cdef ClientLoop *loop = <ClientLoop *> owner
    # As a function that cannot raise: Cython then leaves a pending exception in the state of this thread, for failure_keep.
    cdef loop_function run = <loop_function> loop_run
    if run(loop) < 0 or loop.has_failed_helper:
        failure_keep(loop)
        flag_set(&loop.failed)
    # The queue takes no more requests. A caller that comes too late sees `ended`, and answers its request itself.
    mailbox_close(loop.mail)
    inflight_stop(loop)
    connections_close(loop)
    event_post(loop.events, EVENT_STATE, STATE_STOPPED, 0)
    pthread_mutex_lock(&loop.lock)
    loop.published.connected = False
    loop.published.connected_nodes.clear()
    flag_set(&loop.ended)
    pthread_cond_broadcast(&loop.changed)
    pthread_mutex_unlock(&loop.lock)


cdef int loop_init(ClientLoop *loop) except -1:
    cdef size_t slot
    loop.follower_connection = loop.client_sessions_connection = -1
    loop.expiry_at = NEVER
    loop.connections.resize(CONNECTIONS_MAX)
    for slot in range(<uint32_t> CONNECTIONS_MAX):
        loop.connections[slot].fd = -1
    loop.endpoints.reserve(ENDPOINTS_MAX)
    loop.events = event_queue_new()
    loop.client_sessions = client_sessions_new(loop.events, loop.random)
    loop.driver.context = loop
    loop.driver.send = client_session_send
    pthread_mutex_init(&loop.lock, NULL)
    condition_init(&loop.changed)
    return 0


cdef int loop_start(ClientLoop *loop) except -1:
    poller_set_work(loop.poll, help_loop, loop)
    thread_start(&loop.thread, loop_main, loop, b"quorate-client")
    loop.running = True
    return 0


cdef void loop_stop(ClientLoop *loop) noexcept nogil:
    if not loop.running:
        return
    flag_set(&loop.stopping)
    poller_wake(loop.poll)
    pthread_join(loop.thread, NULL)
    loop.running = False


cdef void loop_destroy(ClientLoop *loop) noexcept nogil:
    connections_close(loop)
    client_sessions_free(loop.client_sessions)
    event_queue_free(loop.events)
    pthread_cond_destroy(&loop.changed)
    pthread_mutex_destroy(&loop.lock)
