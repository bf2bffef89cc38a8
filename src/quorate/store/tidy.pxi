"""Memory that the store no longer needs goes back to the system, in steps of some tenths of a millisecond.

    RESTING ── memory was not needed for a while ──► SWEEPING ──► RESTING
    RESTING ── a sweep has left slabs half empty ──► MOVING_KEYS ──► MOVING_EVENTS ──► SWEEPING ──► RESTING

A sweep frees only whole pages (csrc/pool.h). After many deletions, a few rows may remain on every page, so they are moved together.
Nothing here changes the state that members compare.
"""

cdef enum:
    TIDY_INTERVAL_US = 2000000  # memory is kept for one or two of these, because it may soon be needed again
    SURPLUS_MIN = 1048576
    SURPLUS_AT_ONCE = 33554432
    MOVED_BYTES_MAX = 262144    # in one step
    OBJECTS_PER_STEP = 1024


cdef void begin_sweep(StoreState *store, bint may_move_rows) noexcept nogil:
    pool_begin_sweep(forest_pool(store.trees))
    store.tidying.phase = TIDY_SWEEPING
    store.tidying.may_move_rows = may_move_rows


cdef inline uint64_t least_surplus(pool_figures figures) noexcept nogil:
    """The surplus that is not worth a sweep."""
    return SURPLUS_MIN + figures.used // 64


cdef void choose_tidying(StoreState *store, uint64_t now, bint is_urgent) noexcept nogil:
    cdef pool *blocks = forest_pool(store.trees)
    cdef pool_figures figures = pool_measure(blocks)
    cdef uint64_t least = least_surplus(figures)
    if figures.surplus > (least if is_urgent else SURPLUS_AT_ONCE + figures.used // 2):
        begin_sweep(store, True)
    elif now >= store.tidying.due_us:
        store.tidying.due_us = now + TIDY_INTERVAL_US
        forest_reclaim(store.trees, OBJECTS_PER_STEP)  # without writes, nothing else ends the holds that were dropped
        if pool_lasting_surplus(blocks) > least:
            begin_sweep(store, True)
        elif store.tidying.may_move_rows and not is_held(store):
            store.tidying.may_move_rows = False
            if pool_begin_draining(blocks, 4 * least):
                store.tidying.phase = TIDY_MOVING_KEYS
                store.tidying.next_event = 0
                forest_begin_moving(store.trees)


cdef inline bint is_held(StoreState *store) noexcept nogil:
    """Whether a snapshot or a backup holds a version. A row that is moved would then take its memory twice."""
    return forest_free_holds(store.trees) < TREE_HOLDS


cdef bint move_events(StoreState *store) noexcept nogil:
    """Move some rows that only the history has. Return whether there are more."""
    cdef History *history = &store.history
    cdef uint64_t position = max(store.tidying.next_event, history.first)
    cdef uint64_t end = min(history.end, position + OBJECTS_PER_STEP), moved_bytes = 0
    cdef Event *event
    cdef item *copy
    while position < end and moved_bytes < MOVED_BYTES_MAX:
        event = &history.all[position & (history.size - 1)]
        copy = forest_moved_copy(store.trees, event.row)
        if copy != NULL:
            forest_release(store.trees, event.row)
            event.row = copy
            moved_bytes += item_cost(copy)
        position += 1
    store.tidying.next_event = position
    return position < history.end


cdef int store_tidy(StoreState *store, uint64_t now, bint is_urgent) except -1 nogil:
    cdef Tidying *tidying = &store.tidying
    cdef pool *blocks = forest_pool(store.trees)
    cdef pool_figures figures
    cdef int has_more
    if pool_collect(blocks, OBJECTS_PER_STEP):
        return True
    if tidying.phase == TIDY_RESTING:
        choose_tidying(store, now, is_urgent)
    elif tidying.phase == TIDY_SWEEPING:
        if not pool_sweep(blocks):
            tidying.phase = TIDY_RESTING
    elif is_held(store):
        pool_end_draining(blocks)
        begin_sweep(store, True)
    elif tidying.phase == TIDY_MOVING_KEYS:
        store_publish(store)
        has_more = forest_move_rows(store.trees, KEYS, MOVED_BYTES_MAX)
        if has_more < 0:
            no_memory()
        if not has_more:
            tidying.phase = TIDY_MOVING_EVENTS
    elif not move_events(store):
        pool_end_draining(blocks)
        # A move takes as much as it frees. So a surplus comes from deletions meanwhile, which have thinned other slabs.
        figures = pool_measure(blocks)
        begin_sweep(store, figures.surplus > least_surplus(figures))
    return tidying.phase != TIDY_RESTING
