"""The deadlines of keys with a time to live, which only the leader keeps. They are not part of the replicated state.

The leader reads the table EXPIRING in the order of revisions, and starts a timer for each cohort (`expiring.pxi`) that it meets.
A timer counts from when the cohort was written (`ages.pxi`), so a new leader simply begins at the first row.

Nothing cancels the timer of a key that is deleted or written again. Instead, all timers are checked once half of them are
obsolete. So there are about twice as many timers as keys at most, however often the keys are written.

Every call does a bounded amount of work, because requests wait meanwhile. The caller passes the time.
"""

cdef enum:
    ROWS_PER_CALL = 2048
    CHECKS_PER_CALL = 4096  # more than ROWS_PER_CALL, so that obsolete timers go faster than they come
    OBSOLETE_TIMERS_MIN = 1024


cdef int push_timer(deque[KeyTimer] *heap, uint64_t at_ms, Cohort cohort) except -1 nogil:
    cdef KeyTimer timer
    timer.first = -<int64_t> at_ms
    timer.second = cohort
    heap.push_back(timer)
    push_heap(heap.begin(), heap.end())
    return 0


cdef inline uint64_t first_time(deque[KeyTimer] *heap) noexcept nogil:
    return <uint64_t> -heap.front().first


cdef Cohort pop_timer(deque[KeyTimer] *heap) noexcept nogil:
    cdef Cohort cohort = heap.front().second
    pop_heap(heap.begin(), heap.end())
    heap.pop_back()
    return cohort


cdef int start_timers(
    KeyTimers *timers, const StoreState *store, const vector[Checkpoint] *ages, uint64_t now_ms
) except -1 nogil:
    """Start timers for the next cohorts that have none."""
    cdef tree_cursor cursor
    cdef Cohort cohort
    cdef int64_t at_ms
    cdef uint32_t rows = 0
    seek_cohort(store, timers.unread, &cursor)
    while tree_at(&cursor) != NULL:
        cohort = cohort_of(tree_at(&cursor))
        if rows >= ROWS_PER_CALL:
            timers.unread = cohort
            return 0
        at_ms = written_at(ages, index_of_revision(store, cohort.first), now_ms) + <int64_t> cohort.second
        push_timer(&timers.running, max(at_ms, <int64_t> now_ms), cohort)
        while is_in_cohort(&cursor, cohort):
            rows += 1
            tree_next(&cursor)
    timers.unread.first = applied_revision(store) + 1
    timers.unread.second = 0
    return 0


cdef int drop_obsolete_timers(KeyTimers *timers, const StoreState *store) except -1 nogil:
    """Continue to check the timers, the earliest first, and keep those whose cohort still has a key."""
    cdef tree_cursor cursor
    cdef Cohort cohort
    cdef uint64_t at_ms
    cdef size_t _check
    if timers.unchecked.empty() and timers.running.size() > 2 * forest_count(store.trees, EXPIRING) + OBSOLETE_TIMERS_MIN:
        timers.unchecked.swap(timers.running)
    for _check in range(min(timers.unchecked.size(), <size_t> CHECKS_PER_CALL)):
        at_ms = first_time(&timers.unchecked)
        cohort = pop_timer(&timers.unchecked)
        seek_cohort(store, cohort, &cursor)
        if is_in_cohort(&cursor, cohort):
            push_timer(&timers.running, at_ms, cohort)
    return 0


cdef bint key_timers_are_behind(KeyTimers *timers, const StoreState *store) noexcept nogil:
    return timers.unread.first <= applied_revision(store) or not timers.unchecked.empty()


cdef int key_timers_update(
    KeyTimers *timers, const StoreState *store, const vector[Checkpoint] *ages, uint64_t now_ms
) except -1 nogil:
    start_timers(timers, store, ages, now_ms)
    return drop_obsolete_timers(timers, store)


cdef int key_timers_due(KeyTimers *timers, const StoreState *store, uint64_t now_ms, vector[Cohort] *due) except -1 nogil:
    cdef Cohort cohort
    cdef uint32_t size
    cdef uint32_t work = 0
    while work < EXPIRY_COHORTS_MAX and not timers.running.empty() and first_time(&timers.running) <= now_ms:
        cohort = pop_timer(&timers.running)
        size = cohort_size(store, cohort)
        work += size or 1
        if size:
            due.push_back(cohort)
    return 0


cdef int key_timers_retry(KeyTimers *timers, uint64_t now_ms, const vector[Cohort] *due) except -1 nogil:
    cdef size_t i
    for i in range(due.size()):
        push_timer(&timers.running, now_ms, due[0][i])
    return 0


cdef uint64_t key_timers_next(KeyTimers *timers) noexcept nogil:
    return 0 if timers.running.empty() else first_time(&timers.running)


cdef void key_timers_clear(KeyTimers *timers) noexcept nogil:
    timers.running.clear()
    timers.unchecked.clear()
    timers.unread.first = timers.unread.second = 0


@cython.final
cdef class KeyDeadlines:
    """The deadlines that a new leader keeps of a store's keys, for tests. Times are milliseconds of any monotonic clock."""

    cdef KeyTimers timers
    cdef vector[Checkpoint] checkpoints
    cdef Store owner

    def __cinit__(self, Store store not None):
        self.owner = store

    def update(self, uint64_t now_ms) -> bool:
        """Start timers for new writes, and drop obsolete ones. Return whether work is left."""
        ages_record(&self.checkpoints, self.owner.store.applied_index, now_ms)
        key_timers_update(&self.timers, self.owner.store, &self.checkpoints, now_ms)
        return key_timers_are_behind(&self.timers, self.owner.store)

    def due(self, uint64_t now_ms) -> list[tuple[int, int]]:
        """Return the next cohorts that have expired, each one once."""
        cdef vector[Cohort] due
        key_timers_due(&self.timers, self.owner.store, now_ms, &due)
        return due

    def ages(self, uint64_t now_ms) -> bytes:
        """Return the encoded ages of the revisions."""
        cdef vector[uint8_t] out
        ages_encode(&self.checkpoints, now_ms, &out)
        return PyBytes_FromStringAndSize(<const char *> out.data(), out.size())

    def adopt(self, bytes ages not None, uint64_t now_ms) -> None:
        """Learn from the ages of another member, or of an earlier run."""
        if ages_merge(&self.checkpoints, ages, len(ages), now_ms):
            key_timers_clear(&self.timers)

    def stamp(self, bytes take not None, uint64_t leadership, uint64_t now_us) -> bytes:
        """Return a take as the leader with this number would append it."""
        cdef bytes stamped = PyBytes_FromStringAndSize(PyBytes_AS_STRING(take), len(take))
        stamp_take(self.owner.store, &self.checkpoints, leadership, now_us, <uint8_t *> PyBytes_AS_STRING(stamped), len(take))
        return stamped

    def __len__(self) -> int:
        return self.timers.running.size() + self.timers.unchecked.size()
