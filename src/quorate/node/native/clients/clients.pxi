"""Connections of clients: hello and welcome, requests in, answers out.

A request of a client becomes the same Request as one of this process, except that its answer goes into the output of the
connection. All requests of one turn go into the core together, and all answers of one turn leave each connection with one
system call. When a connection ends, the client is forgotten at once and its answers are dropped.

Everything that a client can use is limited and counted: connections, unanswered requests, bytes of a frame, time for the rest
of it, output that it does not read. The node stops reading from a client above a limit, which slows it down. Only a client that
does not read its answers is disconnected (client_output.pxi).
"""

ctypedef unordered_map[uint64_t, Session*].iterator session_iterator

cdef enum:
    CLIENT_WAITERS_MAX = 32768                 # parked requests of one client, which CLIENT_REQUESTS_MAX does not count
    CLIENT_PAYLOAD_MAX = ENTRY_BYTES_MAX + 64
    CLIENT_READS_PER_EVENT = 8                 # of 64 KiB, so that one busy client does not delay the others
    FRAMES_PER_TURN = 4096                     # of one client
    CLIENT_REQUESTS_OF_ALL = 65536             # unanswered requests of all clients, and everything that is pending in the loop
    PARTIAL_BYTES_OF_ALL = 67108864            # of incomplete frames; then the one that is due first is closed

cdef uint64_t CLIENT_IDLE_US = 2000000             # for a first request, when another client needs the place
cdef uint64_t REQUEST_TIMEOUT_MAX_US = 3600000000


cdef int prepare_clients(Loop *loop, uint32_t most) except -1:
    """Before the loop starts: make room for `most` clients."""
    cdef uint32_t i
    loop.clients.slots.assign(most, NULL)
    loop.clients.generations.assign(most, 0)
    loop.clients.free.reserve(most)
    for i in range(most):
        loop.clients.free.push_back(most - 1 - i)
    return 0


# Accepting


cdef int close_idle_client(Loop *loop) except -1 nogil:
    """Make room for a client: close the oldest one that has never sent a request."""
    cdef Client *oldest = NULL
    cdef Client *client
    cdef size_t i
    for i in range(loop.clients.slots.size()):
        client = loop.clients.slots[i]
        if client != NULL and not client.has_asked and (oldest == NULL or client.welcomed_at < oldest.welcomed_at):
            oldest = client
    if oldest == NULL or oldest.welcomed_at + CLIENT_IDLE_US > clock_microseconds():
        return 0
    return refuse_client(
        loop, oldest, CLIENT_IDLE, TURNED_TOO_MANY, b"this node closed an idle connection to make room for another client"
    )


cdef int accept_client(Loop *loop, uint32_t peer_slot) except -1 nogil:
    """Take over a connection that sent the hello of a client."""
    cdef Clients *clients = &loop.clients
    cdef Client *client
    cdef Connection *connection
    cdef client_hello hello
    cdef frame received
    cdef size_t size
    cdef uint32_t slot
    cdef uint8_t[CLUSTER_ID] any_cluster
    cdef Connection refused = zeroed[Connection]()
    cdef string refusal = posted_refusal(loop)
    cdef int newer
    if clients.free.empty():
        close_idle_client(loop)
    if clients.free.empty():
        close_client_of_largest_grant(loop, &loop.peers.connections[peer_slot])
    if clients.free.empty() or descriptor_is_among_last(loop.peers.connections[peer_slot].fd, DESCRIPTORS_RESERVED):
        hand_over_connection(&loop.peers, peer_slot, &refused)
        clients.counters[CLIENT_TURNED_AWAY] += 1
        send_refusal(&refused, TURNED_TOO_MANY, b"this node has its maximum number of clients; connect to another one")
        tls_free(refused.encryption)
        net_close(refused.fd)
        buffer_release(refused.chunk)
        return 0
    client = new Client()
    client.references = 1
    connection = &client.connection
    hand_over_connection(&loop.peers, peer_slot, connection)
    slot = clients.free.back()
    client.slot = slot
    client.clients = clients
    clients.generations[slot] += 1
    connection.state = OPEN
    connection.generation = clients.generations[slot]
    if poller_add(loop.poll, connection.fd, POLLER_READ, (<uint64_t>connection.generation << 32) | TOKEN_CLIENTS | slot):
        tls_free(connection.encryption)
        net_close(connection.fd)
        buffer_release(connection.chunk)
        clients.counters[CLIENT_TURNED_AWAY] += 1
        release_client(client)
        return 0
    clients.free.pop_back()
    clients.slots[slot] = client
    clients.count += 1
    if frame_decode(
        connection.chunk.bytes + connection.begin, connection.end - connection.begin, CLIENT_PAYLOAD_MAX, &received, &size
    ) != FRAME_WHOLE:
        return refuse_client(loop, client, CLIENT_MALFORMED, TURNED_MALFORMED, b"malformed hello")
    connection.begin += <uint32_t>size
    newer = request_hello(received.payload, received.length, &hello)
    if newer > 0:
        return refuse_client(
            loop, client, CLIENT_NEWER, TURNED_VERSION,
            b"this node runs an older version than the client; upgrade the node first",
        )
    if newer < 0:
        return refuse_client(loop, client, CLIENT_MALFORMED, TURNED_MALFORMED, b"malformed hello")
    if not refusal.empty() and not reads_bulletin(&hello):
        return refuse_client(loop, client, CLIENT_DISMISSED, TURNED_TOO_MANY, refusal.c_str())
    memset(any_cluster, 0, sizeof(any_cluster))
    if memcmp(hello.cluster, any_cluster, CLUSTER_ID) != 0 and memcmp(hello.cluster, loop.peers.cluster, CLUSTER_ID) != 0:
        return refuse_client(loop, client, CLIENT_WRONG_CLUSTER, TURNED_CLUSTER, b"this node belongs to another cluster")
    if connection.encryption != NULL and is_revoked(loop, connection):
        return refuse_client(loop, client, CLIENT_REVOKED, TURNED_SECRET, b"this grant was revoked; request a new one")
    client.welcomed_at = clock_microseconds()
    memcpy(client.nonce, hello.nonce, CLIENT_NONCE)
    client.process = watch_process(loop, connection.fd, hello.process, hello.started)
    clients.counters[CLIENT_WELCOMED] += 1
    encode_topology(loop)
    queue_topology(client, KIND_WELCOME)
    return decode_frames(loop, client)


cdef int accept_clients(Loop *loop) except -1 nogil:
    """Take over all connections that sent the hello of a client. Once a turn."""
    cdef size_t i
    for i in range(loop.peers.arrived.size()):
        # It may have been closed meanwhile.
        if loop.peers.connections[loop.peers.arrived[i]].state == ARRIVED:
            accept_client(loop, loop.peers.arrived[i])
    loop.peers.arrived.clear()
    return 0


# Receiving


cdef bint is_client_token(uint64_t token) noexcept nogil:
    """Return whether an event of the poller belongs to a client."""
    return (<uint32_t>token & TOKEN_CLIENTS) != 0


cdef int client_ready(Loop *loop, uint64_t token, uint32_t ready) except -1 nogil:
    """Process an event of the poller."""
    cdef uint32_t slot = <uint32_t>token & ~TOKEN_CLIENTS
    cdef Client *client = loop.clients.slots[slot] if slot < loop.clients.slots.size() else NULL
    if client == NULL or client.connection.generation != <uint32_t>(token >> 32):
        return 0
    if ready & POLLER_WRITE:
        queue_client(client)
    if client.paused or client.scheduled:
        # Process what it sent so far first. If the other side is gone, there is no need.
        return close_client(loop, client) if ready & POLLER_CLOSED and not ready & POLLER_READ else 0
    if ready & (POLLER_READ | POLLER_CLOSED):
        return receive_from_client(loop, client)
    return 0


cdef int receive_from_client(Loop *loop, Client *client) except -1 nogil:
    """Read what has arrived, and take the requests in it."""
    cdef Connection *connection = &client.connection
    cdef int64_t count
    cdef uint32_t room
    cdef int i
    for i in range(CLIENT_READS_PER_EVENT):
        if connection.chunk == NULL and loop.clients.spare != NULL:
            connection.chunk = loop.clients.spare
            connection.begin = connection.end = 0
            loop.clients.spare = NULL
        if reserve_input(connection) < 0:
            return close_client(loop, client)
        room = connection.chunk.length - connection.end
        count = tls_read(connection.encryption, connection.fd, connection.chunk.bytes + connection.end, room)
        if count < 0:
            return close_client(loop, client)
        connection.end += <uint32_t>count
        loop.clients.counters[CLIENT_BYTES_RECEIVED] += count
        if count < room:
            break
        if connection.need <= connection.end - connection.begin:
            break  # enough to decode; the poller reports the rest again
    return decode_frames(loop, client)


cdef inline bint is_saturated(const Client *client) noexcept nogil:
    """Return whether a client has so many unanswered requests or so much output that it is not read from."""
    return client.unanswered - client.waiting.size() >= CLIENT_REQUESTS_MAX or queued_output(client) > CLIENT_OUTPUT_ENOUGH


cdef bint client_may_wait(const Request *request, uint64_t free) noexcept nogil:
    """Return whether one more request may be parked, with `free` places left.

    One client can have half of all places, the next one half of the rest, and so on. So there is always a free place.
    """
    if request.callback != client_request_answered:
        return True  # a request of this process
    return (<Client *>request.owner).waiting.size() < min(<uint64_t>CLIENT_WAITERS_MAX, free)


cdef int close_slowest_sender(Loop *loop) except -1 nogil:
    """Too many bytes of incomplete frames: close the client whose frame is due first."""
    cdef Client *oldest = NULL
    cdef size_t i
    for i in range(loop.clients.slots.size()):
        if loop.clients.slots[i] != NULL and loop.clients.slots[i].partial_bytes and (
            oldest == NULL or loop.clients.slots[i].input_due < oldest.input_due
        ):
            oldest = loop.clients.slots[i]
    return refuse_client(
        loop, oldest, CLIENT_SLOW, TURNED_MALFORMED, b"too many large requests are being received at once; try again"
    )


cdef int decode_frames(Loop *loop, Client *client) except -1 nogil:
    """Take all complete requests."""
    cdef Clients *clients = &loop.clients
    cdef Connection *connection = &client.connection
    cdef uint64_t now = clock_microseconds()
    cdef frame received
    cdef size_t size
    cdef int status, left = FRAMES_PER_TURN
    while connection.begin < connection.end:
        if is_saturated(client) or client.large_bytes > CLIENT_LARGE_ENOUGH:
            track_frame(client, 0, now)
            if client.large_bytes > CLIENT_LARGE_ENOUGH:
                begin_large(client, now)
            client.paused = True
            clients.counters[CLIENT_PAUSED] += 1
            return update_interest(loop, client)
        if left == 0:
            track_frame(client, 0, now)
            client.scheduled = True
            clients.scheduled.push_back(client.slot)
            return update_interest(loop, client)
        left -= 1
        status = frame_decode(
            connection.chunk.bytes + connection.begin, connection.end - connection.begin, CLIENT_PAYLOAD_MAX, &received, &size
        )
        if status == FRAME_MORE:
            track_frame(client, size, now)
            connection.need = <uint32_t>size
            return close_slowest_sender(loop) if clients.partial_bytes > PARTIAL_BYTES_OF_ALL else update_interest(loop, client)
        if status == FRAME_TOO_LARGE:
            return refuse_client(loop, client, CLIENT_TOO_LARGE, TURNED_TOO_LARGE, b"the request is too large")
        if status != FRAME_WHOLE:
            return refuse_client(loop, client, CLIENT_MALFORMED, TURNED_MALFORMED, b"malformed frame")
        connection.begin += <uint32_t>size
        connection.need = 0
        track_frame(client, 0, now)
        if received.kind == KIND_PROOF and connection.encryption != NULL:
            receive_client_proof(loop, client, &received)
        elif received.kind != KIND_ASK or receive_request(loop, client, &received, now) == 0:
            return refuse_client(loop, client, CLIENT_MALFORMED, TURNED_MALFORMED, b"unexpected kind of frame")
    track_frame(client, 0, now)
    if connection.chunk != NULL and connection.chunk.length == CHUNK_BYTES and clients.spare == NULL:
        clients.spare = connection.chunk
    else:
        buffer_release(connection.chunk)
    connection.chunk = NULL
    connection.begin = connection.end = 0
    return update_interest(loop, client)


# Requests


cdef bint is_command(const buffer *body, command *decoded) noexcept nogil:
    """Return whether a body is a valid command."""
    return command_admit(body.bytes, body.length, decoded) == NULL


cdef int receive_request(Loop *loop, Client *client, const frame *received, uint64_t now) except -1 nogil:
    """Queue a request for the next step, or answer it at once. Return 0 if it is malformed."""
    cdef Clients *clients = &loop.clients
    cdef ask_frame header
    cdef buffer *body
    cdef Request *request
    cdef command decoded
    cdef rights_check check
    cdef int right = RIGHT_GRANTED
    if request_ask(received.payload, received.length, &header) != 0:
        return 0
    body = buffer_from(header.body.bytes, header.body.length)
    if body == NULL:
        return 0
    request = new Request()
    request.references = 1
    request.kind = header.kind
    request.command = body
    request.expires_at = now + min(<uint64_t>header.patience_ms * 1000, REQUEST_TIMEOUT_MAX_US)
    request.callback = client_request_answered
    request.owner = client
    request.tag = header.id
    request.process = client.process
    request.abandoned = &client.unwanted
    client.references += 1
    client.unanswered += 1
    count_large(client, request, 1)
    client.requests += 1
    clients.counters[CLIENT_REQUESTS] += 1
    client.has_asked = True
    if header.kind == REQUEST_PROPOSE and not is_command(body, &decoded):
        request_answer(request, OUTCOME_MALFORMED, 0, loop.raft.term, loop.raft.leader, NULL)
        return 1
    if client.connection.encryption != NULL:
        check.client = tls_peer(client.connection.encryption)
        right = check_right(loop, &check, header.kind, body, &decoded)
    if right != RIGHT_GRANTED:
        deny_request(loop, request, &check, right)
    elif (
        header.kind == REQUEST_PROPOSE and decoded.operation == OPERATION_SESSION_OPEN
        and exceeds_session_share(loop, &decoded)
    ):
        clients.counters[CLIENT_OVERLOADED] += 1
        refuse_session(loop, request)
    elif is_urgent(header.kind, body) and clients.urgent.size() < CLIENT_REQUESTS_OF_ALL:
        clients.urgent.push_back(request)
    elif loop.requests.pending + clients.requests.size() - clients.first_request >= CLIENT_REQUESTS_OF_ALL + <size_t> (
        CLIENT_REQUESTS_OF_ALL // 8 if request_frees(request) else 0
    ):
        clients.counters[CLIENT_OVERLOADED] += 1
        request_answer(request, OUTCOME_OVERLOADED, 0, loop.raft.term, loop.raft.leader, NULL)
    else:
        clients.requests.push_back(request)
    return 1


cdef bint is_urgent(uint8_t kind, const buffer *body) noexcept nogil:
    """Return whether a request needs no majority. The first byte of a query says whether it is local."""
    return kind in (REQUEST_STATUS, REQUEST_MEMBERS, REQUEST_RENEW, REQUEST_WITHDRAW) or (
        kind == REQUEST_QUERY and body.length and body.bytes[0] == 1
    )


cdef Request *next_urgent_request(Loop *loop) noexcept nogil:
    """Return the next request that needs no majority, or NULL."""
    cdef Request *request
    if loop.clients.urgent.empty():
        return NULL
    request = loop.clients.urgent.front()
    loop.clients.urgent.pop_front()
    return request


cdef Request *next_client_request(Loop *loop) noexcept nogil:
    """Return the next request, or NULL."""
    cdef Clients *clients = &loop.clients
    if clients.first_request == clients.requests.size():
        clients.requests.clear()
        clients.first_request = 0
        return NULL
    clients.first_request += 1
    return clients.requests[clients.first_request - 1]


cdef bint has_client_requests(Loop *loop) noexcept nogil:
    """Return whether requests wait for the next step."""
    return loop.clients.first_request < loop.clients.requests.size()


cdef int continue_clients(Loop *loop) except -1 nogil:
    """Decode frames that earlier turns left."""
    cdef Clients *clients = &loop.clients
    cdef vector[uint32_t] now
    cdef Client *client
    cdef size_t i
    if clients.scheduled.empty():
        return 0
    now.swap(clients.scheduled)
    for i in range(now.size()):
        client = clients.slots[now[i]]
        # The slot may belong to another client by now.
        if client != NULL and client.scheduled:
            client.scheduled = False
            if client.unread:
                client.unread = False
                receive_from_client(loop, client)
            else:
                decode_frames(loop, client)
    return 0


# Timeouts and the end


cdef bint clients_busy(Loop *loop) noexcept nogil:
    """Return whether there is work that no event will wake the loop for."""
    return not loop.clients.scheduled.empty() or not loop.clients.unsent.empty() or not loop.clients.urgent.empty()


cdef uint64_t clients_deadline(Loop *loop) noexcept nogil:
    """When clients_tick() has something to do."""
    cdef uint64_t check = loop.clients.next_check if loop.clients.next_check else <uint64_t>-1
    return min(check, rest_deadline(&loop.clients))


cdef int clients_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Close clients that took too long. Once a turn."""
    cdef Clients *clients = &loop.clients
    cdef Client *client
    cdef size_t i
    end_rests(clients, now)
    if clients.next_check == 0 or clients.next_check > now:
        return 0
    clients.next_check = now + CLIENT_CHECK_US
    for i in range(clients.slots.size()):
        client = clients.slots[i]
        if client == NULL:
            continue
        if client.backup_due and client.backup_due <= now:
            end_backup(loop, client)
        if client.input_due and client.input_due <= now:
            refuse_client(loop, client, CLIENT_SLOW, TURNED_MALFORMED, b"the rest of a frame did not arrive in time")
        elif has_stopped_reading(client, now):
            refuse_client(loop, client, CLIENT_STUCK, TURNED_STUCK, b"the client does not read its answers")
        elif client.connection.proof_due and client.connection.proof_due <= now:
            refuse_client(loop, client, CLIENT_REVOKED, TURNED_SECRET, b"the secret was replaced; use the new one")
        elif client.output_due:
            # The poller reports room only once megabytes have been read. Writing now shows if a slow client reads at all.
            queue_client(client)
    return 0


cdef void close_clients(Loop *loop) noexcept nogil:
    """Send what can be sent at once, and close all connections. May be called again."""
    cdef Clients *clients = &loop.clients
    cdef Client *client
    cdef Connection *connection
    cdef size_t i
    while clients.first_request < clients.requests.size():
        clients.first_request += 1
        request_answer(clients.requests[clients.first_request - 1], OUTCOME_STOPPED_BEFORE, 0, loop.raft.term,
                       loop.raft.leader, NULL)
    clients.requests.clear()
    clients.first_request = 0
    while not clients.urgent.empty():
        request_answer(next_urgent_request(loop), OUTCOME_STOPPED_BEFORE, 0, loop.raft.term, loop.raft.leader, NULL)
    for i in range(clients.slots.size()):
        client = clients.slots[i]
        if client == NULL:
            continue
        if queued_output(client):
            connection = &client.connection
            tls_write(connection.encryption, connection.fd, connection.out.data() + connection.sent, queued_output(client))
        close_client(loop, client)
    buffer_release(clients.spare)
    clients.spare = NULL
