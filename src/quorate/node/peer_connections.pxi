"""The connections of peers.pxi: their slots, and how bytes become messages."""

# Slots


cdef int add_connection(Peers *peers, int fd, uint8_t state, cbool incoming, uint64_t deadline) noexcept nogil:
    """Put a new connection into a slot, and watch it. If that fails, close it and return -1."""
    cdef uint32_t interest
    cdef size_t i
    cdef Connection *connection
    for i in range(peers.connections.size()):
        connection = &peers.connections[i]
        if connection.state == SLOT_FREE:
            connection.generation += 1
            interest = POLLER_WRITE if state == CONNECTING else POLLER_READ
            if poller_add(peers.poll, fd, interest, connection_token(connection, i)):
                break
            connection.fd = fd
            connection.state = state
            connection.incoming = incoming
            connection.queued = connection.blocked = False
            connection.peer = 0
            connection.deadline = deadline
            connection.begin = connection.end = connection.need = 0
            connection.sent = 0
            connection.encryption = NULL
            connection.proof_due = 0
            peers.top = max(peers.top, <uint32_t>i + 1)
            return <int>i
    net_close(fd)
    return -1


cdef inline void end_encryption(Connection *connection) noexcept nogil:
    tls_free(connection.encryption)
    connection.encryption = NULL


cdef int close_connection(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Close a connection. Plan the next attempt if it was ours, or note that the member disconnected."""
    cdef Connection *connection = &peers.connections[slot]
    cdef Peer *peer
    cdef vector[uint8_t] nothing
    cdef int fd = connection.fd
    cdef bint connecting = connection.state == CONNECTING
    if connection.state == SLOT_FREE:
        return 0
    poller_remove(peers.poll, fd)
    connection.fd = -1  # first, so that a child that forks now does not close a number that is used again
    end_encryption(connection)
    net_close(fd)
    if connection.incoming and connection.state != OPEN:
        peers.unidentified -= 1
    connection.state = SLOT_FREE
    while peers.top and peers.connections[peers.top - 1].state == SLOT_FREE:
        peers.top -= 1
    connection.out.swap(nothing)
    buffer_release(connection.chunk)
    connection.chunk = NULL
    peer = find_peer(peers, connection.peer) if connection.peer else NULL
    if peer != NULL:
        if peer.outgoing == <int>slot:
            peer.outgoing = -1
            peer.store_version = 0  # it may come back with another program
            peer.outgoing_closed = True
            peer.lost_messages = True
            if connecting and connection.deadline <= now:
                peer.retry_at = now  # nothing answered, so the timeout was pause enough
            else:
                peer.backoff = min(max(2 * peer.backoff, CONNECT_BACKOFF_MIN_US), CONNECT_BACKOFF_MAX_US)
                peer.retry_at = now + peer.backoff // 2 + random_below(peers, peer.backoff)
        if peer.incoming == <int>slot:
            peer.incoming = -1
            peer.incoming_closed = True
            peers.disconnected.push_back(connection.peer)
    return 0


cdef int refuse_connection(Peers *peers, uint32_t slot, int counter, uint64_t now) except -1 nogil:
    """Close a connection, and count the reason."""
    peers.counters[counter] += 1
    return close_connection(peers, slot, now)


cdef void hand_over_connection(Peers *peers, uint32_t slot, Connection *to) noexcept nogil:
    """Give the connection of a client away. The poller does not watch its descriptor any more."""
    cdef Connection *connection = &peers.connections[slot]
    poller_remove(peers.poll, connection.fd)
    to.fd = connection.fd
    to.chunk = connection.chunk
    to.begin = connection.begin
    to.end = connection.end
    to.incoming = True
    to.encryption = connection.encryption
    connection.encryption = NULL
    connection.fd = -1
    connection.chunk = NULL
    connection.state = SLOT_FREE
    peers.unidentified -= 1
    while peers.top and peers.connections[peers.top - 1].state == SLOT_FREE:
        peers.top -= 1


cdef int refuse_with_reason(
    Peers *peers, uint32_t slot, int counter, uint8_t reason, const char *words, uint64_t now
) except -1 nogil:
    """Close a connection that has not been accepted, and tell the other side why, if its socket accepts that at once."""
    cdef Connection *connection = &peers.connections[slot]
    cdef uint8_t[FRAME_HEADER + 266] out
    cdef size_t length = strlen(words)
    cdef frame_part part
    if connection.incoming and connection.out.empty() and length < 256:
        out[FRAME_HEADER] = reason
        out[FRAME_HEADER + 1] = <uint8_t>length
        memcpy(&out[FRAME_HEADER + 2], words, length)
        store_le64(&out[FRAME_HEADER + 2 + length], peers.committed_configuration)
        part.bytes = &out[FRAME_HEADER]
        part.length = length + 10
        frame_encode(out, KIND_REFUSAL, 0, &part, 1)
        tls_write(connection.encryption, connection.fd, out, FRAME_HEADER + part.length)
    return refuse_connection(peers, slot, counter, now)


cdef int prepare_peers(Peers *peers, size_t connections) except -1:
    """Before the loop starts: make room for so many connections."""
    cdef size_t i
    peers.connections.resize(connections)
    for i in range(connections):
        peers.connections[i].fd = -1
    return 0


cdef int watch_listeners(Peers *peers) except -1 nogil:
    """Accept connections."""
    cdef int i, reason = 0
    for i in range(2):
        if peers.listeners[i] >= 0:
            reason = poller_add(peers.poll, peers.listeners[i], POLLER_READ, TOKEN_LISTENER + i)
        if reason:
            with gil:
                raise OSError(reason, "cannot watch the listening socket")
    return 0


cdef void close_peers(Peers *peers) noexcept nogil:
    """Close all connections and listeners. May be called again."""
    cdef size_t i
    cdef int fd
    for i in range(peers.connections.size()):
        if peers.connections[i].state != SLOT_FREE:
            fd = peers.connections[i].fd
            peers.connections[i].fd = -1
            poller_remove(peers.poll, fd)
            end_encryption(&peers.connections[i])
            net_close(fd)
            buffer_release(peers.connections[i].chunk)
            peers.connections[i].chunk = NULL
            peers.connections[i].state = SLOT_FREE
    for i in range(peers.known.size()):
        lookup_free(peers.known[i].pending_lookup)
        peers.known[i].pending_lookup = NULL
    for i in range(2):
        if peers.listeners[i] >= 0:
            fd = peers.listeners[i]
            peers.listeners[i] = -1
            poller_remove(peers.poll, fd)
            net_close(fd)


# Receiving


cdef int reserve_input(Connection *connection) noexcept nogil:
    """Make room for more input.

    Memory grows with the bytes that arrive, not with the claimed size of a frame. -1: no memory.
    """
    cdef uint32_t left = connection.end - connection.begin
    cdef uint32_t size
    cdef buffer *data
    if connection.chunk != NULL and left == 0 and buffer_references(connection.chunk) == 1:
        connection.begin = connection.end = 0
    if (connection.chunk != NULL
            and connection.chunk.length - connection.end >= min(<uint32_t>CHUNK_ROOM, connection.chunk.length // 2)
            and (connection.state != OPEN or connection.chunk.length >= CHUNK_BYTES)):
        return 0
    size = CHUNK_BYTES if connection.state == OPEN else CHUNK_BEFORE_HELLO
    if left and connection.need > size:
        size = min(connection.need, max(size, 2 * left))
    while size - left < size // 2 and size < connection.need + CHUNK_BYTES:
        size *= 2
    data = buffer_new(size)
    if data == NULL:
        return -1
    if left:
        memcpy(data.bytes, connection.chunk.bytes + connection.begin, left)
    buffer_release(connection.chunk)
    connection.chunk = data
    connection.begin = 0
    connection.end = left
    return 0


cdef int receive_bytes(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Read what has arrived. Bytes that stay in the buffers of the encryption are read in the next turn."""
    cdef Connection *connection = &peers.connections[slot]
    read_connection(peers, slot, now)
    if connection.state != SLOT_FREE and tls_pending(connection.encryption):
        peers.unread.push_back(slot)
    return 0


cdef int read_connection(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Read from a connection until nothing is left or there is enough to decode."""
    cdef Connection *connection = &peers.connections[slot]
    cdef Peer *peer = find_peer(peers, connection.peer) if connection.peer else NULL
    cdef int64_t count
    cdef int i
    cdef uint32_t room
    cdef int encrypted
    if (connection.state == GREETING and connection.incoming and connection.chunk == NULL and peers.secret != NULL
            and connection.encryption == NULL):
        encrypted = tls_greets(connection.fd)
        if encrypted < 0:
            return 0  # nothing has arrived
        if encrypted:
            connection.encryption = tls_accept(peers.secret, connection.fd)
            if connection.encryption == NULL:
                return close_connection(peers, slot, now)
    for i in range(PEER_READS_PER_EVENT):
        if reserve_input(connection) < 0:
            return close_connection(peers, slot, now)
        room = connection.chunk.length - connection.end
        count = tls_read(connection.encryption, connection.fd, connection.chunk.bytes + connection.end, room)
        if count < 0:
            return connection_failed(peers, slot, <int>-count, now)
        if count and peer != NULL:
            peer.asked_at = 0
        connection.end += <uint32_t>count
        peers.counters[COUNT_BYTES_RECEIVED] += count
        if count < room or connection.state != OPEN:
            return 0
        if connection.end - connection.begin >= CHUNK_BYTES and connection.need <= connection.end - connection.begin:
            return 0  # enough to decode; the poller reports the rest again
    return 0


cdef int connection_failed(Peers *peers, uint32_t slot, int reason, uint64_t now) except -1 nogil:
    """Close a connection after an error of its socket or its encryption."""
    cdef Connection *connection = &peers.connections[slot]
    cdef Peer *peer = find_peer(peers, connection.peer) if connection.peer else NULL
    if connection.state == GREETING and connection.encryption != NULL:
        if reason == TLS_PLAIN and not connection.incoming and peers.insecure and peer != NULL:
            # The member has no secret yet. Try without encryption at once, and with it the next time.
            close_connection(peers, slot, now)
            peer.plain = True
            peer.retry_at = now
            return 0
        if reason == TLS_PLAIN:
            peers.counters[COUNT_NO_SECRET] += 1
        elif reason == TLS_REFUSED or reason == TLS_BROKEN:
            peers.counters[COUNT_WRONG_SECRET] += 1
    return close_connection(peers, slot, now)


cdef int read_decrypted(Peers *peers, uint32_t slot, uint64_t now) except -2 nogil:
    """Read on from a slot of Peers.unread. Return the slot, or -1 if there is nothing to process."""
    if peers.connections[slot].state not in (GREETING, OPEN) or not tls_pending(peers.connections[slot].encryption):
        return -1
    receive_bytes(peers, slot, now)
    return <int>slot if peers.connections[slot].state != SLOT_FREE else -1


cdef int begin_encryption(Peers *peers, uint32_t slot) except -1 nogil:
    """Prove to a member who this node is, with a key for this pair of members and this direction."""
    cdef Connection *connection = &peers.connections[slot]
    cdef Peer *peer = find_peer(peers, connection.peer)
    cdef char[IDENTITY_MAX] text
    cdef size_t length, own_name
    if peer == NULL:
        return 0
    if peers.secret == NULL or peer.plain:
        peer.plain = False  # for this attempt only
        return 0
    memcpy(text, b"quorate1 ", 9)
    memcpy(&text[9], tls_secret_key_id(peers.secret, 0), 8)
    memcpy(&text[17], b" member ", 8)
    own_name = <uint8_t>peers.endpoint[0] if peers.endpoint.size() else 0
    length = identity_put(text, 25, IDENTITY_MAX, peers.endpoint.data() + 1, own_name)
    text[length] = c" "
    length = identity_put(text, length + 1, IDENTITY_MAX, peer.name.data(), peer.name.size())
    connection.encryption = tls_connect(peers.secret, connection.fd, text, length)
    return 0 if connection.encryption != NULL else -2


cdef int connection_ready(Peers *peers, uint64_t token, uint32_t ready, uint64_t now) except -2 nogil:
    """Process an event of the poller, and read.

    Return the slot, whose messages next_message() returns, or -1 if the event was for an earlier connection.
    """
    cdef uint32_t slot = <uint32_t>token - TOKEN_SLOTS
    cdef Connection *connection = &peers.connections[slot]
    if connection.state == SLOT_FREE or connection.generation != <uint32_t>(token >> 32):
        return -1
    if connection.state == CONNECTING:
        if net_connected(connection.fd) != 0:
            close_connection(peers, slot, now)
            return -1
        connection.state = GREETING
        connection.deadline = now + HELLO_TIMEOUT_US
        poller_change(peers.poll, connection.fd, POLLER_READ)
        if begin_encryption(peers, slot) != 0:
            close_connection(peers, slot, now)
            return -1
        queue_hello(peers, slot, connection.peer)
        return <int>slot
    if ready & POLLER_WRITE or (connection.state == GREETING and connection.encryption != NULL):
        queue_connection(peers, slot)  # the hello waits for the end of the handshake
    if ready & (POLLER_READ | POLLER_CLOSED):
        receive_bytes(peers, slot, now)
    return <int>slot if peers.connections[slot].state != SLOT_FREE else -1


cdef int decode_message(Peers *peers, uint32_t slot, const frame *received, Message *message) except -1 nogil:
    """Decode a Raft message. Return 1 if it is valid and from the member of this connection."""
    cdef Connection *connection = &peers.connections[slot]
    cdef buffer *copy
    cdef Py_ssize_t size
    if received.kind != KIND_RAFT or not connection.incoming or received.length < 3:
        return 0
    if received.length < COPY_BELOW and received.payload[2] in (APPEND_ENTRIES, FORWARD_PROPOSAL):
        # A small entry must not keep a whole chunk in memory for as long as it is in the log.
        copy = buffer_from(received.payload, received.length)
        if copy == NULL:
            return 0
        size = message_decode(copy, 0, received.length, message)
        buffer_release(copy)
    else:
        size = message_decode(
            connection.chunk, <uint32_t>(received.payload - <const uint8_t *>connection.chunk.bytes), received.length, message
        )
    return size == <Py_ssize_t>received.length and message.sender == connection.peer and message.group == received.group


cdef int next_message(Peers *peers, uint32_t slot, uint64_t now, Message *message) except -1 nogil:
    """Return the next complete message.

    0: there is none. 1: a Raft message, in `message`, which must be new. 2: another frame, in Peers.frame_payload.
    """
    cdef Connection *connection = &peers.connections[slot]
    cdef frame received
    cdef size_t size
    cdef int status
    while connection.state != SLOT_FREE and connection.begin < connection.end:
        status = frame_decode(
            connection.chunk.bytes + connection.begin, connection.end - connection.begin,
            peers.payload_max if connection.state == OPEN else HELLO_MAX, &received, &size,
        )
        if status == FRAME_MORE:
            connection.need = <uint32_t>size
            if connection.deadline == 0:
                connection.deadline = now + PEER_FRAME_TIMEOUT_US
            return 0
        if status != FRAME_WHOLE:
            if status == FRAME_OTHER_PROTOCOL and connection.state == GREETING and connection.incoming and peers.secret == NULL \
                    and connection.chunk.bytes[connection.begin] == TLS_FIRST_BYTE:
                refuse_connection(peers, slot, COUNT_ENCRYPTED, now)
                return 0
            refuse_connection(
                peers, slot, COUNT_OTHER_PROTOCOL if status == FRAME_OTHER_PROTOCOL else COUNT_NEWER if status == FRAME_NEWER
                else COUNT_TOO_LARGE if status == FRAME_TOO_LARGE else COUNT_DAMAGED, now
            )
            return 0
        if connection.encryption == NULL and connection.state == GREETING and connection.incoming and peers.secret != NULL \
                and not peers.insecure:
            refuse_with_reason(
                peers, slot, COUNT_NO_SECRET, REFUSAL_SECRET,
                b"this cluster has a secret: clients need ?secret=FILE or QUORATE_SECRET, nodes need --secret FILE",
                now,
            )
            return 0
        if received.kind == KIND_CLIENT and connection.incoming and connection.state == GREETING:
            # clients.pxi decodes this frame again.
            connection.state = ARRIVED
            peers.arrived.push_back(slot)
            return 0
        connection.begin += <uint32_t>size
        connection.need = 0
        if connection.state != OPEN:
            receive_hello(peers, slot, &received, now)
            continue
        if connection.incoming:
            connection.deadline = 0
        if connection.incoming and is_origin_frame(&received):
            check_origin(peers, slot, received.payload + 14, now)
            continue
        if received.kind == KIND_PROOF and connection.encryption != NULL:
            receive_peer_proof(peers, slot, &received, now)
            continue
        if received.kind == KIND_REFUSAL and not connection.incoming:
            receive_refusal(peers, connection.peer, received.payload, received.length)
            close_connection(peers, slot, now)
            return 0
        if connection.incoming and (
            received.kind == KIND_RENEW or received.kind == KIND_RENEWED or received.kind == KIND_ASK
            or received.kind == KIND_ANSWER or received.kind == KIND_REFUSAL or received.kind == KIND_GOODBYE
        ):
            peers.frame_kind = received.kind
            peers.frame_payload = received.payload
            peers.frame_length = received.length
            return 2
        if decode_message(peers, slot, &received, message) != 1:
            refuse_connection(peers, slot, COUNT_DAMAGED, now)
            return 0
        peers.counters[COUNT_RECEIVED] += 1
        return 1
    return 0
