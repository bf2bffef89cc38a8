"""Requests about members: list them, change them, transfer leadership.

The leader answers them. Every other node forwards them to it, and its answer back.
"""

ctypedef ordered_map[uint64_t, ForwardedRequest].iterator forwarded_request_iterator

cdef enum:
    MEMBER_REQUESTS_MAX = 256  # of other members, not answered

cdef uint64_t TASK_CHECK_US = 50000  # between two checks of a transfer


# Requests of other members


cdef void member_request_answered(Request *request) noexcept nogil:
    """Keep the answer to a request that another member forwarded. It is sent at the end of the turn."""
    cdef Loop *loop = <Loop *>request.owner
    request.next = loop.members.answers
    loop.members.answers = request


cdef int send_member_answers(Loop *loop) except -1 nogil:
    """Send the answers to requests of other members."""
    cdef Request *at = loop.members.answers
    cdef Request *next
    cdef string payload
    loop.members.answers = NULL
    while at != NULL:
        next = at.next
        loop.members.unanswered -= 1
        payload.clear()
        append_u64(&payload, load_le64(at.command.bytes))  # the number of the member that asked
        append_u8(&payload, at.outcome)
        append_u64(&payload, at.index)
        append_u64(&payload, at.term)
        append_u64(&payload, at.leader)
        if at.result != NULL:
            payload.append(<const char *>at.result.bytes, at.result.length)
        if send_frame(&loop.peers, at.tag, KIND_ANSWER, <const uint8_t *>payload.data(), payload.size()) != PEERS_QUEUED:
            note_lost_answer(&loop.peers, at.tag)
        request_release(at)
        at = next
    return 0


cdef inline const uint8_t *request_body(const Request *request, size_t *length) noexcept nogil:
    """Return the body of a request. If another member forwarded it, that member's number comes first."""
    cdef size_t prefix = 8 if request.callback == member_request_answered else 0
    if request.command == NULL or request.command.length < prefix:
        length[0] = 0
        return NULL
    length[0] = request.command.length - prefix
    return <const uint8_t *>request.command.bytes + prefix


# Requests


cdef int take_member_request(Loop *loop, Request *request) except -1 nogil:
    """Answer a request about members, or forward it to the leader. It counts as pending."""
    cdef size_t length = 0
    cdef const uint8_t *body = request_body(request, &length)
    if request.kind == REQUEST_MEMBERS and length == 1 and body[0] == MEMBERS_LOCAL:
        return answer_members(loop, request)
    if request.kind == REQUEST_MEMBERS and length and body[0] == MEMBERS_BULLETIN:
        return answer_bulletin(loop, request, body + 1, length - 1)
    if request.kind == REQUEST_MEMBERS and length and body[0] == MEMBERS_HINTS and request.callback == NULL:
        return take_hints(loop, request, body + 1, body + length)
    if request.kind == REQUEST_CHANGE and length > 8 and body[0] & CHANGE_BY_POLICY:
        length -= 8
        if loop.raft.role != LEADER or load_le64(body + length) != loop.core.configuration_index:
            return reject_request(loop, request, b"the leader or the members have changed since this change was decided")
    if request.kind == REQUEST_MEMBERS and length == 1 and body[0] == MEMBERS_VERSIONS:
        return answer_version(loop, request)
    if request.kind == REQUEST_MEMBERS and length == 1 and body[0] == MEMBERS_AGES:
        if request.callback != member_request_answered:
            return refuse_query(loop, request, OUTCOME_MALFORMED)
        return answer_ages(loop, request)
    if request.kind == REQUEST_MEMBERS and length == 1 and version_in_question(body[0]):
        if request.callback != member_request_answered:  # a client needs the right to write
            return refuse_query(loop, request, OUTCOME_MALFORMED)
        if loop.raft.role == LEADER:
            return want_version(loop, request, version_in_question(body[0]))
    if loop.raft.role == LEADER:
        if request.kind == REQUEST_MEMBERS:
            return answer_members(loop, request)
        if request.kind == REQUEST_TRANSFER:
            return take_transfer(loop, request, body, length)
        return take_change(loop, request, body, length)
    if loop.raft.leader == 0:
        answer(loop, request, OUTCOME_NO_LEADER, 0)
        return 0
    if request.callback == member_request_answered:
        # The sender finds out who leads, so that no request is forwarded in a loop.
        answer(loop, request, OUTCOME_NOT_LEADER, 0)
        return 0
    return forward_request(loop, request, body, length)


cdef int answer_members(Loop *loop, Request *request) except -1 nogil:
    """Answer with the list of members."""
    cdef string out
    describe_members(loop, &out, loop.raft.role == LEADER)
    answer_with(loop, request, OUTCOME_DONE, 0, buffer_from(out.data(), <uint32_t>out.size()))
    return 0


cdef int take_hints(Loop *loop, Request *request, const uint8_t *at, const uint8_t *end) except -1 nogil:
    """Look for the members at these addresses before those of the configuration."""
    cdef ordered_map[uint64_t, string] hints
    cdef const uint8_t *next
    cdef string part
    while at != end:
        next = decode_text(decode_text(at + 8, end, &part), end, &part) if end - at > 8 else NULL
        if next == NULL:
            return refuse_query(loop, request, OUTCOME_MALFORMED)
        hints[load_le64(at)].assign(<const char *>at + 8, <size_t>(next - at - 8))
        at = next
    loop.members.given.swap(hints)
    loop.members.has_hints = True
    follow_configuration(loop)
    answer(loop, request, OUTCOME_DONE, 0)
    return 0


cdef int forward_request(Loop *loop, Request *request, const uint8_t *body, size_t length) except -1 nogil:
    """Send a request to the leader."""
    cdef uint64_t id = new_id(loop)
    cdef uint64_t now = clock_microseconds()
    cdef uint64_t timeout_us = min(max(request.expires_at, now) - now, <uint64_t>3600000000)
    cdef string payload
    cdef ForwardedRequest *forwarded
    append_u64(&payload, id)
    append_u32(&payload, <uint32_t>(timeout_us // 1000))
    append_u8(&payload, request.kind)
    payload.append(<const char *>body, length)
    if send_frame(&loop.peers, loop.raft.leader, KIND_ASK, <const uint8_t *>payload.data(), payload.size()) != PEERS_QUEUED:
        answer(loop, request, OUTCOME_NO_LEADER, 0)
        return 0
    forwarded = &loop.members.forwarded[id]
    forwarded.request = request
    forwarded.leader = loop.raft.leader
    return 0


cdef int receive_member_frame(
    Loop *loop, uint64_t peer, uint8_t kind, const uint8_t *at, size_t length
) except -1 nogil:
    """Process a frame of another member. Return 0 if it is not valid."""
    cdef Request *request
    cdef buffer *body
    cdef string copy
    cdef forwarded_request_iterator position
    if kind == KIND_REFUSAL:
        receive_refusal(&loop.peers, peer, at, length)
        update_standing(loop)
        return 1
    if kind == KIND_ASK:
        if length < 13 or at[12] < REQUEST_MEMBERS or at[12] > REQUEST_TRANSFER or length > 65536:
            return 0
        if loop.members.unanswered >= MEMBER_REQUESTS_MAX:
            return 1  # the member will try again or give up
        copy.append(<const char *>at, 8)
        copy.append(<const char *>at + 13, length - 13)
        body = buffer_from(copy.data(), <uint32_t>copy.size())
        if body == NULL:
            return 1
        request = request_new(at[12], body, clock_microseconds() + <uint64_t>load_le32(at + 8) * 1000)
        request_release(request)  # only the loop holds it
        request.callback = member_request_answered
        request.owner = loop
        request.tag = peer
        count_pending(loop, 1)
        loop.members.unanswered += 1
        take_member_request(loop, request)
        return 1
    if kind == KIND_ANSWER:
        if length < 33:
            return 0
        position = loop.members.forwarded.find(load_le64(at))
        if position == loop.members.forwarded.end() or dereference(position).second.leader != peer:
            return 1
        request = dereference(position).second.request
        loop.members.forwarded.erase(position)
        body = buffer_from(at + 33, <uint32_t>(length - 33)) if length > 33 else NULL
        count_pending(loop, -1)
        request_answer(request, at[8], load_le64(at + 9), load_le64(at + 17), load_le64(at + 25), body)
        return 1
    return 0


cdef int fail_member_requests(Loop *loop, uint64_t peer, bint proven) except -1 nogil:
    """The leader that had forwarded requests is gone. `proven`: it said that it did nothing else."""
    cdef forwarded_request_iterator at = loop.members.forwarded.begin()
    cdef Request *request
    while at != loop.members.forwarded.end():
        if dereference(at).second.leader != peer:
            postincrement(at)
            continue
        request = dereference(at).second.request
        loop.members.forwarded.erase(postincrement(at))
        answer(loop, request, OUTCOME_NO_LEADER if proven or request.kind == REQUEST_MEMBERS else OUTCOME_CONNECTION_LOST, 0)
    return 0


# Each turn


cdef int members_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Check all requests and tasks about members. Once a turn."""
    cdef forwarded_request_iterator at = loop.members.forwarded.begin()
    cdef Request *request
    if not loop.members.tasks.empty():
        tasks_tick(loop, now)
    found_cluster(loop)  # if the log had no room at the election
    version_tick(loop, now)
    first_use_tick(loop, now)
    while at != loop.members.forwarded.end():
        request = dereference(at).second.request
        if request.expires_at > now:
            postincrement(at)
            continue
        loop.members.forwarded.erase(postincrement(at))
        answer(loop, request, OUTCOME_EXPIRED, 0)
    if loop.members.answers != NULL:
        send_member_answers(loop)
    return update_standing(loop)


cdef uint64_t members_deadline(Loop *loop) noexcept nogil:
    """When members_tick() has something to do."""
    cdef uint64_t due = version_deadline(loop)
    cdef forwarded_request_iterator at = loop.members.forwarded.begin()
    while at != loop.members.forwarded.end():
        due = min(due, dereference(at).second.request.expires_at)
        postincrement(at)
    if not loop.members.tasks.empty():
        due = min(due, loop.core.now_us + TASK_CHECK_US)
    return due


# The end


cdef int send_goodbye(Loop *loop) except -1 nogil:
    """When this node stops, tell all members that it appended nothing that it has not answered."""
    cdef size_t i
    if not loop.members.tasks.empty():
        return 0  # it may have been appended
    for i in range(loop.peers.known.size()):
        if not loop.peers.known[i].lost_answers:
            send_frame(&loop.peers, loop.peers.known[i].id, KIND_GOODBYE, NULL, 0)
    return 0


cdef void stop_member_requests(Loop *loop) noexcept nogil:
    """The loop has ended: answer all requests about members."""
    cdef forwarded_request_iterator at = loop.members.forwarded.begin()
    cdef Request *request
    stop_tasks(loop)
    while at != loop.members.forwarded.end():
        answer(loop, dereference(at).second.request, OUTCOME_STOPPED_AFTER, 0)
        postincrement(at)
    loop.members.forwarded.clear()
    while loop.members.answers != NULL:
        request = loop.members.answers
        loop.members.answers = request.next
        request_release(request)
