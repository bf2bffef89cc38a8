"""How a cluster begins above the revisions of every cluster before it.

A new cluster may replace one whose history is lost: its nodes are empty, or begin with a backup or with one survivor's data. So its
first command, the *founding*, has the leader's clock (`revisions.py`). The revision moves up to that, and from then on stays the
same distance above the index of the log. The members need not agree on a time, because they agree on the entry.

A sole member that is restored or recovered agrees with nobody, so its index itself moves up to the clock. That needs no new store
version, so members of an earlier release can still join it.
"""

cdef uint64_t BLIND_STEP_MIN = 10_000_000
cdef uint64_t BLIND_STEP_MAX = <uint64_t> 1 << 42  # more than a year of 100,000 entries a second


cdef void move_up_to_clock(StoreState *store, uint64_t clock) noexcept nogil:
    """Give the entry that is being applied the clock as its revision."""
    cdef bint is_empty = watch_first_available(store) == 0 and store.history.end == 0
    cdef uint64_t step = clock - store.writing
    if clock <= store.writing:
        # Such a clock proves nothing about the lost revisions. The further behind it is, the longer it takes to be of use.
        step = min(max(store.writing - clock, BLIND_STEP_MIN), BLIND_STEP_MAX)
    store.revision_offset += step
    store.writing += step
    forest_write_at(store.trees, store.writing)
    # The revisions that were skipped are those of other clusters, so a watch from one of them must not continue.
    history_clear(store, store.writing)
    store.history.founded = store.writing if is_empty else 0


cdef int store_rebase(StoreState *store, uint64_t index) except -1 nogil:
    if index <= store.applied_index:
        with gil:
            raise InvalidArgument(f"invalid index {index}: the store is at {store.applied_index}, and the index must increase")
    if index <= applied_revision(store) + 1:
        # The revision has not moved up yet. An earlier release would serve this data without a founding, so it must refuse it.
        raise_store_version(store, STORE_VERSION_FOUNDING)
    store.writing = store.history_floor = max(index, applied_revision(store) + 1)
    store.applied_index = index
    store.revision_offset = store.writing - index
    store.history.founded = 0
    forest_write_at(store.trees, store.writing)
    memset(store.origin, 0, sizeof(store.origin))
    history_clear(store, store.writing)
    return store_publish(store)
