"""The watchdog: a thread that checks whether a restart would still find what the node has written.

A write to a deleted file succeeds, and so does one to a file that an older copy has overwritten. So the watchdog looks the
files up by their paths, as the next start would:

    the directory, log/, the active segment    must be the very files that are open
    segments, IDENTITY, the newest snapshot    must have their sizes, and the checksums that were written to them
    snapshots/                                 must exist
    LOCK                                       is created and locked again, because some file systems lock no directory

A loss is final for the log, so only proof counts. An error such as EMFILE or EACCES proves nothing, a file may have become
obsolete during the check, and a path may be missing for a moment while someone replaces a symbolic link.

The thread never takes the GIL. Its calls bypass the fault table, in which tests count the calls of the other threads.
"""

cdef enum:
    TICKS_PER_CHECK = 10  # LOCK is looked at in each tick, so that it is back before another process has started
    SAMPLES_MAX = 256     # batches between two checks whose checksums are read back
    TAIL_WORDS = 3        # the end of IDENTITY or of a snapshot, which has the checksum of the whole file

cdef double TICK_SECONDS = 0.05
cdef const char *GONE = b"was deleted or moved"
cdef const char *REPLACED = b"was replaced"
cdef const char *OVERWRITTEN = b"was truncated or overwritten"
cdef const char *TAKEN = b"was replaced, and another process has locked it"


# One file. The comparisons return what has happened to it, or NULL if nothing is proven.


cdef inline bint means_gone(int error) noexcept nogil:
    return error in (ENOENT, ENOTDIR, ESTALE)


cdef const char *compare_open_file(const char *path, int fd) noexcept nogil:
    """Check that a path leads to an open file or directory."""
    cdef struct_stat named, opened
    if stat(path, &named) != 0:
        return GONE if means_gone(errno) else NULL
    if fstat(fd, &opened) == 0 and (named.st_ino != opened.st_ino or named.st_dev != opened.st_dev):
        return REPLACED
    return NULL


cdef const char *compare_file(const NeededFile *file) noexcept nogil:
    """Check that a path leads to the expected content. An exact copy is as good as a file that is no longer written."""
    cdef struct_stat named
    cdef const char *change = NULL
    cdef uint8_t[4] word
    cdef size_t i
    cdef int fd
    if stat(file.path.c_str(), &named) != 0:
        return GONE if means_gone(errno) else NULL
    if file.inode and named.st_ino != file.inode:
        return REPLACED
    if file.samples.empty():
        return NULL
    if <uint64_t>named.st_size != file.size:
        return OVERWRITTEN
    fd = io_open(NULL, file.path.c_str(), O_RDONLY)
    if fd < 0:
        return NULL
    for i in range(file.samples.size()):
        if io_read(NULL, fd, word, 4, file.samples[i].end - 4) == 4 and load_le32(word) != file.samples[i].word:
            change = OVERWRITTEN
    io_close(fd)
    return change


cdef NeededFile describe_file(const string &path, int fd) noexcept nogil:
    """Describe a complete file. If it cannot be read, it only has to exist."""
    cdef NeededFile file
    cdef int64_t size = io_size(fd)
    cdef uint8_t[4] word
    cdef int i
    file.path = path
    file.size = <uint64_t>size
    file.inode = file.sequence = 0
    for i in range(TAIL_WORDS):
        if size >= 4 * TAIL_WORDS and io_read(NULL, fd, word, 4, file.size - 4 * i - 4) == 4:
            file.samples.push_back(Sample(0, file.size - 4 * i, load_le32(word)))
    return file


cdef NeededFile describe_path(const string &path) noexcept nogil:
    cdef int fd = io_open(NULL, path.c_str(), O_RDONLY)
    cdef NeededFile file = describe_file(path, fd)
    if fd >= 0:
        io_close(fd)
    return file


cdef uint64_t inode_of(int fd) noexcept nogil:
    cdef struct_stat opened
    return opened.st_ino if fstat(fd, &opened) == 0 else 0


# What the other threads report


cdef inline Sample last_checksum(Wal *wal) noexcept nogil:
    """Return the checksum of the writer's last record, which depends on all records before it."""
    return Sample(wal.sequence, wal.cursor.offset, wal.cursor.chain)


cdef void sample_batch(Wal *wal) noexcept nogil:
    """Note a durable batch. Call it with the lock.

    The newest batch alone would not do: after an older copy has overwritten the segment, the writer continues behind a hole.
    """
    cdef Watchdog *dog = &wal.watchdog
    cdef size_t i
    wal.segments.back().tail = last_checksum(wal)
    if not dog.running or wal.batches % dog.stride:
        return
    if dog.samples.size() == SAMPLES_MAX:
        for i in range(dog.samples.size() // 2):
            dog.samples[i] = dog.samples[2 * i]
        dog.samples.resize(SAMPLES_MAX // 2)
        dog.stride *= 2
    dog.samples.push_back(last_checksum(wal))


cdef void wal_watch_snapshot(Wal *wal, const string &path, int fd) noexcept nogil:
    """Watch a new snapshot instead of the previous one. Call it before that one is deleted."""
    cdef NeededFile file = describe_file(path, fd)
    pthread_mutex_lock(&wal.lock)
    wal.watchdog.snapshot = file
    pthread_mutex_unlock(&wal.lock)


cdef int log_lose(Wal *wal, const char *path, const char *change) noexcept nogil:
    """End the log because a file is lost. Nothing is written after this: the path may belong to another node by now."""
    pthread_mutex_lock(&wal.lock)
    if wal.error == 0 and wal.loss.empty():
        wal.loss.append(path).append(<const char *>b" ").append(change)
    pthread_mutex_unlock(&wal.lock)
    log_fail(wal, -ENOENT, b"finding the file", path, 0)
    pthread_cond_signal(&wal.writer_wakeup)
    notify(wal)
    return -1


cdef string wal_loss(Wal *wal) noexcept nogil:
    """Return which file is lost and how, or an empty string."""
    cdef string loss
    pthread_mutex_lock(&wal.lock)
    loss = wal.loss
    pthread_mutex_unlock(&wal.lock)
    return loss


# The thread


cdef uint64_t first_needed_segment(Wal *wal) noexcept nogil:
    """Return the sequence number of the oldest segment that is not obsolete. Call it with the lock."""
    cdef size_t i = 0
    while i + 1 < wal.segments.size() and wal.segments[i + 1].last_index <= wal.submitted_base.index:
        i += 1
    return wal.segments[i].sequence


cdef void list_needed_files(Wal *wal, vector[NeededFile] *files) noexcept nogil:
    """List what a restart needs now, with the batches that were written since the last call."""
    cdef Watchdog *dog = &wal.watchdog
    cdef vector[SegmentInfo] segments
    cdef vector[Sample] samples
    cdef NeededFile file
    cdef uint64_t inode
    cdef size_t i, j
    files[0] = dog.constant_files
    pthread_mutex_lock(&wal.lock)
    if not dog.snapshot.path.empty():
        files.push_back(dog.snapshot)
    segments = wal.segments
    inode = wal.active_inode
    samples = dog.samples
    dog.samples.assign(1, segments.back().tail)
    dog.stride = 1
    pthread_mutex_unlock(&wal.lock)
    for i in range(segments.size()):
        file.sequence = segments[i].sequence
        file.path = segment_path(wal, file.sequence)
        file.size = wal.identity.segment_bytes
        file.inode = inode if i + 1 == segments.size() else 0
        file.samples.clear()
        samples.push_back(segments[i].tail)
        for j in range(samples.size()):
            if samples[j].sequence == file.sequence:
                file.samples.push_back(samples[j])
        files.push_back(file)


cdef bint is_obsolete(Wal *wal, const NeededFile *file) noexcept nogil:
    """Return whether a compaction or a newer snapshot has made a listed file unnecessary."""
    cdef bint obsolete
    cdef size_t i
    for i in range(wal.watchdog.constant_files.size()):
        if wal.watchdog.constant_files[i].path == file.path:
            return False
    pthread_mutex_lock(&wal.lock)
    obsolete = file.sequence < first_needed_segment(wal) if file.sequence else wal.watchdog.snapshot.path != file.path
    pthread_mutex_unlock(&wal.lock)
    return obsolete


cdef const char *find_loss(Wal *wal, const vector[NeededFile] *files, string *path) noexcept nogil:
    """Return what has happened to the first file that is lost, and store its path. NULL: none is."""
    cdef const char *change
    cdef size_t i
    path[0] = wal.watchdog.root
    change = compare_open_file(path.c_str(), wal.watchdog.root_fd)
    if change != NULL:
        return change
    path[0] = wal.directory
    change = compare_open_file(path.c_str(), wal.directory_fd)
    if change != NULL:
        return change
    for i in range(files.size()):
        change = compare_file(&files[0][i])
        if change != NULL and not is_obsolete(wal, &files[0][i]):
            path[0] = files[0][i].path
            return change
    return NULL


cdef const char *lock_again(Watchdog *dog) noexcept nogil:
    """Create and lock LOCK. Return TAKEN if another process was faster, which then writes to the same log."""
    cdef const char *change = NULL
    cdef int fd = io_open(NULL, dog.lock_path.c_str(), O_RDWR | O_CREAT)
    if fd < 0:
        return NULL
    if flock(fd, LOCK_EX | LOCK_NB) != 0:
        if errno == EAGAIN and compare_open_file(dog.lock_path.c_str(), dog.lock_fd) == REPLACED:  # else ours was moved back
            change = TAKEN
    elif dup2(fd, dog.lock_fd) >= 0:  # DataDirectory closes this number, also in a forked child
        fcntl(dog.lock_fd, F_SETFD, FD_CLOEXEC)
        io_truncate(NULL, fd, 0)
        io_write_bytes(NULL, fd, dog.holder.data(), dog.holder.size(), 0)
    io_close(fd)
    return change


cdef const char *check_files(Wal *wal, const vector[NeededFile] *files, bint relock, string *path) noexcept nogil:
    """Look for a loss. If there is none, bring LOCK back on request."""
    cdef const char *change = find_loss(wal, files, path)
    if change != NULL or not relock:
        return change
    path[0] = wal.watchdog.lock_path
    return lock_again(&wal.watchdog)


cdef bint pause_watchdog(Wal *wal, int ticks) noexcept nogil:
    """Wait, and return whether the log is still in use."""
    cdef timespec until = seconds_from_now(ticks * TICK_SECONDS)
    cdef bint in_use
    pthread_mutex_lock(&wal.lock)
    while not wal.stopping and condition_wait_until(&wal.watchdog.wakeup, &wal.lock, &until) == 0:
        pass
    in_use = not wal.stopping and wal.error == 0
    pthread_mutex_unlock(&wal.lock)
    return in_use


cdef void *run_watchdog(void *context) noexcept nogil:
    cdef Wal *wal = <Wal *>context
    cdef Watchdog *dog = &wal.watchdog
    cdef vector[NeededFile] files
    cdef string path
    cdef const char *change
    cdef uint64_t ticks = 0, unlocked_ticks = 0
    while pause_watchdog(wal, 1):
        ticks += 1
        unlocked_ticks = unlocked_ticks + 1 if compare_open_file(dog.lock_path.c_str(), dog.lock_fd) != NULL else 0
        # LOCK returns only in the second tick, and only to an intact directory. Otherwise it would make `rm -r` fail.
        if ticks % TICKS_PER_CHECK and unlocked_ticks != 2:
            continue
        list_needed_files(wal, &files)
        if check_files(wal, &files, unlocked_ticks >= 2, &path) != NULL and pause_watchdog(wal, TICKS_PER_CHECK // 2):
            change = check_files(wal, &files, unlocked_ticks >= 2, &path)
            if change != NULL:
                log_lose(wal, path.c_str(), change)
        if unlocked_ticks >= 2:
            unlocked_ticks = 0
    return NULL


cdef int wal_watch(Wal *wal, object directory, const string &snapshot_path) except -1:
    """Start the watchdog of a log to which nothing was submitted yet. wal_stop ends it. An empty path: there is no snapshot."""
    cdef Watchdog *dog = &wal.watchdog
    cdef int result
    dog.root = os.fsencode(directory.path)
    dog.lock_path = os.fsencode(directory.path / layout.LOCK)
    dog.root_fd, dog.lock_fd = directory.descriptors
    dog.holder = directory.holder
    dog.constant_files.push_back(describe_path(os.fsencode(directory.path / layout.IDENTITY)))
    dog.constant_files.push_back(describe_file(os.fsencode(directory.snapshot_path), -1))
    dog.snapshot = describe_path(snapshot_path)
    dog.samples.reserve(SAMPLES_MAX)
    dog.stride = 1
    wal.segments.back().tail = last_checksum(wal)
    wal.active_inode = inode_of(wal.fd)
    result = system_thread_start(&dog.thread, run_watchdog, wal)
    if result != 0:
        raise RuntimeError(f"cannot start a thread of the log: errno {result}")
    system_thread_name(dog.thread, b"quorate-files")
    dog.running = True
    return 0
