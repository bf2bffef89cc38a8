"""Watches: the events after a revision, for a range of names.

The operations add events to the history (``event_add`` in state.pxi). The history is not replicated: a node that restored a
snapshot has no older events. A watch that needs them gets `Compacted`, and never misses an event.
"""

cdef uint64_t watch_first_available(const StoreState *store) noexcept nogil:
    return max(store.history.since, store.history_floor)


cdef Watcher *watcher_open(StoreState *store, view start, view end, uint32_t spaces, uint64_t after) except NULL nogil:
    # One allocation has the watcher and both names.
    cdef Watcher *watcher = <Watcher *> calloc(1, sizeof(Watcher) + start.length + end.length)
    cdef uint64_t low = store.history.first
    cdef uint64_t high = store.history.end
    cdef uint64_t middle
    if watcher == NULL:
        no_memory()
    watcher.start = <uint8_t *> watcher + sizeof(Watcher)
    memcpy(watcher.start, start.bytes, start.length)
    memcpy(watcher.start + start.length, end.bytes, end.length)
    watcher.start_length = start.length
    watcher.end_length = end.length
    watcher.spaces = spaces
    watcher.after = watcher.complete = watch_start(store, after)
    while low < high: # the first event above `after`
        middle = low + (high - low) // 2
        if store.history.all[middle & (store.history.size - 1)].revision <= after:
            low = middle + 1
        else:
            high = middle
    watcher.next = low
    return watcher


cdef void watcher_free(Watcher *watcher) noexcept nogil:
    free(watcher)


cdef inline bint matches(const Watcher *watcher, const Event *event) noexcept nogil:
    cdef uint32_t space = WATCH_PERMITS if event.kind >= EVENT_GRANT else WATCH_KEYS
    if not watcher.spaces & space or event.revision <= watcher.after:
        return False
    if tree_compare(item_key(event.row), event.row.key_length, watcher.start, watcher.start_length) < 0:
        return False
    return watcher.end_length == 0 or tree_compare(
        item_key(event.row), event.row.key_length, watcher.start + watcher.start_length, watcher.end_length
    ) < 0


cdef int watch_collect(StoreState *store, Watcher *watcher, Event *out, int most, uint64_t bytes_most) noexcept nogil:
    cdef History *history = &store.history
    cdef const Event *event
    cdef int count = 0
    cdef uint64_t total = 0
    if watcher.complete < watch_first_available(store):
        return WATCH_COMPACTED
    watcher.next = max(watcher.next, history.first) # removed events had been collected
    while watcher.next < history.end:
        event = &history.all[watcher.next & (history.size - 1)]
        if matches(watcher, event):
            if count == most or (count and total + item_cost(event.row) > bytes_most):
                if count and out[count - 1].revision == event.revision:
                    out[count - 1].last_of_revision = 0
                return count
            out[count] = event[0]
            out[count].last_of_revision = 1
            item_retain(event.row)
            total += item_cost(event.row)
            # Only the next event shows whether this one is the last of its revision for this watcher.
            if count and out[count - 1].revision == event.revision:
                out[count - 1].last_of_revision = 0
            count += 1
        watcher.next += 1
        if event.last_of_revision and event.revision > watcher.complete:
            watcher.complete = event.revision
    if applied_revision(store) > watcher.complete:
        watcher.complete = applied_revision(store)
    return count
