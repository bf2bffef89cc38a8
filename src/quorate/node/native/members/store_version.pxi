"""Upgrades of the replicated store, and entries that continue what one entry may not finish.

The rules of the store belong to a version. Replicas that follow different rules would diverge silently, so the version itself
is an entry of the log: on every node, and in each replay, everything before it is applied by the old rules. The leader proposes
a version above STORE_VERSION_COMMON only when every member, learners included, has said that it supports it. Versions above
STORE_VERSION_AUTOMATIC wait for their first use (`first_use.pxi`).

Since version 2 a cluster has an origin: random bytes that distinguish it from another cluster whose members have the same names, as
staging and production often do. The entry that raises the version contains it. In a new cluster, that is the founding
(`founding.pxi`).

One entry grants a limited number of waiters, and the next entry continues. If none follows, the leader proposes one that does
nothing else.
"""

ctypedef void (*answer_function)(Request *request) noexcept nogil

cdef enum:
    VERSION_ANSWER_BYTES = 5   # the mark below, u8 store version; later versions of this answer may be longer
    VERSION_TIMEOUT_MS = 5000

cdef const char *VERSION_MARK = b"QVER"
cdef uint64_t VERSION_CHECK_US = 250000  # while members are asked or a proposal is in progress
cdef uint64_t SILENCE_MAX_US = 2000000   # how long the leader waits for the version of a member that may be starting


cdef bint is_long_silent(Loop *loop, const Peer *peer) noexcept nogil:
    """Return whether this leader has stopped waiting for a member to say its version.

    A member that starts says hello before it answers, so its first hello begins the wait anew. Later ones do not, or a
    member that keeps crashing, or that can only send, would hold up writes for good.
    """
    cdef ordered_map[uint64_t, Progress].iterator at = loop.core.progress.find(peer.id)
    if at == loop.core.progress.end():
        return False
    return max(dereference(at).second.last_response_us, peer.returned_at) + SILENCE_MAX_US < loop.core.now_us


cdef inline bint supports_version(Loop *loop, const Peer *peer, uint8_t version) noexcept nogil:
    """Return whether a member is known to support a version. One that the store has needs no question."""
    return version <= max(<uint8_t>STORE_VERSION_COMMON, loop.store.cluster_version) or (
        peer != NULL and peer.store_version >= version
    )


cdef int answer_version(Loop *loop, Request *request) except -1 nogil:
    """Answer a leader: this is the store version that this program supports."""
    cdef string out
    out.assign(VERSION_MARK, 4)
    append_u8(&out, STORE_VERSION)
    answer_with(loop, request, OUTCOME_DONE, 0, buffer_from(out.data(), <uint32_t>out.size()))
    return 0


cdef void version_answered(Request *request) noexcept nogil:
    """A member has said which version it supports, or its connection is gone."""
    cdef Loop *loop = <Loop *>request.owner
    cdef Peer *peer = find_peer(&loop.peers, request.tag)
    cdef const buffer *result = request.result
    if peer != NULL:
        peer.version_asked = False
        if (request.outcome == OUTCOME_DONE and result != NULL and result.length >= VERSION_ANSWER_BYTES
                and memcmp(result.bytes, VERSION_MARK, 4) == 0):
            peer.store_version = (<const uint8_t *>result.bytes)[4]
    request_release(request)


cdef int ask_member(Loop *loop, uint64_t member, uint8_t question, answer_function answered, uint64_t now) except -1 nogil:
    """Send a REQUEST_MEMBERS with this body. Return whether it was sent; only then `answered` will be called."""
    cdef uint64_t id = new_id(loop)
    cdef string payload
    cdef Request *request
    append_u64(&payload, id)
    append_u32(&payload, VERSION_TIMEOUT_MS)
    append_u8(&payload, REQUEST_MEMBERS)
    append_u8(&payload, question)
    if send_frame(&loop.peers, member, KIND_ASK, <const uint8_t *>payload.data(), payload.size()) != PEERS_QUEUED:
        return 0
    request = request_new(REQUEST_MEMBERS, NULL, now + VERSION_TIMEOUT_MS * 1000)
    request_release(request)  # only the loop holds it
    request.callback = answered
    request.owner = loop
    request.tag = member
    count_pending(loop, 1)
    loop.members.forwarded[id].request = request
    loop.members.forwarded[id].leader = member
    return 1


cdef int propose_command(
    Loop *loop, uint8_t operation, const uint8_t *body, size_t length, uint8_t version=COMMAND_VERSION
) except -1 nogil:
    """Propose a command that no client has asked for."""
    cdef buffer *data = buffer_new(COMMAND_HEAD + length)
    cdef uint8_t *at
    cdef Event event
    cdef entry new_entry
    if data == NULL:
        return 0  # try again later
    at = <uint8_t *>data.bytes
    memset(at, 0, COMMAND_HEAD)
    at[0] = version
    at[1] = operation
    memcpy(at + <int>COMMAND_HEAD, body, length)
    new_entry.term = 0
    new_entry.kind = ENTRY_COMMAND
    new_entry.data = data
    new_entry.offset = 0
    new_entry.length = COMMAND_HEAD + <uint32_t>length
    event.entries.push_back(EntryRef(new_entry))
    buffer_release(data)
    event.type = PROPOSE
    event.mode = 1  # also while ordinary proposals are refused
    event.id = new_id(loop)
    return loop_step(loop, &event)


cdef inline bint may_raise_version(Loop *loop) noexcept nogil:
    # Members that join by a change in progress must support it too.
    return loop.raft.role == LEADER and loop.members.settled and loop.applied.index >= loop.core.term_start_index


cdef inline bint needs_new_version(Loop *loop) noexcept nogil:
    """Return whether this leader should now raise the version, or give the cluster an origin."""
    cdef StoreState *store = loop.store
    return (store.cluster_version < STORE_VERSION_AUTOMATIC or not has_origin(store.origin)) and may_raise_version(loop)


cdef int raise_version(Loop *loop, uint8_t wanted, uint64_t now) except -1 nogil:
    """Propose a version if all members support it. Otherwise ask those that are not known to."""
    cdef vector[uint64_t] ids
    cdef Peer *peer
    cdef size_t i
    cdef bint is_supported = True
    cdef uint8_t[17] body
    loop.members.next_version_check = now + VERSION_CHECK_US
    member_ids(&loop.core.log.configurations.back().second, &ids)
    for i in range(ids.size()):
        if ids[i] == loop.core.id:
            continue
        peer = find_peer(&loop.peers, ids[i])
        if supports_version(loop, peer, wanted):
            continue
        is_supported = False
        if peer != NULL and not peer.version_asked:
            peer.version_asked = ask_member(loop, peer.id, MEMBERS_VERSIONS, version_answered, now)
    if not is_supported or wanted < loop.store.cluster_version or (
        wanted == loop.store.cluster_version and has_origin(loop.store.origin)
    ):
        return 0
    body[0] = wanted
    memcpy(&body[1], loop.members.new_origin, 16)
    return propose_command(loop, OPERATION_SET_VERSION, body, sizeof(body))


cdef int version_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Propose what the store needs. Once a turn."""
    cdef StoreState *store = loop.store
    cdef uint8_t[8] nothing
    if has_origin(store.origin):
        set_origin(&loop.peers, store.origin)
    if loop.raft.role != LEADER:
        return 0
    if needs_new_version(loop) and now >= loop.members.next_version_check:
        # A restored cluster may have a later version, and still needs an origin.
        raise_version(loop, max(store.cluster_version, <uint8_t>STORE_VERSION_AUTOMATIC), now)
    if not store.due.empty() and loop.core.log.last_index == loop.applied.index:
        memset(nothing, 0, sizeof(nothing))
        # An entry that does nothing else: it compacts the history up to revision 0.
        return propose_command(loop, OPERATION_COMPACT_HISTORY, nothing, sizeof(nothing))
    return 0


cdef uint64_t version_deadline(Loop *loop) noexcept nogil:
    """When version_tick() has something to do."""
    return loop.members.next_version_check if needs_new_version(loop) else <uint64_t>-1
