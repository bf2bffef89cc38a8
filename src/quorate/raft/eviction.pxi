"""Only a tail of the applied entries stays in memory. Older ones are read from the caller's disk when a peer needs them.

This is not in the paper, where the log is in memory until a snapshot replaces it. An entry is evicted when it is applied and
durable, so it is committed and never changes. Its term stays in memory, so no rule of the protocol waits for the disk.

    leader      send_append ─► request_fetch      the next entry for a peer is evicted: the update asks for it
    leader      on_fetched ─► send_append         the caller has read it, and some that follow
"""

cdef enum:
    EVICTIONS_PER_STEP = 1024  # and two for each entry that the step applies, so that eviction keeps up
    SENT_TAIL_BYTES = 4194304  # of entries that were sent to every peer, and are needed again only if a message is lost


cdef uint64_t sent_to_all(Core *core) noexcept nogil:
    """Return the last index that was sent to every peer which is served from memory."""
    cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
    cdef uint64_t index = core.log.last_index
    cdef Progress *peer
    while member != core.progress.end():
        peer = &dereference(member).second
        if peer.mode == REPLICATE and peer.next_index > core.log.evicted_index and is_recently_active(core, peer):
            index = min(index, peer.next_index - 1)
        postincrement(member)
    return index


cdef int evict_entries(Core *core, uint64_t most) except -1 nogil:
    """Evict up to ``most`` entries that are before the tail.

    The tail ends with the last entry that is applied and durable. That one always stays, because the probes of a new leader
    have its checksum. For a peer that is only a little behind, the tail may have more entries than `compaction_tail`, and
    more bytes than SENT_TAIL_BYTES, but not more than `compaction_tail_bytes`.
    """
    cdef Log *log = &core.log
    cdef uint64_t end = min(core.last_applied, core.persisted_index)
    cdef uint64_t bytes_max = core.settings.compaction_tail_bytes + core.uncommitted_bytes
    cdef uint64_t bytes_wanted = SENT_TAIL_BYTES + core.uncommitted_bytes
    cdef uint64_t due = end - min(end, core.settings.compaction_tail)
    cdef uint64_t sent = sent_to_all(core) if log.evicted_index < due or log.payload_bytes > bytes_wanted else 0
    cdef bint is_spare
    while most and log_first(log) < end:
        is_spare = log.evicted_index < sent and (log.evicted_index < due or log.payload_bytes > bytes_wanted)
        if not is_spare and log.payload_bytes <= bytes_max:
            break
        log_evict_first(log)
        most -= 1
    return 0


cdef const entry *available_entry(Core *core, const NativeEvent *fetched, uint64_t index) noexcept nogil:
    """Return an entry of the log from memory, or from the event of this step, if there is one. NULL: it is only on disk."""
    if index > core.log.evicted_index:
        return log_at(&core.log, index)
    if fetched != NULL and fetched.index <= index < fetched.index + fetched.entries.size():
        return <const entry *>&fetched.entries[index - fetched.index]
    return NULL


cdef int request_fetch(Core *core, NativeUpdate *update, uint64_t id, Progress *peer, uint64_t index) except -1 nogil:
    """Ask the caller for the evicted entries from ``index`` on, unless it is already reading some for this peer."""
    cdef Log *log = &core.log
    cdef Fetch fetch
    cdef size_t span
    if peer.fetch_id:
        return 0
    span = evicted_span(log, index)
    core.last_fetch_id += 1
    fetch.id = peer.fetch_id = core.last_fetch_id
    fetch.peer = id
    fetch.first_index = index
    fetch.term = log.evicted_terms[span].second
    if span + 1 < log.evicted_terms.size():
        fetch.last_index = log.evicted_terms[span + 1].first - 1
    else:
        # Include the tail. Under load its first entries are evicted before the answer comes, so the peer would never reach it.
        fetch.last_index = log_conflict_by_term(log, min(core.last_applied, core.persisted_index), fetch.term)
    fetch.max_bytes = core.settings.max_message_bytes
    if peer.mode == REPLICATE:
        # One message at a time keeps the steps short. But the peer must gain on the log, however fast that grows.
        fetch.max_bytes += 2 * (log.appended_bytes - peer.appended_at_fetch)
        fetch.max_bytes = min(fetch.max_bytes, core.settings.max_inflight_bytes - peer.inflight_bytes)
    peer.appended_at_fetch = log.appended_bytes
    update.fetches.push_back(fetch)
    return 0


cdef bint fetched_entries_match(Core *core, const NativeEvent *fetched) noexcept nogil:
    """Whether the event has entries, and whether they are those of the log. A disk may also hold entries that were replaced."""
    cdef size_t i
    for i in range(fetched.entries.size()):
        if fetched.index + i > core.log.snapshot_index and not log_matches(&core.log, fetched.index + i, fetched.entries[i].term):
            return False
    return not fetched.entries.empty()
