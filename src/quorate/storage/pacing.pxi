"""Housekeeping yields to the log: snapshots, their transfer, new segments and deletions take small steps, with pauses.

A sync of the log waits for whatever else the disk has been given, so large writes and deletions would show in the latency of
commits. A thread that does such work calls pacer_wait before each step. Three rules set the pace:

- While the log is in use, the work gets PACE_BYTES_PER_SECOND.
- It also gets `ratio` times what the log writes, if that is more. So the log grows by at most a fixed share of the work before the
  work is done, under any load.
- There are no pauses while the log is idle, while writes wait for the work, or while the disk is full.
"""

cdef enum:
    PACE_BYTES_PER_SECOND = 33554432
    BUSY_US = 250000       # the log counts as in use for so long after a batch with entries
    PAUSE_MAX_US = 1000    # then the rules are checked again
    UNUSED_US = 1000000
    DISCARD_STEP = 4194304
    DISCARD_COST = 524288  # of such a step, in bytes of writing
    DISCARD_RATIO = 3


cdef uint64_t monotonic_us() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return <uint64_t>now.tv_sec * 1000000 + <uint64_t>now.tv_nsec // 1000


cdef void wal_hurry(Wal *wal, cbool is_hurried) noexcept nogil:
    """Say whether housekeeping must run at full speed, because it is about to hold up writes."""
    pthread_mutex_lock(&wal.lock)
    wal.is_hurried = is_hurried
    pthread_mutex_unlock(&wal.lock)


cdef inline cbool is_urgent(Wal *wal) noexcept nogil:
    """Return whether something waits for the housekeeping. Call it with the lock."""
    return wal.is_hurried or wal.needs_reserve or wal.full or wal.blocked or wal.stopping


cdef cbool must_yield(Wal *wal, uint64_t now, uint64_t *log_bytes) noexcept nogil:
    """Return whether housekeeping is paced now, and store how much the log has written."""
    cdef cbool is_paced
    pthread_mutex_lock(&wal.lock)
    log_bytes[0] = wal.bytes_written
    is_paced = now < wal.busy_until_us and not is_urgent(wal)
    pthread_mutex_unlock(&wal.lock)
    return is_paced


cdef void pacer_begin(Pacer *pacer, Wal *wal, uint64_t ratio) noexcept nogil:
    """Begin a piece of work that must advance at least `ratio` times as fast as the log."""
    pacer.wal = wal
    pacer.ratio = ratio
    pacer.due_us = 0
    must_yield(wal, 0, &pacer.due_log_bytes)


cdef cbool pacer_is_unused(const Pacer *pacer) noexcept nogil:
    """Return whether the last step was so long ago that the next one belongs to a new piece of work."""
    return monotonic_us() > pacer.due_us + UNUSED_US


cdef cbool pacer_wait(Pacer *pacer, uint64_t bytes) noexcept nogil:
    """Wait until a step of so many bytes may begin. Return whether the work is paced."""
    cdef uint64_t now = monotonic_us(), log_bytes = 0
    cdef cbool is_paced = must_yield(pacer.wal, now, &log_bytes)
    while is_paced and now < pacer.due_us and log_bytes < pacer.due_log_bytes:
        usleep(<unsigned int>min(pacer.due_us - now, <uint64_t>PAUSE_MAX_US))
        now = monotonic_us()
        is_paced = must_yield(pacer.wal, now, &log_bytes)
    pacer.due_us = now + bytes * 1000000 // PACE_BYTES_PER_SECOND
    # Work that is behind the log keeps its claim, and catches up. Work that is ahead saves nothing up.
    pacer.due_log_bytes = min(pacer.due_log_bytes, log_bytes) + bytes // pacer.ratio
    return is_paced


cdef int open_for_discard(const char *path) noexcept nogil:
    """Open a file before its name is deleted, so that discard_file can free its blocks. Return -errno if that fails."""
    return io_open(NULL, path, O_RDWR)


cdef cbool has_time(Wal *wal) noexcept nogil:
    cdef cbool is_late
    pthread_mutex_lock(&wal.lock)
    is_late = is_urgent(wal)
    pthread_mutex_unlock(&wal.lock)
    return not is_late


cdef void discard_file(Wal *wal, int fd) noexcept nogil:
    """Close a descriptor, which may be negative. If that deletes a large file, free its blocks in steps.

    An idle log takes the same steps without pauses, because it may be needed at any moment, and others may share the disk.
    The deletion of its name must be durable. A file that someone still reads, such as a copying program, is left whole.
    """
    cdef Pacer pacer
    cdef int64_t size
    if fd < 0:
        return
    size = io_size(fd)
    if size > DISCARD_STEP and system_is_last_use(fd):
        pacer_begin(&pacer, wal, DISCARD_RATIO)
        while size > DISCARD_STEP and has_time(wal):
            pacer_wait(&pacer, DISCARD_COST)
            size -= DISCARD_STEP
            # Without the sync, the file system would collect the steps, and free all blocks at once after all.
            if io_truncate(NULL, fd, <uint64_t>size) < 0 or io_sync(NULL, fd) < 0:
                break
    io_close(fd)
