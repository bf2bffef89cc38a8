"""Is the newest known revision still part of the cluster's history? It is not if nodes return from older copies of their disks.

The client would then wait forever for later revisions, believe in locks that the cluster has forgotten, and use session ids
that now belong to others. So it verifies its revision with a barrier on the leader: on each new connection, and whenever a
reply or a request looks as if the history had changed. Sessions use a new connection only after that.

Only this barrier counts as proof, and it is compared with the revision that was known when it was sent. So a lagging follower,
a deposed leader or a late reply raises no alarm. A rollback goes unnoticed if the new history has already passed the revision.
"""

cdef enum:
    WATCH_HEAD = 21  # of a reply: u8 whether events are missing, u64 after, u64 first revision, u32 events


cdef void note_revision(
    ClientLoop *loop, InflightRequest *inflight, NodeConnection *connection, const buffer *body
) noexcept nogil:
    """Ask for a verification if the reply to this request depends on the revision."""
    if inflight.kind == REQUEST_READ or inflight.kind == REQUEST_QUERY:
        inflight.min_revision = loop.revision if inflight.route == ROUTE_LEADER else 0
    if inflight.route != ROUTE_FOLLOWER or inflight.kind == REQUEST_STATUS or inflight.request == NULL:
        return
    if connection.verify_round > loop.verify_round:
        loop.revision_unverified = True
    if inflight.kind == REQUEST_WATCH and body.length >= 8 and load_le64(body.bytes) > loop.revision:
        loop.revision_unverified = True


cdef inline bint is_verified(ClientLoop *loop, int slot) noexcept nogil:
    """Whether client sessions may use this connection."""
    return loop.connections[slot].verify_round <= loop.verified_round


cdef bint needs_barrier(ClientLoop *loop, int slot) noexcept nogil:
    """Whether the connection to the leader is new, and no barrier is under way on it."""
    if is_verified(loop, slot) or (loop.leader == 0 and loop.client_sessions.all.empty()):
        return False  # idle clients do not poll a cluster that has no leader
    return loop.connections[slot].verify_round > loop.verify_round or slot != loop.verify_connection


cdef int verify_revision(ClientLoop *loop, uint64_t now) except -1 nogil:
    """Send a barrier if one is needed. Every revision that was acknowledged before is at or below the one that it returns."""
    cdef int slot = leader_connection(loop, now)
    cdef uint32_t number
    if slot < 0:
        return 0
    if needs_barrier(loop, slot):
        loop.revision_unverified = True
    if not loop.revision_unverified or loop.paused_until[ROUTE_LEADER] > now:
        return 0
    if is_verified(loop, slot) and not connection_has_room(&loop.connections[slot]):
        return 0
    loop.revision_unverified = False
    loop.verify_round += 1
    loop.verify_connection = slot
    number = <uint32_t> inflight_new_internal(loop, REQUEST_READ, ROUTE_LEADER, now)
    if inflight_send(loop, number, <uint32_t> slot, now) == 0:
        finish(loop, number, OUTCOME_OVERLOADED, 0, NULL)
    return 0


cdef void verification_failed(ClientLoop *loop, uint32_t round, uint8_t outcome) noexcept nogil:
    """Try again. A node prefers renewals to barriers, so sessions stop waiting if it is overloaded."""
    loop.revision_unverified = True
    if outcome == OUTCOME_OVERLOADED or outcome == OUTCOME_EXPIRED:
        loop.verified_round = max(loop.verified_round, round)


cdef int give_up_history(ClientLoop *loop, uint64_t seen, uint64_t found) except -1 nogil:
    """Leave the rollback for Python threads to log, and lose all open sessions."""
    cdef NativeSession *session
    cdef size_t i
    pthread_mutex_lock(&loop.lock)
    loop.unlogged.found = found
    atomic_store64(&loop.unlogged.seen, seen)
    pthread_mutex_unlock(&loop.lock)
    atomic_store64(&loop.rollbacks, loop.rollbacks + 1)
    for i in range(loop.inflight.size()):
        loop.inflight[i].min_revision = 0  # another barrier in flight must not report the same rollback
    for session in loop.client_sessions.all:
        if session.session_id:
            client_session_lose(loop.client_sessions, session, LOSS_REWOUND, NEVER)
        else:
            session.opened_id = 0  # no caller knows this id yet, so the session can ask again
    return 0


cdef bint revision_verified(ClientLoop *loop, uint32_t round, uint64_t expected, uint64_t last) except -1 nogil:
    """The history ended at ``last`` when the barrier arrived. Return whether it has gone back from ``expected``."""
    cdef size_t i
    cdef InflightRequest *inflight
    cdef const buffer *body
    cdef bint restored = last < expected or loop.has_foreign_revision
    loop.has_foreign_revision = False
    loop.verified_round = max(loop.verified_round, round)
    if restored:
        loop.failed_round = round
        give_up_history(loop, expected, last)
    if restored or last > loop.revision:
        atomic_store64(&loop.revision, last)
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if not inflight.used or inflight.request == NULL or (inflight.verify_round >= round and not restored):
            continue
        if inflight.kind == REQUEST_WATCH:
            body = inflight.request.command
            if body != NULL and body.length >= 8 and (restored or load_le64(body.bytes) > last):
                detach(loop, inflight)
                finish(loop, i, OUTCOME_DONE, last, compacted_reply(load_le64(body.bytes), last))
        elif (restored and inflight.connection >= 0 and inflight.kind != REQUEST_STATUS
                and (inflight.route == ROUTE_FOLLOWER or inflight.kind == REQUEST_AWAIT)):
            # The node waits for a revision that may never come.
            detach(loop, inflight)
            requeue(loop, i)
    return restored


cdef buffer *compacted_reply(uint64_t after, uint64_t last) noexcept nogil:
    """Return the reply to a watch whose events are not available any more, as a node sends it. NULL: no memory."""
    cdef buffer *reply = buffer_new(WATCH_HEAD)
    if reply != NULL:
        reply.bytes[0] = 1
        store_le64(reply.bytes + 1, after)
        store_le64(reply.bytes + 9, last)
        store_le32(reply.bytes + 17, 0)
    return reply
