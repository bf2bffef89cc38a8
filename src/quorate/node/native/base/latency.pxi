"""Histograms that show whose fault a slow write was: of commits, of syncs of the log, and of how late the loop ran.

A commit lasts from the step in which the leader appends entries until the step in which a majority has them. The lateness is that
of a timer, the probe, whose irregular intervals keep it out of step with heartbeats and with the periods of a processor quota. It
includes long turns of the loop itself, and the time in which the system did not run the thread.
"""

cdef enum:
    APPENDS_TIMED_MAX = 4096  # further appends are not timed until some are committed
    PROBE_BUSY_US = 25000     # mean interval of the probe while the node has work
    PROBE_IDLE_US = 400000
    BOUND_FIRST = 7           # the bounds of the buckets in the status are these powers of two, in microseconds
    BOUND_LAST = 22


cdef void add_time(Loop *loop, histogram *times, uint64_t microseconds) noexcept nogil:
    pthread_mutex_lock(&loop.shared.lock)
    histogram_add(times, microseconds)
    pthread_mutex_unlock(&loop.shared.lock)


cdef inline int time_commits(Loop *loop, uint64_t now) except -1 nogil:
    """Note what a step has appended, and time what it has committed."""
    cdef Latency *latency = &loop.latency
    cdef Core *core = loop.core
    if core.role != LEADER:
        if not latency.appends.empty():
            latency.appends.clear()
    elif core.log.last_index > latency.last_index and latency.appends.size() < APPENDS_TIMED_MAX:
        latency.appends.push_back(pair[uint64_t, uint64_t](core.log.last_index, now))
    latency.last_index = core.log.last_index
    while not latency.appends.empty() and latency.appends.front().first <= core.commit_index:
        add_time(loop, &latency.commits, now - latency.appends.front().second)
        latency.appends.pop_front()
    return 0


cdef void time_probe(Loop *loop, uint64_t now, bint is_wanted) noexcept nogil:
    """Time the probe, which is due, and plan the next one. With `is_wanted` that comes soon, even on an idle node."""
    cdef Latency *latency = &loop.latency
    cdef uint64_t work = loop.core.log.last_index + loop.queries.received
    cdef uint64_t mean = PROBE_BUSY_US if is_wanted or work != latency.work else PROBE_IDLE_US
    if latency.probe_at:
        add_time(loop, &latency.lateness, now - latency.probe_at)
    latency.work = work
    latency.probe_at = now + mean // 2 + xxh3_64(&now, sizeof(now), loop.queries.seed) % mean


cdef inline void hasten_probe(Loop *loop, uint64_t now) noexcept nogil:
    """End the long interval of an idle node."""
    loop.latency.probe_at = min(loop.latency.probe_at, now + 2 * PROBE_BUSY_US)


cdef void copy_histograms(Loop *loop, histogram *copies) noexcept nogil:
    """From any thread: copy the histograms, in the order of histogram_names."""
    pthread_mutex_lock(&loop.shared.lock)
    copies[0] = loop.latency.commits
    copies[2] = loop.latency.lateness
    pthread_mutex_unlock(&loop.shared.lock)
    pthread_mutex_lock(&loop.disk.wal.lock)
    copies[1] = loop.disk.wal.sync_times_us
    pthread_mutex_unlock(&loop.disk.wal.lock)
