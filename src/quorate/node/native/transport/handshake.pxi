"""The first frames between two members, and the proofs that both know a new secret."""

# Hello


cdef int queue_hello(Peers *peers, uint32_t slot, uint64_t to) except -1 nogil:
    """Say hello to a node."""
    cdef Connection *connection = &peers.connections[slot]
    cdef uint8_t[1024] payload
    cdef size_t length = HELLO_BYTES + 2 + peers.endpoint.size() + HELLO_PROCESS_BYTES
    cdef size_t start = connection.out.size()
    cdef frame_part part
    payload[0] = HELLO_VERSION
    memcpy(&payload[1], peers.cluster, 16)
    store_le64(&payload[17], peers.id)
    store_le64(&payload[25], peers.incarnation)
    store_le64(&payload[33], to)
    store_le64(&payload[41], peers.newest_configuration)
    store_le16(&payload[HELLO_BYTES], <uint16_t>peers.endpoint.size())
    memcpy(&payload[HELLO_BYTES + 2], peers.endpoint.data(), peers.endpoint.size())
    store_le32(&payload[length - HELLO_PROCESS_BYTES], peers.process)
    store_le64(&payload[length - HELLO_PROCESS_BYTES + 4], peers.started)
    part.bytes = payload
    part.length = length
    connection.out.resize(start + FRAME_HEADER + length)
    frame_encode(connection.out.data() + start, KIND_HELLO, peers.fingerprint | HELLO_CHECKS_HEADERS | HELLO_FOUNDS, &part, 1)
    memcpy(connection.out.data() + start + FRAME_HEADER, payload, length)
    return queue_connection(peers, slot)


cdef bint is_authenticated(const Connection *connection, const frame *hello) noexcept nogil:
    """Return whether the caller's key is that of the member that it names."""
    cdef const Identity *identity = tls_peer(connection.encryption)
    cdef const uint8_t *name = hello.payload + HELLO_BYTES + 2
    return (
        identity.kind == IDENTITY_MEMBER and hello.length > HELLO_BYTES + 2 and hello.length - HELLO_BYTES - 3 >= name[0]
        and identity.name.length == name[0] and memcmp(identity.name.bytes, name + 1, name[0]) == 0
    )


cdef bint is_key_for_this_node(Peers *peers, const Connection *connection) noexcept nogil:
    """Return whether the caller's key is one for connections to this node."""
    cdef const Identity *identity = tls_peer(connection.encryption)
    return (
        peers.endpoint.size() and identity.to.length == <uint8_t>peers.endpoint[0]
        and memcmp(identity.to.bytes, peers.endpoint.data() + 1, identity.to.length) == 0
    )


cdef int receive_hello(Peers *peers, uint32_t slot, const frame *received, uint64_t now) except -1 nogil:
    """Check a hello against this node and the expected member. Afterwards the connection is open or closed."""
    cdef Connection *connection = &peers.connections[slot]
    cdef const uint8_t *at = received.payload
    cdef uint64_t id, index
    cdef Peer *peer
    cdef string endpoint
    cdef PeerProcess process = zeroed[PeerProcess]()
    cdef bint has_process
    cdef bint has_key = connection.encryption != NULL and connection.incoming
    cdef size_t length
    cdef int old
    if peers.withdrawn:
        return close_connection(peers, slot, now)
    if received.kind == KIND_REFUSAL and not connection.incoming:
        receive_refusal(peers, connection.peer, received.payload, received.length)
        return close_connection(peers, slot, now)
    if received.kind != KIND_HELLO or received.length < HELLO_BYTES:
        return refuse_connection(peers, slot, COUNT_DAMAGED, now)
    if at[0] > HELLO_VERSION:
        return refuse_with_reason(
            peers, slot, COUNT_NEWER, REFUSAL_VERSION, b"this node supports only version 1 of the protocol", now
        )
    if has_key and not is_authenticated(connection, received):
        return refuse_connection(peers, slot, COUNT_WRONG_SECRET, now)
    id = load_le64(at + 17)
    index = load_le64(at + 41)
    if received.length >= HELLO_BYTES + 2:
        length = load_le16(at + HELLO_BYTES)
        has_process = received.length == HELLO_BYTES + 2 + length + HELLO_PROCESS_BYTES
        if length <= MEMBER_PLACE_MAX and (has_process or received.length == HELLO_BYTES + 2 + length):
            endpoint.assign(<const char *>at + HELLO_BYTES + 2, length)
            if has_process:
                process.process = load_le32(at + HELLO_BYTES + 2 + length)
                process.started = load_le64(at + HELLO_BYTES + 2 + length + 4)
    peer = find_peer(peers, id)
    if is_foreign(peers, peer, received):  # before it can replace the connection of the real member
        peers.foreign_caller.first = load_le64(at + 33)
        endpoint_part(&endpoint, True, &peers.foreign_caller.second)
        if peer != NULL and peer.incarnation == load_le64(at + 25):
            peer.refusal_sent = 0  # it is no longer a member that has merely lost its data
        return refuse_foreign(peers, slot, now)
    if (
        load_le64(at + 33) != peers.id or id == peers.id or (connection.peer and connection.peer != id)
        or (has_key and not is_key_for_this_node(peers, connection))
    ):
        return refuse_with_reason(
            peers, slot, COUNT_NOT_MEMBER, REFUSAL_RECEIVER, b"the caller expects another node at this address", now
        )
    # A caller with a newer configuration may have become a member by it, or may have a new incarnation.
    if (peer == NULL or not peer.is_member) and index <= peers.committed_configuration:
        return refuse_with_reason(peers, slot, COUNT_NOT_MEMBER, REFUSAL_NOT_MEMBER, b"the caller is not a member", now)
    if has_other_data(peer, load_le64(at + 25)) and index <= peers.committed_configuration:
        peer.refusal_sent = REFUSAL_INCARNATION
        peer.incarnation = load_le64(at + 25)
        return refuse_with_reason(
            peers, slot, COUNT_NOT_MEMBER, REFUSAL_INCARNATION,
            b"the cluster knows this member with other data: remove it, and add it again with an empty data "
            b"directory", now,
        )
    connection.owes_origin = must_show_origin(peers, peer, received)
    if connection.owes_origin and not connection.incoming:
        return close_connection(peers, slot, now)  # the origin comes on the connection in the other direction
    if peer == NULL:
        if not connection.incoming or not put_possible_member(peers, id, &endpoint, now):
            return refuse_connection(peers, slot, COUNT_NOT_MEMBER, now)
        peer = find_peer(peers, id)
    if is_old_hello(peer, received, process.started):
        return refuse_old_member(peers, peer, slot, now)
    peer.incarnation = load_le64(at + 25)
    peer.refusal_sent = 0
    peer.endpoint = endpoint
    peer.predates_foundings = not received.group & HELLO_FOUNDS
    connection.state = OPEN
    connection.ask_release_at = now if connection.incoming and peer.predates_foundings else 0
    connection.fingerprint = received.group
    connection.deadline = 0
    if process.process:
        process.slot = slot
        process.generation = connection.generation
        peers.processes.push_back(process)
    if not connection.incoming:
        peer.backoff = 0
        peer.refusal_received = 0
        address_worked(peer)
        peers.counters[COUNT_CONNECTED] += 1
        return queue_origin(peers, slot) if has_origin(peers.origin) else 0
    peers.unidentified -= 1
    connection.peer = id
    peer.birth = process.started
    if not peer.returned_at:
        peer.returned_at = now
    old = peer.incoming
    peer.incoming = <int>slot
    if old >= 0:
        # The member connected again. Unread bytes of the old connection may have been an answer.
        close_connection(peers, old, now)
        peer.incoming_closed = True
    if peer.outgoing >= 0 and peers.connections[peer.outgoing].state == CONNECTING:
        close_connection(peers, peer.outgoing, now)  # this attempt began before the member could be reached
    if peer.outgoing < 0:
        peer.retry_at = now  # it can be reached now, so do not wait
        peer.backoff = 0
    return queue_hello(peers, slot, id)


cdef int queue_origin(Peers *peers, uint32_t slot) except -1 nogil:
    """Tell a member the origin of this cluster, before any Raft message."""
    cdef Connection *connection = &peers.connections[slot]
    cdef uint8_t[ORIGIN_BYTES] payload
    memset(payload, 0, sizeof(payload))
    payload[12] = REQUEST_MEMBERS
    payload[13] = MEMBERS_ORIGIN
    memcpy(&payload[14], peers.origin, 16)
    output_peer_frame(connection, KIND_ASK, payload, ORIGIN_BYTES)
    return queue_connection(peers, slot)


cdef int set_origin(Peers *peers, const uint8_t *origin) except -1 nogil:
    """The store knows the origin of the cluster: tell all members, if it is new. Once a turn."""
    cdef size_t i
    if memcmp(peers.origin, origin, 16) == 0:
        return 0
    memcpy(peers.origin, origin, 16)
    for i in range(peers.known.size()):
        if peers.known[i].outgoing >= 0 and peers.connections[peers.known[i].outgoing].state == OPEN:
            queue_origin(peers, peers.known[i].outgoing)
    return 0


cdef inline bint is_origin_frame(const frame *received) noexcept nogil:
    """Return whether a frame is one of queue_origin()."""
    return (received.kind == KIND_ASK and received.length == ORIGIN_BYTES and received.payload[12] == REQUEST_MEMBERS
            and received.payload[13] == MEMBERS_ORIGIN)


cdef int check_origin(Peers *peers, uint32_t slot, const uint8_t *origin, uint64_t now) except -1 nogil:
    """Close the connection of a node whose cluster has members with the same names but is another one."""
    cdef Peer *peer = find_peer(peers, peers.connections[slot].peer)
    if peer == NULL or not has_origin(peers.origin):
        return 0
    if memcmp(peers.origin, origin, 16) == 0:
        peers.connections[slot].owes_origin = False
        peer.proven_incarnation = peer.incarnation
        return 0
    peer.foreign_incarnation = peer.incarnation
    peer.endpoint.clear()  # this is not an address of the member
    flush_peer(peers, slot, now)
    if peers.connections[slot].state == SLOT_FREE:
        return 0
    return refuse_foreign(peers, slot, now)


cdef int receive_refusal(Peers *peers, uint64_t id, const uint8_t *at, size_t length) except -1 nogil:
    """A member says that this node is not a member."""
    cdef Peer *peer = find_peer(peers, id)
    if peer == NULL or length < 2 or length != 10 + <size_t>at[1]:
        return 0
    peer.refusal_received = at[0]
    peer.refusal_index = load_le64(at + 2 + at[1])
    return 0


# A new secret


cdef int queue_peer_proof(Peers *peers, uint32_t slot, const uint8_t *payload, size_t length) except -1 nogil:
    """Send a proof, an answer to one, or, with no bytes, the request for one."""
    output_frame(&peers.connections[slot].out, KIND_PROOF, payload, length)
    return queue_connection(peers, slot)


cdef int send_proof(Peers *peers, uint32_t slot) except -1 nogil:
    """Prove to a member that this node knows the new secret."""
    cdef uint8_t[TLS_PROOF_MAX] proof
    cdef size_t length = tls_prove(peers.connections[slot].encryption, peers.secret, proof)
    return queue_peer_proof(peers, slot, proof, length) if length else 0


cdef int receive_peer_proof(Peers *peers, uint32_t slot, const frame *received, uint64_t now) except -1 nogil:
    """Process a proof, an answer to one, or the request for one."""
    cdef Connection *connection = &peers.connections[slot]
    cdef uint8_t[SECRET_KEY] answer
    if received.length == 0 and not connection.incoming:
        return send_proof(peers, slot)
    if connection.incoming:
        if tls_take_proof(connection.encryption, peers.secret, received.payload, received.length, answer) != 0:
            return 0  # this node does not have that secret yet; it asks for another proof when it does
        queue_peer_proof(peers, slot, answer, SECRET_KEY)
    else:
        tls_take_answer(connection.encryption, received.payload, received.length)
    if tls_line(connection.encryption, peers.secret) >= 0:
        connection.proof_due = 0
    return 0


cdef int replace_peers_secret(Peers *peers, tls_secret *newer, uint64_t now) except -1 nogil:
    """Use a new secret, and take over its reference.

    Connections prove it, or end after a while if their key is no longer valid.
    """
    cdef Connection *connection
    cdef size_t i
    tls_secret_release(peers.secret)
    peers.secret = newer
    for i in range(peers.top):
        connection = &peers.connections[i]
        if connection.state != OPEN or connection.encryption == NULL or tls_line(connection.encryption, newer) == 0:
            continue
        if tls_line(connection.encryption, newer) < 0:
            connection.proof_due = now + PROOF_TIMEOUT_US
        if connection.incoming:
            queue_peer_proof(peers, i, NULL, 0)
        else:
            send_proof(peers, i)
    return 0
