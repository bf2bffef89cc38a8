"""Requests in flight: from the queue to the right node, and again to another one where that is safe.

What the client may conclude is exact:

* A request whose last byte was not written to a socket is on no node: it did not happen, and is sent elsewhere.
* If the connection was lost later, a read is sent again. Anything else fails with ConnectionLost: it may have happened.
* A node can prove that it appended nothing. The client sends the request again after a pause, or when a new leader is known,
  until the request expires. The last such refusal is then its outcome.

This file knows nothing of how nodes are found and connected to.
"""

cdef enum:
    REQUEST_HEAD = 13             # u64 id, u32 timeout in ms, u8 kind
    REPLY_HEAD = 33               # u64 id, u8 outcome, u64 index, term, leader
    SLOT_BITS = 20                # of an id: the request's slot; the other bits are its generation
    SLOT_MASK = (1 << SLOT_BITS) - 1
    QUERY_LOCAL = 1               # the first byte of a query that any node may answer
    AWAIT_BYTES = 16              # the body of an await, without a revision
    INFLIGHT_MAX = 65536          # requests without an answer; beyond, they stay in the queue
    CONNECTION_REQUESTS_MAX = 4096
    CONNECTION_POLLS_MAX = 32768  # long polls on one connection: as many as a node keeps for one client
    WITHDRAW_BATCH = 1024         # so many long polls that were given up are withdrawn without a pause
    STALE_IDS_MAX = 1024          # ids in ClientLoop.waiting of requests that are over
    CONNECTIONS_LOST_MAX = 8      # a request that loses so many connections may be the cause, and is not sent again

cdef uint64_t ROUTE_PAUSE_US = 50000        # after a refusal, unless there is a new leader
cdef uint64_t RETRY_MARGIN_US = 50000       # with less time left, a request is not sent again
cdef uint64_t LONG_POLL_GRACE_US = 2000000  # how late a node may end a long poll
cdef uint64_t LEADER_CONNECT_US = 300000    # while the leader is being connected to, no other node is asked
cdef uint64_t PROBE_AFTER_US = 500000       # a node that owes a reply is probed after so long a silence
cdef uint64_t POLL_PROBE_AFTER_US = 2000000 # the same if it owes only replies to long polls
cdef uint64_t PROBE_TIMEOUT_US = 2000000    # then the connection is closed
cdef uint64_t LAGGING_US = 5000000          # a node that was late with a local read gets no other one for so long
cdef uint64_t WITHDRAW_PAUSE_US = 100000    # between two searches for fewer of them
cdef uint64_t RECHECK_US = 20000


cdef inline bint is_long_poll(uint8_t kind) noexcept nogil:
    return kind == REQUEST_WATCH or kind == REQUEST_AWAIT


cdef inline bint is_idempotent(uint8_t kind) noexcept nogil:
    """Whether sending the request twice has the same effect as sending it once."""
    return kind in (
        REQUEST_READ, REQUEST_QUERY, REQUEST_WATCH, REQUEST_AWAIT, REQUEST_RENEW, REQUEST_STATUS, REQUEST_MEMBERS,
    )


cdef uint8_t route_of(const Request *request) noexcept nogil:
    cdef const buffer *body = request.command
    if request.kind == REQUEST_WATCH or request.kind == REQUEST_STATUS:
        return ROUTE_FOLLOWER
    if request.kind == REQUEST_QUERY and body != NULL and body.length and body.bytes[0] == QUERY_LOCAL:
        return ROUTE_FOLLOWER
    return ROUTE_LEADER


cdef inline uint64_t id_of(const InflightRequest *inflight, uint32_t number) noexcept nogil:
    return (<uint64_t> inflight.generation << SLOT_BITS) | number


cdef inline InflightRequest *inflight_by_id(ClientLoop *loop, uint64_t id) noexcept nogil:
    """Return the request, or NULL if it is over or was sent again under another id."""
    cdef uint64_t number = id & SLOT_MASK
    cdef InflightRequest *inflight
    if number >= loop.inflight.size():
        return NULL
    inflight = &loop.inflight[number]
    return inflight if inflight.used and inflight.generation == <uint32_t> (id >> SLOT_BITS) else NULL


# From the queue


cdef int inflight_new(ClientLoop *loop) except -1 nogil:
    """Return the number of a free slot."""
    cdef uint32_t number
    cdef InflightRequest *inflight
    if loop.free_inflight.empty():
        number = <uint32_t> loop.inflight.size()
        loop.inflight.resize(number + 1)
    else:
        number = loop.free_inflight.back()
        loop.free_inflight.pop_back()
    inflight = &loop.inflight[number]
    inflight.used = True
    inflight.connection = -1
    inflight.refusal = 0
    inflight.connections_lost = 0
    inflight.generation += 1
    inflight.verify_round = loop.verify_round
    return <int> number


cdef int inflight_add(ClientLoop *loop, Request *request) except -1 nogil:
    cdef uint32_t number = <uint32_t> inflight_new(loop)
    cdef InflightRequest *inflight = &loop.inflight[number]
    inflight.request = request
    inflight.kind = request.kind
    inflight.route = route_of(request)
    inflight.expires_at = request.expires_at
    loop.expiry_at = min(loop.expiry_at, inflight.expires_at)
    loop.stats.requests += 1
    loop.stats.waiting += 1
    loop.waiting[inflight.route].push_back(id_of(inflight, number))
    return 0


cdef bint inflight_has_room(ClientLoop *loop) noexcept nogil:
    return loop.stats.waiting + loop.stats.in_flight < INFLIGHT_MAX


cdef int inflight_take(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef Request *request
    while inflight_has_room(loop):
        request = <Request *> mailbox_take(loop.mail)
        if request == NULL:
            return 0
        if request.kind >= REQUEST_SESSION_OPEN:
            client_sessions_take(loop.client_sessions, request, now)
        else:
            inflight_add(loop, request)
    return 0


# To a node


cdef int route_connection(ClientLoop *loop, uint8_t route, uint64_t now) noexcept nogil:
    """Return the slot to which requests go now, or -1 if they have to wait."""
    if loop.paused_until[route] > now:
        return -1
    return loop.follower_connection if route == ROUTE_FOLLOWER else leader_connection(loop, now)


cdef int leader_connection(ClientLoop *loop, uint64_t now) noexcept nogil:
    """Return the slot of the leader, or of a node that forwards requests to it, or -1."""
    cdef Endpoint *endpoint
    cdef int slot
    cdef size_t i
    if loop.leader:
        slot = connection_to(loop, loop.leader)
        if slot >= 0:
            return slot
        for i in range(loop.endpoints.size()):
            endpoint = &loop.endpoints[i]
            if (endpoint.used and endpoint.node == loop.leader and now < endpoint.attempted_at + LEADER_CONNECT_US
                    and (endpoint.connection >= 0 or endpoint.name_lookup != NULL)):
                return -1
        if loop.leaderless_since == 0 or now == loop.leaderless_since:
            return -1  # the connection was lost in this turn, and the next attempt starts at once
    elif not loop.leaderless_since or now < loop.leaderless_since + LEADERLESS_US:
        return -1  # a node will report the new leader
    return loop.follower_connection


cdef int inflight_send(ClientLoop *loop, uint32_t number, uint32_t slot, uint64_t now) except -1 nogil:
    """Encode the request into the output of a connection. Returns 0, and changes nothing, if there is no memory."""
    cdef InflightRequest *inflight = &loop.inflight[number]
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef const buffer *body = inflight.request.command if inflight.request != NULL else NULL
    cdef uint32_t body_length = body.length if body != NULL else 0
    cdef uint32_t added = 8 if inflight.kind == REQUEST_AWAIT and body_length == AWAIT_BYTES else 0
    cdef uint32_t length = REQUEST_HEAD + body_length + added
    cdef size_t start = connection.out.size()
    cdef uint64_t time_left_us = inflight.expires_at - now if inflight.expires_at > now else 0
    cdef uint8_t *at
    cdef frame_part part
    if not output_fits(connection.out, FRAME_HEADER + length):
        return 0
    connection.out.resize(start + FRAME_HEADER + length)
    at = connection.out.data() + start + FRAME_HEADER
    store_le64(at, id_of(inflight, number))
    store_le32(at + 8, <uint32_t> min(max(time_left_us // 1000, <uint64_t> 1), <uint64_t> 0xffffffff))
    at[12] = inflight.kind
    if body_length:
        memcpy(at + REQUEST_HEAD, body.bytes, body_length)
    # The node must have applied every revision that the client has seen, so that the client never goes back in time.
    if inflight.kind == REQUEST_QUERY and inflight.route == ROUTE_FOLLOWER and body_length >= 9:
        store_le64(at + REQUEST_HEAD + 1, max(load_le64(at + REQUEST_HEAD + 1), loop.revision))
    elif added or (inflight.kind == REQUEST_AWAIT and body_length >= AWAIT_BYTES + 8):
        # The revision at which the waiter was queued arrived in a reply, so it is not above this one.
        store_le64(at + REQUEST_HEAD + AWAIT_BYTES, loop.revision)
    note_revision(loop, inflight, connection, body)
    part.bytes = at
    part.length = length
    frame_encode(connection.out.data() + start, KIND_ASK, 0, &part, 1)
    inflight.connection = <int> slot
    inflight.sent_at = now
    inflight.output_end = connection.bytes_written + (connection.out.size() - connection.sent)
    if connection.in_flight == 0 or (
        connection.in_flight_short == 0 and not connection.probed and not is_long_poll(inflight.kind)
    ):
        connection.waiting_since = now
        loop.check_at = min(loop.check_at, now + PROBE_AFTER_US)
    connection.in_flight += 1
    connection.in_flight_short += not is_long_poll(inflight.kind)
    connection.used_at = now
    loop.stats.in_flight += 1
    connection_queue_flush(loop, slot)
    return 1


cdef inline bint connection_has_room(const NodeConnection *connection) noexcept nogil:
    return (connection.in_flight_short < CONNECTION_REQUESTS_MAX
            and connection.out.size() - connection.sent < OUTPUT_MAX)


cdef int inflight_send_waiting(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef uint8_t route
    cdef uint64_t id
    cdef uint32_t number
    cdef InflightRequest *inflight
    cdef NodeConnection *connection
    cdef int slot
    verify_revision(loop, now)  # first, so that callers know of a rollback when they get their answers
    for route in range(ROUTES):
        if loop.waiting[route].empty():
            continue
        slot = route_connection(loop, route, now)
        if slot < 0:
            continue
        connection = &loop.connections[slot]
        while not loop.waiting[route].empty() and connection_has_room(connection):
            id = loop.waiting[route].front()
            loop.waiting[route].pop_front()
            inflight = inflight_by_id(loop, id)
            if inflight == NULL:
                continue
            loop.stats.waiting -= 1
            number = <uint32_t> (id & SLOT_MASK)
            if (
                is_long_poll(inflight.kind)
                and connection.in_flight - connection.in_flight_short >= CONNECTION_POLLS_MAX
            ) or inflight_send(loop, number, slot, now) == 0:
                finish(loop, number, OUTCOME_OVERLOADED, 0, NULL)
    return verify_revision(loop, now) if loop.revision_unverified else 0


cdef int inflight_new_internal(ClientLoop *loop, uint8_t kind, uint8_t route, uint64_t now) except -1 nogil:
    """Return the number of a request of the loop itself, for inflight_send."""
    cdef uint32_t number = <uint32_t> inflight_new(loop)
    cdef InflightRequest *inflight = &loop.inflight[number]
    inflight.request = NULL
    inflight.kind = kind
    inflight.route = route
    inflight.expires_at = now + PROBE_TIMEOUT_US + PROBE_AFTER_US
    loop.expiry_at = min(loop.expiry_at, inflight.expires_at)
    return <int> number


# Replies


cdef void detach(ClientLoop *loop, InflightRequest *inflight) noexcept nogil:
    """Take the request off its connection, or out of those that wait for one. Call `finish` or `requeue` next."""
    cdef NodeConnection *connection
    if inflight.connection < 0:
        loop.stats.waiting -= 1
        return
    connection = &loop.connections[inflight.connection]
    connection.in_flight -= 1
    connection.in_flight_short -= not is_long_poll(inflight.kind)
    loop.stats.in_flight -= 1
    inflight.connection = -1


cdef int finish(ClientLoop *loop, uint32_t number, uint8_t outcome, uint64_t index, buffer *result) except -1 nogil:
    """Answer the request, and free its slot. Takes over `result`."""
    cdef InflightRequest *inflight = &loop.inflight[number]
    cdef Request *request = inflight.request
    inflight.used = False
    inflight.request = NULL
    loop.free_inflight.push_back(number)
    if request == NULL and inflight.kind == REQUEST_READ and outcome != OUTCOME_DONE:
        verification_failed(loop, inflight.verify_round, outcome)
    if request != NULL:
        loop.stats.replies += 1
        request_answer(request, outcome, index, loop.term, loop.leader, result)
    return 0


cdef int requeue(ClientLoop *loop, uint32_t number) except -1 nogil:
    """Let the request wait for a connection again, under another id."""
    cdef InflightRequest *inflight = &loop.inflight[number]
    inflight.generation += 1
    loop.stats.waiting += 1
    loop.stats.retries += 1
    loop.waiting[inflight.route].push_back(id_of(inflight, number))
    return 0


cdef inline bint is_of_client_session(const InflightRequest *inflight) noexcept nogil:
    """Whether a client session sent it, which decides when to send it again, and after which other commands."""
    return inflight.kind == REQUEST_PROPOSE and inflight.request != NULL and inflight.request.callback != NULL


cdef bint is_retryable(uint8_t outcome) noexcept nogil:
    """Whether a node has proved that the request did not happen, and it may succeed later or on another node."""
    return outcome in (
        OUTCOME_NO_LEADER, OUTCOME_NOT_LEADER, OUTCOME_TRANSFERRING, OUTCOME_REPLACED, OUTCOME_STOPPED_BEFORE,
    )


cdef inline uint8_t outcome_without_memory(uint8_t kind) noexcept nogil:
    """Return the outcome of a request whose reply was dropped."""
    return OUTCOME_OVERLOADED if is_idempotent(kind) else OUTCOME_CONNECTION_LOST


cdef int inflight_reply_dropped(ClientLoop *loop, uint32_t slot) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef const uint8_t *at = connection.input.data() + connection.input_begin
    cdef uint64_t id
    cdef InflightRequest *inflight
    if connection.input_end - connection.input_begin < FRAME_HEADER + REPLY_HEAD or at[4] != KIND_ANSWER:
        return 0
    id = load_le64(at + FRAME_HEADER)
    inflight = inflight_by_id(loop, id)
    if inflight == NULL or inflight.connection != <int> slot:
        return 0
    detach(loop, inflight)
    return finish(loop, <uint32_t> (id & SLOT_MASK), outcome_without_memory(inflight.kind), 0, NULL)


cdef bint may_leader_have_history(
    ClientLoop *loop, const InflightRequest *inflight, uint32_t slot, const frame *reply
) noexcept nogil:
    """Whether a follower lacks the history for a watch, and the leader can be asked. The watch may have begun there."""
    if inflight.kind != REQUEST_WATCH or inflight.route != ROUTE_FOLLOWER or reply.length == REPLY_HEAD:
        return False
    return reply.payload[REPLY_HEAD] != 0 and loop.leader != 0 and connection_to(loop, loop.leader) not in (-1, <int> slot)


cdef inline void note_confirmation(ClientLoop *loop, const InflightRequest *inflight) noexcept nogil:
    """A request has succeeded. If it needed a majority, its revision has all that was acknowledged before it was sent."""
    if inflight.route == ROUTE_LEADER and inflight.kind <= REQUEST_QUERY and inflight.sent_at > loop.confirmed_at:
        atomic_store64(&loop.confirmed_at, inflight.sent_at)


cdef int inflight_reply(ClientLoop *loop, uint32_t slot, const frame *reply, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef const uint8_t *at = reply.payload
    cdef uint32_t number
    cdef uint64_t id, index, term, leader
    cdef uint8_t outcome
    cdef buffer *result = NULL
    cdef InflightRequest *inflight
    cdef bint may_retry
    if reply.length < REPLY_HEAD:
        loop.endpoints[connection.endpoint].last_error.kind = ERROR_DAMAGED
        connection.error = -1
        return 0
    id = load_le64(at)
    outcome = at[8]
    index = load_le64(at + 9)
    term = load_le64(at + 17)
    leader = load_le64(at + 25)
    if leader:
        update_leadership(loop, leader, term, connection.node, now)
    inflight = inflight_by_id(loop, id)
    if inflight == NULL or inflight.connection != <int> slot:
        return 0  # it has expired, or was sent to another node
    connection.has_answered = True
    if leader == 0 and loop.leader and loop.follower_connection == <int> slot and inflight.request == NULL:
        avoid_lagging_node(loop, slot, now)  # the probe has found it cut off, so its watches would miss changes
    number = <uint32_t> (id & SLOT_MASK)
    may_retry = now + RETRY_MARGIN_US < inflight.expires_at
    detach(loop, inflight)
    if inflight.request == NULL and inflight.kind == REQUEST_READ:
        if outcome == OUTCOME_DONE:
            if revision_verified(loop, inflight.verify_round, inflight.min_revision, index):
                forget_terms(loop)
                update_leadership(loop, leader, term, connection.node, now)
            note_confirmation(loop, inflight)
        else:
            loop.paused_until[ROUTE_LEADER] = max(loop.paused_until[ROUTE_LEADER], now + ROUTE_PAUSE_US)
        return finish(loop, number, outcome, index, NULL)
    if outcome == OUTCOME_DONE and may_retry and may_leader_have_history(loop, inflight, slot, reply):
        inflight.route = ROUTE_LEADER
        return requeue(loop, number)
    if outcome == OUTCOME_DONE:
        if index < inflight.min_revision and (inflight.kind == REQUEST_READ or inflight.kind == REQUEST_QUERY):
            loop.revision_unverified = True
        if inflight.kind != REQUEST_STATUS and inflight.kind != REQUEST_MEMBERS and index > loop.revision:
            atomic_store64(&loop.revision, index)
        note_confirmation(loop, inflight)
        if inflight.route == ROUTE_LEADER:
            loop.leader_suspect = False
        if reply.length > REPLY_HEAD and inflight.request != NULL:
            result = buffer_from(at + REPLY_HEAD, reply.length - REPLY_HEAD)
            if result == NULL:
                return finish(loop, number, outcome_without_memory(inflight.kind), 0, NULL)
        return finish(loop, number, outcome, index, result)
    if is_retryable(outcome) and inflight.request != NULL and not is_of_client_session(inflight):
        inflight.refusal = OUTCOME_NO_LEADER if outcome == OUTCOME_STOPPED_BEFORE else outcome
        if not may_retry:
            return finish(loop, number, inflight.refusal, 0, NULL)
        # If a newer leader is known by now, the refusal says nothing about it.
        if inflight.route == ROUTE_FOLLOWER or (term >= loop.term and (loop.leader == leader or leader == 0)):
            loop.paused_until[inflight.route] = max(loop.paused_until[inflight.route], now + ROUTE_PAUSE_US)
            loop.leader_suspect = loop.leader_suspect or inflight.route == ROUTE_LEADER
        return requeue(loop, number)
    if (outcome in (OUTCOME_CONNECTION_LOST, OUTCOME_STOPPED_AFTER) and inflight.request != NULL
            and is_idempotent(inflight.kind) and may_retry):
        inflight.refusal = OUTCOME_NO_LEADER
        loop.paused_until[inflight.route] = max(loop.paused_until[inflight.route], now + ROUTE_PAUSE_US)
        return requeue(loop, number)
    if outcome == OUTCOME_PENDING or outcome == OUTCOME_STOPPED_AFTER or outcome == OUTCOME_UNREACHABLE:
        outcome = OUTCOME_CONNECTION_LOST  # these describe the node's state; for the caller, the result is unknown
    if (reply.length > REPLY_HEAD and inflight.request != NULL
            and outcome in (OUTCOME_REJECTED, OUTCOME_MALFORMED, OUTCOME_DENIED)):
        result = buffer_from(at + REPLY_HEAD, reply.length - REPLY_HEAD)  # the reason in words
    return finish(loop, number, outcome, index, result)


cdef int inflight_connection_lost(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef size_t i
    cdef InflightRequest *inflight
    loop.stats.connections_lost += 1
    loop.leader_suspect = loop.leader_suspect or connection.node == loop.leader
    if connection.in_flight == 0:
        return 0
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if not inflight.used or inflight.connection != <int> slot:
            continue
        detach(loop, inflight)
        if inflight.request == NULL:
            finish(loop, i, OUTCOME_CONNECTION_LOST, 0, NULL)
        elif connection.bytes_written < inflight.output_end:
            if is_of_client_session(inflight):
                finish(loop, i, OUTCOME_UNREACHABLE, 0, NULL)
            else:
                requeue(loop, i)
        elif is_idempotent(inflight.kind) and inflight.connections_lost < CONNECTIONS_LOST_MAX:
            inflight.connections_lost += 1
            requeue(loop, i)
        else:
            finish(loop, i, OUTCOME_CONNECTION_LOST, 0, NULL)
    return 0


cdef int inflight_leader_changed(ClientLoop *loop, uint64_t old_leader, uint64_t now) except -1 nogil:
    """Writes stay where they are: the old leader may still answer them, and sending them twice is not safe."""
    cdef int slot = connection_to(loop, old_leader) if old_leader else -1
    cdef size_t i
    cdef InflightRequest *inflight
    if slot < 0 or loop.leader == old_leader or loop.connections[slot].in_flight == 0:
        return 0
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if (not inflight.used or inflight.connection != slot or inflight.route != ROUTE_LEADER
                or not is_idempotent(inflight.kind)):
            continue
        detach(loop, inflight)
        if inflight.request != NULL:
            requeue(loop, i)
        else:
            finish(loop, i, OUTCOME_NO_LEADER, 0, NULL)  # the barrier of verify_revision, which is sent again
    return 0


# Timeouts


cdef int send_probe(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    """Ask the node for its status. Any byte from it shows that it is alive."""
    cdef int number = inflight_new_internal(loop, REQUEST_STATUS, ROUTE_FOLLOWER, now)
    inflight_send(loop, <uint32_t> number, slot, now)
    loop.connections[slot].probed = True
    return 0


cdef int avoid_lagging_node(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    """Send local reads elsewhere for a while, if another node is connected.

    A node that is cut off from the others may wait for a revision that it will not receive.
    """
    cdef size_t i
    cdef InflightRequest *inflight
    for i in range(<uint32_t> CONNECTIONS_MAX):
        if i != slot and is_open(&loop.connections[i]) and not loop.connections[i].probed:
            break
    else:
        return 0
    loop.connections[slot].lagging_until = now + LAGGING_US
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if (inflight.used and inflight.connection == <int> slot and inflight.route == ROUTE_FOLLOWER
                and inflight.request != NULL):
            detach(loop, inflight)
            requeue(loop, i)
    return 0


cdef uint64_t inflight_check_connections(ClientLoop *loop, uint64_t now) except? 0 nogil:
    cdef uint64_t due = NEVER, at
    cdef NodeConnection *connection
    cdef uint32_t slot
    for slot in range(<uint32_t> CONNECTIONS_MAX):
        connection = &loop.connections[slot]
        if connection.state == CONNECTION_FREE:
            continue
        if connection.deadline:
            if connection.deadline <= now:
                if connection.state == CONNECTION_OPEN:
                    inflight_connection_lost(loop, slot, now)
                connection_close(
                    loop, slot, ERROR_CONNECT_TIMEOUT if connection.state == CONNECTION_CONNECTING
                    else ERROR_WELCOME_TIMEOUT if connection.state == CONNECTION_GREETING else ERROR_UNRESPONSIVE, 0, now,
                )
                continue
            due = min(due, connection.deadline)
        if connection.state == CONNECTION_OPEN and connection.in_flight:
            at = connection.waiting_since + (PROBE_AFTER_US if connection.in_flight_short else POLL_PROBE_AFTER_US)
            if connection.probed:
                at += PROBE_TIMEOUT_US
            if at > now:
                due = min(due, at)
            elif connection.probed:
                inflight_connection_lost(loop, slot, now)
                connection_close(loop, slot, ERROR_UNRESPONSIVE, 0, now)
            else:
                if connection.in_flight_short and loop.follower_connection == <int> slot:
                    avoid_lagging_node(loop, slot, now)
                send_probe(loop, slot, now)
                due = min(due, now + PROBE_TIMEOUT_US)
    return max(due, <uint64_t> 1)


cdef uint64_t inflight_deadline(ClientLoop *loop, uint64_t now) noexcept nogil:
    """Return when a request expires, or a route with waiting requests has to be checked again."""
    cdef uint64_t due = loop.expiry_at
    cdef uint8_t route
    if loop.revision_unverified:
        due = min(due, route_check_at(loop, ROUTE_LEADER, now))
    for route in range(ROUTES):
        if not loop.waiting[route].empty():
            due = min(due, route_check_at(loop, route, now))
    return due


cdef inline uint64_t route_check_at(ClientLoop *loop, uint8_t route, uint64_t now) noexcept nogil:
    return loop.paused_until[route] if loop.paused_until[route] > now else now + RECHECK_US


cdef int drop_stale_ids(ClientLoop *loop) except -1 nogil:
    """Remove the ids of requests that are over. Without a connection, nothing else takes them out."""
    cdef uint8_t route
    cdef uint64_t id
    cdef size_t i, count
    for route in range(ROUTES):
        count = loop.waiting[route].size()
        if count < 2 * loop.stats.waiting + STALE_IDS_MAX:
            continue
        for i in range(count):
            id = loop.waiting[route].front()
            loop.waiting[route].pop_front()
            if inflight_by_id(loop, id) != NULL:
                loop.waiting[route].push_back(id)
    return 0


cdef int inflight_expire(ClientLoop *loop, uint64_t now) except -1 nogil:
    """Answer expired requests: the outcome is unknown if a node may have them, and else says why none could take them."""
    cdef uint64_t next_expiry = NEVER, at
    cdef size_t i
    cdef InflightRequest *inflight
    cdef int slot
    cdef uint8_t outcome
    cdef bint is_sent
    if now < loop.expiry_at:
        return 0
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if not inflight.used:
            continue
        is_sent = inflight.connection >= 0  # or in the output, which may be written at any moment
        at = inflight.expires_at
        if is_long_poll(inflight.kind) and (is_sent or route_connection(loop, inflight.route, now) >= 0):
            at += LONG_POLL_GRACE_US  # the node ends it with a reply, even if its timeout is 0
        if at > now:
            next_expiry = min(next_expiry, at)
            continue
        if is_sent:
            outcome = OUTCOME_EXPIRED
        elif inflight.refusal:
            outcome = inflight.refusal
        elif route_connection(loop, inflight.route, now) >= 0:
            outcome = OUTCOME_OVERLOADED
        else:
            outcome = OUTCOME_NO_LEADER if count_open(loop) else OUTCOME_UNREACHABLE
        loop.stats.expired += 1
        slot = -1
        if inflight.route == ROUTE_FOLLOWER and inflight.request != NULL and not is_long_poll(inflight.kind):
            slot = inflight.connection
        detach(loop, inflight)
        finish(loop, i, outcome, 0, NULL)
        if slot >= 0 and slot == loop.follower_connection:
            avoid_lagging_node(loop, <uint32_t> slot, now)
    drop_stale_ids(loop)
    # At most once in a millisecond, however many requests there are.
    loop.expiry_at = max(next_expiry, now + 1000) if next_expiry != NEVER else NEVER
    return 0


cdef int send_withdrawal(ClientLoop *loop, uint32_t slot, vector[uint64_t] *ids, uint64_t now) except -1 nogil:
    """Tell a node to end these long polls. Nothing waits for its answer, whose id is that of the first one."""
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef size_t i, start = connection.out.size()
    cdef frame_part part
    cdef uint8_t *at
    part.length = REQUEST_HEAD + 8 * ids.size()
    if not output_fits(connection.out, FRAME_HEADER + part.length):
        return 0  # they end at their timeouts
    connection.out.resize(start + FRAME_HEADER + part.length)
    at = connection.out.data() + start + FRAME_HEADER
    store_le64(at, ids.front())
    store_le32(at + 8, PROBE_TIMEOUT_US // 1000)
    at[12] = REQUEST_WITHDRAW
    for i in range(ids.size()):
        store_le64(at + REQUEST_HEAD + 8 * i, ids[0][i])
    part.bytes = at
    frame_encode(connection.out.data() + start, KIND_ASK, 0, &part, 1)
    connection.used_at = now
    connection_queue_flush(loop, slot)
    return 0


cdef int inflight_withdraw(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef uint32_t given_up = requests_given_up() - loop.given_up
    cdef vector[vector[uint64_t]] ids
    cdef InflightRequest *inflight
    cdef size_t i
    if given_up == 0 or (given_up < WITHDRAW_BATCH and now < loop.withdrawn_at + WITHDRAW_PAUSE_US):
        return 0
    loop.given_up += given_up
    loop.withdrawn_at = now
    ids.resize(CONNECTIONS_MAX)
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if inflight.used and is_long_poll(inflight.kind) and request_abandoned(inflight.request):
            if inflight.connection >= 0:
                ids[inflight.connection].push_back(id_of(inflight, i))
            detach(loop, inflight)
            finish(loop, i, OUTCOME_EXPIRED, 0, NULL)
    for i in range(ids.size()):
        if not ids[i].empty():
            send_withdrawal(loop, i, &ids[i], now)
    return 0


cdef void inflight_stop(ClientLoop *loop) noexcept nogil:
    """Answer every request of a loop that has ended."""
    cdef Request *request
    cdef InflightRequest *inflight
    cdef size_t i
    cdef bint is_written
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if not inflight.used or inflight.request == NULL:
            continue
        request = inflight.request
        inflight.request = NULL
        is_written = (inflight.connection >= 0
                      and loop.connections[inflight.connection].bytes_written >= inflight.output_end)
        request_answer(
            request, OUTCOME_STOPPED_AFTER if is_written else OUTCOME_STOPPED_BEFORE, 0, loop.term, loop.leader, NULL
        )
    loop.inflight.clear()
    client_sessions_stopped(loop.client_sessions)
    while True:
        request = <Request *> mailbox_take(loop.mail)
        if request == NULL:
            return
        if request.kind < REQUEST_SESSION_OPEN:
            request_answer(request, OUTCOME_STOPPED_BEFORE, 0, loop.term, loop.leader, NULL)
        elif client_sessions_take(loop.client_sessions, request, 0) < 0:
            return  # a stopped session only refuses, which cannot fail
