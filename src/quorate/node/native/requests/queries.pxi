"""Requests that are answered from the store: reads, watches, waiting for a lock, the status.

A linearizable read waits for a quorum round and is then answered from the applied state. A local read is answered at once, or
when this node has applied the revision that the caller has seen elsewhere. A watch and the wait for a grant are long polls:
they are parked until an entry concerns them or they time out.

A request looks the same whether a thread of this process or a client sent it. Nothing here depends on connections.
"""

# Limits.
cdef enum:
    WAITERS_MAX = 65536
    POSTPONED_MAX = 8192            # reads that wait for room for their answers; they count as pending
    EVENTS_SCANNED_MAX = 16384      # by one request; then the answer reports its progress
    EVENTS_PER_ANSWER = 4096        # plus the rest of the revision that exceeds it
    ROW_BYTES_PER_ANSWER = 4194304  # plus the row or revision that exceeds it
    WORK_PER_TURN = 524288          # bytes of answers, or as much other work; the rest waits, so that puts need not
    EVENT_SCAN_COST = 48            # of one event, in these bytes
    WAITERS_PER_SWEEP = 1024
    PERMITS_SCANNED_MAX = 2048      # by one request for their names
    EXPIRIES_PER_ANSWER = 1000      # with the longest keys, they are still below ROW_BYTES_PER_ANSWER
    CLIENTS_PER_ANSWER = 1000
    CLIENT_RANK_COST = 64           # of one client, in bytes of answers

cdef uint64_t SWEEP_US = 500000
cdef uint64_t POLL_MIN_US = 1000  # the shortest timeout of a client's request; such a watch does not wait


# Answers


cdef int read_keys(const tree_version *version, view keys, sink *out) noexcept nogil:
    """Read several keys, until the answer is too long to be sent. Return 0, or -1 if there is no memory."""
    cdef view key
    while out.length <= RESULT_BYTES_MAX and request_next_key(&keys, &key):
        if read_key(version, key, out) < 0:
            return -1
    return 0


cdef int answer_query(Loop *loop, Request *request, const query *decoded) except -1 nogil:
    """Read from the published version, which has everything that is applied."""
    cdef StoreState *store = loop.store
    cdef sink *out = new_answer(loop)
    cdef uint32_t ticket, bytes_most
    cdef bint short
    cdef const tree_version *version
    if decoded.what == QUERY_BACKUP:
        return answer_backup(loop, request, decoded.offset)
    if decoded.what == QUERY_DIGEST:
        loop.queries.produced += <uint64_t>DIGEST_PIECES * BACKUP_PIECE_BYTES
        return answer_digest(loop, request, decoded.index)
    if decoded.what == QUERY_COUNT:
        return take_count(loop, request, decoded, &loop.queries.produced)
    version = forest_pin(store.trees, &ticket)
    if decoded.what == QUERY_CLIENTS:
        short = write_largest_clients(store, min(decoded.limit, <uint32_t>CLIENTS_PER_ANSWER), out) < 0
        loop.queries.produced += store.clients.size() * CLIENT_RANK_COST
    elif decoded.what == QUERY_KEY:
        short = read_key(version, decoded.start, out) < 0
    elif decoded.what == QUERY_KEYS:
        short = read_keys(version, decoded.keys, out) < 0
    elif decoded.what == QUERY_RANGE:
        bytes_most = min(decoded.bytes_most, <uint32_t>ROW_BYTES_PER_ANSWER)
        short = read_range(version, decoded.start, decoded.end, decoded.limit, decoded.keys_only, bytes_most, out) < 0
    elif decoded.what == QUERY_PERMIT_NAMES:
        short = read_permit_names(version, decoded.start, decoded.end, decoded.limit, PERMITS_SCANNED_MAX, out) < 0
        loop.queries.produced += PERMITS_SCANNED_MAX * EVENT_SCAN_COST
    elif decoded.what == QUERY_SESSION:
        short = read_session(version, decoded.session, out) < 0
    elif decoded.what == QUERY_ACQUISITION:
        short = read_acquisition(version, decoded.session, decoded.acquisition, out) < 0
    elif decoded.what == QUERY_EXPIRIES:
        short = read_expiries(
            store, version, decoded.start, decoded.end, min(decoded.limit, <uint32_t>EXPIRIES_PER_ANSWER),
            &loop.key_ages.checkpoints, clock_microseconds() // 1000, out,
        ) < 0
    else:
        short = read_permit(version, decoded.start, min(decoded.limit, <uint32_t>EVENTS_SCANNED_MAX), out) < 0
    forest_unpin(store.trees, ticket)
    if short:
        return refuse_for_memory(loop, request)
    if out.length > RESULT_BYTES_MAX:
        loop.queries.produced += out.length
        sink_free(out)
        return refuse_query(loop, request, OUTCOME_REFUSED)
    if answer_fits(request, out.length):
        return answer_bytes(loop, request, out)
    # Only the buffer that all answers share was used so far. The read is repeated when there is room.
    loop.queries.produced += out.length
    if loop.queries.postponed.size() >= POSTPONED_MAX:
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    loop.queries.postponed.push_back(request)
    return QUERY_HANDLED


cdef int append_event(sink *out, const StoreEvent *event, bint last) noexcept nogil:
    """Append an event. Return 0, or -1 if there is no memory."""
    if (
        sink_u64(out, event.revision) < 0
        or sink_u64(out, event.session) < 0
        or sink_u64(out, event.acquisition) < 0
        or sink_u64(out, event.token) < 0
        or sink_u8(out, <uint8_t>event.kind) < 0
        or sink_u8(out, last) < 0
    ):
        return -1
    return put_row(out, event.row)


cdef bint events_fit(Loop *loop, const Waiter *watch) noexcept nogil:
    """Return whether there is room for the events of a watch, before its answer is built."""
    cdef size_t i, length = 0
    if not outputs_are_full(&loop.clients):
        return True
    for i in range(watch.positions.size()):
        length += item_cost(event_at(loop.store, watch.positions[i]).row)
        if not answer_fits(watch.request, length):
            return False
    return True


cdef int answer_watch(Loop *loop, Waiter *watch, bint compacted, uint64_t complete) except -1 nogil:
    """Answer a watch with its events, in whole revisions.

    `complete`: the answer has all events that the watch wants up to this revision.
    """
    cdef StoreState *store = loop.store
    cdef sink *out = new_answer(loop)
    cdef const StoreEvent *event
    cdef uint64_t bytes_ = 0, revision = 0
    cdef uint32_t count = 0
    cdef size_t i, count_offset, flag = 0
    if not events_fit(loop, watch):
        return refuse_query(loop, watch.request, OUTCOME_OVERLOADED)
    complete = max(complete, watch.after)
    if sink_u8(out, compacted) < 0 or sink_u64(out, complete) < 0 or sink_u64(out, watch_first_available(store)) < 0:
        return refuse_for_memory(loop, watch.request)
    count_offset = out.length
    if sink_u32(out, 0) < 0:
        return refuse_for_memory(loop, watch.request)
    for i in range(watch.positions.size()):
        event = event_at(store, watch.positions[i])
        if count and event.revision != revision and (
            count >= watch.events_most or bytes_ + item_cost(event.row) > watch.bytes_most
        ):
            complete = revision  # the client asks for the rest
            break
        if count and event.revision == revision:
            out.bytes[flag] = 0
        flag = out.length + 33  # where append_event() wrote whether it is the last event of its revision
        revision = event.revision
        if append_event(out, event, True) < 0:
            return refuse_for_memory(loop, watch.request)
        bytes_ += item_cost(event.row)
        count += 1
        if out.length > RESULT_BYTES_MAX:
            # This revision is too large for an answer, so the client has to read the keys again.
            out.length = count_offset + 4
            out.bytes[0] = 1
            complete = watch.after
            count = 0
            break
    store_le64(out.bytes + 1, complete)
    store_le32(out.bytes + count_offset, count)
    return answer_bytes(loop, watch.request, out)


# Requests


cdef bint is_ahead(Loop *loop, const Request *request) noexcept nogil:
    """Return whether a watch or a local read names a revision that is not in the log of this node.

    Either this node is behind, or the revision is from before the cluster was restored or restarted with durability="memory".
    Then it might never come. A quorum round tells which of the two it is.
    """
    cdef query decoded
    cdef watch_request watch
    if request.command == NULL:
        return False
    if request.kind == REQUEST_QUERY:
        return (
            request_query(request.command.bytes, request.command.length, &decoded) == 0 and decoded.local
            and decoded.min_revision > loop.core.log.last_index + loop.store.revision_offset
        )
    return (
        request.kind == REQUEST_WATCH and request_watch(request.command.bytes, request.command.length, &watch) == 0
        and watch.after > loop.core.log.last_index + loop.store.revision_offset
    )


cdef int take_query(Loop *loop, Request *request) except -1 nogil:
    """Take a request of any kind but proposals and barriers. It counts as pending."""
    cdef uint8_t kind = request.kind
    loop.queries.received += 1
    if loop.peers.withdrawn:
        dismiss_reader(loop, request)
    if is_ahead(loop, request):
        return QUERY_NEEDS_ROUND
    if kind == REQUEST_QUERY:
        return take_read(loop, request)
    if kind == REQUEST_WATCH:
        return take_watch(loop, request)
    if kind == REQUEST_AWAIT:
        return take_await(loop, request)
    if kind == REQUEST_STATUS:
        return answer_status(loop, request)
    if kind == REQUEST_RENEW:
        return take_renewal(loop, request)
    if REQUEST_MEMBERS <= kind <= REQUEST_TRANSFER:
        take_member_request(loop, request)
        return QUERY_HANDLED
    if kind == REQUEST_WITHDRAW:
        return take_withdrawal(loop, request)
    # A new kind needs one line here.
    return refuse_query(loop, request, OUTCOME_MALFORMED)


cdef bint defer_query(Loop *loop, Request *request) except -1 nogil:
    """Leave a request for the next turn if this one has done enough, so that no turn takes long."""
    if loop.queries.produced < WORK_PER_TURN:
        return False
    if request.kind == REQUEST_WATCH:
        loop.queries.ready_watches.push_back(request)
    else:
        loop.queries.ready.push_back(request)
    return True


cdef bint queries_busy(Loop *loop) noexcept nogil:
    """Return whether requests wait for the next turn."""
    return not loop.queries.ready.empty() or not loop.queries.ready_watches.empty() or can_resume(loop)


cdef inline bint can_resume(Loop *loop) noexcept nogil:
    """Return whether there is room for the answer to a postponed read."""
    return not loop.queries.postponed.empty() and not outputs_are_full(&loop.clients)


cdef int resume_reads(Loop *loop) except -1 nogil:
    """Answer postponed reads while there is room, with at most a quarter of the turn."""
    cdef Request *request
    while can_resume(loop) and loop.queries.produced < WORK_PER_TURN // 4:
        request = loop.queries.postponed.front()
        loop.queries.postponed.pop_front()
        if request_abandoned(request) or request.expires_at <= clock_microseconds():
            answer(loop, request, OUTCOME_EXPIRED, 0)
        else:
            answer_read(loop, request)
    return 0


cdef int continue_queries(Loop *loop) except -1 nogil:
    """Answer what earlier turns left: reads with at most half of the turn, then watches."""
    cdef Queries *queries = &loop.queries
    queries.produced = 0
    buffer_release(queries.status)
    queries.status = NULL
    resume_reads(loop)
    continue_queue(loop, &queries.ready, WORK_PER_TURN // 2 if not queries.ready_watches.empty() else WORK_PER_TURN)
    continue_queue(loop, &queries.ready_watches, WORK_PER_TURN)
    return 0


cdef int continue_queue(Loop *loop, deque[Request *] *queue, uint64_t most) except -1 nogil:
    """Answer requests of one queue, until the turn has produced `most`."""
    cdef Request *request
    while not queue.empty() and loop.queries.produced < most:
        request = queue.front()
        queue.pop_front()
        if request_abandoned(request):
            answer(loop, request, OUTCOME_EXPIRED, 0)
        elif request.kind == REQUEST_QUERY:
            # A linearizable read has had its quorum round, and this state is only newer.
            answer_read(loop, request)
        else:
            take_watch(loop, request)
    return 0


cdef int answer_status(Loop *loop, Request *request) except -1 nogil:
    """Answer with the status. All requests of one turn that name no client get the same bytes."""
    cdef sink *out
    if request.command != NULL and request.command.length:
        out = new_answer(loop)
        write_client_status(loop, request.command, out)
        answer_bytes(loop, request, out)
        return QUERY_HANDLED
    if loop.queries.status == NULL:
        out = new_answer(loop)
        write_status(loop, out)
        loop.queries.status = buffer_from(out.bytes, <uint32_t>out.length)
        if loop.queries.status == NULL:
            return refuse_for_memory(loop, request)
    loop.queries.produced += loop.queries.status.length
    answer_with(loop, request, OUTCOME_DONE, applied_revision(loop.store), buffer_retain(loop.queries.status))
    return QUERY_HANDLED


cdef bint has_room(Loop *loop, const Request *request) noexcept nogil:
    """Return whether one more request may be parked."""
    return loop.queries.waiters < WAITERS_MAX and client_may_wait(request, WAITERS_MAX - loop.queries.waiters)


cdef int take_read(Loop *loop, Request *request) except -1 nogil:
    """Answer a local read, or park it until its revision is applied. Other reads need a quorum round."""
    cdef query decoded
    cdef Waiter *waiter
    if request.command == NULL or request_query(request.command.bytes, request.command.length, &decoded) != 0:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    # A copy that was never complete would deny keys that exist. A digest names its own revision.
    if not decoded.local or not (loop.applied.has_caught_up or decoded.what == QUERY_DIGEST):
        return QUERY_NEEDS_ROUND
    if decoded.min_revision <= applied_revision(loop.store):
        return QUERY_HANDLED if defer_query(loop, request) else answer_query(loop, request, &decoded)
    if not has_room(loop, request):
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    waiter = new Waiter()
    waiter.request = request
    return park_for_revision(loop, waiter, decoded.min_revision)


cdef int answer_read(Loop *loop, Request *request) except -1 nogil:
    """Answer a request after its quorum round: what is applied here is new enough."""
    cdef query decoded
    cdef Waiter watch = zeroed[Waiter]()
    if request.kind == REQUEST_WATCH:
        if not is_ahead(loop, request):
            return take_watch(loop, request)
        # The revision that it names is not part of the history of this cluster.
        watch.request = request
        watch.after = 0
        return answer_watch(loop, &watch, True, 0)
    if defer_query(loop, request):
        return QUERY_HANDLED
    if request_query(request.command.bytes, request.command.length, &decoded) != 0:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    if decoded.what == QUERY_CLIENTS and loop.store.cluster_version < 3:
        return refuse_query(loop, request, OUTCOME_MALFORMED)  # not counted yet
    return answer_query(loop, request, &decoded)


cdef inline bint has_enough_events(const Waiter *watch, uint64_t bytes_) noexcept nogil:
    return watch.positions.size() > watch.events_most or bytes_ > watch.bytes_most


cdef int collect_indexed(Loop *loop, Waiter *watch, const WatchedRange *watched, uint64_t *complete) except -1 nogil:
    """Give a watch its events from the index of its range. Lower `complete` if more follow. Return 0 if one was dropped."""
    cdef StoreState *store = loop.store
    cdef size_t i, first = first_change_after(watched, watch.after)
    cdef uint64_t bytes_ = 0
    if first < watched.changes.size() and watched.changes[first].revision <= watch_first_available(store):
        return 0
    for i in range(first, watched.changes.size()):
        if has_enough_events(watch, bytes_) and watched.changes[i - 1].revision != watched.changes[i].revision:
            complete[0] = watched.changes[i - 1].revision
            break
        watch.positions.push_back(watched.changes[i].position)
        bytes_ += item_cost(event_at(store, watched.changes[i].position).row)
    return 1


cdef int collect_scanned(Loop *loop, Waiter *watch, uint64_t *complete) except -1 nogil:
    """The same by reading the history. Return 0 if any event after the revision of the watch was dropped."""
    cdef StoreState *store = loop.store
    cdef History *history = &store.history
    cdef const StoreEvent *event
    cdef uint64_t low = history.first, high = history.end, middle
    cdef uint64_t scanned = 0, bytes_ = 0
    if watch.after < watch_first_available(store):
        return 0
    while low < high:  # the first event above `after`
        middle = low + (high - low) // 2
        if event_at(store, middle).revision <= watch.after:
            low = middle + 1
        else:
            high = middle
    while low < history.end:
        event = event_at(store, low)
        if scanned >= EVENTS_SCANNED_MAX or has_enough_events(watch, bytes_):
            if event_at(store, low - 1).revision != event.revision:
                complete[0] = event_at(store, low - 1).revision
                break
        if watch_matches(watch, event):
            watch.positions.push_back(low)
            bytes_ += item_cost(event.row)
        low += 1
        scanned += 1
    loop.queries.produced += scanned * EVENT_SCAN_COST
    return 1


cdef int take_watch(Loop *loop, Request *request) except -1 nogil:
    """Answer a watch with events that are there already, or park it."""
    cdef watch_request decoded
    cdef Waiter *waiter
    cdef const WatchedRange *watched
    cdef uint64_t complete = applied_revision(loop.store)
    cdef bint is_kept
    if request.command == NULL or request_watch(request.command.bytes, request.command.length, &decoded) != 0:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    if not has_room(loop, request):
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    if defer_query(loop, request):
        return QUERY_HANDLED
    waiter = new Waiter()
    waiter.request = request
    waiter.after = watch_start(loop.store, decoded.after)
    waiter.spaces = decoded.spaces
    waiter.events_most = max(min(decoded.events_most, <uint32_t>EVENTS_PER_ANSWER), 1)
    waiter.bytes_most = min(decoded.bytes_most, <uint32_t>ROW_BYTES_PER_ANSWER)
    waiter.start = decoded.start.bytes
    waiter.start_length = decoded.start.length
    waiter.end = decoded.end.bytes
    waiter.end_length = decoded.end.length
    watched = use_watched_range(loop, waiter)
    if watched != NULL and watched.since <= waiter.after:
        is_kept = collect_indexed(loop, waiter, watched, &complete)
    else:
        is_kept = collect_scanned(loop, waiter, &complete)
    if (
        not is_kept or not waiter.positions.empty() or complete < applied_revision(loop.store)
        or request.expires_at <= clock_microseconds() + POLL_MIN_US
    ):
        answer_watch(loop, waiter, not is_kept, complete if is_kept else waiter.after)
        del waiter
        return QUERY_HANDLED
    if not index_watch(&loop.queries, waiter):
        del waiter
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    return park_waiter(loop, waiter)


cdef int answer_await(Loop *loop, Waiter *waiter, bint always) except -1 nogil:
    """Answer with the state of an acquisition, unless it still waits. Return whether it answered. `always`: in any case."""
    cdef StoreState *store = loop.store
    cdef sink *out = new_answer(loop)
    cdef uint32_t ticket
    cdef bint short = read_acquisition(forest_pin(store.trees, &ticket), waiter.session, waiter.acquisition, out) < 0
    forest_unpin(store.trees, ticket)
    if not short and out.bytes[8] == WAITING and not always:
        return 0
    if waiter.indexed:
        unpark_waiter(loop, waiter)
    if short:
        refuse_for_memory(loop, waiter.request)
    else:
        answer_bytes(loop, waiter.request, out)
    return 1


cdef int take_await(Loop *loop, Request *request) except -1 nogil:
    """Answer a request that waits for a grant, or park it."""
    cdef await_request decoded
    cdef Waiter *waiter
    if request.command == NULL or request_await(request.command.bytes, request.command.length, &decoded) != 0:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    if not has_room(loop, request):
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    waiter = new Waiter()
    waiter.request = request
    waiter.session = decoded.session
    waiter.acquisition = decoded.acquisition
    if decoded.min_revision > applied_revision(loop.store):
        return park_for_revision(loop, waiter, decoded.min_revision)
    if answer_await(loop, waiter, False):
        del waiter
        return QUERY_HANDLED
    index_acquisition(&loop.queries, waiter)
    return park_waiter(loop, waiter)


cdef int take_withdrawal(Loop *loop, Request *request) except -1 nogil:
    """End parked requests of a client, by their ids. Some may have been answered meanwhile."""
    cdef Client *client = <Client *>request.owner
    cdef index_iterator position
    cdef Waiter *waiter
    cdef uint32_t i
    if request.callback != client_request_answered or request.command.length % 8:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    for i in range(request.command.length // 8):
        position = client.waiting.find(load_le64(<const uint8_t *>request.command.bytes + 8 * i))
        if position != client.waiting.end():
            waiter = dereference(position).second
            unpark_waiter(loop, waiter)
            answer(loop, waiter.request, OUTCOME_EXPIRED, 0)
            del waiter
    answer(loop, request, OUTCOME_DONE, 0)
    return QUERY_HANDLED


# Waking


cdef int retry_waiter(Loop *loop, Waiter *waiter) except -1 nogil:
    """Take a parked request again, as if it had just arrived."""
    cdef Request *request = waiter.request
    unpark_waiter(loop, waiter)
    del waiter
    if request.kind == REQUEST_QUERY:
        return take_read(loop, request)
    if request.kind == REQUEST_AWAIT:
        return take_await(loop, request)
    return take_watch(loop, request)


cdef int wake_waiters(Loop *loop) except -1 nogil:
    """Answer the parked requests that new entries concern. After each batch, and after a snapshot was installed."""
    cdef Queries *queries = &loop.queries
    cdef StoreState *store = loop.store
    cdef History *history = &store.history
    cdef Waiter *waiter
    cdef uint64_t position, seen
    cdef size_t i
    cdef bint gap = watch_first_available(store) > queries.seen_revision or history.first > queries.seen_position
    if gap:
        forget_watched_ranges(&loop.watched_ranges, 0)
    else:
        note_changes(loop, queries.seen_position)
    if queries.waiters:
        if gap:
            # Some events are missing, as after a snapshot was installed. Each waiter has to check for itself.
            waiter = queries.first
            while waiter != NULL:
                if not waiter.waits_for_revision:
                    mark_due(queries, waiter)
                waiter = waiter.list_next
        else:
            for position in range(queries.seen_position, history.end):
                mark_event(queries, event_at(store, position), position)
        seen = queries.seen_revision
        queries.seen_position = history.end
        queries.seen_revision = applied_revision(loop.store)
        for i in range(queries.due.size()):
            waiter = queries.due[i]
            waiter.is_due = False
            if waiter.request.kind == REQUEST_WATCH:
                # If it is taken again, it continues after the events that it was compared with.
                store_le64(waiter.request.command.bytes, max(waiter.after, seen))
            if gap:
                retry_waiter(loop, waiter)
            elif waiter.request.kind == REQUEST_WATCH:
                unpark_waiter(loop, waiter)
                if request_abandoned(waiter.request):
                    answer(loop, waiter.request, OUTCOME_EXPIRED, 0)
                elif queries.produced >= WORK_PER_TURN:
                    queries.ready_watches.push_back(waiter.request)
                else:
                    use_watched_range(loop, waiter)
                    answer_watch(loop, waiter, False, applied_revision(loop.store))
                del waiter
            elif answer_await(loop, waiter, False):
                del waiter
        queries.woken += queries.due.size()
        queries.due.clear()
        while not queries.by_revision.empty() and dereference(queries.by_revision.begin()).first <= applied_revision(loop.store):
            queries.woken += 1
            retry_waiter(loop, dereference(queries.by_revision.begin()).second)
    queries.seen_position = history.end
    queries.seen_revision = applied_revision(loop.store)
    return 0


# Timeouts


cdef uint64_t queries_deadline(Loop *loop) noexcept nogil:
    """When queries_tick() has something to do."""
    if loop.queries.waiters == 0:
        return <uint64_t>-1
    return min(loop.queries.sweep_at, dereference(loop.queries.by_deadline.begin()).first)


cdef int expire_waiter(Loop *loop, Waiter *waiter) except -1 nogil:
    """Answer a parked request that has timed out with the current state."""
    cdef bint waited = waiter.waits_for_revision
    if request_abandoned(waiter.request):
        unpark_waiter(loop, waiter)
        answer(loop, waiter.request, OUTCOME_EXPIRED, 0)
    elif waiter.request.kind == REQUEST_AWAIT and not waited:
        answer_await(loop, waiter, True)
    else:
        unpark_waiter(loop, waiter)
        if waiter.request.kind == REQUEST_WATCH:
            use_watched_range(loop, waiter)
            answer_watch(loop, waiter, False, applied_revision(loop.store))
        else:
            answer(loop, waiter.request, OUTCOME_EXPIRED, 0)
    del waiter
    return 0


cdef int sweep_waiters(Loop *loop, uint64_t most) except -1 nogil:
    """Check the oldest waiters: does anybody wait for the answer, and did an acquisition end without an event?"""
    cdef Queries *queries = &loop.queries
    cdef Waiter *waiter
    cdef uint64_t i
    for i in range(min(most, queries.waiters)):
        waiter = queries.first
        if request_abandoned(waiter.request):
            expire_waiter(loop, waiter)
            continue
        if waiter.request.kind == REQUEST_AWAIT and waiter.indexed and answer_await(loop, waiter, False):
            del waiter
            continue
        list_rotate(queries)
    return 0


cdef int queries_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Answer parked requests that have timed out. Once a turn."""
    cdef Queries *queries = &loop.queries
    cdef uint32_t given_up = requests_given_up()
    count_abandoned(queries, given_up - queries.given_up)
    queries.given_up = given_up
    if queries.waiters == 0:
        queries.abandoned = 0
        return 0
    while not queries.by_deadline.empty() and dereference(queries.by_deadline.begin()).first <= now:
        expire_waiter(loop, dereference(queries.by_deadline.begin()).second)
    if queries.abandoned > WAITERS_PER_SWEEP:
        queries.abandoned = 0
        sweep_waiters(loop, queries.waiters)
    elif queries.sweep_at <= now:
        queries.sweep_at = now + SWEEP_US
        sweep_waiters(loop, WAITERS_PER_SWEEP)
    return 0


cdef void stop_queries(Loop *loop) noexcept nogil:
    """The loop has ended: answer everything that waits here."""
    cdef Waiter *waiter
    while loop.queries.first != NULL:
        waiter = loop.queries.first
        unpark_waiter(loop, waiter)
        answer(loop, waiter.request, OUTCOME_STOPPED_BEFORE, 0)
        del waiter
    stop_queue(loop, &loop.queries.postponed)
    stop_queue(loop, &loop.queries.ready)
    stop_queue(loop, &loop.queries.ready_watches)


cdef void stop_queue(Loop *loop, deque[Request *] *queue) noexcept nogil:
    """Answer all requests of a queue: the loop has ended."""
    while not queue.empty():
        answer(loop, queue.front(), OUTCOME_STOPPED_BEFORE, 0)
        queue.pop_front()


cdef void clear_queries(Loop *loop) noexcept nogil:
    sink_free(&loop.queries.scratch)
    buffer_release(loop.queries.texts)
    loop.queries.texts = NULL
    buffer_release(loop.queries.status)
    loop.queries.status = NULL
