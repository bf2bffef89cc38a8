"""The two threads that write and read snapshot files, so that the loop never waits for one.

The snapshot writer writes the snapshots of this node. That takes seconds for a large store, from a version that is held while
more entries are applied. The snapshot transfer reads chunks for followers, writes received chunks, and builds a store from a
complete file. It also reads entries that are no longer in memory. It is a thread of its own, so that a follower does not wait while
this node writes a snapshot. Both yield to the log (storage/pacing.pxi).

Both take jobs from a queue and return them through another one. Neither touches anything else of the loop. They take the GIL
only to put the reason of a failure into words. A file gets its name only when it is durable and was read back from the disk, so
every named file can be loaded.
"""

cdef enum:
    FILE_BLOCK_BYTES = 262144  # read or written between two checks whether the node stops
    READERS_MAX = 4            # open snapshots that are being sent; their files may be deleted meanwhile
    READER_IDLE_SECONDS = 10   # after which unused readers are closed
    WRITING_RATIO = 4          # the log grows by at most a quarter of a snapshot while that is written
    SENDING_RATIO = 3
    # A larger store is sent in the same time as one of this size: three seconds. Readiness and redundancy wait for it.
    SENDING_PACED_MIB = 96


# Failures


cdef int fail_job(SnapshotJob *job, int result, const char *action) except -1 nogil:
    """Note a failure of the disk, or a damaged file. Returns 0: the loop decides what follows."""
    job.result = result
    with gil:
        reason = "the file is damaged" if result == -EBADMSG else errno_names.errorcode.get(-result, str(-result))
        job.error = f"{(<bytes>action).decode()}: {reason}".encode()
    return 0


cdef void fail_job_by_exception(SnapshotJob *job) noexcept with gil:
    """Make the pending exception the result of a job."""
    error = take_exception()
    if error is None:
        return
    job.result = -ENOMEM if isinstance(error, MemoryError) else SNAPSHOT_DAMAGED
    if isinstance(error, NodeFailed) and not isinstance(error, StorageError):
        job.result = SNAPSHOT_NEWER
    job.error = str(error).encode(errors="replace")


# Files


cdef int begin_file(Snapshots *snapshots, SnapshotJob *job, FileWriter **file) except -1 nogil:
    """Create the file of a snapshot."""
    cdef snapshot_head head
    cdef FileWriter *writer = writer_new(snapshots.faults)
    cdef int result
    file[0] = writer
    writer.memory = snapshots.in_memory
    if not snapshots.in_memory:
        writer_set_path(writer, snapshots.directory, job.index, job.term)
    memcpy(head.cluster, snapshots.cluster, 16)
    head.node = snapshots.node
    head.incarnation = snapshots.incarnation
    head.id = job.id
    head.configuration_index = job.configuration_index
    head.content_format = 0
    head.chunk_bytes = FILE_BLOCK_BYTES
    head.configuration_length = <uint32_t>job.configuration.size()
    head.configuration = job.configuration.data()
    result = writer_begin(writer, &head, job.term, job.index, <uint32_t>(job.id ^ job.id >> 32))
    return 0 if result == 0 else fail_job(job, result, writer.reason)


cdef void drop_file(Snapshots *snapshots, FileWriter **file) noexcept nogil:
    """Close and delete an unfinished file."""
    cdef FileWriter *writer = <FileWriter *>file[0]
    cdef string path
    if writer == NULL:
        return
    file[0] = NULL
    if not writer.memory and not writer.finished:
        path = writer.path
        writer_free(writer)
        io_unlink(snapshots.faults, path.c_str())
    else:
        writer_free(writer)


cdef void remove_old_snapshot(Snapshots *snapshots, uint64_t index, uint64_t term) noexcept nogil:
    cdef string path = snapshot_file(snapshots.directory, index, term, b"snap")
    cdef int fd = open_for_discard(path.c_str())
    if snapshot_remove(snapshots.faults, snapshots.directory, index, term) == 0:
        discard_file(snapshots.wal, fd)
    elif fd >= 0:
        io_close(fd)


cdef int finish_file(Snapshots *snapshots, SnapshotJob *job, FileWriter **file) except -1 nogil:
    """Give a checked file its name, and delete the previous snapshot."""
    cdef FileWriter *writer = <FileWriter *>file[0]
    cdef int result
    if not wal_loss(snapshots.wal).empty():
        return fail_job(job, -ENOENT, b"naming the snapshot")
    result = write_note(snapshots, HISTORY_NOTE, &job.note)  # first: it also fits the previous snapshot
    if result:
        return fail_job(job, -result, b"writing HISTORY")
    result = writer_publish(writer)
    if result < 0:
        return fail_job(job, result, writer.reason)
    if not writer.memory:
        wal_watch_snapshot(snapshots.wal, writer.final_path, writer.fd)
    if writer.memory:
        job.fd = fcntl(writer.fd, F_DUPFD_CLOEXEC, 3)
        if job.fd < 0:
            return fail_job(job, -EINVAL, b"storing the snapshot in memory")
    elif job.old_index and job.old_index != job.index:
        # If this fails, the new snapshot is still valid, and the next start deletes the old one.
        remove_old_snapshot(snapshots, job.old_index, job.old_term)
    if not writer.memory:
        job.free_bytes = system_free_bytes(writer.fd)
    file[0] = NULL
    writer_free(writer)
    return 0


cdef FileReader *open_sealed_file(Snapshots *snapshots, SnapshotJob *job, FileWriter *file) except? NULL nogil:
    """Return a reader for a file that has no name yet. NULL: the job has failed."""
    cdef FileReader *reader = file_reader_new(snapshots.faults)
    cdef int result
    system_forget_cached(file.fd)
    result = reader_open(reader, fcntl(file.fd, F_DUPFD_CLOEXEC, 3))
    if result == 0 and (reader.content != job.size or reader.index != job.index or reader.term != job.term):
        result = -EBADMSG
        reader.reason = b"the snapshot differs from what was written"
    if result < 0:
        fail_job(job, result, reader.reason)
        reader_free(reader)
        return NULL
    return reader


# The snapshot writer


cdef int write_snapshot(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Write the held version of the store to a file."""
    cdef SnapshotWriter *content = job.content
    cdef uint8_t *block
    cdef int64_t size = 1
    cdef int result = 0
    cdef Pacer pacer
    pacer_begin(&pacer, worker.snapshots.wal, WRITING_RATIO)
    begin_file(worker.snapshots, job, &job.file)
    block = <uint8_t *>malloc(FILE_BLOCK_BYTES)
    if block == NULL:
        return fail_job(job, -ENOMEM, b"memory")
    while job.result == 0 and size:
        if flag_get(&worker.stopping):
            job.result = SNAPSHOT_STOPPED
            break
        size = snapshot_read(content, block, FILE_BLOCK_BYTES)
        if size > 0:
            pacer_wait(&pacer, <uint64_t>size)
            result = writer_append(job.file, block, <uint64_t>size)
            if result < 0:
                fail_job(job, result, job.file.reason)
    free(block)
    # Release the version as early as possible, because it holds memory.
    job.content = NULL
    snapshot_end(content)
    job.size = job.file.content
    if job.result:
        drop_file(worker.snapshots, &job.file)
    return 0


cdef int seal_snapshot(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Make a written file durable, check it, and give it its name."""
    cdef FileWriter *file = job.file
    cdef FileReader *reader
    cdef Pacer pacer
    cdef int result = writer_seal(file)
    if result < 0:
        fail_job(job, result, file.reason)
    elif not file.memory:
        reader = open_sealed_file(worker.snapshots, job, file)
        if reader != NULL:
            pacer_begin(&pacer, worker.snapshots.wal, WRITING_RATIO)
            result = reader_prove(reader, &pacer)
            if result < 0:
                fail_job(job, result, reader.reason)
            reader_free(reader)
    if job.result == 0:
        finish_file(worker.snapshots, job, &job.file)
    if job.result:
        drop_file(worker.snapshots, &job.file)
    return 0


# The snapshot transfer


cdef void close_reader(SnapshotWorker *worker, FileReader *reader) noexcept nogil:
    """Close a snapshot that was being sent. If a newer one has replaced it, that deletes the file."""
    if not worker.snapshots.in_memory:
        discard_file(worker.snapshots.wal, reader.fd)
        reader.fd = -1
    reader_free(reader)


cdef void close_readers(SnapshotWorker *worker) noexcept nogil:
    """Close the files of all snapshots that are being sent."""
    while not worker.readers.empty():
        close_reader(worker, worker.readers.back())
        worker.readers.pop_back()


cdef FileReader *reader_of(SnapshotWorker *worker, SnapshotJob *job) except? NULL nogil:
    """Return an open reader for the snapshot of a job. NULL: the job has failed."""
    cdef FaultTable *faults = worker.snapshots.faults
    cdef FileReader *reader
    cdef string path
    cdef size_t i
    cdef int fd, result
    for i in range(worker.readers.size()):
        reader = worker.readers[i]
        if reader.index == job.index and reader.term == job.term and reader.head.id == job.id:
            worker.readers.erase(worker.readers.begin() + i)
            worker.readers.push_back(reader)
            return reader
    reader = file_reader_new(faults)
    if worker.snapshots.in_memory:
        fd = job.fd
        job.fd = -1
    else:
        path = snapshot_file(worker.snapshots.directory, job.index, job.term, b"snap")
        fd = io_open(faults, path.c_str(), O_RDWR)  # discard_file shortens it
        if fd == -EACCES:
            fd = io_open(faults, path.c_str(), O_RDONLY)
    reader.reason = b"opening the snapshot"
    result = fd if fd < 0 else reader_open(reader, fd)
    if result == 0 and (reader.head.id != job.id or reader.content != job.size):
        result = -EBADMSG
        reader.reason = b"the file holds another snapshot"
    if result < 0:
        fail_job(job, result, reader.reason)
        reader_free(reader)
        return NULL
    if worker.readers.size() == READERS_MAX:
        close_reader(worker, worker.readers.front())
        worker.readers.erase(worker.readers.begin())
    worker.readers.push_back(reader)
    return reader


cdef int pace_sending(SnapshotWorker *worker, SnapshotJob *job, uint64_t member, uint64_t size) except -1 nogil:
    """Wait until a member that catches up may get so many more bytes. `job.size` is that of the store or its snapshot."""
    cdef uint64_t snapshot_mib = max(job.size >> 20, <uint64_t>SENDING_PACED_MIB)
    cdef Pacer *pacer
    if worker.sending.size() > MEMBERS_MAX:
        worker.sending.clear()  # some are of former members
    pacer = &worker.sending[member]
    if pacer.wal == NULL or pacer_is_unused(pacer):
        pacer_begin(pacer, worker.snapshots.wal, SENDING_RATIO)
    job.is_paced = job.is_paced and pacer_wait(pacer, size * SENDING_PACED_MIB // snapshot_mib)
    return 0


cdef int read_chunk(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Read a chunk for a follower."""
    cdef FileReader *reader = reader_of(worker, job)
    cdef entry new_entry
    cdef int64_t got
    if reader == NULL:
        return 0
    pace_sending(worker, job, job.message.receiver, job.message.length)
    worker.read_at = clock_microseconds()
    new_entry.term = 0
    new_entry.kind = 0
    new_entry.offset = 0
    new_entry.length = <uint32_t>job.message.length
    new_entry.data = buffer_new(new_entry.length)
    if new_entry.data == NULL:
        return fail_job(job, -ENOMEM, b"memory")
    got = reader_read(reader, job.message.offset, new_entry.data.bytes, new_entry.length)
    if got < 0:
        fail_job(job, <int>got, reader.reason)
    elif <uint64_t>got != new_entry.length:
        fail_job(job, -EBADMSG, b"the snapshot is shorter than announced")
    job.data = EntryRef(new_entry)
    buffer_release(new_entry.data)  # the job has a reference of its own
    return 0


cdef int read_entries(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Read entries for a follower from the log."""
    cdef EntryRange wanted = EntryRange(job.fetch.first_index, job.fetch.last_index, job.fetch.term, job.fetch.max_bytes)
    cdef vector[entry] found
    cdef uint64_t size = 0
    cdef size_t i
    cdef int result
    if worker.bookmarks.size() > MEMBERS_MAX:
        worker.bookmarks.clear()  # some are of former members
    result = wal_fetch(worker.snapshots.wal, &worker.bookmarks[job.fetch.peer], wanted, &found)
    job.entries.reserve(found.size())
    for i in range(found.size()):
        job.entries.push_back(EntryRef(found[i]))
        size += record_size(found[i].length)
    entries_release(found.data(), found.size())
    pace_sending(worker, job, job.fetch.peer, size)
    return fail_job(job, result, b"reading the log for a follower") if result < 0 else 0


cdef int write_chunk(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Write a received chunk."""
    cdef FileWriter *file
    cdef int result
    if job.first:
        drop_file(worker.snapshots, &worker.receiving)
        begin_file(worker.snapshots, job, &worker.receiving)
    file = worker.receiving
    if job.result == 0 and (file == NULL or file.id != job.id or file.index != job.index or file.content != job.offset):
        job.result = SNAPSHOT_STALE
        return 0
    if job.result == 0:
        result = writer_append(file, entry_bytes(<const entry *>&job.data), job.data.length)
        if result < 0:
            fail_job(job, result, file.reason)
    if job.result:
        drop_file(worker.snapshots, &worker.receiving)
    return 0


cdef int restore_store(SnapshotWorker *worker, SnapshotJob *job, FileReader *reader) except -1 nogil:
    """Build a store from a complete file. That checks the file too."""
    cdef uint8_t *block = <uint8_t *>malloc(FILE_BLOCK_BYTES)
    cdef uint64_t at = 0
    cdef int64_t got = 0
    cdef int result = 0
    cdef StoreState *store
    if block == NULL:
        return fail_job(job, -ENOMEM, b"memory")
    job.restoring = restore_begin(STORE_VERSION)
    while at < reader.content:
        if flag_get(&worker.stopping):
            job.result = SNAPSHOT_STOPPED
            break
        got = reader_read(reader, at, block, FILE_BLOCK_BYTES)
        if got < 0:
            fail_job(job, <int>got, reader.reason)
            break
        result = restore_block(job.restoring, block, <size_t>got)
        if result < 0:
            break
        at += <uint64_t>got
    free(block)
    if result < 0:
        return -1
    if job.result:
        return 0
    store = restore_finish(job.restoring)
    job.state = store
    # After a restore or recovery, the content has the term of its last entry, which is below the first term of the new cluster.
    if store.applied_index != job.index or store.applied_term > job.term:
        job.result = SNAPSHOT_DAMAGED
        with gil:
            job.error = f"the snapshot ends with entry {store.applied_index} of term {store.applied_term} instead".encode()
    return 0


ctypedef int (*feed_function)(SnapshotReader *reader, const uint8_t *bytes, size_t length) noexcept nogil


cdef int restore_block(SnapshotReader *reader, const uint8_t *bytes, size_t length) noexcept nogil:
    """Feed a block without an exception check, so that the caller can free the block first."""
    cdef feed_function feed = <feed_function>restore_feed
    return feed(reader, bytes, length)


cdef int install_snapshot(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Check a received file, build a store from it, and give the file its name."""
    cdef FileWriter *file = worker.receiving
    cdef FileReader *reader
    cdef int result
    if file == NULL or file.id != job.id or file.index != job.index or file.content != job.size:
        job.result = SNAPSHOT_STALE
        return 0
    result = writer_seal(file)
    if result < 0:
        return fail_job(job, result, file.reason)
    reader = open_sealed_file(worker.snapshots, job, file)
    if reader == NULL:
        return 0
    result = (<restore_function>restore_store)(worker, job, reader)
    reader_free(reader)
    if result < 0:
        return -1
    if job.result == 0:
        finish_file(worker.snapshots, job, &worker.receiving)
    return 0


ctypedef int (*restore_function)(SnapshotWorker *worker, SnapshotJob *job, FileReader *reader) noexcept nogil


# Jobs


cdef int run_job(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Do a job, by its kind."""
    cdef int error
    if job.kind == JOB_NOTE_LOSS:
        error = write_note(worker.snapshots, ACKNOWLEDGED_NOTE, &job.note)
        return fail_job(job, -error, b"writing ACKNOWLEDGED") if error else 0
    if job.kind == JOB_NOTE_AGES:
        error = write_ages_note(worker.snapshots, &job.note)
        return fail_job(job, -error, b"writing AGES") if error else 0
    if job.kind == JOB_WRITE:
        return write_snapshot(worker, job)
    if job.kind == JOB_SEAL:
        return seal_snapshot(worker, job)
    if job.kind == JOB_DISCARD:
        drop_file(worker.snapshots, &job.file)
        return 0
    if job.kind == JOB_READ_CHUNK:
        return read_chunk(worker, job)
    if job.kind == JOB_FETCH:
        return read_entries(worker, job)
    if job.kind == JOB_WRITE_CHUNK:
        return write_chunk(worker, job)
    if job.kind == JOB_INSTALL:
        return install_snapshot(worker, job)
    if job.kind == JOB_ABANDON:
        drop_file(worker.snapshots, &worker.receiving)
        return 0
    store_free(job.state)
    job.state = NULL
    return 0


ctypedef int (*run_function)(SnapshotWorker *worker, SnapshotJob *job) noexcept nogil


cdef void run_job_safely(SnapshotWorker *worker, SnapshotJob *job) noexcept nogil:
    """Run a job. An exception becomes its result."""
    # This type has no exception, so Cython leaves a pending one in the state of this thread.
    cdef run_function body = <run_function>run_job
    if body(worker, job) < 0:
        fail_job_by_exception(job)
    if job.result and job.kind == JOB_INSTALL:
        drop_file(worker.snapshots, &worker.receiving)
        store_free(job.state)
        job.state = NULL
    restore_free(job.restoring)
    job.restoring = NULL


cdef SnapshotJob *new_job(uint8_t kind) except NULL nogil:
    """Return a new job, which the caller fills in."""
    cdef SnapshotJob *job = new SnapshotJob()
    job.kind = kind
    job.fd = -1
    return job


cdef void job_free(Snapshots *snapshots, SnapshotJob *job) noexcept nogil:
    """Free a job and everything that it holds. An unfinished file is deleted."""
    if job == NULL:
        return
    snapshot_end(job.content)
    drop_file(snapshots, &job.file)
    restore_free(job.restoring)
    store_free(job.state)
    if job.fd >= 0:
        io_close(job.fd)
    del job


cdef SnapshotJob *next_job(SnapshotWorker *worker) noexcept nogil:
    """Wait for a job. NULL: the thread has to end, or it is time to look for unused readers."""
    cdef SnapshotJob *job = NULL
    cdef timespec until = seconds_from_now(1)
    pthread_mutex_lock(&worker.lock)
    while worker.jobs.empty() and not flag_get(&worker.stopping):
        if worker.readers.empty():
            pthread_cond_wait(&worker.has_work, &worker.lock)
        elif condition_wait_until(&worker.has_work, &worker.lock, &until) != 0:
            break
    if not worker.jobs.empty() and not flag_get(&worker.stopping):
        job = worker.jobs.front()
        worker.jobs.pop_front()
    pthread_mutex_unlock(&worker.lock)
    return job


cdef void return_job(Snapshots *snapshots, SnapshotJob *job) noexcept nogil:
    """Return a job to the loop."""
    pthread_mutex_lock(&snapshots.lock)
    snapshots.done.push_back(job)
    flag_set(&snapshots.has_done)
    pthread_mutex_unlock(&snapshots.lock)
    poller_wake(snapshots.poll)


cdef void worker_main(void *context) noexcept nogil:
    """A snapshot thread."""
    cdef SnapshotWorker *worker = <SnapshotWorker *>context
    cdef SnapshotJob *job
    # This gives the thread a state, which keeps an exception until it is converted to text.
    while not flag_get(&worker.stopping):
        job = next_job(worker)
        if job != NULL:
            run_job_safely(worker, job)
            return_job(worker.snapshots, job)
        if not worker.readers.empty() and clock_microseconds() - worker.read_at > <uint64_t>READER_IDLE_SECONDS * 1000000:
            close_readers(worker)
    close_readers(worker)
    drop_file(worker.snapshots, &worker.receiving)


cdef int worker_start(SnapshotWorker *worker, Snapshots *snapshots, const char *name) except -1:
    """Start a thread that does jobs until it has to stop."""
    worker.snapshots = snapshots
    pthread_mutex_init(&worker.lock, NULL)
    condition_init(&worker.has_work)
    thread_start(&worker.thread, worker_main, worker, name)
    worker.running = True
    return 0


cdef int worker_put(SnapshotWorker *worker, SnapshotJob *job) except -1 nogil:
    """Give a job to a thread. It comes back through Snapshots.done, also if it fails."""
    pthread_mutex_lock(&worker.lock)
    worker.jobs.push_back(job)
    pthread_cond_signal(&worker.has_work)
    pthread_mutex_unlock(&worker.lock)
    return 0


cdef void worker_stop(SnapshotWorker *worker) noexcept nogil:
    """Wait until a thread has ended, and free the jobs that it did not begin."""
    if worker.running:
        pthread_mutex_lock(&worker.lock)
        flag_set(&worker.stopping)
        pthread_cond_broadcast(&worker.has_work)
        pthread_mutex_unlock(&worker.lock)
        pthread_join(worker.thread, NULL)
        worker.running = False
    while not worker.jobs.empty():
        job_free(worker.snapshots, worker.jobs.front())
        worker.jobs.pop_front()
