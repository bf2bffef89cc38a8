"""The first write that needs a later store version, such as one with a time to live, raises that version.

A release cannot read the data of a later store version. So a version waits until it is needed, and until then a node can be
rolled back. Every member supports versions 5 and 6, but a cluster may not have them yet, and its leader may not raise them unasked.

Before that version is applied, a node appends no such write. It refuses the write for now, and tells the leader, which raises the
version. The client's session sends the write again, as it does during an election, so its commands keep their order. If a member
prevents the upgrade, the refusal is final.

An increment without a time to live looks the same in all versions, but only from version 7 on does it keep its key's deadline. So
it needs that version if the key has a time to live in this node's store, or is about to get one through this node. Likewise,
only from version 7 on does an increment give its time to live to an existing key that has none. Any other increment leaves the
version alone.
"""

from quorate.store._csrc cimport (
    COMMAND_OWNED,
    OPERATION_INCREMENT,
    OPERATION_TRANSACTION,
    STORE_VERSION_BUCKETS,
    STORE_VERSION_COUNTERS,
    STORE_VERSION_KEPT_TTL,
    command_decode,
    command_has_numbers,
    command_part,
    command_part_next,
    item_has_ttl,
)

cdef uint64_t OBSTACLE_VALID_US = 500000  # how long a follower repeats what the leader said; sessions retry much sooner


cdef bint write_needs_deadline(Loop *loop, uint8_t operation, view key, uint64_t ttl_ms, bint is_owned) noexcept nogil:
    """Return whether a write leaves its key with a deadline only from version 7 on. Remember keys that get one."""
    cdef uint64_t key_hash
    cdef uint64_t *recent
    cdef const item *row
    if not ttl_ms and (operation != OPERATION_INCREMENT or is_owned):
        return False
    key_hash = xxh3_64(key.bytes, key.length, 0)
    recent = &loop.first_use.expiring[key_hash % (sizeof(loop.first_use.expiring) // sizeof(uint64_t))]
    if ttl_ms:
        recent[0] = key_hash
    if operation != OPERATION_INCREMENT:
        return False
    row = forest_get(loop.store.trees, KEYS, key.bytes, key.length)
    if ttl_ms:
        return row != NULL and not item_has_ttl(row)
    return recent[0] == key_hash or (row != NULL and item_has_ttl(row))


cdef bint command_needs_deadline(Loop *loop, const uint8_t *bytes, size_t length) noexcept nogil:
    cdef command decoded
    cdef command_part part
    cdef uint32_t at = 0
    cdef int newer
    if command_decode(bytes, length, COMMAND_VERSION, &decoded, &newer) != NULL:
        return False
    if decoded.operation != OPERATION_TRANSACTION:
        return write_needs_deadline(loop, decoded.operation, decoded.key, decoded.key_ttl_ms, decoded.flags & COMMAND_OWNED)
    while command_part_next(&decoded, &at, &part):
        if write_needs_deadline(loop, part.operation, part.key, part.ttl_ms, part.owned):
            return True
    return False


cdef inline uint8_t needed_version(Loop *loop, const Request *request) noexcept nogil:
    cdef const uint8_t *bytes = <const uint8_t *>request.command.bytes
    cdef size_t length = request.command.length
    cdef uint8_t for_ttl = command_ttl_version(bytes, length)
    if command_is_take(bytes, length):
        return STORE_VERSION_BUCKETS
    if command_has_numbers(bytes, length):
        return STORE_VERSION_COUNTERS
    if STORE_VERSION_TTL <= loop.store.cluster_version < STORE_VERSION_COUNTERS and length >= COMMAND_HEAD and (
        for_ttl or bytes[1] in (OPERATION_INCREMENT, OPERATION_TRANSACTION)
    ) and command_needs_deadline(loop, bytes, length):
        return STORE_VERSION_COUNTERS
    return for_ttl


cdef inline uint8_t question_for_version(uint8_t version) noexcept nogil:
    if version == STORE_VERSION_TTL:
        return MEMBERS_NEEDS_5
    return MEMBERS_NEEDS_6 if version == STORE_VERSION_KEPT_TTL else MEMBERS_NEEDS_7


cdef inline uint8_t version_in_question(uint8_t question) noexcept nogil:
    """Return the version for which a follower asks with this body of REQUEST_MEMBERS, or 0."""
    cdef uint8_t version
    for version in range(<uint8_t>STORE_VERSION_TTL, <uint8_t>STORE_VERSION + 1):
        if question_for_version(version) == question:
            return version
    return 0


cdef inline bint is_first_use(Loop *loop, const Request *request) noexcept nogil:
    """Return whether a proposal needs a store version that this node has not applied."""
    return loop.store.cluster_version < needed_version(loop, request)


cdef int describe_obstacle(const Peer *peer, bint is_silent, string *why) except -1 nogil:
    why.assign(b"cannot limit a rate, compare numbers, move keys, or keep or add a deadline in an increment, ")
    why.append(b"before all members support it: member ")
    why.append(peer.name)
    if is_silent:
        why.append(b" does not answer; start it, or remove it")
    else:
        why.append(b" runs an older version; upgrade it")
    return 0


cdef int find_obstacle(Loop *loop, uint8_t version, string *why) except -1 nogil:
    """On the leader, return in `why` which member prevents the upgrade, or nothing if none is known to."""
    cdef ordered_map[uint64_t, Progress].iterator at = loop.core.progress.begin()
    cdef const Peer *peer
    while at != loop.core.progress.end():
        peer = find_peer(&loop.peers, dereference(at).first)
        if peer != NULL and not supports_version(loop, peer, version) and (peer.store_version or is_long_silent(loop, peer)):
            return describe_obstacle(peer, peer.store_version == 0, why)
        postincrement(at)
    return 0


cdef bint is_obstacle_current(Loop *loop) noexcept nogil:
    """Return whether a follower may repeat what the leader said. A member that has started since may be upgraded."""
    cdef uint64_t said_at = loop.first_use.obstacle_at
    cdef size_t i
    for i in range(loop.peers.known.size()):
        if loop.peers.known[i].returned_at > said_at:
            return False
    return clock_microseconds() < said_at + OBSTACLE_VALID_US


cdef int want_version(Loop *loop, Request *request, uint8_t version) except -1 nogil:
    """Refuse a write that needs this version, or answer a follower that has received one."""
    cdef FirstUse *first_use = &loop.first_use
    cdef string why
    if loop.raft.role == LEADER and loop.store.cluster_version < version:
        find_obstacle(loop, version, &why)
    elif is_obstacle_current(loop) and version >= first_use.obstacle_version:
        why = first_use.obstacle
    if not why.empty():
        return answer_words(loop, request, OUTCOME_MALFORMED, &why)
    first_use.wanted = min(first_use.wanted, version) if first_use.wanted else version
    answer(loop, request, OUTCOME_NO_LEADER, 0)
    return 0


cdef int take_first_use(Loop *loop, Request *request) except -1 nogil:
    return want_version(loop, request, needed_version(loop, request))


cdef void first_use_answered(Request *request) noexcept nogil:
    """The leader has answered this follower, or its connection is gone."""
    cdef Loop *loop = <Loop *>request.owner
    cdef FirstUse *first_use = &loop.first_use
    cdef const Peer *leader = find_peer(&loop.peers, request.tag)
    first_use.obstacle_version = first_use.asking
    first_use.asking = 0
    first_use.obstacle.clear()
    first_use.obstacle_at = clock_microseconds()
    if request.outcome == OUTCOME_MALFORMED and request.result != NULL:
        first_use.obstacle.assign(<const char *>request.result.bytes, request.result.length)
    elif request.outcome == OUTCOME_DONE and leader != NULL:  # a leader that lacks the version sends the list of members
        describe_obstacle(leader, False, &first_use.obstacle)
    request_release(request)


cdef int first_use_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Take one step toward the new version if a write needed it in this turn. A write that gives up leaves no trace."""
    cdef FirstUse *first_use = &loop.first_use
    cdef uint8_t wanted = first_use.wanted
    cdef uint8_t question = question_for_version(wanted)
    if not wanted:
        return 0
    first_use.wanted = 0
    if may_raise_version(loop):
        return raise_version(loop, wanted, now)
    if loop.raft.role != LEADER and loop.raft.leader and not first_use.asking:
        first_use.asking = wanted if ask_member(loop, loop.raft.leader, question, first_use_answered, now) else 0
    return 0
