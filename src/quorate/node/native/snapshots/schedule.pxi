"""When a snapshot is due, how urgent it is, and how much of the log it replaces.

A snapshot is due when the log has grown by an *interval*: the expected size of that snapshot, or `snapshot_log_bytes` if that
is more. A voter then waits for its turn (raft/snapshots.pxi), but only for a quarter of an interval. A snapshot is also due
when most of the store was deleted, or a restart or a new member would need the memory for all that once more.

While the snapshot is written, the log grows, and the rows that new entries replace stay in memory for it. The writer is paced by
the log (storage/pacing.pxi). If either grows too far all the same, the pauses end. Under a memory limit, writes then wait at
last. node/memory.py relies on these shares.

Snapshots may also fail, or be cut short by the end of the process. The log since the last one then passes these marks:

    2 intervals   the snapshot is *overdue*: it has no pauses, and a node that is told to stop finishes it first. So is one that
                  was due already at the start, because the next run may be as short as the last one.
    3 intervals   if snapshots fail, the node says that it has no room, as with a full disk. A leader hands over, and without a
                  majority that has room, the cluster accepts only commands that free something.
    4 intervals   it says so in any case, and takes no other commands even from a leader, until a snapshot has ended.
"""

cdef enum:
    SMALL_STORE_BYTES = 4194304  # its snapshot disturbs nobody, and needs no turn
    KEPT_INTERVALS = 8           # of the log, at most, for members that are catching up
    KEPT_IDLE_US = 1000000
    LEVEL_US = 2000000           # a deletion counts as finished when the size of the store has hardly changed for so long
    STALL_US = 250000            # without a commit; then the leader may be waiting for a member that catches up

cdef enum:
    BOUND_INTERVAL_MIN = 8388608  # for the last two marks, which the writes that are in flight must not bridge
    RETRY_AT_BOUND_US = 5000000
    FINISH_US = 5000000           # that a stop waits for an overdue snapshot
    FINISH_POLL_US = 5000


cdef inline uint64_t snapshot_interval(Loop *loop) noexcept nogil:
    """Return by how much the log grows between two snapshots.

    The next snapshot is as large as the last one, unless the store is growing. Then the log holds little that a snapshot would
    drop, so the interval may double. Even with the smallest keys, a snapshot takes about three quarters of the store's bytes.
    """
    cdef uint64_t last_size = loop.snapshots.size
    cdef uint64_t grown_size = min(forest_bytes(loop.store.trees) // 4 * 3, 2 * last_size)
    return max(loop.snapshots.log_bytes, last_size, grown_size)


cdef inline uint64_t follow_size(Loop *loop) noexcept nogil:
    """Return the size of the store, and keep its peak current."""
    cdef uint64_t size = forest_bytes(loop.store.trees)
    loop.snapshots.peak_bytes = max(loop.snapshots.peak_bytes, size)
    return size


cdef bint has_shrunk(Loop *loop) noexcept nogil:
    """Follow the size of the store. Return whether it has lost more than half since the newest snapshot, and is level again."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t size = follow_size(loop)
    if max(size, snapshots.level_bytes) - min(size, snapshots.level_bytes) > snapshots.peak_bytes // 32:
        snapshots.level_bytes = size
        snapshots.level_at = loop.core.now_us
    return (
        snapshots.peak_bytes - size > max(size, snapshots.log_bytes, <uint64_t>SMALL_STORE_BYTES)
        and loop.core.now_us - snapshots.level_at > LEVEL_US
    )


cdef bint snapshot_may_begin(Loop *loop) noexcept nogil:
    """Return whether to begin a snapshot now, and ask for a turn if one is needed."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t interval = snapshot_interval(loop)
    cdef bint is_outdated = has_shrunk(loop) or snapshots.log_since >= interval
    cdef bint is_due, is_pressing, needs_turn
    if snapshots.own != PROGRESS_NONE:
        return False
    # A shorter log may free a segment of a full disk.
    is_pressing = (loop.disk.full and snapshots.log_since) or snapshots.unreadable_index > snapshots.index
    is_due = (
        snapshots.log_bytes and not loop.disk.lost and (is_pressing or is_outdated)
        and clock_microseconds() >= snapshots.retry_at
    )
    needs_turn = is_due and forest_bytes(loop.store.trees) > SMALL_STORE_BYTES
    set_wants_turn(loop, needs_turn)
    if not needs_turn or is_pressing:
        return is_due
    return has_turn(loop.core) or snapshots.log_since >= interval + interval // 4


cdef void note_start(Loop *loop) noexcept nogil:
    """The log was replayed."""
    loop.snapshots.was_due_at_start = loop.snapshots.log_since >= snapshot_interval(loop)


cdef uint64_t log_bound(Loop *loop, uint64_t intervals) noexcept nogil:
    """Return the size of the log at one of the last two marks."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t interval = max(snapshot_interval(loop), <uint64_t>BOUND_INTERVAL_MIN)
    if snapshots.growth_max and (snapshots.in_memory or snapshots.kept_max):
        return interval + intervals * min(interval // 2, snapshots.growth_max // 2)  # the memory limit counts the log
    return intervals * interval


cdef void limit_growth(Loop *loop) noexcept nogil:
    """Hurry a snapshot for which too much is kept, and hold writes back if the log or the memory is at its bound."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t growth_max = snapshots.growth_max
    cdef uint64_t growth, held
    cdef bint is_hurried = False, is_full = False, is_overdue = False, is_at_bound = False
    cdef bint is_failing = snapshots.backoff != 0
    if snapshots.own != PROGRESS_NONE:
        growth = snapshots.log_since - snapshots.log_covered
        # What only a backup holds must not stop writes, because its client may read slowly. limit_backups() ends it instead.
        held = forest_held_bytes(loop.store.trees, snapshots.held_revision) if snapshots.own == PROGRESS_WORKING else 0
        is_overdue = snapshots.was_due_at_start or snapshots.log_since >= 2 * snapshot_interval(loop)
        is_hurried = is_overdue or held > forest_bytes(loop.store.trees) // 3 + SMALL_STORE_BYTES
        if growth_max:
            is_hurried = is_hurried or growth > growth_max // 4 or held > growth_max // 2
            is_full = growth > growth_max or held > 2 * growth_max
    # Not otherwise: a node that joins can begin no snapshot until it has received the entry that names the voters.
    if snapshots.own != PROGRESS_NONE or is_failing:
        is_at_bound = snapshots.log_since >= log_bound(loop, 3 if is_failing else 4)
        is_full = is_full or snapshots.log_since >= log_bound(loop, 4)
    if is_at_bound and is_failing:  # writes wait for the next attempt
        snapshots.retry_at = min(snapshots.retry_at, clock_microseconds() + RETRY_AT_BOUND_US)
    snapshots.is_overdue = is_overdue
    snapshots.is_log_at_bound = is_at_bound
    set_log_full(loop, is_full)
    if is_hurried != snapshots.is_hurried:
        snapshots.is_hurried = is_hurried
        wal_hurry(snapshots.wal, is_hurried)


cdef void wait_for_overdue_snapshot(Loop *loop) noexcept nogil:
    """In the thread that is about to stop the loop: give an overdue snapshot some time to end."""
    cdef uint64_t deadline = clock_microseconds() + FINISH_US
    cdef bint is_overdue
    while loop.thread.running and not flag_get(&loop.thread.ended) and clock_microseconds() < deadline:
        pthread_mutex_lock(&loop.shared.lock)
        is_overdue = loop.snapshots.stats.overdue
        pthread_mutex_unlock(&loop.shared.lock)
        if not is_overdue:
            return
        usleep(FINISH_POLL_US)


cdef inline void watch_commits(Loop *loop) noexcept nogil:
    cdef Snapshots *snapshots = loop.snapshots
    if loop.core.commit_index != snapshots.seen_commit or loop.core.commit_index == loop.core.log.last_index:
        snapshots.seen_commit = loop.core.commit_index
        snapshots.committed_at = loop.core.now_us


cdef inline bint commits_advance(Loop *loop) noexcept nogil:
    """Return whether writes succeed without the members that catch up. Only then may those be kept waiting."""
    return loop.core.now_us - loop.snapshots.committed_at < STALL_US


cdef uint64_t kept_base(Loop *loop, uint64_t base, uint64_t free_bytes) noexcept nogil:
    """Return up to where the core may forget the log: `base`, or less for a member that is catching up, if there is room."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t interval = snapshot_interval(loop)
    cdef uint64_t file_bytes = wal_file_bytes(snapshots.wal)
    # Until the next snapshot has replaced this one, the disk needs room for it and for up to two more intervals of the log.
    if loop.disk.full or free_bytes < 4 * interval or file_bytes > KEPT_INTERVALS * interval:
        return base
    if snapshots.kept_max and file_bytes > snapshots.kept_max:
        return base
    return min(base, base_for_peers(loop.core))
