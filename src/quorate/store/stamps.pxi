"""How the leader tells a limiter's buckets the time. Stamping is not part of the replicated state, but its result is in the log.

    stamp   u64 leadership, now_us; u64 revision and age_us of the limiter's clock row

`now_us` is of the leader's monotonic clock, so it can only be compared with stamps of the same leadership. For the time across an
election, the stamp has the age of the limiter's last write (`ages.pxi`), which is never too high.
"""

cdef void stamp_take(
    const StoreState *store, const vector[Checkpoint] *ages, uint64_t leadership, uint64_t now_us, uint8_t *take, size_t length
) noexcept nogil:
    cdef command cmd
    cdef int newer
    cdef const item *row
    cdef int64_t now_ms = now_us // 1000
    cdef int64_t age_ms = 0
    if command_decode(take, length, COMMAND_VERSION, &cmd, &newer) != NULL or cmd.operation != OPERATION_TAKE:
        return
    row = forest_get(store.trees, KEYS, cmd.key.bytes, cmd.key.length)
    if row != NULL:
        age_ms = max(now_ms - written_at(ages, index_of_revision(store, row.mod_revision), now_ms), <int64_t> 0)
    store_le64(take + <int> COMMAND_HEAD, leadership)
    store_le64(take + <int> COMMAND_HEAD + 8, now_us)
    store_le64(take + <int> COMMAND_HEAD + 16, 0 if row == NULL else row.mod_revision)
    store_le64(take + <int> COMMAND_HEAD + 24, age_ms * 1000)
