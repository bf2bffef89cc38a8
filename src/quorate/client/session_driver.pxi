"""The way of client sessions (engine/client_sessions.pxi) to the leader.

Their requests never wait here: a session decides itself which commands to send again, and when.
"""


cdef int client_session_send(void *context, Request *request) except -1 nogil:
    """Send a request of a session at once, or return 0 if there is no room."""
    cdef ClientLoop *loop = <ClientLoop *> context
    cdef uint64_t now = clock_microseconds()
    cdef uint32_t number
    cdef InflightRequest *inflight
    if loop.client_sessions_connection < 0:
        return 0
    # Renewals are few, and overload must not cost a session.
    if request.kind != REQUEST_RENEW and not connection_has_room(&loop.connections[loop.client_sessions_connection]):
        return 0
    number = <uint32_t> inflight_new(loop)
    inflight = &loop.inflight[number]
    inflight.request = request
    inflight.kind = request.kind
    inflight.route = ROUTE_LEADER
    inflight.expires_at = request.expires_at
    loop.expiry_at = min(loop.expiry_at, inflight.expires_at)
    if inflight_send(loop, number, <uint32_t> loop.client_sessions_connection, now) == 0:
        inflight.used = False
        inflight.request = NULL
        loop.free_inflight.push_back(number)
        loop.client_sessions_retry_at = now + RECHECK_US
        return 0
    loop.client_sessions_retry_at = 0
    loop.stats.requests += 1
    return 1


cdef int client_sessions_turn(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef int slot = leader_connection(loop, now)
    if slot < 0 or not is_verified(loop, slot):
        if loop.client_sessions_connection >= 0:
            loop.client_sessions_connection = -1
            client_sessions_connected(loop.client_sessions, False, now)
    elif (slot != loop.client_sessions_connection
            or loop.connections[slot].generation != loop.client_sessions_generation
            or loop.leader != loop.client_sessions_leader or loop.term != loop.client_sessions_term):
        # Requests that went another way may never be answered: the sessions send them again.
        loop.client_sessions_connection = slot
        loop.client_sessions_generation = loop.connections[slot].generation
        loop.client_sessions_leader = loop.leader
        loop.client_sessions_term = loop.term
        client_sessions_connected(loop.client_sessions, True, now)
    return client_sessions_run(loop.client_sessions, &loop.driver, now)


cdef uint64_t client_sessions_due(ClientLoop *loop) noexcept nogil:
    if (loop.client_sessions_connection >= 0 and client_sessions_ready(loop.client_sessions)
            and connection_has_room(&loop.connections[loop.client_sessions_connection])):
        return loop.client_sessions_retry_at
    return client_sessions_deadline(loop.client_sessions)
