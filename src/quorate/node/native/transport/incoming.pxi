"""Input from members: how the bytes of a connection become messages."""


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
        if connection.ask_release_at and check_release(peers, slot, &received, now):
            continue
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
            if connection.owes_origin:
                return refuse_foreign(peers, slot, now)
            peers.frame_kind = received.kind
            peers.frame_payload = received.payload
            peers.frame_length = received.length
            return 2
        if decode_message(peers, slot, &received, message) != 1:
            refuse_connection(peers, slot, COUNT_DAMAGED, now)
            return 0
        if connection.owes_origin:
            return refuse_foreign(peers, slot, now)
        peers.counters[COUNT_RECEIVED] += 1
        return 1
    return 0
