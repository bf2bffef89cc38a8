"""Changes of the members and transfers of leadership, on the leader.

A change is answered when it is committed and applied and no joint configuration is left of it. One change is in progress at a
time, and it waits for the leader's own changes, as when it binds the incarnation of a member. A refusal says
why.
"""

ctypedef ordered_map[uint64_t, MembershipTask].iterator task_iterator

cdef enum:
    CATCH_UP_ENTRIES = 4096  # a learner that lacks more entries is not promoted
    # Body of REQUEST_CHANGE: u8 flags, u16 count, each: u8 operation, u64 id, u8 + name, u8 + address.
    CHANGE_FORCED = 1   # flag: remove members even if too few of the others answer
    CHANGE_ADD = 1
    CHANGE_PROMOTE = 2
    CHANGE_REMOVE = 3
    CHANGE_MOVE = 4
    CHANGE_DEMOTE = 5
    CHANGES_MAX = 128
    # Flag: the body ends with the u64 index of the configuration for which the change was decided. A new member may have the
    # name of the one that it is going to replace.
    CHANGE_BY_POLICY = 2


cdef int answer_words(Loop *loop, Request *request, uint8_t outcome, const string *words) except -1 nogil:
    """Answer with a text."""
    answer_with(loop, request, outcome, 0, buffer_from(words.data(), <uint32_t>words.size()))
    return 0


cdef int reject_request(Loop *loop, Request *request, const char *words) except -1 nogil:
    """Refuse a request, with the reason."""
    cdef string text
    text.assign(words)
    return answer_words(loop, request, OUTCOME_REJECTED, &text)


cdef bint is_responsive(Core *core, uint64_t id) noexcept nogil:
    """Return whether the leader has heard from a member recently."""
    cdef ordered_map[uint64_t, Progress].iterator progress
    cdef uint64_t heard_us
    if id == core.id:
        return True
    progress = core.progress.find(id)
    if progress == core.progress.end():
        return False
    heard_us = dereference(progress).second.last_response_us
    return core.now_us - min(core.now_us, heard_us) <= core.settings.election_timeout_max_us


cdef bint is_running(Loop *loop, uint64_t id) noexcept nogil:
    """Return whether a member can be counted on. A new leader takes all for responsive, even those that have stopped."""
    cdef Peer *peer = find_peer(&loop.peers, id)
    return id == loop.core.id or (peer != NULL and peer.incoming >= 0 and is_responsive(loop.core, id))


# Checks


cdef const uint8_t *decode_text(const uint8_t *at, const uint8_t *end, string *out) noexcept nogil:
    """Read a u8 length and its bytes. Return the position after them, or NULL if they are not there."""
    if at == NULL or at >= end or <size_t>(end - at) < 1 + <size_t>at[0]:
        return NULL
    out.assign(<const char *>at + 1, at[0])
    return at + 1 + at[0]


cdef int decode_changes(Loop *loop, const uint8_t *body, size_t length, vector[Change] *changes, string *why) except -1 nogil:
    """Read the changes of a request. `why` is the reason if it is malformed, or empty."""
    cdef const uint8_t *at = body + 3
    cdef const uint8_t *end = body + length
    cdef Configuration *configuration = &loop.core.log.configurations.back().second
    cdef net_address number
    cdef char[ADDRESS_HOST_MAX + 1] host
    cdef uint16_t port = 0
    cdef uint8_t operation
    cdef size_t i, count
    cdef string name, address
    cdef Change change
    why.assign(b"malformed membership change")
    if length < 3 or load_le16(body + 1) == 0 or load_le16(body + 1) > CHANGES_MAX:
        return 0
    count = load_le16(body + 1)
    for i in range(count):
        if end - at < 9:
            return 0
        operation = at[0]
        change = Change()
        change.id = load_le64(at + 1)
        at = decode_text(at + 9, end, &name)
        at = decode_text(at, end, &address)
        if at == NULL:
            return 0
        if (
            not utf8_valid(<const uint8_t *>name.data(), name.size())
            or not utf8_valid(<const uint8_t *>address.data(), address.size())
        ):
            why.assign(b"invalid member: name and address must be valid UTF-8")
            return 0
        if change.id == 0:
            why.assign(b"invalid member id 0: ids start at 1")
            return 0
        if operation == CHANGE_ADD or operation == CHANGE_MOVE:
            if address_parse(address.data(), address.size(), &number, host, &port) == ADDRESS_NONE:
                why.assign(b"invalid member address: expected host:port, [IPv6]:port or unix:/path")
                return 0
            if operation == CHANGE_MOVE and name.empty():
                endpoint_part(endpoint_for(loop, configuration, change.id), False, &name)
            if name.empty():
                why.assign(b"invalid member: a member needs a name")
                return 0
            append_text(&change.endpoint, &name)
            append_text(&change.endpoint, &address)
        if operation == CHANGE_ADD or operation == CHANGE_DEMOTE:
            change.type = ADD_LEARNER
        elif operation == CHANGE_PROMOTE:
            change.type = ADD_VOTER
        elif operation == CHANGE_REMOVE:
            change.type = REMOVE_MEMBER
        elif operation == CHANGE_MOVE:
            change.type = MOVE_MEMBER
        else:
            return 0
        changes.push_back(change)
    if at != end:
        return 0
    why.clear()
    return 0


cdef int find_objection(Loop *loop, const vector[Change] *changes, uint8_t flags, string *why) except -1 nogil:
    """Return in `why` why the changes must not be made, or nothing if they may be."""
    cdef Core *core = loop.core
    cdef Configuration *configuration = &core.log.configurations.back().second
    cdef ordered_map[uint64_t, Progress].iterator progress
    cdef const Change *change
    cdef string name, other_name
    cdef vector[uint64_t] voters
    cdef size_t i, j, answering = 0
    cdef bint changes_votes = False
    cdef uint64_t most = configuration.incoming.size() + configuration.learners.size()
    cdef vector[uint64_t] ids
    member_ids(configuration, &ids)
    for i in range(changes.size()):
        change = &changes[0][i]
        if change.type == ADD_LEARNER and not change.endpoint.empty():
            most += 1
            endpoint_part(&change.endpoint, False, &name)
            if is_member(configuration, change.id):
                why.assign(b"a member with this id already exists; remove it first if it is being replaced")
                return 0
            for j in range(ids.size()):
                endpoint_part(endpoint_for(loop, configuration, ids[j]), False, &other_name)
                if other_name == name and not flags & CHANGE_BY_POLICY:
                    why.assign(b"a member with this name already exists; remove it first if it is being replaced")
                    return 0
        elif not is_member(configuration, change.id):
            why.assign(b"no such member")
            return 0
        elif change.type == ADD_VOTER:
            if is_voter(configuration, change.id):
                why.assign(b"already a voter")
                return 0
            progress = core.progress.find(change.id)
            if (progress == core.progress.end() or dereference(progress).second.mode != REPLICATE
                    or dereference(progress).second.match_index + CATCH_UP_ENTRIES < core.log.last_index):
                why.assign(b"the learner has not caught up with the log; promote it when it has")
                return 0
            changes_votes = True
        elif change.type == REMOVE_MEMBER or change.type == ADD_LEARNER:
            changes_votes = changes_votes or is_voter(configuration, change.id)
    if most > MEMBERS_MAX:
        why.assign(b"the cluster has the maximum number of members")
        return 0
    voters = configuration.incoming
    for i in range(changes.size()):
        change = &changes[0][i]
        for j in range(voters.size()):
            if voters[j] == change.id and (change.type == REMOVE_MEMBER or change.type == ADD_LEARNER):
                voters.erase(voters.begin() + j)
                break
        if change.type == ADD_VOTER:
            voters.push_back(change.id)
    if voters.empty():
        why.assign(b"cannot remove or demote the last voter")
        return 0
    for i in range(voters.size()):
        answering += is_running(loop, voters[i])
    if changes_votes and not flags & CHANGE_FORCED and answering * 2 <= voters.size():
        why.assign(b"too few of the remaining voters answer, so the cluster would lose its quorum; bring them back "
                   b"or remove them first")
    return 0


# Requests


cdef int take_change(Loop *loop, Request *request, const uint8_t *body, size_t length) except -1 nogil:
    """Start a change of the members. `body`: of a REQUEST_CHANGE."""
    cdef uint64_t id
    cdef MembershipTask *task
    cdef string why
    cdef task_iterator at = loop.members.tasks.begin()
    cdef vector[Change] changes
    decode_changes(loop, body, length, &changes, &why)
    if not why.empty():
        return answer_words(loop, request, OUTCOME_MALFORMED, &why)
    while at != loop.members.tasks.end():
        if dereference(at).second.request.kind == REQUEST_CHANGE:
            return reject_request(loop, request, b"another membership change is in progress; try again when it is done")
        postincrement(at)
    find_objection(loop, &changes, body[0], &why)
    if not why.empty():
        return answer_words(loop, request, OUTCOME_REJECTED, &why)
    id = new_id(loop)
    task = &loop.members.tasks[id]
    task.request = request
    task.changes.swap(changes)
    return propose_change(loop, id)


cdef int propose_change(Loop *loop, uint64_t id) except -1 nogil:
    """Pass a change to the core."""
    cdef Event event
    cdef MembershipTask *task = &loop.members.tasks[id]
    task.proposed = True
    event.type = PROPOSE_CHANGE
    event.id = id
    event.changes = task.changes
    return loop_step(loop, &event)


cdef int take_transfer(Loop *loop, Request *request, const uint8_t *body, size_t length) except -1 nogil:
    """Start a transfer of leadership (dissertation §3.10).

    `body`: the id of the new leader, or 0 for the responsive voter with the longest log.
    """
    cdef Core *core = loop.core
    cdef ordered_map[uint64_t, Progress].iterator at = core.progress.begin()
    cdef Event event
    cdef uint64_t target = load_le64(body) if length == 8 else 0
    cdef uint64_t best = 0
    cdef Peer *peer
    cdef string why
    if length != 8:
        why.assign(b"malformed leadership transfer: expected the id of a member")
        return answer_words(loop, request, OUTCOME_MALFORMED, &why)
    if target == core.id:
        answer(loop, request, OUTCOME_DONE, 0)
        return 0
    while target == 0 and at != core.progress.end():
        peer = find_peer(&loop.peers, dereference(at).first)
        if (contains(&core.log.configurations.back().second.incoming, dereference(at).first) and peer != NULL
                and peer.outgoing >= 0 and is_responsive(core, dereference(at).first)
                and (best == 0 or dereference(at).second.match_index > core.progress[best].match_index)):
            best = dereference(at).first
        postincrement(at)
    target = target if target else best
    if target == 0:
        return reject_request(loop, request, b"cannot transfer leadership: no other voter answers")
    if not is_voter(&core.log.configurations.back().second, target):
        return reject_request(loop, request, b"cannot transfer leadership to a member that is not a voter; promote it first")
    event.type = TRANSFER_LEADERSHIP
    event.id = target
    event.ticket = new_id(loop)
    loop.members.tasks[event.ticket].request = request
    loop.members.tasks[event.ticket].proposed = True
    return loop_step(loop, &event)


# Outcomes


cdef int change_decided(Loop *loop, const Update *update, size_t which) except -1 nogil:
    """Handle the core's result of a proposal. Return 0 if the proposal does not belong to this file."""
    cdef task_iterator position = loop.members.tasks.find(update.proposals[which].id)
    cdef uint8_t status = update.proposals[which].status
    cdef Request *request
    if position == loop.members.tasks.end():
        return 0
    if status == ACCEPTED:
        dereference(position).second.appended = True
        dereference(position).second.index = update.proposals[which].index
        dereference(position).second.term = update.proposals[which].term
        return 1
    if status == CHANGE_IN_FLIGHT or status == NO_COMMIT_IN_TERM:
        dereference(position).second.proposed = False  # propose it again when the leader's own change is done
        return 1
    request = dereference(position).second.request
    loop.members.tasks.erase(position)
    answer(loop, request, outcome_of(status), 0)
    return 1


cdef int change_outcome(Loop *loop, MembershipTask *task, uint8_t *outcome) noexcept nogil:
    """Return whether the outcome of an appended change is known."""
    cdef uint64_t term = 0
    if task.index > loop.applied.index:
        return 0
    if not log_term(&loop.core.log, task.index, &term):
        outcome[0] = OUTCOME_CONNECTION_LOST  # the log was compacted before this check
        return 1
    if term != task.term:
        outcome[0] = OUTCOME_REPLACED
        return 1
    outcome[0] = OUTCOME_DONE
    return loop.members.settled and loop.core.log.configurations.back().first <= loop.applied.index


cdef int transfer_outcome(Loop *loop, MembershipTask *task, uint8_t *outcome) noexcept nogil:
    """Return whether the outcome of a transfer is known."""
    outcome[0] = OUTCOME_DONE
    if loop.raft.role != LEADER:
        return loop.raft.leader != 0
    if loop.core.transfer_target:
        return 0
    outcome[0] = OUTCOME_REJECTED
    return 1


cdef int tasks_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Check pending changes and transfers, once per turn."""
    cdef task_iterator at = loop.members.tasks.begin()
    cdef MembershipTask *task
    cdef Request *request
    cdef uint64_t id, index
    cdef uint8_t outcome
    cdef bint over
    while at != loop.members.tasks.end():
        id = dereference(at).first
        task = &dereference(at).second
        request = task.request
        outcome = OUTCOME_PENDING
        index = task.index
        if not task.proposed:
            if loop.raft.role != LEADER:
                outcome = OUTCOME_NOT_LEADER if loop.raft.leader else OUTCOME_NO_LEADER
            elif request.expires_at <= now:
                outcome = OUTCOME_STALLED
            over = outcome != OUTCOME_PENDING
            if not over and loop.members.settled and loop.core.commit_index >= loop.core.term_start_index:
                postincrement(at)
                propose_change(loop, id)
                continue
        elif request.kind == REQUEST_TRANSFER:
            over = transfer_outcome(loop, task, &outcome)
        else:
            over = task.appended and change_outcome(loop, task, &outcome)
        if not over and task.proposed and request.expires_at <= now:
            outcome = OUTCOME_EXPIRED
            over = True
        if not over:
            postincrement(at)
            continue
        loop.members.tasks.erase(postincrement(at))
        if outcome == OUTCOME_REJECTED:
            reject_request(loop, request, b"the leadership transfer timed out; this node is still the leader")
        else:
            answer(loop, request, outcome, index if outcome == OUTCOME_DONE else 0)
    return 0


cdef void stop_tasks(Loop *loop) noexcept nogil:
    """The loop has ended: answer all requests of this file."""
    cdef task_iterator at = loop.members.tasks.begin()
    while at != loop.members.tasks.end():
        answer(loop, dereference(at).second.request,
               OUTCOME_STOPPED_AFTER if dereference(at).second.proposed else OUTCOME_STOPPED_BEFORE, 0)
        postincrement(at)
    loop.members.tasks.clear()
