"""Connections to nodes: which ones to open, hello and welcome, what nodes report about the cluster, frames in and out.

A client keeps a connection to the leader and one to another node, for local reads and as a second source of news. While it has
no leader, or a node that owes a reply is silent, it tries every endpoint that it knows, one shortly after the other.

Everything that nodes send is bounded and checked before it is used. This file knows nothing of requests: it returns replies as
frames, and the caller deals with the requests of a failed connection before it closes it.
"""

cdef enum:
    WELCOME_MAX = 65536     # bytes
    REPLY_MAX = 67108864    # bytes: as much as a node queues for one client
    INPUT_MIN = 4096        # size of the first buffer, before the peer has shown that it is a node
    INPUT_ROOM = 65536
    TOPOLOGY_MEMBERS_MAX = 64
    CLUSTER_AT = 1          # offset in the hello and in the welcome
    TOPOLOGY_HEAD = 51      # u8 version, 16 bytes cluster, u64 node, leader, term, applied, u16 members

cdef uint64_t WELCOME_TIMEOUT_US = 2000000
cdef uint64_t FRAME_TIMEOUT_US = 30000000      # for the rest of an incomplete frame
cdef uint64_t ATTEMPT_INTERVAL_US = 50000      # between two attempts, unless the earlier one has failed
cdef uint64_t SEARCH_AFTER_US = 200000         # without the leader for so long, the client tries all endpoints
cdef uint64_t IDLE_US = 2000000                # an unneeded connection is closed after this time
cdef uint64_t STABLE_US = 1000000              # a connection that lasted so long, or answered, is reopened without a pause


# Which connections to keep


cdef inline bint is_open(const NodeConnection *connection) noexcept nogil:
    return connection.state == CONNECTION_OPEN and not connection.error


cdef int connection_to(ClientLoop *loop, uint64_t node) noexcept nogil:
    cdef int slot
    for slot in range(CONNECTIONS_MAX):
        if is_open(&loop.connections[slot]) and loop.connections[slot].node == node:
            return slot
    return -1


cdef int count_open(ClientLoop *loop) noexcept nogil:
    cdef int slot, count = 0
    for slot in range(CONNECTIONS_MAX):
        count += is_open(&loop.connections[slot])
    return count


cdef inline bint is_responsive(const NodeConnection *connection, uint64_t now) noexcept nogil:
    return not connection.probed and connection.lagging_until <= now


cdef int choose_follower(ClientLoop *loop, uint64_t now) noexcept nogil:
    """Keep the connection for local reads, or choose one to a responsive node that does not lead, or to any node."""
    cdef NodeConnection *connection
    cdef int slot, fallback = -1
    if loop.follower_connection >= 0:
        connection = &loop.connections[loop.follower_connection]
        if not is_open(connection):
            loop.follower_connection = -1
        elif connection.node != loop.leader and is_responsive(connection, now):
            return 0
    for slot in range(CONNECTIONS_MAX):
        connection = &loop.connections[slot]
        if not is_open(connection):
            continue
        if connection.node != loop.leader and is_responsive(connection, now):
            loop.follower_connection = slot
            return 0
        if fallback < 0 or not is_responsive(&loop.connections[fallback], now):
            fallback = slot
    loop.follower_connection = fallback
    return 0


cdef inline bint is_needed(ClientLoop *loop, int slot) noexcept nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    return slot == loop.follower_connection or connection.in_flight or (loop.leader and connection.node == loop.leader)


cdef int free_slot(ClientLoop *loop, bint is_for_leader, uint64_t now) except -1 nogil:
    """Return whether another connection fits, if necessary in place of an idle one. A search can use all slots."""
    cdef NodeConnection *connection
    cdef int slot, spare = -1
    for slot in range(CONNECTIONS_MAX):
        connection = &loop.connections[slot]
        if connection.state == CONNECTION_FREE:
            return True
        if not is_needed(loop, slot) and (is_for_leader or (is_open(connection) and now >= connection.used_at + IDLE_US)):
            spare = slot
    if spare >= 0:
        connection_close(loop, spare, ERROR_NONE, 0, now)
    return spare >= 0


cdef int close_idle(ClientLoop *loop, uint64_t now, uint64_t *due) except -1 nogil:
    """Close idle connections to nodes that are not needed, and forget endpoints that no node announces any more."""
    cdef NodeConnection *connection
    cdef int slot
    for slot in range(CONNECTIONS_MAX):
        connection = &loop.connections[slot]
        if connection.state != CONNECTION_OPEN or is_needed(loop, slot):
            continue
        if now >= connection.used_at + IDLE_US:
            connection_close(loop, slot, ERROR_NONE, 0, now)
        else:
            due[0] = min(due[0], connection.used_at + IDLE_US)
    return forget_former_members(loop)


cdef int forget_former_members(ClientLoop *loop) except -1 nogil:
    cdef Endpoint *endpoint
    cdef size_t i
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        if (endpoint.used and not endpoint.configured and not endpoint.announced and endpoint.connection < 0
                and endpoint.name_lookup == NULL):
            endpoint_remove(endpoint)
    return 0


cdef uint64_t connections_maintain(ClientLoop *loop, uint64_t now) except? 0 nogil:
    cdef uint64_t due = NEVER, at
    cdef Endpoint *endpoint
    cdef size_t i
    cdef int next_endpoint = -1, slot, opened, followers, attempts = 0
    cdef bint searching, needs_follower, has_leader, leader_has_endpoint = False
    endpoints_take_lookups(loop, now)
    for slot in range(CONNECTIONS_MAX):
        attempts += loop.connections[slot].state in (CONNECTION_CONNECTING, CONNECTION_GREETING)
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        attempts += endpoint.name_lookup != NULL
        leader_has_endpoint = leader_has_endpoint or (endpoint.used and endpoint.node == loop.leader)
    opened = count_open(loop)
    has_leader = loop.leader != 0 and connection_to(loop, loop.leader) >= 0
    if has_leader:
        loop.leaderless_since = 0
    elif loop.leaderless_since == 0:
        loop.leaderless_since = now
    followers = opened - has_leader
    searching = opened == 0 or (
        loop.leaderless_since != 0
        and (now >= loop.leaderless_since + SEARCH_AFTER_US or (loop.leader != 0 and not leader_has_endpoint))
    )
    for slot in range(CONNECTIONS_MAX):
        if loop.connections[slot].state == CONNECTION_OPEN and loop.connections[slot].probed:
            searching = True  # the node may be dead, and another one may know a new leader
    if loop.leaderless_since and not searching:
        due = min(due, loop.leaderless_since + SEARCH_AFTER_US)
    needs_follower = loop.wants_follower and followers == 0 and attempts == 0 and loop.members.size() > 1
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        if not endpoint.used or endpoint.connection >= 0 or endpoint.name_lookup != NULL:
            continue
        if (endpoint.node and connection_to(loop, endpoint.node) >= 0) or not (endpoint.configured or loop.follow_members):
            continue
        if loop.leader and endpoint.node == loop.leader:
            if endpoint.retry_at > now:
                due = min(due, endpoint.retry_at)
                continue
            free_slot(loop, True, now)
            endpoint_connect(loop, i, now)
            if endpoint.connection < 0 and endpoint.name_lookup == NULL:
                due = min(due, endpoint.retry_at)  # it failed at once
        elif searching or needs_follower:
            if next_endpoint < 0 or endpoint.retry_at < loop.endpoints[next_endpoint].retry_at:
                next_endpoint = <int> i
    if next_endpoint >= 0:
        at = max(loop.endpoints[next_endpoint].retry_at, loop.next_attempt_at)
        if at <= now:
            loop.next_attempt_at = now + ATTEMPT_INTERVAL_US
            if free_slot(loop, False, now):
                endpoint_connect(loop, next_endpoint, now)
            at = loop.next_attempt_at
        due = min(due, at)
    choose_follower(loop, now)
    if has_leader and not searching:
        close_idle(loop, now, &due)
    return max(due, <uint64_t> 1)


# What nodes report about the cluster


cdef int update_leadership(ClientLoop *loop, uint64_t leader, uint64_t term, uint64_t reporter, uint64_t now) except -1 nogil:
    # An earlier term is out of date, unless the newer one has had no leader for long: the node that reported it may be cut off.
    if term < loop.term and not (
        leader and loop.leader == 0 and loop.leaderless_since and now >= loop.leaderless_since + LEADERLESS_US
    ):
        return 0
    # Only the leader of a term can say that the term has no leader any more. Other nodes may not have heard of it yet.
    if term == loop.term and (leader == loop.leader or (leader == 0 and reporter != loop.leader)):
        return 0
    if leader and leader != loop.leader:
        loop.stats.leader_changes += 1
    loop.leader = leader
    loop.term = term
    loop.leader_suspect = False
    memset(loop.paused_until, 0, ROUTES * sizeof(uint64_t))
    loop.topology_changed = True
    return 1


cdef void forget_terms(ClientLoop *loop) noexcept nogil:
    """Believe the next report of the leader and the members, whatever its term. A rollback lowers terms too."""
    loop.term = loop.members_term = loop.members_applied = 0


cdef int members_decode(ClientLoop *loop, const uint8_t *at, const uint8_t *end, uint16_t count) except -1 nogil:
    """Replace the list of members. Returns 0, and changes nothing, if the bytes are not exactly such a list."""
    cdef vector[KnownMember] members
    cdef KnownMember member
    cdef uint16_t i
    if count > TOPOLOGY_MEMBERS_MAX:
        return 0
    for i in range(count):
        if end - at < 9 or end - at < 9 + at[8] + 1:
            return 0
        member.id = load_le64(at)
        member.name.assign(<const char *> at + 9, at[8])
        at += 9 + at[8]
        if end - at < 1 + at[0] + 1:
            return 0
        member.address.assign(<const char *> at + 1, at[0])
        at += 1 + at[0]
        member.flags = at[0]
        at += 1
        members.push_back(member)
    if at != end:
        return 0
    loop.members.swap(members)
    members_add_endpoints(loop, &members)
    return 1


cdef bint is_listed(const vector[KnownMember] *members, const KnownMember *member) noexcept nogil:
    """Whether a list has this member at this address."""
    cdef size_t i
    for i in range(members.size()):
        if members.const_data()[i].id == member.id:
            return members.const_data()[i].address == member.address
    return False


cdef int members_add_endpoints(ClientLoop *loop, const vector[KnownMember] *previous) except -1 nogil:
    cdef KnownMember *member
    cdef size_t i
    cdef int number
    for i in range(loop.endpoints.size()):
        loop.endpoints[i].announced = False
    for i in range(loop.members.size()):
        member = &loop.members[i]
        if member.address.empty():
            continue
        number = endpoint_add(loop, member.address.data(), member.address.size(), False)
        if number < 0:  # a client without a connection to the leader keeps old addresses until it needs their room
            forget_former_members(loop)
            number = endpoint_add(loop, member.address.data(), member.address.size(), False)
        if number >= 0:
            loop.endpoints[number].announced = True
            # An address can pass to another node. But a mere repetition does not overrule what the client has seen there.
            if loop.endpoints[number].node == 0 or not is_listed(previous, member):
                loop.endpoints[number].node = member.id
    loop.topology_changed = True
    return 0


cdef int process_topology(ClientLoop *loop, uint32_t slot, const frame *message, uint64_t now) except -1 nogil:
    """Process a welcome or a later report: cluster, leader, members. Returns ERROR_NONE, or what is wrong with it."""
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef const uint8_t *at = message.payload
    cdef uint64_t leader, term, applied
    if message.length >= 1 and at[0] > CLIENT_VERSION:
        return ERROR_NEWER
    if message.length < TOPOLOGY_HEAD or load_le64(at + 17) == 0:
        return ERROR_DAMAGED
    if loop.cluster_known and memcmp(loop.cluster, at + CLUSTER_AT, 16) != 0:
        return ERROR_CLUSTER
    leader = load_le64(at + 25)
    term = load_le64(at + 33)
    applied = load_le64(at + 41)
    if not accept_founding(loop, connection, message.group, now):
        return ERROR_FOUNDING
    if term < loop.term and message.kind == KIND_WELCOME:
        # The leader itself denies the newer term, or no node is left that could report a leader of it.
        if load_le64(at + 17) == loop.leader or (loop.leader == 0 and count_open(loop) == 0):
            forget_terms(loop)
    if term > loop.members_term or (term == loop.members_term and applied >= loop.members_applied):
        if not members_decode(loop, at + TOPOLOGY_HEAD, at + message.length, load_le16(at + 49)):
            return ERROR_DAMAGED
        loop.members_term = term
        loop.members_applied = applied
    if not loop.cluster_known:
        memcpy(loop.cluster, at + CLUSTER_AT, 16)
        loop.cluster_known = True
    connection.node = load_le64(at + 17)
    loop.endpoints[connection.endpoint].node = connection.node
    update_leadership(loop, leader, term, connection.node, now)
    return ERROR_NONE


# The handshake


cdef int send_hello(ClientLoop *loop, uint32_t slot) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    if loop.cluster_known:
        memcpy(loop.hello.data() + CLUSTER_AT, loop.cluster, 16)
    output_frame(&connection.out, KIND_CLIENT, loop.hello.data(), loop.hello.size())
    return connection_queue_flush(loop, slot)


cdef int process_welcome(ClientLoop *loop, uint32_t slot, const frame *message, uint64_t now) except -1 nogil:
    """Process the first frame from a node. Afterwards the connection is open or closed."""
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef Endpoint *endpoint = &loop.endpoints[connection.endpoint]
    cdef int error
    if record_refusal(endpoint, message):
        return connection_close(loop, slot, ERROR_REFUSED, message.payload[0], now)
    error = process_topology(loop, slot, message, now) if message.kind == KIND_WELCOME else ERROR_DAMAGED
    if error != ERROR_NONE:
        return connection_close(loop, slot, <uint8_t> error, 0, now)
    if connection_to(loop, connection.node) >= 0:
        # The same node at another address: one connection is enough.
        return connection_close(loop, slot, ERROR_NONE, 0, now)
    connection.state = CONNECTION_OPEN
    connection.verify_round = loop.verify_round + 1 if loop.revision else 0
    connection.deadline = 0
    connection.received_at = connection.used_at = now
    note_rivals(loop)  # another address of the same name may have led to one
    endpoint.last_error.kind = ERROR_NONE
    endpoint.next_address = endpoint.addresses.size()
    if connection.node == loop.leader:
        loop.leader_suspect = False
    loop.stats.connected += 1
    loop.topology_changed = True
    return 0


cdef bint record_refusal(Endpoint *endpoint, const frame *message) except -1 nogil:
    """Whether the frame is a valid refusal. Its text is kept for error messages."""
    if message.kind != KIND_REFUSAL or message.length < 2 or message.length < 2 + <uint32_t> message.payload[1]:
        return False
    endpoint.last_error.text.assign(<const char *> message.payload + 2, message.payload[1])
    return True


cdef int reload_secret(ClientLoop *loop) noexcept nogil:
    """Use the secret that the file has now. If it cannot be read, the client keeps the one that it has."""
    cdef char[256] error
    cdef tls_secret *newer = tls_secret_again(loop.secret, error)
    if newer != NULL:
        tls_secret_release(loop.secret)
        loop.secret = newer
    return 0


cdef int process_proof(ClientLoop *loop, uint32_t slot, const frame *message) except -1 nogil:
    """The cluster's secret was replaced: an empty frame asks for a proof of the new one, any other answers our proof."""
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef uint8_t[TLS_PROOF_MAX] proof
    cdef size_t length
    if message.length:
        tls_take_answer(connection.encryption, message.payload, message.length)
        return 0
    reload_secret(loop)
    length = tls_prove(connection.encryption, loop.secret, proof)
    if length == 0 or not output_fits(connection.out, FRAME_HEADER + length):
        return 0
    output_frame(&connection.out, KIND_PROOF, proof, length)
    return connection_queue_flush(loop, slot)


# Receiving


cdef int input_reserve(NodeConnection *connection) noexcept nogil:
    """Make room for more input. Returns 0 if there is no memory.

    The buffer grows with the bytes that have arrived, not with the length that a frame claims.
    """
    cdef size_t unread = connection.input_end - connection.input_begin
    cdef size_t room = INPUT_ROOM if connection.state == CONNECTION_OPEN else INPUT_MIN
    if connection.input_begin and (unread == 0 or connection.input_begin >= unread):
        memmove(connection.input.data(), connection.input.data() + connection.input_begin, unread)
        connection.input_begin = 0
        connection.input_end = unread
    if connection.input.size() - connection.input_end < room // 4:
        room = max(room, 2 * connection.input.size())
        if not output_fits(connection.input, room - connection.input.size()):
            return 0
        connection.input.resize(room)
    return 1


cdef int connection_read(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef int64_t count = -ENOMEM
    if input_reserve(connection):
        count = tls_read(
            connection.encryption, connection.fd, connection.input.data() + connection.input_end,
            connection.input.size() - connection.input_end,
        )
    if count < 0:
        connection.error = <int32_t> -count
        return 0
    if count:
        connection.input_end += <size_t> count
        connection.received_at = now
        connection.waiting_since = now
        connection.probed = False
        loop.stats.bytes_received += count
    if tls_pending(connection.encryption):
        loop.unread.push_back(slot)
    return 0


cdef int connection_read_buffered(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    if (connection.state in (CONNECTION_GREETING, CONNECTION_OPEN) and not connection.error
            and tls_pending(connection.encryption)):
        connection_read(loop, slot, now)
    return 0


cdef int connections_ready(ClientLoop *loop, uint64_t token, uint32_t ready, uint64_t now) except -2 nogil:
    cdef uint32_t slot = <uint32_t> token - TOKEN_SLOTS
    cdef NodeConnection *connection = &loop.connections[slot]
    if connection.state == CONNECTION_FREE or connection.generation != <uint32_t> (token >> 32):
        return -1
    if connection.state == CONNECTION_CONNECTING:
        connection_established(loop, slot, now)
        return -1
    if ready & POLLER_WRITE or (connection.state == CONNECTION_GREETING and connection.encryption != NULL):
        connection_queue_flush(loop, slot)  # the hello waits for the end of the TLS handshake
    if ready & (POLLER_READ | POLLER_CLOSED):
        connection_read(loop, slot, now)
    return <int> slot


cdef int connection_established(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef Endpoint *endpoint = &loop.endpoints[connection.endpoint]
    cdef int reason = net_connected(connection.fd)
    if reason != 0:
        return connection_close(loop, slot, ERROR_CONNECT, reason, now)
    endpoint.handshake_us = max(now - endpoint.attempted_at, <uint64_t> 1)
    connection.state = CONNECTION_GREETING
    connection.deadline = now + WELCOME_TIMEOUT_US
    poller_change(loop.poll, connection.fd, POLLER_READ)
    if loop.secret != NULL:
        reload_secret(loop)
        connection.encryption = tls_connect(loop.secret, connection.fd, NULL, 0)
        if connection.encryption == NULL:
            return connection_close(loop, slot, ERROR_CONNECT, ENOMEM, now)
    return send_hello(loop, slot)


cdef int fail_open(ClientLoop *loop, NodeConnection *connection, int error) noexcept nogil:
    """Stop decoding. The caller of connection_next_reply deals with the requests in flight, and closes the connection."""
    loop.endpoints[connection.endpoint].last_error.kind = <uint8_t> error
    connection.error = -1
    connection.input_begin = connection.input_end
    return 0


cdef int connection_next_reply(ClientLoop *loop, uint32_t slot, uint64_t now, frame *reply) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef size_t size = 0
    cdef int status, error
    while connection.state in (CONNECTION_GREETING, CONNECTION_OPEN) and connection.input_begin < connection.input_end:
        status = frame_decode(
            connection.input.data() + connection.input_begin, connection.input_end - connection.input_begin,
            REPLY_MAX if connection.state == CONNECTION_OPEN else WELCOME_MAX, reply, &size,
        )
        if status == FRAME_MORE:
            if connection.deadline == 0:
                connection.deadline = now + FRAME_TIMEOUT_US
            break
        if status != FRAME_WHOLE:
            error = (ERROR_PROTOCOL if status == FRAME_OTHER_PROTOCOL else ERROR_NEWER if status == FRAME_NEWER
                     else ERROR_DAMAGED)
            if connection.state == CONNECTION_OPEN:
                return fail_open(loop, connection, error)
            return connection_close(loop, slot, <uint8_t> error, 0, now)
        connection.input_begin += size
        if connection.state == CONNECTION_GREETING:
            process_welcome(loop, slot, reply, now)
            continue
        connection.deadline = 0
        if reply.kind == KIND_ANSWER:
            return 1
        error = ERROR_NONE
        if reply.kind == KIND_NEWS:
            error = process_topology(loop, slot, reply, now)
        elif reply.kind == KIND_PROOF and connection.encryption != NULL:
            process_proof(loop, slot, reply)
        elif reply.kind == KIND_REFUSAL:
            record_refusal(&loop.endpoints[connection.endpoint], reply)
            error = ERROR_REFUSED
        # Anything else is of a later version of the protocol, and is ignored.
        if error != ERROR_NONE:
            return fail_open(loop, connection, error)
    if connection.error and connection.state == CONNECTION_GREETING:
        return connection_close(loop, slot, ERROR_LOST, connection.error, now)
    return 0


# Sending


cdef int connection_queue_flush(ClientLoop *loop, uint32_t slot) except -1 nogil:
    if not loop.connections[slot].queued:
        loop.connections[slot].queued = True
        loop.unflushed.push_back(slot)
    return 0


cdef int connections_flush(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection
    cdef int64_t count
    cdef size_t i
    for i in range(loop.unflushed.size()):
        connection = &loop.connections[loop.unflushed[i]]
        connection.queued = False
        if connection.state not in (CONNECTION_GREETING, CONNECTION_OPEN) or connection.error:
            continue
        count = stream_flush(connection, loop.poll, True, OUTPUT_MAX // 4)
        # An open connection stays after an error. The node may have sent something before it closed the connection: reading
        # returns that first, and then the error.
        if count >= 0:
            loop.stats.bytes_sent += count
            connection.bytes_written += <uint64_t> count
        elif connection.state == CONNECTION_GREETING:
            connection_close(loop, loop.unflushed[i], ERROR_LOST, <int32_t> -count, now)
    loop.unflushed.clear()
    return 0


# Closing


cdef void connection_release(ClientLoop *loop, NodeConnection *connection) noexcept nogil:
    cdef int fd = connection.fd
    if connection.state == CONNECTION_FREE:
        return
    poller_remove(loop.poll, fd)
    # A child that is forked between these lines closes `connection.fd`, whose number may belong to another file by then.
    connection.fd = -1
    tls_free(connection.encryption)
    connection.encryption = NULL
    net_close(fd)
    connection.state = CONNECTION_FREE


cdef int connection_close(ClientLoop *loop, uint32_t slot, uint8_t error, int32_t detail, uint64_t now) except -1 nogil:
    cdef NodeConnection *connection = &loop.connections[slot]
    cdef Endpoint *endpoint = &loop.endpoints[connection.endpoint]
    cdef vector[uint8_t] empty_output, empty_input
    cdef bint was_stable = connection.state == CONNECTION_OPEN and (
        connection.has_answered or now >= endpoint.attempted_at + STABLE_US
    )
    connection_release(loop, connection)
    connection.out.swap(empty_output)
    connection.input.swap(empty_input)
    connection.input_begin = connection.input_end = 0
    endpoint.connection = -1
    loop.topology_changed = True
    if loop.follower_connection == <int> slot:
        loop.follower_connection = -1
    if error == ERROR_NONE:
        endpoint.last_error.kind = ERROR_NONE
        endpoint.backoff_us = 0
        endpoint.retry_at = now
        endpoint.next_address = 0
        if not endpoint.is_numeric:
            endpoint.addresses.clear()
        return 0
    endpoint_fail(loop, connection.endpoint, error, detail, now)
    note_rivals(loop)
    if was_stable:
        endpoint.backoff_us = 0
        endpoint.retry_at = now
    return 0


cdef void connections_close(ClientLoop *loop) noexcept nogil:
    """Close all connections and lookups. A second call does nothing."""
    cdef size_t slot
    for slot in range(loop.connections.size()):
        connection_release(loop, &loop.connections[slot])
    endpoints_close(loop)
