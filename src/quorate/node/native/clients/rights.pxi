"""What a client may do, by the grant with which it proved its identity, and the proofs of a new secret."""

# Rights


cdef bint is_revoked(Loop *loop, const Connection *connection) noexcept nogil:
    """Return whether the grant of a connection is no longer valid."""
    cdef const Identity *identity = tls_peer(connection.encryption)
    return identity.kind != IDENTITY_CLIENT or secret_refuses(
        tls_secret_file(loop.peers.secret), identity.name.bytes, identity.name.length
    )


cdef int owns_session(void *context, const Identity *identity, uint64_t session) noexcept nogil:
    """Return whether a session may be used, by its label. A session that is not applied here yet may be anybody's."""
    cdef Loop *loop = <Loop *>context
    cdef Session *stored = session_of(loop.store, session)
    cdef view label
    if stored == NULL:
        # If it is granted, the store answers that there is no such session.
        return RIGHT_LATER if session > applied_revision(loop.store) else RIGHT_GRANTED
    label.bytes = stored.label
    label.length = stored.label_length
    return RIGHT_GRANTED if identity_owns(identity, label) else RIGHT_SESSION


cdef int check_right(Loop *loop, rights_check *check, uint8_t kind, const buffer *body, const command *decoded) noexcept nogil:
    """Return RIGHT_GRANTED, or which right the client of `check` lacks."""
    cdef view label
    check.owns = owns_session
    check.context = loop
    if check.client.is_operator:
        return RIGHT_GRANTED
    if kind == REQUEST_PROPOSE:
        return rights_of_command(check, decoded)
    if kind == REQUEST_QUERY:
        return rights_of_query(check, body.bytes, body.length)
    if kind == REQUEST_WATCH:
        return rights_of_watch(check, body.bytes, body.length)
    if kind == REQUEST_AWAIT:
        return rights_of_await(check, body.bytes, body.length)
    if kind == REQUEST_RENEW:
        return rights_of_renewal(check, body.bytes, body.length)
    if kind == REQUEST_STATUS and body != NULL and body.length:
        label.bytes = <const uint8_t *>body.bytes
        label.length = body.length
        return RIGHT_GRANTED if identity_owns(check.client, label) else RIGHT_OPERATOR
    if kind == REQUEST_MEMBERS and body.length > 1 and body.bytes[0] == MEMBERS_BULLETIN:
        return RIGHT_OPERATOR  # a message makes the node act
    return RIGHT_GRANTED if kind in (REQUEST_READ, REQUEST_STATUS, REQUEST_MEMBERS, REQUEST_WITHDRAW) else RIGHT_OPERATOR


cdef bint exceeds_session_share(Loop *loop, const command *decoded) noexcept nogil:
    """Return whether a client would have more sessions than there are places left, so that one client cannot take all."""
    cdef StoreState *store = loop.store
    cdef uint64_t sessions_max = store.limits[<int>LIMIT_SESSIONS]
    cdef uint64_t free = sessions_max - min(sessions_max, <uint64_t>store.sessions.size())
    cdef uint64_t held = 0
    cdef const StoreClient *counted
    cdef session_iterator at = store.sessions.begin()
    cdef Session *session
    if store.sessions.size() <= free:
        return False
    counted = client_of_label(store, decoded.label.bytes, decoded.label.length)
    if counted != NULL:
        return counted.sessions > free
    # Without a grant, the sessions of one process usually have the same label.
    while at != store.sessions.end():
        session = dereference(at).second
        postincrement(at)
        if session.label_length == decoded.label.length:
            held += memcmp(session.label, decoded.label.bytes, session.label_length) == 0
        if held > free:
            return True
    return False


cdef void refuse_session(Loop *loop, Request *request) noexcept nogil:
    """Answer a client that exceeds its share as the store does when all places are taken, so that it does not try again."""
    cdef buffer *result = buffer_new(RESULT_HEAD)
    if result != NULL:
        memset(result.bytes, 0, RESULT_HEAD)
        result.bytes[0] = STATUS_LIMIT
        store_le64(result.bytes + RESULT_NUMBER, LIMIT_SESSIONS)
    request_answer(request, OUTCOME_DONE if result != NULL else OUTCOME_OVERLOADED, 0, loop.raft.term, loop.raft.leader, result)


cdef string grant_name(const Connection *connection) noexcept nogil:
    """Return the name of the grant that a client uses; it is empty for the secret of the cluster."""
    cdef string name
    cdef const Identity *identity = tls_peer(connection.encryption)
    name.assign(<const char *>identity.name.bytes, identity.name.length)
    return name


cdef int close_client_of_largest_grant(Loop *loop, const Connection *newcomer) except -1 nogil:
    """Make room for a client whose grant has fewer connections than another: close the newest one of the grant with most.

    So no grant can keep the others out, and a grant that is alone can use all places. Without a secret, all clients look alike.
    """
    cdef unordered_map[string, uint32_t] held
    cdef Client *client
    cdef Client *newest = NULL
    cdef string name, largest
    cdef size_t i
    if newcomer.encryption == NULL:
        return 0
    largest = grant_name(newcomer)
    for i in range(loop.clients.slots.size()):
        client = loop.clients.slots[i]
        if client != NULL and client.connection.encryption != NULL:
            name = grant_name(&client.connection)
            held[name] += 1
            if held[name] > held[largest]:
                largest = name
    if held[largest] <= held[grant_name(newcomer)] + 1:
        return 0
    for i in range(loop.clients.slots.size()):
        client = loop.clients.slots[i]
        if (
            client != NULL and client.connection.encryption != NULL
            and (newest == NULL or client.welcomed_at > newest.welcomed_at) and grant_name(&client.connection) == largest
        ):
            newest = client
    return refuse_client(
        loop, newest, CLIENT_CROWDED, TURNED_TOO_MANY,
        b"this node closed a connection of a grant that has most of them, to make room for another grant"
    )


cdef int deny_request(Loop *loop, Request *request, const rights_check *check, int right) except -1 nogil:
    """Refuse a request that the client has no right to."""
    cdef sink *out = new_answer(loop)
    cdef buffer *explanation = NULL
    if right == RIGHT_LATER:
        request_answer(request, OUTCOME_NO_LEADER, 0, loop.raft.term, loop.raft.leader, NULL)
        return 0
    count_client(&loop.clients, CLIENT_DENIED)
    if rights_explain(check, right, out) == 0:
        explanation = buffer_from(out.bytes, <uint32_t>out.length)
    request_answer(request, OUTCOME_DENIED, 0, loop.raft.term, loop.raft.leader, explanation)
    return 0


cdef int queue_client_proof(Client *client, const uint8_t *payload, size_t length) except -1 nogil:
    """Send the answer to a proof, or, with no bytes, the request for one."""
    cdef frame_part part
    cdef uint8_t *target = reserve_output(client, FRAME_HEADER + length)
    if target == NULL:
        return close_stuck_client(client)
    part.bytes = payload
    part.length = length
    frame_encode(target, KIND_PROOF, 0, &part, 1)
    if length:
        memcpy(target + FRAME_HEADER, payload, length)
    return 0


cdef int receive_client_proof(Loop *loop, Client *client, const frame *received) except -1 nogil:
    """Check a client's proof that it knows the new secret."""
    cdef uint8_t[SECRET_KEY] answer
    if tls_take_proof(client.connection.encryption, loop.peers.secret, received.payload, received.length, answer) != 0:
        return 0
    set_timer(client.clients, &client.connection.proof_due, 0, 0)
    return queue_client_proof(client, answer, SECRET_KEY)


cdef int replace_clients_secret(Loop *loop, uint64_t now) except -1 nogil:
    """The node has a new secret: clients prove that they know it, or are closed after a while."""
    cdef Client *client
    cdef size_t i
    cdef int line
    for i in range(loop.clients.slots.size()):
        client = loop.clients.slots[i]
        if client == NULL or client.connection.encryption == NULL:
            continue
        if is_revoked(loop, &client.connection):
            refuse_client(loop, client, CLIENT_REVOKED, TURNED_SECRET, b"this grant was revoked; request a new one")
            continue
        line = tls_line(client.connection.encryption, loop.peers.secret)
        if line < 0:
            set_timer(&loop.clients, &client.connection.proof_due, now + PROOF_TIMEOUT_US, now)
        if line != 0:
            queue_client_proof(client, NULL, 0)
    return 0
