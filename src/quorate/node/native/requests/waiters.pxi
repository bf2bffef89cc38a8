"""Parked requests, and the indexes by which new events find them.

Watches of one key and of a prefix are in one index by hash, and so are acquisitions that wait for a grant. So an event costs
nothing for thousands of watches of other keys. Watches of any other range are in a list, and each event is compared with all of
them; their number is limited.
"""

cdef enum:
    OTHER_RANGES_MAX = 4096  # watches of ranges that are neither one key nor a prefix


cdef inline StoreEvent *event_at(StoreState *store, uint64_t position) noexcept nogil:
    """Return the event at a position of the history."""
    return &store.history.all[position & (store.history.size - 1)]


ctypedef unordered_map[uint64_t, Waiter *].iterator index_iterator
ctypedef ordered_map[uint32_t, uint32_t].iterator prefix_iterator

# So that keys, prefixes and acquisitions do not meet in the index.
cdef uint64_t HASH_KEY = 0, HASH_PREFIX = 0x9e3779b97f4a7c15, HASH_ACQUISITION = 0xc2b2ae3d27d4eb4f


cdef void list_append(Queries *queries, Waiter *waiter) noexcept nogil:
    waiter.list_next = NULL
    waiter.list_previous = queries.last
    if queries.last != NULL:
        queries.last.list_next = waiter
    else:
        queries.first = waiter
    queries.last = waiter


cdef void list_remove(Queries *queries, Waiter *waiter) noexcept nogil:
    if waiter.list_previous != NULL:
        waiter.list_previous.list_next = waiter.list_next
    else:
        queries.first = waiter.list_next
    if waiter.list_next != NULL:
        waiter.list_next.list_previous = waiter.list_previous
    else:
        queries.last = waiter.list_previous


cdef void list_rotate(Queries *queries) noexcept nogil:
    """Move the waiter that was checked longest ago to the end."""
    cdef Waiter *waiter = queries.first
    list_remove(queries, waiter)
    list_append(queries, waiter)


cdef int index_add(Queries *queries, Waiter *waiter, uint64_t hash) except -1 nogil:
    """Add a waiter to the index by hash."""
    cdef Waiter **head = &queries.index[hash]
    waiter.hash = hash
    waiter.indexed = True
    waiter.previous = NULL
    waiter.next = head[0]
    if head[0] != NULL:
        head[0].previous = waiter
    head[0] = waiter
    return 0


cdef void uncount_prefix(ordered_map[uint32_t, uint32_t] *prefixes, uint32_t length) noexcept nogil:
    """Count one prefix of this length less."""
    cdef prefix_iterator counted = prefixes.find(length)
    dereference(counted).second -= 1
    if dereference(counted).second == 0:
        prefixes.erase(counted)


cdef void index_remove(Queries *queries, Waiter *waiter) noexcept nogil:
    """Remove a waiter from the index, or from the list of other ranges."""
    cdef index_iterator position
    if waiter.other_range:
        queries.other_ranges_count -= 1
    if waiter.next != NULL:
        waiter.next.previous = waiter.previous
    if waiter.previous != NULL:
        waiter.previous.next = waiter.next
    elif waiter.other_range:
        queries.other_ranges = waiter.next
    else:
        position = queries.index.find(waiter.hash)
        if waiter.next != NULL:
            dereference(position).second = waiter.next
        else:
            queries.index.erase(position)
    if waiter.prefix:
        uncount_prefix(&queries.prefixes, waiter.start_length)
    waiter.indexed = waiter.other_range = waiter.prefix = False


cdef bint is_one_key(const Waiter *watch) noexcept nogil:
    """Return whether the range has only the name `start`."""
    return (
        watch.end_length == watch.start_length + 1 and watch.end[watch.start_length] == 0
        and memcmp(watch.start, watch.end, watch.start_length) == 0
    )


cdef bint is_prefix(const Waiter *watch) noexcept nogil:
    """Return whether the range is that of all names that begin with `start`."""
    cdef uint32_t length = watch.start_length
    if length == 0 or watch.end_length == 0:
        return length == 0 and watch.end_length == 0
    while length and watch.start[length - 1] == 255:
        length -= 1
    return (
        length > 0 and watch.end_length == length and memcmp(watch.start, watch.end, length - 1) == 0
        and watch.end[length - 1] == watch.start[length - 1] + 1
    )


cdef int index_watch(Queries *queries, Waiter *watch) except -1 nogil:
    """Index a watch by its range. Return 0 if there are too many watches of other ranges."""
    if is_one_key(watch):
        index_add(queries, watch, xxh3_64(watch.start, watch.start_length, queries.seed ^ HASH_KEY))
        return 1
    if is_prefix(watch):
        queries.prefixes[watch.start_length] += 1
        watch.prefix = True
        index_add(queries, watch, xxh3_64(watch.start, watch.start_length, queries.seed ^ HASH_PREFIX))
        return 1
    if queries.other_ranges_count >= OTHER_RANGES_MAX:
        return 0
    queries.other_ranges_count += 1
    watch.other_range = watch.indexed = True
    watch.previous = NULL
    watch.next = queries.other_ranges
    if queries.other_ranges != NULL:
        queries.other_ranges.previous = watch
    queries.other_ranges = watch
    return 1


cdef int index_acquisition(Queries *queries, Waiter *waiter) except -1 nogil:
    """Index a request that waits for a grant."""
    return index_add(queries, waiter, acquisition_hash(queries, waiter.session, waiter.acquisition))


cdef uint64_t acquisition_hash(const Queries *queries, uint64_t session, uint64_t acquisition) noexcept nogil:
    cdef uint64_t[2] both
    both[0] = session
    both[1] = acquisition
    return xxh3_64(both, 16, queries.seed ^ HASH_ACQUISITION)


cdef int park_waiter(Loop *loop, Waiter *waiter) except -1 nogil:
    """Park a request until it times out. It does not count as pending meanwhile."""
    cdef Queries *queries = &loop.queries
    cdef pair[uint64_t, Waiter *] entry
    count_pending(loop, -1)
    queries.waiters += 1
    note_parked(waiter)
    list_append(queries, waiter)
    entry.first = waiter.request.expires_at
    entry.second = waiter
    waiter.by_deadline = queries.by_deadline.insert(entry)
    return 0


cdef int park_for_revision(Loop *loop, Waiter *waiter, uint64_t revision) except -1 nogil:
    """Park a request until this node has applied a revision."""
    cdef pair[uint64_t, Waiter *] entry
    entry.first = revision
    entry.second = waiter
    waiter.by_revision = loop.queries.by_revision.insert(entry)
    waiter.waits_for_revision = True
    return park_waiter(loop, waiter)


cdef void unpark_waiter(Loop *loop, Waiter *waiter) noexcept nogil:
    """Remove a waiter from all indexes. Its request counts as pending again, and the caller frees the waiter."""
    cdef Queries *queries = &loop.queries
    count_pending(loop, 1)
    queries.waiters -= 1
    note_unparked(waiter)
    list_remove(queries, waiter)
    queries.by_deadline.erase(waiter.by_deadline)
    if waiter.waits_for_revision:
        queries.by_revision.erase(waiter.by_revision)
        waiter.waits_for_revision = False
    if waiter.indexed:
        index_remove(queries, waiter)


cdef bint watch_matches(const Waiter *watch, const StoreEvent *event) noexcept nogil:
    """Return whether a watch gets an event."""
    cdef uint32_t space = WATCH_PERMITS if event.kind >= EVENT_GRANT else WATCH_KEYS
    if not watch.spaces & space or event.revision <= watch.after:
        return False
    if tree_compare(item_key(event.row), event.row.key_length, watch.start, watch.start_length) < 0:
        return False
    return watch.end_length == 0 or tree_compare(
        item_key(event.row), event.row.key_length, watch.end, watch.end_length
    ) < 0


cdef int mark_due(Queries *queries, Waiter *waiter) except -1 nogil:
    """Add a waiter to Queries.due, once."""
    if not waiter.is_due:
        waiter.is_due = True
        queries.due.push_back(waiter)
    return 0


cdef int mark_matching(Queries *queries, Waiter *waiter, const StoreEvent *event, uint64_t position) except -1 nogil:
    """Mark the watches of a chain that get the event. Other waiters with the same hash do not match it."""
    while waiter != NULL:
        if watch_matches(waiter, event):
            waiter.positions.push_back(position)
            mark_due(queries, waiter)
        waiter = waiter.next
    return 0


cdef int mark_event(Queries *queries, const StoreEvent *event, uint64_t position) except -1 nogil:
    """Mark all waiters that the event at this position concerns."""
    cdef const uint8_t *key = item_key(event.row)
    cdef index_iterator match = queries.index.find(xxh3_64(key, event.row.key_length, queries.seed ^ HASH_KEY))
    cdef prefix_iterator length = queries.prefixes.begin()
    cdef Waiter *waiter
    if match != queries.index.end():
        mark_matching(queries, dereference(match).second, event, position)
    while length != queries.prefixes.end() and dereference(length).first <= event.row.key_length:
        match = queries.index.find(xxh3_64(key, dereference(length).first, queries.seed ^ HASH_PREFIX))
        if match != queries.index.end():
            mark_matching(queries, dereference(match).second, event, position)
        postincrement(length)
    mark_matching(queries, queries.other_ranges, event, position)
    if event.acquisition:
        match = queries.index.find(acquisition_hash(queries, event.session, event.acquisition))
        waiter = dereference(match).second if match != queries.index.end() else NULL
        while waiter != NULL:
            if waiter.session == event.session and waiter.acquisition == event.acquisition and waiter.spaces == 0:
                mark_due(queries, waiter)
            waiter = waiter.next
    return 0
