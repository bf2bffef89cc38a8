"""The path of a request: from its queue into the core, and to an entry of the log. apply.pxi continues from there.

Requests that wait at the same time go into the core as one event, so many proposals cost one message to each follower and one
write. A proposal is answered when its entry, with the same index and term, is applied on this node, regardless of the leader. If another
entry is committed at that index, then the proposed one never can be (Log Matching, Raft §5.3), which proves that the command
was not applied. The outcome of a forwarded proposal is unknown if the leader is lost before it answered. A leader that stops
says after its last answer that it appended nothing else.
"""

ctypedef ordered_map[uint64_t, Batch].iterator batch_iterator
ctypedef multimap[uint64_t, PendingProposal].iterator proposal_iterator

cdef enum:
    BATCH_REQUESTS = 2048
    BATCH_BYTES = 524288
    REQUESTS_PER_TURN = 16384
    PENDING_MAX = 65536
    BACKLOG_MAX = 64           # writes that the log has not accepted: more requests would only wait longer
    STATUS_OK = 0

cdef uint64_t DOUBT_US = 1000000      # how long the answer of an old leader is awaited


cdef void answer_batch(Loop *loop, Batch *batch, uint8_t outcome, uint64_t index) noexcept nogil:
    """Give all requests of a batch the same answer."""
    cdef size_t i
    for i in range(batch.requests.size()):
        answer(loop, batch.requests[i], outcome, index)


# From requests to log entries


cdef bint accepts_requests(Loop *loop) noexcept nogil:
    """Return whether the loop has room for more requests."""
    return loop.requests.pending < PENDING_MAX and loop.disk.backlog.size() < BACKLOG_MAX


cdef int submit_batch(Loop *loop, Batch *batch, Event *event) except -1 nogil:
    """Pass a batch to the core as one event, and empty it."""
    if batch.requests.empty():
        return 0
    event.type = READ_INDEX if batch.read else PROPOSE
    event.id = new_id(loop)
    batch.began_at = clock_microseconds()
    loop.requests.batches[event.id] = batch[0]
    batch.requests.clear()
    batch.expires_at = 0
    loop_step(loop, event)
    event.entries.clear()
    return 0


cdef int queue_read(BatchBuilder *into, Request *request) except -1 nogil:
    """Add a request to those that wait for a quorum round."""
    into.reads.requests.push_back(request)
    into.reads.expires_at = max(into.reads.expires_at, request.expires_at)
    return 0


cdef int take_request(Loop *loop, Request *request, BatchBuilder *into) except -1 nogil:
    """Add a proposal or a read to its batch, or give another request to the function for its kind."""
    cdef entry new_entry
    loop.requests.pending += 1
    if request.kind != REQUEST_PROPOSE:
        if request.kind == REQUEST_READ or take_query(loop, request) == QUERY_NEEDS_ROUND:
            queue_read(into, request)
        return 0
    if is_first_use(loop, request):
        return take_first_use(loop, request)
    if into.proposals.requests.size() >= BATCH_REQUESTS or (into.bytes and into.bytes + request.command.length > BATCH_BYTES):
        into.current = request
        submit_batch(loop, into.proposals, into.propose)
        into.current = NULL
        into.bytes = 0
    new_entry.term = 0
    new_entry.kind = ENTRY_COMMAND
    new_entry.data = request.command
    new_entry.offset = 0
    new_entry.length = request.command.length
    into.propose.entries.push_back(EntryRef(new_entry))
    into.bytes += new_entry.length
    into.proposals.requests.push_back(request)
    into.proposals.expires_at = max(into.proposals.expires_at, request.expires_at)
    return 0


cdef int send_for_session(void *context, Request *request) except -1 nogil:
    """Take a request of a client session of this process. Renewals go first: overload must not cost a session."""
    cdef Loop *loop = <Loop *>context
    if request.kind == REQUEST_RENEW:
        loop.requests.of_sessions.push_front(request)
        return 1
    if (
        loop.requests.of_sessions.size() >= REQUESTS_PER_TURN or loop.disk.backlog.size() >= BACKLOG_MAX
        or loop.requests.pending + loop.requests.of_sessions.size() >= PENDING_MAX
    ):
        return 0
    loop.requests.of_sessions.push_back(request)
    return 1


cdef int build_batches(Loop *loop, BatchBuilder *into) except -1 nogil:
    """Take requests from all queues."""
    cdef SessionDriver driver
    cdef Request *request
    cdef uint64_t now = clock_microseconds()
    cdef int i
    while True:
        # Renewals go first, however much there is to do: overload must not cost a session.
        request = <Request *>mailbox_take(loop.requests.urgent)
        if request == NULL:
            break
        loop.requests.pending += 1
        take_renewal(loop, request)
    while True:
        request = next_urgent_request(loop)
        if request == NULL:
            break
        loop.requests.pending += 1
        if take_query(loop, request) == QUERY_NEEDS_ROUND:
            queue_read(into, request)
    for i in range(REQUESTS_PER_TURN):
        if not accepts_requests(loop):
            break
        # Alternate, so that neither side keeps the other out.
        request = next_client_request(loop) if i & 1 else <Request *>mailbox_take(loop.requests.inbox)
        if request == NULL:
            request = <Request *>mailbox_take(loop.requests.inbox) if i & 1 else next_client_request(loop)
        if request == NULL:
            break
        if request.kind >= REQUEST_SESSION_OPEN and request.callback == NULL:
            client_sessions_take(loop.client_sessions, request, now)  # only of this process: a client could send any kind
        else:
            take_request(loop, request, into)
    driver.context = loop
    driver.send = send_for_session
    client_sessions_run(loop.client_sessions, &driver, now)
    while not loop.requests.of_sessions.empty():
        request = loop.requests.of_sessions.front()
        loop.requests.of_sessions.pop_front()
        take_request(loop, request, into)
    return submit_batch(loop, into.proposals, into.propose)


ctypedef int (*build_function)(Loop *loop, BatchBuilder *into) noexcept nogil


cdef int take_requests(Loop *loop) except -1 nogil:
    """Take the requests that have arrived, and pass them to the core. Once a turn."""
    cdef Batch proposals = zeroed[Batch]()
    cdef Batch reads = zeroed[Batch]()
    cdef Event propose, read
    cdef BatchBuilder into
    reads.read = True
    into.proposals = &proposals
    into.propose = &propose
    into.reads = &reads
    into.bytes = 0
    into.current = NULL
    # This type has no exception, so the requests can be answered first if a step among them failed.
    if (<build_function>build_batches)(loop, &into) < 0:
        answer_batch(loop, &proposals, OUTCOME_STOPPED_BEFORE, 0)
        answer_batch(loop, &reads, OUTCOME_STOPPED_BEFORE, 0)
        if into.current != NULL:
            answer(loop, into.current, OUTCOME_STOPPED_BEFORE, 0)
        return -1
    return submit_batch(loop, &reads, &read)


cdef uint64_t requests_deadline(Loop *loop) noexcept nogil:
    """When expire_requests() has something to do."""
    cdef Requests *requests = &loop.requests
    cdef uint64_t due = min(requests.proposals_expiry, requests.doubt_until if requests.doubt_until else NEVER)
    if requests.batches.empty():
        return due
    return min(due, dereference(requests.batches.begin()).second.expires_at)


cdef int expire_requests(Loop *loop, uint64_t now) except -1 nogil:
    """Answer requests that have timed out."""
    cdef batch_iterator at
    if loop.requests.doubt_until and loop.requests.doubt_until <= now:
        end_doubts(loop)
    while not loop.requests.batches.empty():
        at = loop.requests.batches.begin()
        if dereference(at).second.expires_at > now:
            break
        answer_batch(loop, &dereference(at).second, OUTCOME_EXPIRED, 0)
        loop.requests.batches.erase(at)
    if now >= loop.requests.proposals_expiry:
        expire_proposals(loop, now)
    return 0


cdef int expire_proposals(Loop *loop, uint64_t now) except -1 nogil:
    """Answer proposals that have timed out. Answers do not change proposals_expiry, so this runs about once per timeout."""
    cdef proposal_iterator at = loop.requests.proposals.begin()
    cdef Request *request
    loop.requests.proposals_expiry = <uint64_t>-1
    while at != loop.requests.proposals.end():
        request = dereference(at).second.request
        if request.expires_at <= now:
            loop.requests.proposals.erase(postincrement(at))
            answer(loop, request, OUTCOME_EXPIRED, 0)
        else:
            loop.requests.proposals_expiry = min(loop.requests.proposals_expiry, request.expires_at)
            postincrement(at)
    return 0


# Results of proposals


cdef int retry_frees(Loop *loop, Batch *batch) except -1 nogil:
    """Propose again those commands of a refused batch that free something, from the reserve of the log.

    The rest of the batch is refused first. So the order of two commands may change only if the first one was not applied.
    """
    cdef Event event
    cdef Batch frees = zeroed[Batch]()
    cdef Batch others = zeroed[Batch]()
    cdef entry new_entry
    cdef size_t i
    for i in range(batch.requests.size()):
        if not request_frees(batch.requests[i]):
            others.requests.push_back(batch.requests[i])
            continue
        new_entry.term = 0
        new_entry.kind = ENTRY_COMMAND
        new_entry.data = batch.requests[i].command
        new_entry.offset = 0
        new_entry.length = new_entry.data.length
        event.entries.push_back(EntryRef(new_entry))
        frees.requests.push_back(batch.requests[i])
        frees.expires_at = max(frees.expires_at, batch.requests[i].expires_at)
    if frees.requests.empty():
        return 0
    batch.requests.swap(others.requests)
    frees.reserve = True
    event.type = PROPOSE
    event.mode = 1
    event.id = new_id(loop)
    loop.requests.batches[event.id] = frees
    return step_later(loop, &event)


cdef int batch_refused(Loop *loop, uint64_t id, uint8_t outcome) except -1 nogil:
    """The core or a peer refused a batch: nothing of it was appended."""
    cdef batch_iterator position = loop.requests.batches.find(id)
    if position != loop.requests.batches.end():
        if (
            outcome in (OUTCOME_OVERLOADED, OUTCOME_DISK_FULL)
            and not dereference(position).second.reserve and not dereference(position).second.read
        ):
            retry_frees(loop, &dereference(position).second)
        answer_batch(loop, &dereference(position).second, outcome, 0)
        loop.requests.batches.erase(position)
    return 0


cdef int batch_appended(Loop *loop, uint64_t id, uint64_t index, uint64_t term) except -1 nogil:
    """A batch is in the log, beginning with this entry."""
    cdef batch_iterator position = loop.requests.batches.find(id)
    cdef Batch *batch
    cdef pair[uint64_t, PendingProposal] item
    cdef size_t i
    if position == loop.requests.batches.end():
        return 0  # its requests have expired
    batch = &dereference(position).second
    for i in range(batch.requests.size()):
        if index + i <= loop.applied.index:
            # The entry was applied before the leader's answer arrived, and its result is gone.
            answer(loop, batch.requests[i], OUTCOME_CONNECTION_LOST, 0)
            continue
        item.first = index + i
        item.second.term = term
        item.second.request = batch.requests[i]
        loop.requests.proposals.insert(item)
        loop.requests.proposals_expiry = min(loop.requests.proposals_expiry, batch.requests[i].expires_at)
    loop.requests.batches.erase(position)
    return 0


cdef int proposals_decided(Loop *loop, Update *update) except -1 nogil:
    """Handle the core's results of proposals: appended, forwarded or refused."""
    cdef batch_iterator position
    cdef size_t i
    cdef uint8_t status
    for i in range(update.proposals.size()):
        status = update.proposals[i].status
        if expiry_decided(loop, update.proposals[i].id, status) or change_decided(loop, update, i):
            continue
        if status == ACCEPTED:
            batch_appended(loop, update.proposals[i].id, update.proposals[i].index, update.proposals[i].term)
        elif status == FORWARDED:
            position = loop.requests.batches.find(update.proposals[i].id)
            if position != loop.requests.batches.end():
                dereference(position).second.forwarded = loop.core.leader
        else:
            batch_refused(loop, update.proposals[i].id, outcome_of(status))
    return 0


cdef int doubt_forwarded(Loop *loop) except -1 nogil:
    """There is a new leader. The old one still answers what it has appended, so wait a while for that."""
    cdef batch_iterator at = loop.requests.batches.begin()
    fail_forwarded_renewals(loop)
    while at != loop.requests.batches.end():
        if dereference(at).second.forwarded and not dereference(at).second.in_doubt:
            dereference(at).second.in_doubt = True
            loop.requests.doubt_until = clock_microseconds() + DOUBT_US
        postincrement(at)
    return 0


cdef int fail_forwarded(Loop *loop, uint64_t leader, bint proven) except -1 nogil:
    """The leader that had forwarded batches is gone. `proven`: it said that it appended nothing else."""
    cdef batch_iterator at = loop.requests.batches.begin()
    if leader == loop.raft.leader:
        fail_forwarded_renewals(loop)
    while at != loop.requests.batches.end():
        if dereference(at).second.forwarded == leader:
            answer_batch(loop, &dereference(at).second, OUTCOME_NO_LEADER if proven else OUTCOME_CONNECTION_LOST, 0)
            loop.requests.batches.erase(postincrement(at))
        else:
            postincrement(at)
    return 0


cdef int end_doubts(Loop *loop) except -1 nogil:
    """An old leader had its time to answer."""
    cdef batch_iterator at = loop.requests.batches.begin()
    loop.requests.doubt_until = 0
    while at != loop.requests.batches.end():
        if dereference(at).second.in_doubt:
            answer_batch(loop, &dereference(at).second, OUTCOME_CONNECTION_LOST, 0)
            loop.requests.batches.erase(postincrement(at))
        else:
            postincrement(at)
    return 0


cdef int finish_reads(Loop *loop, Batch *batch, uint64_t index) except -1 nogil:
    """Answer reads: this node has applied everything that was acknowledged anywhere before they were asked."""
    cdef size_t i
    note_confirmation(loop, batch.began_at)
    for i in range(batch.requests.size()):
        if batch.requests[i].kind == REQUEST_READ:
            answer(loop, batch.requests[i], OUTCOME_DONE, index + loop.store.revision_offset)
        else:
            answer_read(loop, batch.requests[i])
    return 0


cdef int reads_confirmed(Loop *loop, Update *update) except -1 nogil:
    """A quorum has confirmed the leader for these reads, or they failed."""
    cdef batch_iterator position
    cdef ReadResult *result
    cdef size_t i
    for i in range(update.reads.size()):
        result = &update.reads[i]
        if renewals_confirmed(loop, result):
            continue
        position = loop.requests.batches.find(result.id)
        if position == loop.requests.batches.end():
            continue
        if result.status != ACCEPTED:
            answer_batch(loop, &dereference(position).second, outcome_of(result.status), result.index)
        else:
            finish_reads(loop, &dereference(position).second, result.index)
        loop.requests.batches.erase(position)
    return 0


# The end of the loop


cdef void stop_requests(Loop *loop) noexcept nogil:
    """The loop has ended: answer everything that it has."""
    cdef Request *request
    cdef batch_iterator at = loop.requests.batches.begin()
    cdef proposal_iterator proposal = loop.requests.proposals.begin()
    stop_renewals(loop)
    while at != loop.requests.batches.end():
        # A step that failed may have appended entries without reporting them.
        answer_batch(loop, &dereference(at).second, OUTCOME_STOPPED_BEFORE if dereference(at).second.read
                   else OUTCOME_STOPPED_AFTER, 0)
        postincrement(at)
    loop.requests.batches.clear()
    while proposal != loop.requests.proposals.end():
        answer(loop, dereference(proposal).second.request, OUTCOME_STOPPED_AFTER, 0)
        postincrement(proposal)
    loop.requests.proposals.clear()
    stop_queries(loop)
    while not loop.requests.of_sessions.empty():
        request = loop.requests.of_sessions.front()
        loop.requests.of_sessions.pop_front()
        loop.requests.pending += 1
        answer(loop, request, OUTCOME_STOPPED_BEFORE, 0)
    # After the answers to their commands, so that each session can say whether a command may have been applied.
    client_sessions_stopped(loop.client_sessions)
    stop_member_requests(loop)
    while True:
        request = <Request *>mailbox_take(loop.requests.inbox)
        if request == NULL:
            request = <Request *>mailbox_take(loop.requests.urgent)
        if request == NULL:
            return
        if request.kind >= REQUEST_SESSION_OPEN:
            client_sessions_take(loop.client_sessions, request, 0)
            continue
        loop.requests.pending += 1
        answer(loop, request, OUTCOME_STOPPED_BEFORE, 0)
