"""An index of the history for the keys and prefixes that watches have asked for.

Between two polls of a watch, changes of other keys may replace the whole history. The index then proves that none of the dropped
changes was the watch's own. It also spares each poll from reading the changes of other keys.

The index belongs to no watch, so lost answers and closed watches need no care. Above its bound it forgets the range that was used
longest ago, whose watches then depend on the history alone.
"""

cdef enum:
    WATCHED_RANGES_BYTES_MAX = 16777216
    WATCHED_RANGE_BYTES = 256  # of one without its name and changes, with its nodes in the map and the list

ctypedef unordered_map[uint64_t, WatchedRange].iterator watched_iterator


cdef inline size_t watched_range_cost(const WatchedRange *watched) noexcept nogil:
    return WATCHED_RANGE_BYTES + watched.name.size() + watched.changes.capacity() * sizeof(RangeChange)


cdef void forget_watched_range(WatchedRanges *ranges, uint64_t hash) noexcept nogil:
    cdef watched_iterator position = ranges.by_hash.find(hash)
    cdef WatchedRange *watched = &dereference(position).second
    if watched.is_prefix:
        uncount_prefix(&ranges.prefixes, watched.name.size())
    ranges.bytes -= watched_range_cost(watched)
    ranges.by_use.erase(watched.by_use)
    ranges.by_hash.erase(position)


cdef void forget_watched_ranges(WatchedRanges *ranges, size_t bytes_max) noexcept nogil:
    """Forget the ranges that were used longest ago, until the others fit."""
    while ranges.bytes > bytes_max:
        forget_watched_range(ranges, ranges.by_use.front())


cdef WatchedRange *use_watched_range(Loop *loop, const Waiter *watch) except? NULL nogil:
    """Return the index of a watch's range, which begins now if there is none. Return NULL if it cannot have one."""
    cdef WatchedRanges *ranges = &loop.watched_ranges
    cdef bint has_prefix = not is_one_key(watch)
    cdef uint64_t hash
    cdef WatchedRange *watched
    if watch.spaces != WATCH_KEYS or (has_prefix and not is_prefix(watch)):
        return NULL
    forget_watched_ranges(ranges, WATCHED_RANGES_BYTES_MAX)
    hash = xxh3_64(watch.start, watch.start_length, loop.queries.seed ^ (HASH_PREFIX if has_prefix else HASH_KEY))
    if ranges.by_hash.count(hash):
        watched = &ranges.by_hash[hash]
        if watched.is_prefix != has_prefix or watched.name.compare(0, watched.name.size(), <const char *>watch.start, watch.start_length):
            return NULL
        ranges.by_use.erase(watched.by_use)
    else:
        watched = &ranges.by_hash[hash]
        watched.name.assign(<const char *>watch.start, watch.start_length)
        watched.is_prefix = has_prefix
        watched.since = applied_revision(loop.store)
        ranges.bytes += watched_range_cost(watched)
        if has_prefix:
            ranges.prefixes[watch.start_length] += 1
    watched.by_use = ranges.by_use.insert(ranges.by_use.end(), hash)
    watched.used_at = applied_revision(loop.store)
    return watched


cdef int note_change(Loop *loop, uint64_t hash, RangeChange change) except -1 nogil:
    """Add a change to the range with this hash, if there is one."""
    cdef WatchedRanges *ranges = &loop.watched_ranges
    cdef watched_iterator position = ranges.by_hash.find(hash)
    cdef WatchedRange *watched
    cdef size_t half
    if position == ranges.by_hash.end():
        return 0
    watched = &dereference(position).second
    half = watched.changes.size() // 2
    if half and watched.changes[half - 1].position < loop.store.history.first:
        watched.since = watched.changes[half - 1].revision
        if watched.since > watched.used_at:
            forget_watched_range(ranges, hash)  # none of its watches can continue
            return 0
        watched.changes.erase(watched.changes.begin(), watched.changes.begin() + half)
    ranges.bytes -= watched_range_cost(watched)
    watched.changes.push_back(change)
    ranges.bytes += watched_range_cost(watched)
    return 0


cdef int note_changes(Loop *loop, uint64_t first) except -1 nogil:
    """Index the history from this position on."""
    cdef WatchedRanges *ranges = &loop.watched_ranges
    cdef const StoreEvent *event
    cdef prefix_iterator lengths
    cdef RangeChange change
    cdef uint64_t position
    cdef uint32_t length
    if ranges.by_hash.empty():
        return 0
    for position in range(first, loop.store.history.end):
        event = event_at(loop.store, position)
        if event.kind >= EVENT_GRANT:
            continue
        change.position = position
        change.revision = event.revision
        note_change(loop, xxh3_64(item_key(event.row), event.row.key_length, loop.queries.seed ^ HASH_KEY), change)
        lengths = ranges.prefixes.begin()
        while lengths != ranges.prefixes.end() and dereference(lengths).first <= event.row.key_length:
            length = dereference(postincrement(lengths)).first  # note_change() may erase this length
            note_change(loop, xxh3_64(item_key(event.row), length, loop.queries.seed ^ HASH_PREFIX), change)
    forget_watched_ranges(ranges, WATCHED_RANGES_BYTES_MAX)
    return 0


cdef size_t first_change_after(const WatchedRange *watched, uint64_t revision) noexcept nogil:
    """Return how many of the changes are not after this revision."""
    cdef size_t low = 0, high = watched.changes.size(), middle
    while low < high:
        middle = low + (high - low) // 2
        if watched.changes[middle].revision <= revision:
            low = middle + 1
        else:
            high = middle
    return low
