"""Renewals of sessions, and the end of sessions that were not renewed in time.

The leader measures the time, but the log decides: the end of a session is a proposal like any other, and nothing is lost before
it is applied. Renewals are not logged. One is acknowledged only after a quorum round that began after it arrived, so a leader
that was replaced without knowing acknowledges none. All renewals that wait share one round. A renewal is refused once the end
of its session is proposed. The new deadline counts from the arrival of the renewal and is set then already. That promises
nothing, and keeps a session alive whose round takes long.

A new leader ends no session before it has applied the first entry of its own term. Then everything that earlier leaders decided
has happened, and every session gets its full time to live. After a pause of the loop, renewals that wait in sockets and queues
are processed first, and so are those that the other side sends as soon as this node answers again.
"""

ctypedef ordered_map[uint64_t, ForwardedRenewals].iterator forwarded_iterator
ctypedef ordered_map[uint64_t, vector[uint64_t]].iterator expiry_iterator

cdef enum:
    RENEWAL_SESSIONS_MAX = 8192       # in one request
    SESSION_END_BYTES = 33            # size of an encoded OPERATION_SESSION_END
    SESSION_ENDS_PER_PROPOSAL = 1024  # in one event
    RENEWALS_MAX = 65536              # requests of this node that are not answered
    FORWARDED_RENEWALS_MAX = 4096     # frames: of members, and to the leader
    RENEWED_HEAD = 9                  # u64 number, u8 outcome

cdef uint64_t ROUND_PAUSE_US = 5000         # between two rounds: renewals are not urgent
cdef uint64_t EXPIRY_CHECK_US = 20000       # between two checks
cdef uint64_t PAUSE_US = 100000             # a turn that begins or ends so late: the loop was suspended
cdef uint64_t LONG_PAUSE_US = 1000000
cdef uint64_t PAUSE_SPACING_US = 2000000    # between two pauses that count, unless they are long
cdef uint64_t SETTLE_US = 200000            # renewals that arrive so soon after a pause were waiting for its end
cdef uint64_t RENEWAL_TIMEOUT_US = 2000000  # for the leader's answer to what was forwarded


cdef inline bint decides_expiry(Loop *loop) noexcept nogil:
    """Return whether this node leads and has applied what earlier leaders decided."""
    return loop.core.role == LEADER and loop.expiry.led_term == loop.core.current_term


cdef int prepare_expiry(Loop *loop) except -1:
    loop.expiry.deadlines = deadlines_new()
    return 0


cdef void clear_expiry(Loop *loop) noexcept nogil:
    cdef SessionExpiry *expiry = &loop.expiry
    close_processes(loop)
    deadlines_free(expiry.deadlines)
    expiry.deadlines = NULL


# Renewals: receiving


cdef void answer_renewal(Loop *loop, Renewal *renewal, uint8_t outcome, uint64_t index, buffer *result) noexcept nogil:
    """Answer a renewal of this node. Takes over the result."""
    loop.expiry.unanswered -= 1
    answer_with(loop, renewal.request, outcome, index, result)
    renewal.request = NULL


cdef int send_renewal_answer(Loop *loop, const Renewal *renewal, uint8_t outcome, const uint8_t *results) except -1 nogil:
    """Answer a renewal that a member forwarded."""
    cdef vector[uint8_t] payload
    payload.resize(RENEWED_HEAD + (renewal.sessions.size() if results != NULL else 0))
    store_le64(payload.data(), renewal.id)
    payload[8] = outcome
    if results != NULL and renewal.sessions.size():
        memcpy(payload.data() + RENEWED_HEAD, results, renewal.sessions.size())
    # If it cannot be sent, the connection of the member is gone, and the member knows.
    send_frame(&loop.peers, renewal.peer, KIND_RENEWED, payload.data(), payload.size())
    return 0


cdef int refuse_renewal(Loop *loop, Renewal *renewal, uint8_t outcome) except -1 nogil:
    """Refuse a renewal, wherever it came from."""
    if renewal.request != NULL:
        answer_renewal(loop, renewal, outcome, 0, NULL)
        return 0
    return send_renewal_answer(loop, renewal, outcome, NULL)


cdef int refuse_renewals(Loop *loop, vector[Renewal] *renewals, uint8_t outcome) except -1 nogil:
    """Refuse all renewals of a list, and empty it."""
    cdef size_t i
    for i in range(renewals.size()):
        refuse_renewal(loop, &renewals[0][i], outcome)
    renewals.clear()
    return 0


cdef uint64_t arrival_ms() noexcept nogil:
    """Return the current time, rounded up, so that no session gets less time than promised."""
    return clock_microseconds() // 1000 + 1


cdef int add_renewal(Loop *loop, Renewal *renewal, const uint8_t *at, size_t count) except -1 nogil:
    """Queue a renewal of `count` sessions. Their ids begin at `at`."""
    cdef size_t i
    renewal.arrived_ms = arrival_ms()
    renewal.sessions.resize(count)
    for i in range(count):
        renewal.sessions[i] = load_le64(at + 8 * i)
        if decides_expiry(loop):
            deadlines_renew(loop.expiry.deadlines, renewal.sessions[i], renewal.arrived_ms)
    loop.expiry.waiting.push_back(move(renewal[0]))
    return 0


cdef int take_renewal(Loop *loop, Request *request) except -1 nogil:
    """Take a request to renew sessions, from this process or from a client."""
    cdef Renewal renewal = zeroed[Renewal]()
    cdef const uint8_t *body = <const uint8_t *>request.command.bytes if request.command != NULL else NULL
    cdef size_t length = request.command.length if request.command != NULL else 0
    cdef size_t count = load_le16(body) if length >= 2 else 0
    cdef uint8_t outcome = OUTCOME_PENDING
    if count == 0 or count > RENEWAL_SESSIONS_MAX or length != 2 + 8 * count:
        outcome = OUTCOME_MALFORMED
    elif loop.expiry.unanswered >= RENEWALS_MAX:
        outcome = OUTCOME_OVERLOADED
    if outcome != OUTCOME_PENDING:
        answer(loop, request, outcome, 0)
        return 0
    loop.expiry.unanswered += 1
    renewal.request = request
    return add_renewal(loop, &renewal, body + 2, count)


cdef int receive_forwarded_renewal(Loop *loop, uint64_t peer, const uint8_t *at, size_t length) except -1 nogil:
    """Take renewals that a follower forwarded. Return 1 if the frame is malformed."""
    cdef Renewal renewal = zeroed[Renewal]()
    cdef size_t count
    if length < 10:
        return 1
    count = load_le16(at + 8)
    if count == 0 or length != 10 + 8 * count:
        return 1
    renewal.peer = peer
    renewal.id = load_le64(at)
    if loop.expiry.waiting.size() >= RENEWALS_MAX + FORWARDED_RENEWALS_MAX:
        send_renewal_answer(loop, &renewal, OUTCOME_OVERLOADED, NULL)
        return 0
    add_renewal(loop, &renewal, at + 10, count)
    return 0


cdef int receive_renewal_answer(Loop *loop, uint64_t peer, const uint8_t *at, size_t length) except -1 nogil:
    """Process the leader's answer to forwarded renewals. Return 1 if the frame is malformed."""
    cdef forwarded_iterator position
    cdef ForwardedRenewals *asked
    cdef Renewal *renewal
    cdef size_t i, offset = RENEWED_HEAD
    cdef uint8_t outcome
    if length < RENEWED_HEAD:
        return 1
    position = loop.expiry.forwarded.find(load_le64(at))
    if position == loop.expiry.forwarded.end() or dereference(position).second.leader != peer:
        return 0  # it expired meanwhile
    asked = &dereference(position).second
    outcome = at[8]
    if outcome == OUTCOME_DONE and length != RENEWED_HEAD + asked.sessions:
        return 1
    if outcome == OUTCOME_PENDING or outcome > OUTCOME_MALFORMED:
        return 1
    for i in range(asked.renewals.size()):
        renewal = &asked.renewals[i]
        if outcome == OUTCOME_DONE:
            finish_renewal(loop, renewal, at + offset, 0)
        else:
            refuse_renewal(loop, renewal, outcome)
        offset += renewal.sessions.size()
    loop.expiry.forwarded.erase(position)
    return 0


cdef int receive_renewal_frame(Loop *loop, uint64_t peer, uint8_t kind, const uint8_t *at, size_t length) except -1 nogil:
    """Process a frame of a member about renewals. Return 1 if it is malformed."""
    if kind == KIND_RENEW:
        return receive_forwarded_renewal(loop, peer, at, length)
    return receive_renewal_answer(loop, peer, at, length)


# Renewals: confirming


cdef int begin_renewal_round(Loop *loop) except -1 nogil:
    """Start a quorum round for all renewals that wait."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef Event event
    expiry.round.swap(expiry.waiting)
    expiry.round_id = new_id(loop)
    expiry.round_term = loop.core.current_term
    expiry.next_round_at = clock_microseconds() + ROUND_PAUSE_US
    expiry.rounds += 1
    event.type = READ_INDEX
    event.mode = 1  # a round of messages, even if a lease would be enough for a read
    event.id = expiry.round_id
    return loop_step(loop, &event)


cdef int forward_renewals(Loop *loop) except -1 nogil:
    """Send the renewals that wait to the leader, several requests in one frame."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef vector[uint8_t] payload
    cdef ForwardedRenewals *batch
    cdef size_t begin = 0, end, count, i, j
    cdef uint64_t id
    cdef Renewal *renewal
    while begin < expiry.waiting.size():
        if expiry.waiting[begin].request == NULL:
            # The member thought that this node led.
            send_renewal_answer(loop, &expiry.waiting[begin], OUTCOME_NOT_LEADER, NULL)
            begin += 1
            continue
        if expiry.forwarded.size() >= FORWARDED_RENEWALS_MAX:
            answer_renewal(loop, &expiry.waiting[begin], OUTCOME_OVERLOADED, 0, NULL)
            begin += 1
            continue
        count = expiry.waiting[begin].sessions.size()
        end = begin + 1
        while (end < expiry.waiting.size() and expiry.waiting[end].request != NULL
               and count + expiry.waiting[end].sessions.size() <= RENEWAL_SESSIONS_MAX):
            count += expiry.waiting[end].sessions.size()
            end += 1
        id = new_id(loop)
        payload.resize(10)
        store_le64(payload.data(), id)
        store_le16(payload.data() + 8, <uint16_t>count)
        payload.resize(10 + 8 * count)
        count = 0
        batch = &expiry.forwarded[id]
        batch.leader = loop.raft.leader
        batch.expires_at = clock_microseconds() + RENEWAL_TIMEOUT_US
        for i in range(begin, end):
            renewal = &expiry.waiting[i]
            for j in range(renewal.sessions.size()):
                store_le64(payload.data() + 10 + 8 * count, renewal.sessions[j])
                count += 1
            batch.renewals.push_back(move(renewal[0]))
        batch.sessions = count
        if send_frame(&loop.peers, loop.raft.leader, KIND_RENEW, payload.data(), payload.size()) != PEERS_QUEUED:
            refuse_renewals(loop, &batch.renewals, OUTCOME_NO_LEADER)  # it never left this process
            expiry.forwarded.erase(id)
        begin = end
    expiry.waiting.clear()
    return 0


cdef int process_renewals(Loop *loop) except -1 nogil:
    """Start a round, or forward what waits. Once a turn."""
    cdef SessionExpiry *expiry = &loop.expiry
    if expiry.waiting.empty():
        return 0
    if loop.core.role == LEADER:
        if expiry.round_id == 0 and clock_microseconds() >= expiry.next_round_at:
            return begin_renewal_round(loop)
        return 0
    if loop.core.leader == 0:
        return refuse_renewals(loop, &expiry.waiting, OUTCOME_NO_LEADER)
    return forward_renewals(loop)


cdef int finish_renewal(Loop *loop, Renewal *renewal, const uint8_t *results, uint64_t index) except -1 nogil:
    """Answer a renewal of this node with one result per session. Its sessions are bound to the process that asked."""
    cdef size_t count = renewal.sessions.size(), i
    cdef buffer *result = buffer_from(results, <uint32_t>count)
    if renewal.request.process:
        for i in range(count):
            if results[i] == RENEWED:
                bind_session(loop, renewal.request.process, renewal.sessions[i])
    answer_renewal(loop, renewal, OUTCOME_DONE if result != NULL else OUTCOME_OVERLOADED, index, result)
    return 0


cdef int renewals_confirmed(Loop *loop, const ReadResult *result) except -1 nogil:
    """Finish the renewals of a quorum round. Return 0 if the result is of another read."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef vector[Renewal] round
    cdef vector[uint8_t] results
    cdef Renewal *renewal
    cdef uint8_t outcome = OUTCOME_DONE
    cdef size_t i, j
    if expiry.round_id == 0 or result.id != expiry.round_id:
        return 0
    round.swap(expiry.round)
    expiry.round_id = 0
    if result.status != ACCEPTED:
        outcome = outcome_of(result.status)
    elif not decides_expiry(loop) or expiry.round_term != loop.core.current_term:
        outcome = OUTCOME_NO_LEADER  # this node lost leadership meanwhile
    if outcome != OUTCOME_DONE:
        refuse_renewals(loop, &round, outcome)
        return 1
    for i in range(round.size()):
        renewal = &round[i]
        results.resize(renewal.sessions.size())
        for j in range(results.size()):
            results[j] = <uint8_t>deadlines_renew(loop.expiry.deadlines, renewal.sessions[j], renewal.arrived_ms)
        expiry.renewed += results.size()
        if renewal.request != NULL:
            finish_renewal(loop, renewal, results.data(), result.index)
        else:
            send_renewal_answer(loop, renewal, OUTCOME_DONE, results.data())
    return 1


cdef int fail_forwarded_renewals(Loop *loop) except -1 nogil:
    """The leader that had forwarded renewals is gone."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef forwarded_iterator at = expiry.forwarded.begin()
    while at != expiry.forwarded.end():
        refuse_renewals(loop, &dereference(at).second.renewals, OUTCOME_CONNECTION_LOST)
        expiry.forwarded.erase(postincrement(at))
    return 0


cdef void stop_renewals(Loop *loop) noexcept nogil:
    """The loop has ended: answer all renewals."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef forwarded_iterator at = expiry.forwarded.begin()
    cdef size_t i
    while at != expiry.forwarded.end():
        for i in range(dereference(at).second.renewals.size()):
            answer_renewal(loop, &dereference(at).second.renewals[i], OUTCOME_STOPPED_AFTER, 0, NULL)
        postincrement(at)
    expiry.forwarded.clear()
    for i in range(expiry.waiting.size()):
        if expiry.waiting[i].request != NULL:
            answer_renewal(loop, &expiry.waiting[i], OUTCOME_STOPPED_BEFORE, 0, NULL)
    expiry.waiting.clear()
    for i in range(expiry.round.size()):
        if expiry.round[i].request != NULL:
            answer_renewal(loop, &expiry.round[i], OUTCOME_STOPPED_AFTER, 0, NULL)
    expiry.round.clear()


# Expiry


cdef int expiry_leadership_changed(Loop *loop) except -1 nogil:
    """Stop deciding about sessions if this node is no longer the leader. A new leader gives every session its full time."""
    cdef SessionExpiry *expiry = &loop.expiry
    if expiry.led_term and (loop.core.role != LEADER or expiry.led_term != loop.core.current_term):
        expiry.led_term = 0
        expiry.proposed.clear()
        deadlines_follow(loop.expiry.deadlines)
    return 0


cdef int track_sessions(Loop *loop) except -1 nogil:
    """Note which sessions the last entries opened and ended."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef StoreState *store = loop.store
    cdef SessionChange *change
    cdef size_t i
    expiry_leadership_changed(loop)
    for i in range(store.changes.size()):
        change = &store.changes[0][i]
        if change.ttl_ms == 0:
            session_removed(loop, change.id)
        else:
            session_added(loop, change.id)
    # As for reads (Raft §8): before its own first entry is applied, a leader does not know what earlier leaders decided.
    if loop.core.role == LEADER and expiry.led_term == 0 and loop.applied.index >= loop.core.term_start_index:
        deadlines_lead(loop.expiry.deadlines, store, arrival_ms())
        expiry.led_term = loop.core.current_term
        retry_orphans(&loop.processes)  # they could not end without a leader
        return 0
    return deadlines_take(loop.expiry.deadlines, store, arrival_ms())


cdef int append_session_end(Event *event, uint64_t session, uint8_t reason) except -1 nogil:
    """Add the command that ends a session to a proposal. The event holds its memory."""
    cdef buffer *data = buffer_new(SESSION_END_BYTES)
    cdef uint8_t *at
    cdef entry new_entry
    if data == NULL:
        with gil:
            raise MemoryError
    at = <uint8_t *>data.bytes
    memset(at, 0, SESSION_END_BYTES)
    at[0] = 1
    at[1] = OPERATION_SESSION_END
    store_le64(at + <int>COMMAND_HEAD, session)
    at[<int>COMMAND_HEAD + 8] = reason
    new_entry.term = 0
    new_entry.kind = ENTRY_COMMAND
    new_entry.data = data
    new_entry.offset = 0
    new_entry.length = SESSION_END_BYTES
    event.entries.push_back(EntryRef(new_entry))
    buffer_release(data)
    return 0


cdef int propose_session_ends(Loop *loop, Event *event, uint64_t id) except -1 nogil:
    """Propose the commands of append_session_end()."""
    event.type = PROPOSE
    event.mode = 1  # also while ordinary proposals are refused
    event.id = id
    return loop_step(loop, event)


cdef int end_orphaned_sessions(Loop *loop, uint64_t now) except -1 nogil:
    """Propose the end of sessions whose process has exited, again and again until it is applied."""
    cdef Event event
    cdef vector[uint64_t] sessions
    cdef size_t i
    orphaned_sessions(loop, now, SESSION_ENDS_PER_PROPOSAL, &sessions)
    if sessions.empty():
        return 0
    for i in range(sessions.size()):
        append_session_end(&event, sessions[i], END_PROCESS_EXIT)
    return propose_session_ends(loop, &event, new_id(loop))


cdef int expire_sessions(Loop *loop, uint64_t now) except -1 nogil:
    """Propose the end of sessions that have expired."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef uint64_t[SESSION_ENDS_PER_PROPOSAL] due
    cdef Event event
    cdef uint64_t next
    cdef vector[uint64_t] *proposed
    cdef int count, i
    if now < expiry.next_check or now < expiry.settled_at:
        return 0
    next = deadlines_next(loop.expiry.deadlines)
    if next == 0 or next > now // 1000:
        return 0
    expiry.next_check = now + EXPIRY_CHECK_US
    count = deadlines_due(loop.expiry.deadlines, now // 1000, due, SESSION_ENDS_PER_PROPOSAL)
    if count == 0:
        return 0
    if count == SESSION_ENDS_PER_PROPOSAL:
        expiry.next_check = now  # there may be more
    cdef uint64_t id = new_id(loop)
    proposed = &expiry.proposed[id]
    for i in range(count):
        append_session_end(&event, due[i], END_EXPIRED)
        proposed.push_back(due[i])
    expiry.expired += count
    return propose_session_ends(loop, &event, id)


cdef int expiry_decided(Loop *loop, uint64_t id, uint8_t status) except -1 nogil:
    """Handle the core's result of a proposal. Return 0 if expire_sessions() did not make it."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef expiry_iterator position = expiry.proposed.find(id)
    cdef size_t i
    if position == expiry.proposed.end():
        return 0
    if status != ACCEPTED:
        # Nothing was appended. The sessions are due again, and may be renewed until then.
        for i in range(dereference(position).second.size()):
            deadlines_retry(loop.expiry.deadlines, dereference(position).second[i])
        expiry.expired -= dereference(position).second.size()
    expiry.proposed.erase(position)
    return 1


cdef int expiry_tick(Loop *loop, uint64_t due, uint64_t woke, bint crowded) except -1 nogil:
    """Detect pauses of the loop, and end sessions. Once a turn.

    `due`: when the turn should have begun; `woke`: when it did; `crowded`: more events are ready.
    """
    cdef SessionExpiry *expiry = &loop.expiry
    cdef uint64_t now = clock_microseconds()
    cdef uint64_t late = max(now - woke, woke - due if woke > due else 0)
    # Short pauses count only now and then. Otherwise a slow node would never end a session.
    if late > LONG_PAUSE_US or (late > PAUSE_US and now > expiry.paused_at + PAUSE_SPACING_US):
        expiry.pauses += 1
        expiry.paused_at = now
        expiry.settled_at = now + SETTLE_US
    if not crowded:
        expiry.crowded_since = 0
    elif expiry.crowded_since == 0:
        expiry.crowded_since = now
    if not loop.processes.orphans.empty():
        end_orphaned_sessions(loop, now)
    if loop.processes.exited:
        forget_exited_processes(loop, now)
    while not expiry.forwarded.empty() and dereference(expiry.forwarded.begin()).second.expires_at <= now:
        refuse_renewals(loop, &dereference(expiry.forwarded.begin()).second.renewals, OUTCOME_CONNECTION_LOST)
        expiry.forwarded.erase(expiry.forwarded.begin())
    if decides_expiry(loop) and (expiry.crowded_since == 0 or now - expiry.crowded_since > SETTLE_US):
        expire_sessions(loop, now)
    return 0


cdef uint64_t expiry_deadline(Loop *loop) noexcept nogil:
    """When expiry_tick() has something to do."""
    cdef SessionExpiry *expiry = &loop.expiry
    cdef uint64_t due = <uint64_t>-1
    cdef uint64_t next
    if decides_expiry(loop):
        next = deadlines_next(loop.expiry.deadlines)
        if next:
            due = max(max(next * 1000, expiry.next_check), expiry.settled_at)
    if not expiry.waiting.empty() and expiry.round_id == 0:
        due = min(due, expiry.next_round_at)
    if not expiry.forwarded.empty():
        due = min(due, dereference(expiry.forwarded.begin()).second.expires_at)
    if not loop.processes.orphans.empty():
        due = min(due, loop.processes.next_check)
    return due


cdef void publish_expiry(Loop *loop, LoopStats *out) noexcept nogil:
    """Copy the stats of this file."""
    cdef SessionExpiry *expiry = &loop.expiry
    out.renewed = expiry.renewed
    out.renewal_rounds = expiry.rounds
    out.expired = expiry.expired
    out.process_exits = loop.processes.exits
    out.pauses = expiry.pauses
    out.processes = loop.processes.watched
