"""The status of the loop: the answer to REQUEST_STATUS, and the stats that threads of this process read."""

# The names that status() and the metrics show, in the order of Counter, ClientCounter and Role.
cdef extern from *:
    """
    static const char *const quorate_counters[] = {
        "accepted", "connected", "flood", "stranger", "newer_version", "too_large", "damaged", "wrong_cluster", "not_member",
        "slow", "no_secret", "wrong_secret", "encrypted", "dropped", "sent", "received", "bytes_sent", "bytes_received",
        "too_old",
    };
    static const char *const quorate_client_counters[] = {
        "welcomed", "ended", "turned_away", "wrong_cluster", "newer_version", "malformed", "too_large", "slow", "stuck",
        "asks", "answers", "overloaded", "stalled", "denied", "revoked", "idle", "news", "bytes_sent", "bytes_received",
        "yielded", "crowded", "dismissed",
    };
    static const char *const quorate_roles[] = {"follower", "pre_candidate", "candidate", "leader"};
    static const char *const quorate_histograms[] = {"commit", "sync", "loop"};
    static const char *const quorate_causes[] = {"process", "disk", "link"};
    """
    const char **counter_names "quorate_counters"
    const char **client_counter_names "quorate_client_counters"
    const char **role_names "quorate_roles"
    const char **histogram_names "quorate_histograms"
    const char **cause_names "quorate_causes"


cdef int raise_no_memory() except -1 nogil:
    with gil:
        raise MemoryError("no memory for the status")


cdef int put_name(sink *out, const char *name) except -1 nogil:
    cdef size_t length = strlen(name)
    if sink_u8(out, <uint8_t>length) < 0 or sink_put(out, name, length) < 0:
        raise_no_memory()
    return 0


cdef int put_text(sink *out, const string *text) except -1 nogil:
    """Append at most 255 bytes of a text. Of a long path, the end says more."""
    return put_name(out, text.c_str() + text.size() - min(text.size(), <size_t>255))


cdef int put_number(sink *out, const char *name, uint64_t value) except -1 nogil:
    put_name(out, name)
    if sink_u64(out, value) < 0:
        raise_no_memory()
    return 1


cdef int put_counter(sink *out, const char *group, const char *name, uint64_t value) except -1 nogil:
    cdef size_t length = strlen(group), more = strlen(name)
    if (
        sink_u8(out, <uint8_t>(length + more)) < 0 or sink_put(out, group, length) < 0 or sink_put(out, name, more) < 0
        or sink_u64(out, value) < 0
    ):
        raise_no_memory()
    return 0


cdef int put_followers(sink *out, Loop *loop) except -1 nogil:
    """Append what a leader knows of each other member."""
    cdef char name[48]
    cdef Follower *follower
    cdef uint32_t i
    cdef int count = 0
    for i in range(loop.shared.stats.followers_count):
        follower = &loop.shared.stats.followers[i]
        snprintf(name, sizeof(name), "followers.%llu.match", <unsigned long long>follower.id)
        count += put_number(out, name, follower.match_index)
        snprintf(name, sizeof(name), "followers.%llu.learner", <unsigned long long>follower.id)
        count += put_number(out, name, follower.learner)
        if follower.heard_at:
            snprintf(name, sizeof(name), "followers.%llu.silent_ms", <unsigned long long>follower.id)
            count += put_number(out, name, (clock_microseconds() - follower.heard_at) // 1000)
    return count


cdef int put_histogram(sink *out, const char *name, const histogram *times) except -1 nogil:
    cdef char[32] group
    cdef char[32] bound
    cdef uint32_t power
    snprintf(group, sizeof(group), "latency.%s.", name)
    put_counter(out, group, b"count", times.total)
    put_counter(out, group, b"sum_us", times.sum)
    put_counter(out, group, b"max_us", times.most)
    put_counter(out, group, b"p50_us", min(histogram_quantile(times, 500), times.most))
    put_counter(out, group, b"p99_us", min(histogram_quantile(times, 990), times.most))
    for power in range(<uint32_t>BOUND_FIRST, <uint32_t>BOUND_LAST + 1):
        snprintf(bound, sizeof(bound), "below_us.%u", 1 << power)
        put_counter(out, group, bound, histogram_below(times, power))
    return 5 + <int>BOUND_LAST - <int>BOUND_FIRST + 1


cdef int put_latency(sink *out, Loop *loop) except -1 nogil:
    """From any thread: append the histograms, and how often this node has handed over because it was slow."""
    cdef histogram[3] copies
    cdef uint64_t[3] hand_overs
    cdef int count = 0, i
    copy_histograms(loop, copies)
    pthread_mutex_lock(&loop.shared.lock)
    memcpy(hand_overs, loop.speeds.hand_overs, sizeof(hand_overs))
    pthread_mutex_unlock(&loop.shared.lock)
    for i in range(3):
        count += put_histogram(out, histogram_names[i], &copies[i])
    for i in range(3):
        put_counter(out, b"slow_leader.", cause_names[i], hand_overs[i])
    return count + 3


cdef dict latency_status(Loop *loop):
    """From any thread: return what put_latency() appends, as a client would decode it."""
    cdef sink out = zeroed[sink]()
    try:
        count = (<object>put_latency(&out, loop)).to_bytes(2, "little")
        return decode_status(count + (<char *>out.bytes)[:out.length] + bytes(2))
    finally:
        sink_free(&out)


cdef int write_status(Loop *loop, sink *out) except -1 nogil:
    """Write the answer to REQUEST_STATUS: numbers, then texts. A dot in a name means that the number belongs to a group."""
    cdef size_t start = out.length
    cdef LoopStats *seen = &loop.shared.stats
    cdef StoreState *store = loop.store
    cdef Snapshots *snapshots = loop.snapshots
    cdef bint has_trouble = not snapshots.last_error.empty()
    cdef WalStats disk
    cdef HistoryStats history = history_stats(loop.core)
    cdef string loss
    cdef char[32] name
    cdef int count = 0, i
    if sink_u16(out, 0) < 0:
        raise_no_memory()
    count += put_number(out, b"id", loop.peers.id)
    count += put_number(out, b"term", loop.raft.term)
    count += put_number(out, b"leader", loop.raft.leader)
    count += put_number(out, b"commit", loop.core.commit_index)
    count += put_number(out, b"applied", applied_revision(store))  # clients of every release wait for a revision here
    count += put_number(out, b"applied_index", loop.applied.index)
    count += put_number(out, b"last_index", loop.core.log.last_index)
    count += put_number(out, b"durable_index", loop.core.persisted_index)
    count += put_number(out, b"elections", loop.raft.elections)
    count += put_number(out, b"leader_changes", loop.raft.leader_changes)
    count += put_number(out, b"turns", seen.turns)
    count += put_number(out, b"steps", loop.raft.steps)
    count += put_number(out, b"uptime_ms", (clock_microseconds() - loop.queries.started_at) // 1000)
    count += put_number(out, b"disk.full", loop.disk.full)
    count += put_number(out, b"disk.lost", loop.disk.lost)
    wal_stats(loop.disk.wal, &disk)
    count += put_number(out, b"disk.batches", disk.batches)
    count += put_number(out, b"disk.bytes", disk.bytes)
    count += put_number(out, b"disk.syncs", disk.syncs)
    count += put_number(out, b"disk.sync_sum_us", disk.sync_sum_us)
    count += put_number(out, b"disk.sync_max_us", disk.sync_max_us)
    count += put_number(out, b"disk.sync_p50_us", disk.sync_p50_us)
    count += put_number(out, b"disk.sync_p99_us", disk.sync_p99_us)
    count += put_number(out, b"memory.resident", system_resident_bytes())
    count += put_number(out, b"memory.log_bytes", loop.core.log.payload_bytes)
    count += put_number(out, b"memory.log_entries", loop.core.log.last_index - loop.core.log.evicted_index)
    count += put_number(out, b"snapshot.made", snapshots.stats.made)
    count += put_number(out, b"snapshot.failed", snapshots.stats.failed)
    count += put_number(out, b"snapshot.failing", snapshots.backoff != 0)
    count += put_number(out, b"snapshot.log_bytes", snapshots.log_since)
    count += put_number(out, b"snapshot.log_full", snapshots.is_log_at_bound)
    count += put_followers(out, loop)
    count += put_latency(out, loop)
    count += put_number(out, b"history.differs", history.differs)
    count += put_number(out, b"history.differing_id", history.differing_id)
    count += put_number(out, b"history.rollbacks", history.rollbacks)
    count += put_number(out, b"history.rolled_back_id", history.rolled_back_id)
    count += put_number(out, b"history.missing", history.missing)
    count += put_number(out, b"queues.requests", mailbox_size(loop.requests.inbox))
    count += put_number(out, b"queues.pending", loop.requests.pending)
    count += put_number(out, b"queues.parked", loop.queries.waiters)
    count += put_number(out, b"queues.writes", loop.core.pending_writes.size())
    count += put_number(out, b"queues.held", loop.disk.deferred.size())
    count += put_number(out, b"queues.backlog", loop.disk.backlog.size())
    count += put_number(out, b"queues.output_bytes", seen.output_bytes)
    count += put_number(out, b"store.version", store.cluster_version)
    count += put_number(out, b"store.sessions", store.sessions.size())
    count += put_number(out, b"store.keys", forest_count(store.trees, KEYS))
    count += put_number(out, b"store.bytes", forest_bytes(store.trees))
    count += put_number(out, b"store.first_available", watch_first_available(store))
    count += put_number(out, b"store.events", store.history.end - store.history.first)
    count += put_number(out, b"store.value_bytes_max", store.limits[<int>LIMIT_VALUE_BYTES])
    count += put_number(out, b"connections.members", seen.connected)
    count += put_number(out, b"connections.strangers", seen.unidentified)
    for i in range(COUNTERS):
        put_counter(out, b"connections.", counter_names[i], loop.peers.counters[i])
    count += COUNTERS
    count += put_number(out, b"clients.connected", loop.clients.count)
    for i in range(CLIENT_COUNTERS):
        put_counter(out, b"clients.", client_counter_names[i], loop.clients.counters[i])
    count += CLIENT_COUNTERS
    for i in range(1, LIMITS_END):
        snprintf(name, sizeof(name), "limits.%d", i)
        count += put_number(out, name, store.limits[i])
    out.bytes[start] = <uint8_t>(count & 255)
    out.bytes[start + 1] = <uint8_t>(count >> 8)
    if sink_u16(out, <uint16_t>(loop.queries.texts_count + 1 + loop.disk.lost + has_trouble)) < 0:
        raise_no_memory()
    if loop.disk.lost:
        loss = wal_loss(loop.disk.wal)
        put_name(out, b"disk.loss")
        put_text(out, &loss)
    if has_trouble:
        put_name(out, b"snapshot.trouble")
        put_text(out, &snapshots.last_error)
    put_name(out, b"role")
    put_name(out, role_names[loop.raft.role])
    if loop.queries.texts != NULL and sink_put(out, loop.queries.texts.bytes, loop.queries.texts.length) < 0:
        raise_no_memory()
    return 0


cdef int write_client_status(Loop *loop, const buffer *label, sink *out) except -1 nogil:
    """Write the answer to a REQUEST_STATUS with a session's label: the bytes of the client that the label names."""
    cdef const StoreClient *client = client_of_label(loop.store, label.bytes, label.length)
    if sink_u16(out, 1) < 0:
        raise_no_memory()
    put_number(out, b"client.bytes", client.bytes if client != NULL else 0)
    if sink_u16(out, 0) < 0:
        raise_no_memory()
    return 0


cdef void copy_store_figures(StoreState *store, LoopStats *status) noexcept nogil:
    status.revision = applied_revision(store)
    status.sessions = store.sessions.size()
    status.store_keys = forest_count(store.trees, KEYS)
    status.store_bytes = forest_bytes(store.trees)
    status.store_version = store.cluster_version
    memcpy(status.limits, store.limits, sizeof(store.limits))


cdef void publish_store_figures(Loop *loop) noexcept nogil:
    """Call this before answering a write, because the caller may read the status before the turn ends."""
    pthread_mutex_lock(&loop.shared.lock)
    copy_store_figures(loop.store, &loop.shared.stats)
    pthread_mutex_unlock(&loop.shared.lock)


cdef int publish_stats(Loop *loop) except -1 nogil:
    """Update what other threads may see of the loop."""
    cdef LoopStats *status = &loop.shared.stats
    cdef int i
    pthread_mutex_lock(&loop.shared.lock)
    status.role = loop.raft.role
    status.term = loop.raft.term
    status.leader = loop.raft.leader
    status.commit = loop.core.commit_index
    status.applied = loop.applied.index
    status.last_index = loop.core.log.last_index
    status.last_term = loop.core.log.last_term
    status.leader_contact_at = loop.core.last_leader_contact_us
    status.durable_index = loop.core.persisted_index
    status.disk_full = loop.disk.full
    status.has_lost_files = loop.peers.withdrawn and loop.disk.lost
    status.pending = loop.requests.pending
    status.writes = loop.core.pending_writes.size()
    status.deferred = loop.disk.deferred.size()
    status.backlog = loop.disk.backlog.size()
    status.turns += 1
    status.waiters = loop.queries.waiters
    status.clients = loop.clients.count
    for i in range(CLIENT_COUNTERS):
        status.client_counters[i] = loop.clients.counters[i]
    status.queries = loop.queries.received
    status.steps = loop.raft.steps
    status.elections = loop.raft.elections
    status.leader_changes = loop.raft.leader_changes
    status.connected = connected_peers(&loop.peers)
    status.unidentified = loop.peers.unidentified
    status.output_bytes = peers_output(&loop.peers)
    for i in range(COUNTERS):
        status.counters[i] = loop.peers.counters[i]
    publish_expiry(loop, status)
    copy_store_figures(loop.store, status)
    status.log_entries = loop.core.log.last_index - loop.core.log.evicted_index
    status.log_bytes = loop.core.log.payload_bytes
    publish_followers(loop.core, status)
    status.history = history_stats(loop.core)
    publish_snapshots(loop)
    pthread_mutex_unlock(&loop.shared.lock)
    return 0


cdef void publish_followers(Core *core, LoopStats *status) noexcept nogil:
    """Copy what a leader knows of the other members."""
    cdef ordered_map[uint64_t, Progress].iterator at
    cdef Progress *progress
    cdef Follower *follower
    status.followers_count = 0
    if core.role != LEADER:
        return
    at = core.progress.begin()
    while at != core.progress.end() and status.followers_count < MEMBERS_MAX:
        progress = &dereference(at).second
        follower = &status.followers[status.followers_count]
        follower.id = dereference(at).first
        follower.match_index = progress.match_index
        follower.heard_at = progress.last_response_us
        follower.learner = progress.learner
        status.followers_count += 1
        preincrement(at)


cdef void publish_end(Loop *loop) noexcept nogil:
    """Tell all threads of this process that the loop has ended."""
    event_post(loop.event_queue, EVENT_STATE, STATE_STOPPED, 0)
    pthread_mutex_lock(&loop.shared.lock)
    loop.shared.stats.leader = 0
    loop.shared.stats.role = 0
    loop.shared.stats.connected = 0
    flag_set(&loop.thread.ended)
    pthread_cond_broadcast(&loop.shared.changed)
    pthread_mutex_unlock(&loop.shared.lock)
