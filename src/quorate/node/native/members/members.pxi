"""The members of the cluster. The table of peers follows the configuration in the log.

This node's standing follows from that configuration, and from what other members say about a newer one.
"""

cdef enum:
    # Flags of a member in the answer to REQUEST_MEMBERS.
    FLAG_VOTER = 1
    FLAG_LEAVING = 2    # a voter of the old half of a joint configuration
    FLAG_CONNECTED = 4
    FLAG_SELF = 8
    FLAG_KNOWN = 16     # match index and silence come from the leader
    FLAG_REFUSED = 32   # its incarnation is not the one that its id is bound to
    FLAG_TOO_OLD = 64   # its release is refused (old_members.pxi)


# Endpoints


cdef const string *endpoint_for(Loop *loop, const Configuration *configuration, uint64_t id) noexcept nogil:
    """Return the endpoint of a member: from the configuration, or else from the list at the start."""
    cdef const string *endpoint = endpoint_of(configuration, id)
    if endpoint == NULL and loop.members.given.count(id):
        return &loop.members.given[id]
    return endpoint


cdef int member_ids(const Configuration *configuration, vector[uint64_t] *ids) except -1 nogil:
    """Return the ids in both halves of a configuration, and those of its learners."""
    cdef size_t i
    ids[0] = configuration.incoming
    for i in range(configuration.outgoing.size()):
        if not contains(ids, configuration.outgoing[i]):
            ids.push_back(configuration.outgoing[i])
    for i in range(configuration.learners.size()):
        ids.push_back(configuration.learners[i])
    return 0


# The table of peers


cdef size_t committed_configuration_slot(const Core *core) noexcept nogil:
    """Return the position of the newest committed configuration in the log's list of them."""
    cdef size_t i = core.log.configurations.size() - 1
    while i and core.log.configurations[i].first > core.commit_index:
        i -= 1
    return i


cdef int follow_member(
    Loop *loop, const Configuration *configuration, uint64_t id, vector[uint64_t] *seen, uint64_t now
) except -1 nogil:
    """Add a member to the table of peers, with all addresses at which it may be found."""
    cdef vector[string] addresses
    cdef string address
    if contains(seen, id):
        return 0
    seen.push_back(id)
    if id == loop.core.id:
        return 0
    endpoint_part(endpoint_of(configuration, id), True, &address)
    if not address.empty():
        addresses.push_back(address)
    if loop.members.given.count(id):
        # If all members moved at once, only the lists that they were started with have the new addresses.
        endpoint_part(&loop.members.given[id], True, &address)
        if not address.empty() and (addresses.empty() or addresses[0] != address):
            addresses.insert(addresses.begin() if loop.members.has_hints else addresses.end(), address)
    put_peer(&loop.peers, id, incarnation_of(configuration, id), &addresses, now)
    endpoint_part(endpoint_for(loop, configuration, id), False, &find_peer(&loop.peers, id).name)
    return 0


cdef int follow_configuration(Loop *loop) except -1 nogil:
    """Update the table of peers from the configurations in force."""
    cdef Core *core = loop.core
    cdef size_t committed = committed_configuration_slot(core)
    cdef size_t newest = core.log.configurations.size() - 1
    cdef size_t i, j
    cdef Configuration *configuration
    cdef vector[uint64_t] seen
    cdef vector[uint64_t] removed
    cdef uint64_t now = clock_microseconds()
    cdef const string *endpoint
    set_configurations(&loop.peers, core.log.configurations[newest].first, core.log.configurations[committed].first)
    # The newest configuration comes first, because it is in force. The others may be again, if it is undone.
    for i in range(newest - committed + 1):
        configuration = &core.log.configurations[newest - i].second
        for j in range(configuration.incoming.size()):
            follow_member(loop, configuration, configuration.incoming[j], &seen, now)
        for j in range(configuration.outgoing.size()):
            follow_member(loop, configuration, configuration.outgoing[j], &seen, now)
        for j in range(configuration.learners.size()):
            follow_member(loop, configuration, configuration.learners[j], &seen, now)
    for i in range(loop.peers.known.size()):
        if loop.peers.known[i].is_member and not contains(&seen, loop.peers.known[i].id):
            removed.push_back(loop.peers.known[i].id)
    for i in range(removed.size()):
        remove_peer(&loop.peers, removed[i], now)
    configuration = &core.log.configurations[newest].second
    endpoint = endpoint_for(loop, configuration, core.id)
    if loop.members.has_hints and loop.members.given.count(core.id):
        endpoint = &loop.members.given[core.id]  # a node that does not know this one yet calls back at this address
    if endpoint != NULL:
        set_own_endpoint(&loop.peers, endpoint)
    loop.members.followed_index = core.configuration_index
    loop.members.settled = committed == newest and configuration.outgoing.empty()
    return publish_members(loop)


cdef int maybe_follow_configuration(Loop *loop, const Update *update) except -1 nogil:
    """Follow the configuration if the last step changed it or committed it."""
    if loop.core.configuration_index != loop.members.followed_index or (
        not loop.members.settled and loop.core.commit_index >= loop.core.configuration_index
    ):
        follow_configuration(loop)
    return 0


# Descriptions


cdef int publish_members(Loop *loop) except -1 nogil:
    """Store the list of members for other threads."""
    cdef string description
    describe_members(loop, &description, False)
    pthread_mutex_lock(&loop.shared.lock)
    loop.members.description.swap(description)
    loop.members.version += 1
    pthread_mutex_unlock(&loop.shared.lock)
    return update_standing(loop)


cdef int update_standing(Loop *loop) except -1 nogil:
    """Find out what this node is in the cluster. A member with a newer configuration may know more than this node."""
    cdef Configuration *configuration = &loop.core.log.configurations.back().second
    cdef uint64_t id = loop.core.id
    cdef uint8_t standing = STANDING_VOTER
    cdef size_t i
    cdef bint joining, removed = False
    if not is_voter(configuration, id):
        standing = STANDING_LEARNER
        if not contains(&configuration.learners, id):
            joining = loop.core.configuration_index == 0 or configuration.incoming.empty()
            standing = STANDING_JOINING if joining else STANDING_REMOVED
    for i in range(loop.peers.known.size()):
        if loop.peers.known[i].refusal_index <= loop.peers.newest_configuration:
            continue
        if loop.peers.known[i].refusal_received == REFUSAL_INCARNATION:
            standing = STANDING_REFUSED
            removed = True
        elif loop.peers.known[i].refusal_received == REFUSAL_NOT_MEMBER and standing < STANDING_JOINING:
            standing = STANDING_REMOVED
            removed = True
    set_removed(loop, removed or founds_nothing(loop) or holds_votes(loop))
    if standing != loop.members.standing:
        pthread_mutex_lock(&loop.shared.lock)
        loop.members.standing = standing
        pthread_mutex_unlock(&loop.shared.lock)
    return 0


cdef uint8_t shared_standing(Loop *loop) noexcept nogil:
    """Return this node's standing to another thread."""
    pthread_mutex_lock(&loop.shared.lock)
    cdef uint8_t standing = loop.members.standing
    pthread_mutex_unlock(&loop.shared.lock)
    return standing


cdef int describe_member(Loop *loop, string *out, const Configuration *configuration, uint64_t id, bint leads) except -1 nogil:
    """Append one member, in the form of describe_members()."""
    cdef ordered_map[uint64_t, Progress].iterator progress = loop.core.progress.end()
    cdef Peer *peer = find_peer(&loop.peers, id)
    cdef string part
    cdef const string *endpoint = endpoint_for(loop, configuration, id)
    cdef uint8_t flags = 0
    cdef uint64_t match = 0, heard = 0
    if contains(&configuration.incoming, id):
        flags |= FLAG_VOTER
    elif contains(&configuration.outgoing, id):
        flags |= FLAG_LEAVING
    if id == loop.core.id:
        flags |= FLAG_SELF | FLAG_CONNECTED | FLAG_KNOWN
        match = loop.core.persisted_index
        heard = loop.core.now_us
    elif peer != NULL:
        if peer.outgoing >= 0 and loop.peers.connections[peer.outgoing].state == OPEN:
            flags |= FLAG_CONNECTED
        if peer.refusal_sent == REFUSAL_INCARNATION:
            flags |= FLAG_REFUSED
        elif peer.refusal_sent == REFUSAL_VERSION:
            flags |= FLAG_TOO_OLD
    if leads and id != loop.core.id:
        progress = loop.core.progress.find(id)
        if progress != loop.core.progress.end():
            flags |= FLAG_KNOWN
            match = dereference(progress).second.match_index
            heard = dereference(progress).second.last_response_us
    append_u64(out, id)
    endpoint_part(endpoint, False, &part)
    append_text(out, &part)
    endpoint_part(endpoint, True, &part)
    append_text(out, &part)
    append_u8(out, flags)
    append_u64(out, incarnation_of(configuration, id))
    append_u64(out, match)
    append_u64(out, loop.core.now_us - heard if heard and heard < loop.core.now_us else 0)
    return 0


cdef int describe_members(Loop *loop, string *out, bint leads) except -1 nogil:
    """Write the answer to REQUEST_MEMBERS.

    u64 index of the configuration, u64 leader, u64 last index, u8 joint, u16 members, each: u64 id, u8 + name, u8 + address,
    u8 flags, u64 incarnation, u64 match index, u64 microseconds since its last message.
    """
    cdef Configuration *configuration = &loop.core.log.configurations.back().second
    cdef vector[uint64_t] ids
    cdef size_t i
    member_ids(configuration, &ids)
    append_u64(out, loop.core.configuration_index)
    append_u64(out, loop.raft.leader)
    append_u64(out, loop.core.log.last_index)
    append_u8(out, 0 if configuration.outgoing.empty() else 1)
    append_u16(out, <uint16_t>ids.size())
    for i in range(ids.size()):
        describe_member(loop, out, configuration, ids[i], leads)
    return 0
