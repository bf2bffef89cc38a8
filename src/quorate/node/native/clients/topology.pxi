"""The message that names the leader and the members for clients, as far as this node knows."""

cdef enum:
    TOPOLOGY_HEAD = 51  # u8 version, 16 bytes cluster, u64 node, u64 leader, u64 term, u64 applied, u16 members


cdef int put_member(vector[uint8_t] *out, Core *core, const Configuration *configuration, uint64_t id) except -1 nogil:
    """Append a member: u64 id, u8 + name, u8 + address, u8 flags."""
    cdef const string *endpoint = NULL
    cdef size_t i, start = out.size(), length = 2
    cdef uint8_t voter = contains(&configuration.incoming, id) or contains(&configuration.outgoing, id)
    for i in range(configuration.endpoints.size()):
        if configuration.endpoints[i].first == id:
            endpoint = &configuration.endpoints[i].second
    if endpoint == NULL and core.known_endpoints.count(id):
        endpoint = &core.known_endpoints[id]
    if endpoint != NULL and is_endpoint(endpoint):
        length = endpoint.size()
    out.resize(start + 8 + length + 1)
    store_le64(out.data() + start, id)
    if endpoint != NULL and length > 2:
        memcpy(out.data() + start + 8, endpoint.data(), length)
    out[0][start + 8 + length] = voter
    return 0


cdef bint is_endpoint(const string *endpoint) noexcept nogil:
    """Return whether the bytes are two texts. They come from a member's operator, and the core does not check them."""
    cdef size_t name, address
    if endpoint.size() < 2:
        return False
    name = <uint8_t>endpoint[0][0]
    if endpoint.size() < name + 2:
        return False
    address = <uint8_t>endpoint[0][name + 1]
    return endpoint.size() == name + address + 2


cdef int encode_topology(Loop *loop) except -1 nogil:
    """Write the payload of KIND_WELCOME and KIND_NEWS."""
    cdef vector[uint8_t] *out = &loop.clients.topology
    cdef const Configuration *members = &loop.core.log.configurations.back().second
    cdef uint16_t count = 0
    cdef size_t i
    out.assign(TOPOLOGY_HEAD, 0)
    out[0][0] = CLIENT_VERSION
    memcpy(out.data() + 1, loop.peers.cluster, CLUSTER_ID)
    store_le64(out.data() + 17, loop.peers.id)
    store_le64(out.data() + 25, loop.raft.leader)
    store_le64(out.data() + 33, loop.raft.term)
    store_le64(out.data() + 41, loop.applied.index)
    for i in range(members.incoming.size()):
        put_member(out, loop.core, members, members.incoming[i])
        count += 1
    for i in range(members.outgoing.size()):
        if not contains(&members.incoming, members.outgoing[i]):
            put_member(out, loop.core, members, members.outgoing[i])
            count += 1
    for i in range(members.learners.size()):
        put_member(out, loop.core, members, members.learners[i])
        count += 1
    store_le16(out.data() + 49, count)
    return 0
