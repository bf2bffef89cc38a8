"""The slots of the connections between members, and how such a connection ends."""

cdef uint64_t CONNECT_BACKOFF_MIN_US = 5000
cdef uint64_t CONNECT_BACKOFF_MAX_US = 500000

cdef uint64_t random_below(Peers *peers, uint64_t bound) noexcept nogil:
    """Return a number below `bound`. Xorshift is good enough to keep retries apart."""
    peers.random ^= peers.random << 13
    peers.random ^= peers.random >> 7
    peers.random ^= peers.random << 17
    return peers.random % bound


cdef Peer *find_peer(Peers *peers, uint64_t id) noexcept nogil:
    """Return the peer with this id, or NULL."""
    cdef size_t i
    for i in range(peers.known.size()):
        if peers.known[i].id == id:
            return &peers.known[i]
    return NULL


cdef inline uint64_t connection_token(const Connection *connection, uint32_t slot) noexcept nogil:
    """Return the token under which the poller reports a connection."""
    return (<uint64_t>connection.generation << 32) | (TOKEN_SLOTS + slot)


cdef int queue_connection(Peers *peers, uint32_t slot, uint8_t urgency=URGENCY_NOW) except -1 nogil:
    """Remember that a connection has new output."""
    cdef Connection *connection = &peers.connections[slot]
    connection.urgency = max(connection.urgency, urgency) if connection.queued else urgency
    peers.has_new_request = peers.has_new_request or urgency == URGENCY_MAJORITY
    if not connection.queued:
        connection.queued = True
        peers.unsent.push_back(slot)
    return 0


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
            connection.proof_due = connection.ask_release_at = 0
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
    cdef bint was_open = connection.state == OPEN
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
            if was_open:
                peer.returned_at = 0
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
    """Hand over the connection of a client. The poller no longer watches its descriptor."""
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


cdef void pause_listeners(Peers *peers, uint64_t until) noexcept nogil:
    """Accept no connections until peers_tick() sees that time."""
    cdef int i
    for i in range(2):
        if peers.listeners[i] >= 0:
            poller_remove(peers.poll, peers.listeners[i])
    peers.listen_again_at = until


cdef void replace_local_listener(Peers *peers, int fd, uint64_t now) noexcept nogil:
    """Take over another listener for the processes of this host."""
    cdef int old = peers.listeners[1]
    pause_listeners(peers, now)
    peers.listeners[1] = fd
    if old >= 0:
        net_close(old)


cdef int leave_peers(Peers *peers, uint64_t now) except -1 nogil:
    """Close the connections with all members for good. Clients are still accepted."""
    cdef size_t i
    peers.withdrawn = True
    for i in range(peers.connections.size()):
        if peers.connections[i].peer:
            close_connection(peers, i, now)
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
