"""The output of client connections, and the bound on the memory of all unread answers.

One write can wake thousands of watches, so a bound for each client is not enough. While the outputs of all clients are full,
small answers are still sent, but a large one is not: a read waits for room, and a watch is refused, which its client repeats
(queries.pxi). Clients that do not read are closed sooner then. The result of a write cannot wait, so it may use a reserve.
"""

cdef enum:
    CLIENT_REQUESTS_MAX = 8192             # unanswered requests of one client; then it is not read from for a while
    ANSWER_HEAD = 33                       # u64 id, u8 outcome, u64 index, u64 term, u64 leader
    CLIENT_OUTPUT_SMALL = 16384            # bytes that a client can always have queued; an empty output keeps this memory
    CLIENT_OUTPUT_ENOUGH = 1048576         # bytes queued for one client; then it is not read from until it reads some
    CLIENT_OUTPUT_MAX = 67108864           # then it is closed
    CLIENT_OUTPUT_OF_ALL = 268435456       # memory of all outputs; then they are full
    CLIENT_OUTPUT_OF_ALL_MAX = 402653184   # the same with the reserve

cdef uint64_t CLIENT_OUTPUT_TIMEOUT_US = 5000000       # a client that reads nothing for so long is closed
cdef uint64_t CLIENT_OUTPUT_FULL_TIMEOUT_US = 2000000  # the same while the outputs are full


cdef inline bint outputs_are_full(const Clients *clients) noexcept nogil:
    return clients.output_memory >= CLIENT_OUTPUT_OF_ALL


cdef bint answer_fits(const Request *request, size_t length) noexcept nogil:
    """Return whether a read or a watch may be answered with so many bytes now."""
    cdef const Client *client = <const Client *>request.owner
    if request.callback != client_request_answered:
        return True  # a request of this process
    return not outputs_are_full(client.clients) or queued_output(client) + length <= CLIENT_OUTPUT_SMALL


cdef bint has_stopped_reading(const Client *client, uint64_t now) noexcept nogil:
    """Return whether a client has taken none of its output for too long."""
    cdef uint64_t sooner = CLIENT_OUTPUT_TIMEOUT_US - CLIENT_OUTPUT_FULL_TIMEOUT_US if outputs_are_full(client.clients) else 0
    return client.output_due != 0 and client.output_due <= now + sooner


cdef int close_stuck_client(Client *client) noexcept nogil:
    """Have a client closed at the end of the turn."""
    client.stuck = client.unwanted = True
    queue_client(client)
    return 0


cdef uint8_t *reserve_output(Client *client, size_t length) noexcept nogil:
    """Return room for a frame in the output, which the caller fills at once; NULL if there is no memory."""
    cdef vector[uint8_t] *out = &client.connection.out
    cdef size_t start = out.size()
    if not output_fits(out[0], length):
        return NULL
    out.resize(start + length)
    client.clients.queued_bytes += length
    count_output(client)
    queue_client(client)
    return out.data() + start


cdef void client_request_answered(Request *request) noexcept nogil:
    """Put an answer into the output of the connection, if it is still open."""
    cdef Client *client = <Client *>request.owner
    client.unanswered -= 1
    count_large(client, request, -1)
    if not client.closed:
        queue_answer(client, request)
    request_release(request)
    release_client(client)


cdef void queue_answer(Client *client, const Request *request) noexcept nogil:
    """Queue the answer to a request. A client that does not read its answers is closed instead."""
    cdef Clients *clients = client.clients
    cdef frame_part[2] parts
    cdef uint8_t[ANSWER_HEAD] head
    cdef uint8_t *target = NULL
    cdef bint changes
    cdef uint32_t length = request.result.length if request.result != NULL else 0
    cdef bint has_reserve = clients.output_memory < CLIENT_OUTPUT_OF_ALL_MAX
    if queued_output(client) > CLIENT_OUTPUT_MAX or (client.output_due and not has_reserve):
        # Its last frame may be half sent, so nothing else can follow it.
        close_stuck_client(client)
        return
    store_le64(head, request.tag)
    head[8] = request.outcome
    store_le64(&head[9], request.index)
    store_le64(&head[17], request.term)
    store_le64(&head[25], request.leader)
    parts[0].bytes = head
    parts[0].length = ANSWER_HEAD
    parts[1].bytes = request.result.bytes if length else NULL
    parts[1].length = length
    if has_reserve or length <= CLIENT_OUTPUT_SMALL:
        target = reserve_output(client, FRAME_HEADER + ANSWER_HEAD + length)
    if target == NULL and length:
        # There is no memory for the result. Only this request fails, in a few bytes.
        changes = request.kind in (REQUEST_PROPOSE, REQUEST_CHANGE, REQUEST_TRANSFER)
        head[8] = OUTCOME_CONNECTION_LOST if changes else OUTCOME_OVERLOADED
        parts[1].length = length = 0
        target = reserve_output(client, FRAME_HEADER + ANSWER_HEAD)
    if target == NULL:
        close_stuck_client(client)
        return
    frame_encode(target, KIND_ANSWER, 0, parts, 2)
    memcpy(target + FRAME_HEADER, head, ANSWER_HEAD)
    if length:
        memcpy(target + FRAME_HEADER + ANSWER_HEAD, request.result.bytes, length)
    clients.counters[CLIENT_ANSWERS] += 1


cdef int flush_client(Loop *loop, Client *client, uint64_t now) except -1 nogil:
    """Write the output of a client, as far as its socket accepts it."""
    cdef Clients *clients = &loop.clients
    cdef Connection *connection = &client.connection
    cdef int64_t count
    connection.queued = False
    if client.stuck:
        return refuse_client(loop, client, CLIENT_STUCK, TURNED_STUCK, b"the client does not read its answers")
    if queued_output(client):
        count = stream_flush(connection, loop.poll, is_read_from(client), CLIENT_OUTPUT_SMALL)
        count_output(client)
        if count < 0:
            return close_client(loop, client)
        clients.counters[CLIENT_BYTES_SENT] += count
        clients.queued_bytes -= count
        if connection.out.empty():
            set_timer(clients, &client.output_due, 0, now)
        elif count or client.output_due == 0:
            set_timer(clients, &client.output_due, now + CLIENT_OUTPUT_TIMEOUT_US, now)
    if client.missed_topology and queued_output(client) <= CLIENT_OUTPUT_ENOUGH:
        client.missed_topology = False
        encode_topology(loop)
        queue_topology(client, KIND_NEWS)  # sent in the next turn
    if (
        client.paused and client.unanswered - client.waiting.size() <= CLIENT_REQUESTS_MAX // 2
        and queued_output(client) <= CLIENT_OUTPUT_ENOUGH // 2 and client.large_bytes <= CLIENT_LARGE_ENOUGH // 2
        and not rests(client, now)
    ):
        client.paused = False
        client.scheduled = True
        clients.scheduled.push_back(client.slot)
    return update_interest(loop, client)


cdef int flush_clients(Loop *loop, uint64_t now) except -1 nogil:
    """Write the topology, if it changed, and all answers of this turn."""
    cdef Clients *clients = &loop.clients
    cdef vector[uint32_t] ready
    cdef size_t i
    if topology_changed(loop):
        announce_topology(loop)
    if clients.unsent.empty():
        return 0
    ready.swap(clients.unsent)
    for i in range(ready.size()):
        # If the slot belongs to another client by now, this does no harm.
        if clients.slots[ready[i]] != NULL:
            flush_client(loop, clients.slots[ready[i]], now)
    if clients.unsent.empty():
        ready.clear()
        ready.swap(clients.unsent)  # keep its memory
    return 0


cdef int note_parked(Waiter *waiter) except -1 nogil:
    """Note a parked request of a client. Thousands of long polls must not keep out the write that ends them."""
    cdef Client *client = <Client *>waiter.request.owner
    if waiter.request.callback != client_request_answered:
        return 0  # a request of this process
    client.waiting[waiter.request.tag] = waiter
    if client.paused and not client.closed:
        queue_client(client)  # it may be read from again
    return 0


cdef void note_unparked(Waiter *waiter) noexcept nogil:
    if waiter.request.callback == client_request_answered:
        (<Client *>waiter.request.owner).waiting.erase(waiter.request.tag)


cdef inline bint is_read_from(const Client *client) noexcept nogil:
    return not client.paused and not client.scheduled


cdef int update_interest(Loop *loop, Client *client) except -1 nogil:
    """Tell the poller what to wait for."""
    if is_read_from(client) and tls_pending(client.connection.encryption):
        client.scheduled = client.unread = True
        client.clients.scheduled.push_back(client.slot)
    stream_watch(&client.connection, loop.poll, is_read_from(client))
    return 0


cdef int queue_topology(Client *client, uint8_t kind) except -1 nogil:
    """Queue the topology for a client."""
    cdef frame_part part
    cdef uint8_t *target
    part.bytes = client.clients.topology.data()
    part.length = client.clients.topology.size()
    target = reserve_output(client, FRAME_HEADER + part.length)
    if target == NULL:
        return close_stuck_client(client)
    frame_encode(target, kind, client.clients.fingerprint, &part, 1)
    memcpy(target + FRAME_HEADER, part.bytes, part.length)
    client.clients.counters[CLIENT_TOPOLOGY] += 1
    return 0


cdef bint topology_changed(Loop *loop) noexcept nogil:
    """Return whether the leader, the term, the members or the fingerprint changed since the last announcement."""
    return (
        loop.clients.announced_leader != loop.raft.leader or loop.clients.announced_term != loop.raft.term
        or loop.clients.announced_configuration != loop.core.configuration_index
        or loop.clients.fingerprint != loop.peers.fingerprint
    )


cdef int announce_topology(Loop *loop) except -1 nogil:
    """Tell all clients who leads and who is a member."""
    cdef Clients *clients = &loop.clients
    cdef size_t i
    clients.announced_leader = loop.raft.leader
    clients.announced_term = loop.raft.term
    clients.announced_configuration = loop.core.configuration_index
    clients.fingerprint = loop.peers.fingerprint
    if clients.count == 0:
        return 0
    encode_topology(loop)
    for i in range(clients.slots.size()):
        if clients.slots[i] == NULL:
            continue
        if queued_output(clients.slots[i]) > CLIENT_OUTPUT_ENOUGH:
            clients.slots[i].missed_topology = True
        else:
            queue_topology(clients.slots[i], KIND_NEWS)
    return 0
