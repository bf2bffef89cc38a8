"""The door for members of other releases: those before 0.10.0 are refused, so the rest of a node need not know of them.

The hello of 0.10.0 is the same as that of 0.4. But 0.10.0 is the first release that answers the question about its speed
(speeds.pxi), so a member with such a hello is asked. It takes part during that round trip, which Raft allows, because dropping
its frames would lose requests of a good member. If it fails, its process is refused from then on, and membership.py names it.
"""

cdef const char *SPEED_MARK = b"QSPD"  # begins the answer about speeds (speeds.pxi)
cdef uint64_t RELEASE_QUESTION = <uint64_t>-1  # the id of the question
cdef uint64_t RELEASE_REPEAT_US = 200000       # an answer may be lost with a connection


cdef bint is_old_hello(const Peer *peer, const frame *hello, uint64_t birth) noexcept nogil:
    """Return whether a hello is from before 0.4, or from a process that has failed the question. `birth`: 0 if unknown."""
    return not hello.group & HELLO_CHECKS_HEADERS or (peer.refusal_sent == REFUSAL_VERSION and birth != 0 and birth == peer.birth)


cdef int refuse_old_member(Peers *peers, Peer *peer, uint32_t slot, uint64_t now) except -1 nogil:
    """Close this connection of a member, and the one to it."""
    peer.refusal_sent = REFUSAL_VERSION
    if peer.outgoing >= 0 and peer.outgoing != <int>slot:
        close_connection(peers, peer.outgoing, now)
    return refuse_connection(peers, slot, COUNT_TOO_OLD, now)


cdef int check_release(Peers *peers, uint32_t slot, const frame *received, uint64_t now) except -1 nogil:
    """Look at a frame of a member whose release is not known yet. Return whether it was the answer."""
    cdef Connection *connection = &peers.connections[slot]
    cdef Peer *peer = find_peer(peers, connection.peer)
    cdef const uint8_t *at = received.payload
    cdef string question
    if peer == NULL:
        return 0
    if received.kind == KIND_ANSWER and received.length >= 33 and load_le64(at) == RELEASE_QUESTION:
        connection.ask_release_at = 0
        # An old follower refuses the question, and an old leader answers with the list of members.
        if at[8] != OUTCOME_DONE or (received.length > 33 and (received.length < 37 or memcmp(at + 33, SPEED_MARK, 4) != 0)):
            refuse_old_member(peers, peer, slot, now)
        return 1
    if now >= connection.ask_release_at:
        append_u64(&question, RELEASE_QUESTION)
        append_u32(&question, <uint32_t>(HELLO_TIMEOUT_US // 1000))
        append_u8(&question, REQUEST_MEMBERS)
        append_u8(&question, MEMBERS_SPEED)
        if send_frame(peers, peer.id, KIND_ASK, <const uint8_t *>question.data(), question.size()) == PEERS_QUEUED:
            connection.ask_release_at = now + RELEASE_REPEAT_US
    return 0
