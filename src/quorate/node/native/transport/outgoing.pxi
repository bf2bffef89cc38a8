"""Members of the cluster: connecting to them, and sending.

There is one connection in each direction. The sender opens it, and only the sender's messages travel on it. Both sides first
say hello: cluster, id, incarnation, expected node, endpoint. Members come and go while the node runs. An unknown node whose
configuration is newer than ours may be a new member, so it is accepted as long as it stays connected.

Everything that an unknown node can do has a limit and a counter, and costs it its connection: other protocols, another cluster,
huge frames, silence, too many connections. Messages that cannot be sent are dropped, as the protocol allows, and the core is
told. Nothing here depends on what messages mean.
"""

cdef enum:
    INCOMING_MAX = 256  # connections that are not identified yet; at most a quarter of the descriptors
    DESCRIPTORS_RESERVED = 32  # that clients leave for members, the log and snapshots
    INCOMING_RESERVED = 8  # the same once they would take the descriptors that clients have to leave
    # Results of send_message() and send_frame().
    PEERS_UNCONNECTED = 0
    PEERS_QUEUED = 1
    PEERS_FULL = 2

cdef enum:
    HELLO_BYTES = 49            # without the endpoint (docs/internals/formats.md)
    HELLO_PROCESS_BYTES = 12    # the process, after the endpoint
    HELLO_MAX = 600             # largest hello, of a member or a client
    HELLO_VERSION = 1
    HELLO_CHECKS_HEADERS = 1    # a bit in the group of a hello's frame: the sender reads the check of a header
    HELLO_FOUNDS = 2            # another one: the sender can apply a founding
    ORIGIN_BYTES = 30           # u64 0, u32 0, REQUEST_MEMBERS, MEMBERS_ORIGIN, the origin: a request that is never answered
    CHUNK_BEFORE_HELLO = 1024   # to receive into before the hello
    CHUNK_BYTES = 65536
    CHUNK_ROOM = 4096           # with less room left, a new chunk begins
    COPY_BELOW = 16384          # smaller messages are copied, so that their entries do not hold a chunk
    PEER_READS_PER_EVENT = 16   # so that one busy connection does not delay the others
    PEER_OUTPUT_MAX = 33554432  # bytes queued for one member, plus one message

cdef uint64_t CONNECT_TIMEOUT_US = 700000       # for the system's handshake, which repeats a lost packet only after a second
cdef uint64_t HELLO_TIMEOUT_US = 2000000        # for a hello, when connected
cdef uint64_t PEER_SILENCE_US = 2000000         # for anything from a member that has to answer
cdef uint64_t PEER_FRAME_TIMEOUT_US = 30000000  # for the rest of a frame
cdef uint64_t PEER_OUTPUT_TIMEOUT_US = 5000000  # for any progress of the output
cdef uint64_t REMOVED_PEER_US = 1000000         # to tell a member that it was removed
cdef uint64_t LISTEN_PAUSE_US = 100000          # when the system has no free descriptor
cdef uint64_t PROOF_TIMEOUT_US = 5000000        # for a proof of the new secret, when the old key is no longer valid


# Connecting


cdef int connect_peer(Peers *peers, Peer *peer, uint64_t now) except -1 nogil:
    """Begin a connection to a member, or the lookup of its name."""
    cdef net_address to
    cdef int fd = -1
    cdef int slot = -1
    if not peers.withdrawn and next_address(peer, peers.poll, &to):
        fd = net_connect(&to)
    elif peer.pending_lookup != NULL:
        return 0
    peer.backoff = min(max(2 * peer.backoff, CONNECT_BACKOFF_MIN_US), CONNECT_BACKOFF_MAX_US)
    peer.retry_at = now + peer.backoff // 2 + random_below(peers, peer.backoff)
    if fd >= 0:
        slot = add_connection(peers, fd, CONNECTING, False, now + CONNECT_TIMEOUT_US)
    if slot >= 0:
        peers.connections[slot].peer = peer.id
        peer.outgoing = slot
    return 0


cdef int evict_unidentified(Peers *peers, uint64_t now) except -1 nogil:
    """Close the oldest unidentified connection. Members say hello at once, so silent callers cannot keep them out."""
    cdef size_t i, oldest = 0
    cdef uint64_t least = <uint64_t>-1
    cdef Connection *connection
    for i in range(peers.connections.size()):
        connection = &peers.connections[i]
        if connection.state == GREETING and connection.incoming and connection.deadline < least:
            least = connection.deadline
            oldest = i
    if least == <uint64_t>-1:
        return 0
    return refuse_connection(peers, oldest, COUNT_FLOOD, now)


cdef int accept_connections(Peers *peers, int listener, uint64_t now) except -1 nogil:
    """Accept up to 64 connections."""
    cdef int i, fd
    cdef uint32_t most, j
    for i in range(64):
        fd = net_accept(listener)
        if fd == -EAGAIN:
            return 0
        if fd < 0:
            if fd in (-EMFILE, -ENFILE, -ENOBUFS, -ENOMEM):
                # The poller would report the listeners again and again, so stop listening for a while.
                pause_listeners(peers, now + LISTEN_PAUSE_US)
                return 0
            continue
        most = min(<uint32_t>INCOMING_MAX, descriptor_limit() // 4)
        if descriptor_is_among_last(fd, DESCRIPTORS_RESERVED):
            most = INCOMING_RESERVED
        for j in range(most, peers.unidentified + 1):
            evict_unidentified(peers, now)
        if add_connection(peers, fd, GREETING, True, now + HELLO_TIMEOUT_US) < 0:
            peers.counters[COUNT_FLOOD] += 1
            continue
        peers.unidentified += 1
        peers.counters[COUNT_ACCEPTED] += 1
        if most < INCOMING_MAX and peers.unidentified >= most:
            return 0  # with so few places, the rest of a crowd would replace this one before its hello is read
    return 0


cdef uint64_t peers_deadline(Peers *peers) noexcept nogil:
    """When peers_tick() has something to do."""
    cdef uint64_t due = <uint64_t>-1
    cdef size_t i
    for i in range(peers.known.size()):
        if peers.known[i].forget_at:
            due = min(due, peers.known[i].forget_at)
        elif peers.known[i].outgoing < 0 and peers.known[i].pending_lookup == NULL:
            due = min(due, peers.known[i].retry_at)
    for i in range(peers.top):
        if peers.connections[i].state != SLOT_FREE and peers.connections[i].deadline:
            due = min(due, peers.connections[i].deadline)
        if peers.connections[i].state != SLOT_FREE and peers.connections[i].proof_due:
            due = min(due, peers.connections[i].proof_due)
    if peers.listen_again_at:
        due = min(due, peers.listen_again_at)
    if peers.window_until:
        due = min(due, peers.window_until)
    return due


cdef int peers_tick(Peers *peers, uint64_t now) except -1 nogil:
    """Connect to members when it is time to, and close connections that took too long. Once a turn."""
    cdef size_t i
    cdef Connection *connection
    cdef Peer *peer
    for i in range(peers.top):
        connection = &peers.connections[i]
        if connection.state != SLOT_FREE and connection.deadline and connection.deadline <= now:
            if connection.incoming:
                refuse_connection(peers, i, COUNT_SLOW, now)
            else:
                close_connection(peers, i, now)  # a member that cannot be reached is not counted as a slow caller
        elif connection.state != SLOT_FREE and connection.proof_due and connection.proof_due <= now:
            refuse_connection(peers, i, COUNT_WRONG_SECRET, now)
    i = 0
    while i < peers.known.size():
        peer = &peers.known[i]
        if peer.asked_at and peer.asked_at + PEER_SILENCE_US <= now:
            # After an outage, TCP may wait long before it repeats lost packets. A new connection does not.
            peer.asked_at = 0
            if peer.outgoing >= 0 and peers.connections[peer.outgoing].state == OPEN:
                close_connection(peers, peer.outgoing, now)
        if not peer.is_member and (peer.forget_at <= now if peer.forget_at else peer.incoming < 0):
            forget_peer(peers, i, now)
            continue
        if peer.outgoing < 0 and peer.forget_at == 0 and (peer.pending_lookup != NULL or peer.retry_at <= now):
            connect_peer(peers, peer, now)
        i += 1
    if peers.listen_again_at and peers.listen_again_at <= now:
        peers.listen_again_at = 0
        watch_listeners(peers)
    return 0


# The table of peers


cdef inline void set_configurations(Peers *peers, uint64_t newest, uint64_t committed) noexcept nogil:
    """Set the log indexes of the configurations that hellos and refusals name."""
    peers.newest_configuration = newest
    peers.committed_configuration = committed


cdef inline int set_own_endpoint(Peers *peers, const string *endpoint) except -1 nogil:
    """Set the name and address that this node sends in its hello."""
    peers.endpoint = endpoint[0]
    return 0


cdef int forget_peer(Peers *peers, size_t index, uint64_t now) except -1 nogil:
    """Close the connections of a peer, and remove it from the table."""
    cdef Peer *peer = &peers.known[index]
    if peer.outgoing >= 0:
        close_connection(peers, peer.outgoing, now)
    if peer.incoming >= 0:
        close_connection(peers, peer.incoming, now)
    reset_addresses(peer)
    peers.known.erase(peers.known.begin() + index)
    return 0


cdef bint same_addresses(const vector[string] *first, const vector[string] *second) noexcept nogil:
    """Return whether two lists have the same addresses in the same order."""
    cdef size_t i
    if first.size() != second.size():
        return False
    for i in range(first.size()):
        if first[0][i] != second[0][i]:
            return False
    return True


cdef int put_peer(Peers *peers, uint64_t id, uint64_t bound, const vector[string] *addresses, uint64_t now) except -1 nogil:
    """Add or update a member, with the addresses where it may be found. `bound`: its only valid incarnation, or 0."""
    cdef Peer *peer = find_peer(peers, id)
    if peer == NULL:
        peers.known.push_back(zeroed[Peer]())
        peer = &peers.known.back()
        peer.id = id
        peer.outgoing = peer.incoming = -1
        peer.retry_at = now
    peer.is_member = True
    peer.forget_at = 0
    peer.bound_incarnation = bound
    if not same_addresses(&peer.addresses, addresses):
        peer.addresses = addresses[0]
        reset_addresses(peer)
        if peer.outgoing < 0:
            peer.retry_at = now
            peer.backoff = 0
    return 0


cdef int remove_peer(Peers *peers, uint64_t id, uint64_t now) except -1 nogil:
    """A node is no longer a member: notify it, and forget it after a while."""
    cdef Peer *peer = find_peer(peers, id)
    cdef uint8_t[10] payload
    if peer == NULL or not peer.is_member:
        return 0
    peer.is_member = False
    peer.forget_at = now + REMOVED_PEER_US
    payload[0] = REFUSAL_NOT_MEMBER
    payload[1] = 0
    store_le64(&payload[2], peers.committed_configuration)
    send_frame(peers, id, KIND_REFUSAL, payload, sizeof(payload))
    return 0


cdef int put_possible_member(Peers *peers, uint64_t id, const string *endpoint, uint64_t now) except -1 nogil:
    """Add a node that may be a member by a configuration that has not arrived here. Return 0 if there is no room."""
    cdef vector[string] addresses
    cdef size_t name, length
    if peers.known.size() >= 2 * MEMBERS_MAX:
        return 0
    if endpoint.size() >= 2:
        name = <uint8_t>endpoint[0][0]
        if endpoint.size() >= name + 2:
            length = <uint8_t>endpoint[0][name + 1]
            if endpoint.size() == name + 2 + length and length:
                addresses.push_back(endpoint.substr(name + 2, length))
    put_peer(peers, id, 0, &addresses, now)
    peers.known.back().is_member = False
    if endpoint.size() >= 2:
        peers.known.back().name = endpoint.substr(1, <uint8_t>endpoint[0][0])
    return 1


# Sending


cdef inline bint expects_answer(const Message *message) noexcept nogil:
    """Return whether a member has to answer this message."""
    return message.type in (APPEND_ENTRIES, HEARTBEAT, REQUEST_VOTE, INSTALL_SNAPSHOT) and not message.quiet


cdef int send_message(Peers *peers, const Message *message, uint64_t now) except -1 nogil:
    """Queue a message. All messages of one turn leave with one system call. Return PEERS_QUEUED, or why it was dropped."""
    cdef Peer *peer = find_peer(peers, message.receiver)
    cdef Connection *connection
    cdef frame_part part
    cdef size_t start
    if peer == NULL:
        peers.counters[COUNT_DROPPED] += 1
        return PEERS_UNCONNECTED
    if peer.outgoing < 0 or peers.connections[peer.outgoing].state != OPEN:
        peers.counters[COUNT_DROPPED] += 1
        peer.lost_messages = True
        return PEERS_UNCONNECTED
    connection = &peers.connections[peer.outgoing]
    start = connection.out.size()
    if start - connection.sent > PEER_OUTPUT_MAX:
        peers.counters[COUNT_DROPPED] += 1
        peer.lost_messages = True
        return PEERS_FULL
    connection.out.resize(start + FRAME_HEADER)
    message_encode(message, &connection.out)
    part.bytes = connection.out.data() + start + FRAME_HEADER
    part.length = connection.out.size() - start - FRAME_HEADER
    if part.length > peers.payload_max:
        connection.out.resize(start)
        peers.counters[COUNT_DROPPED] += 1
        return PEERS_FULL
    frame_encode(connection.out.data() + start, KIND_RAFT, message.group, &part, 1)
    frame_check_header(connection.out.data() + start)
    peers.counters[COUNT_SENT] += 1
    if peer.asked_at == 0 and expects_answer(message):
        peer.asked_at = now
    peers.urgent = peers.urgent or not message.quiet
    if message.type == APPEND_ENTRIES or message.type == HEARTBEAT:
        queue_connection(peers, peer.outgoing, URGENCY_NEWS if message.quiet else URGENCY_MAJORITY)
    else:
        queue_connection(peers, peer.outgoing)
    return PEERS_QUEUED


cdef int output_peer_frame(Connection *connection, uint8_t kind, const uint8_t *payload, size_t length) except -1 nogil:
    """Add a frame to the output of an open connection."""
    cdef size_t start = connection.out.size()
    output_frame(&connection.out, kind, payload, length)
    frame_check_header(connection.out.data() + start)
    return 0


cdef int send_frame(Peers *peers, uint64_t to, uint8_t kind, const uint8_t *payload, size_t length) except -1 nogil:
    """Queue a frame of another kind. Return PEERS_QUEUED, or why it was dropped."""
    cdef Peer *peer = find_peer(peers, to)
    cdef Connection *connection
    if peer == NULL or peer.outgoing < 0 or peers.connections[peer.outgoing].state != OPEN:
        return PEERS_UNCONNECTED
    connection = &peers.connections[peer.outgoing]
    if connection.out.size() - connection.sent > PEER_OUTPUT_MAX:
        return PEERS_FULL
    output_peer_frame(connection, kind, payload, length)
    queue_connection(peers, peer.outgoing)
    return PEERS_QUEUED


cdef void note_lost_answer(Peers *peers, uint64_t to) noexcept nogil:
    """An answer to a member was dropped, so a goodbye would prove nothing to it."""
    cdef Peer *peer = find_peer(peers, to)
    if peer != NULL:
        peer.lost_answers = True


cdef int refuse_damaged(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Close a connection whose frame was not valid."""
    return refuse_connection(peers, slot, COUNT_DAMAGED, now)


cdef int flush_peer(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Write the output of a connection. A member that takes none of it for too long is disconnected."""
    cdef Connection *connection = &peers.connections[slot]
    cdef int64_t count
    connection.queued = False
    if connection.state in (SLOT_FREE, CONNECTING):
        return 0
    count = stream_flush(connection, peers.poll, True, PEER_OUTPUT_MAX // 16)
    if count < 0:
        return connection_failed(peers, slot, <int>-count, now)
    peers.counters[COUNT_BYTES_SENT] += count
    if connection.state == OPEN and not connection.incoming and (count or connection.deadline == 0):
        connection.deadline = now + PEER_OUTPUT_TIMEOUT_US if connection.blocked else 0
    return 0


cdef int flush_peers(Peers *peers, uint64_t now) except -1 nogil:
    """Write all new output."""
    cdef size_t i
    peers.urgent = False
    for i in range(peers.unsent.size()):
        flush_peer(peers, peers.unsent[i], now)
    peers.unsent.clear()
    return 0


cdef bint take_closed(Peer *peer) noexcept nogil:
    """Return whether a connection of a member has closed since the last call."""
    cdef bint closed = peer.outgoing_closed or peer.incoming_closed
    peer.outgoing_closed = peer.incoming_closed = False
    return closed


cdef bint take_lost_messages(Peer *peer) noexcept nogil:
    """Return whether messages to a member were lost since the last call."""
    cdef bint lost = peer.lost_messages
    peer.lost_messages = False
    return lost


cdef bint has_lost_peers(Peers *peers) noexcept nogil:
    """Return whether a member disconnected or lost messages, and the core does not know yet."""
    cdef size_t i
    for i in range(peers.known.size()):
        if peers.known[i].lost_messages:
            return True
    return not peers.disconnected.empty()


cdef uint64_t peers_output(Peers *peers) noexcept nogil:
    """Return how many bytes are encoded and not sent."""
    cdef uint64_t total = 0
    cdef size_t i
    for i in range(peers.known.size()):
        if peers.known[i].outgoing >= 0:
            total += peers.connections[peers.known[i].outgoing].out.size() - peers.connections[peers.known[i].outgoing].sent
    return total


cdef uint64_t connected_peers(Peers *peers) noexcept nogil:
    """Return to how many members messages can be sent."""
    cdef uint64_t count = 0
    cdef size_t i
    for i in range(peers.known.size()):
        if peers.known[i].outgoing >= 0 and peers.connections[peers.known[i].outgoing].state == OPEN:
            count += 1
    return count
