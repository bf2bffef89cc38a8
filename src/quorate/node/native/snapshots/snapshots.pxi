"""Snapshots as the loop sees them: how one is made, what is sent, what arrives, and what the log may forget.

The rules (docs/reference/raft.md, "Snapshots"):

- A snapshot of this node gets its name only when the log has the same last entry, by index and term, durably. The core's
  persisted_index says so. Until then the file has a temporary name, which no restart uses.
- A received snapshot gets its name only when the hard state of the step that brought its last chunk is durable.
- When a store was built from it, the new beginning of the log goes to the disk and the core learns of it at once, so that no
  entry comes between. Entries after the snapshot stay only if the log agrees with the snapshot.
- The thread that checked the new file deletes the previous one afterwards.

Work that takes long is done by the two threads of snapshot_files.pxi. Everything here is short: holding a version, replacing
the roots of the trees, telling the core. Nothing here depends on what a store contains.
"""

cdef enum:
    RECLAIMED_PER_TURN = 2048  # rows and nodes that one turn frees: some tenths of a millisecond

cdef uint64_t SNAPSHOT_BACKOFF_MIN_US = 1000000   # after a failure
cdef uint64_t SNAPSHOT_BACKOFF_MAX_US = 60000000


cdef int open_snapshots(Loop *loop, object storage, object config, uint64_t seed, uint64_t growth_max) except -1:
    """Prepare the snapshots of a node. `storage` must stay open until the threads have stopped.

    A node without entries may call this again for another storage. Its threads have never had a job.
    """
    cdef Snapshots *snapshots = loop.snapshots
    cdef Faults faults = storage.snapshots.faults
    cdef string newest
    identity = storage.identity
    meta = storage.restart.snapshot
    if snapshots == NULL:
        snapshots = new Snapshots()
        loop.snapshots = snapshots
        snapshots.fd = -1
        snapshots.idle = True
        pthread_mutex_init(&snapshots.lock, NULL)
    snapshots.faults = table_of(faults)
    snapshots.wal = loop.disk.wal
    snapshots.in_memory = storage.directory is None
    if storage.directory is not None:
        snapshots.directory = os.fsencode(storage.directory.snapshot_path)
        snapshots.data_directory = os.fsencode(storage.directory.path)
    memcpy(snapshots.cluster, <const char *>(<bytes>identity.cluster), 16)
    snapshots.node, snapshots.incarnation = identity.node, identity.incarnation
    snapshots.log_bytes = config.snapshot_log_bytes
    snapshots.growth_max = growth_max
    snapshots.peak_bytes = forest_bytes(loop.store.trees)  # before the log is replayed, which may delete keys
    if storage.directory is not None and is_in_memory(storage.directory.path):
        snapshots.kept_max = 8 * growth_max
    snapshots.random = seed | 1
    if meta is not None:
        with storage.snapshots.open(term=meta.term, index=meta.index) as reader:
            snapshots.index, snapshots.term, snapshots.id, snapshots.size = meta.index, meta.term, meta.id, reader.size
        newest = snapshot_file(snapshots.directory, snapshots.index, snapshots.term, b"snap")
        if snapshots.in_memory:
            with storage.snapshots.file() as file:
                snapshots.fd = fcntl(file.fileno(), F_DUPFD_CLOEXEC, 3)
    snapshots.base_term, snapshots.base_index = storage.restart.base
    storage.snapshots.clean(snapshots.index)
    if storage.directory is not None:
        wal_watch(snapshots.wal, storage.directory, newest)
    return 0


cdef int start_snapshot_threads(Loop *loop) except -1:
    """Start the snapshot writer and the snapshot transfer."""
    cdef Snapshots *snapshots = loop.snapshots
    snapshots.poll = loop.poll
    # The kernel allows 15 characters.
    worker_start(&snapshots.writer, snapshots, b"quorate-snap-wr")
    worker_start(&snapshots.transfer, snapshots, b"quorate-snap-tx")
    return 0


cdef void stop_snapshot_threads(Loop *loop) noexcept nogil:
    """End both threads, and delete what is not finished. Waits for a running system call."""
    cdef Snapshots *snapshots = loop.snapshots
    if snapshots == NULL:
        return
    worker_stop(&snapshots.writer)
    worker_stop(&snapshots.transfer)
    job_free(snapshots, snapshots.written)
    snapshots.written = NULL
    while not snapshots.done.empty():
        job_free(snapshots, snapshots.done.front())
        snapshots.done.pop_front()


cdef void clear_snapshots(Loop *loop) noexcept nogil:
    cdef Snapshots *snapshots = loop.snapshots
    if snapshots == NULL:
        return
    stop_snapshot_threads(loop)
    if snapshots.fd >= 0:
        io_close(snapshots.fd)
    loop.snapshots = NULL
    del snapshots


# Compacting the log


cdef int report_snapshot(Loop *loop, uint64_t base, uint64_t kept) except -1 nogil:
    """Tell the core about the newest snapshot, which followers get from now on.

    A restart will need only the log after `base`. The entries after `kept` can still be sent to followers.
    """
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t base_term = 0
    cdef bint is_in_log = log_term(&loop.core.log, base, &base_term)
    cdef Event event
    event.type = COMPACT
    event.index = snapshots.index
    event.size = snapshots.size
    event.digest = snapshots.id
    event.mode = 1
    event.ticket = kept
    loop_step(loop, &event)
    wal_keep_after(snapshots.wal, loop.core.log.snapshot_index)
    if is_in_log and base > snapshots.base_index and loop.core.own_snapshot_index == snapshots.index:
        snapshots.base_index = base
        snapshots.base_term = base_term
        snapshots.base_due = True
    return 0


cdef int release_kept_log(Loop *loop) except -1 nogil:
    """Free the segments that were kept for members, when none has needed them for a while or the disk is full."""
    cdef Snapshots *snapshots = loop.snapshots
    if base_for_peers(loop.core) < snapshots.base_index and not loop.disk.full:
        snapshots.kept_needed_at = loop.core.now_us
    elif loop.core.now_us - snapshots.kept_needed_at > KEPT_IDLE_US or loop.disk.full:
        report_snapshot(loop, snapshots.base_index, snapshots.base_index)
        snapshots.base_due = True  # the log looks for segments to delete after each write
    return 0


cdef int report_first_snapshot(Loop *loop) except -1 nogil:
    """Tell the core which snapshot the node started with."""
    cdef uint64_t base
    if loop.snapshots.index > loop.core.own_snapshot_index:
        base = tail_base(loop.core, loop.snapshots.index)
        report_snapshot(loop, base, base)
    return 0


# Snapshots of this node


cdef void count_applied(Loop *loop, const entry *entries, size_t count) noexcept nogil:
    """Count the bytes that applied entries take in the log, which decide when the next snapshot is due."""
    cdef size_t i
    for i in range(count):
        loop.snapshots.log_since += record_size(entries[i].length)


cdef uint64_t new_snapshot_id(Snapshots *snapshots) noexcept nogil:
    """Return a random id, not 0. It distinguishes the chunks of two snapshots of the same entry."""
    cdef uint64_t z
    snapshots.random += <uint64_t>0x9E3779B97F4A7C15
    z = snapshots.random
    z = (z ^ (z >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    z = (z ^ (z >> 27)) * <uint64_t>0x94D049BB133111EB
    return (z ^ (z >> 31)) | 1


cdef int copy_configuration(SnapshotJob *job, const Configuration *configuration, uint64_t index) except -1 nogil:
    """Write the members as of the snapshot into a job."""
    cdef EntryRef encoded
    configuration_encode(configuration, &encoded)
    job.configuration.resize(encoded.length)
    memcpy(job.configuration.data(), entry_bytes(<const entry *>&encoded), encoded.length)
    job.configuration_index = index
    return 0


cdef int begin_snapshot(Loop *loop, uint64_t now) except -1 nogil:
    """Hold the current version of the store, and have it written."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t term, configuration_index
    cdef Configuration *configuration
    cdef SnapshotJob *job
    if loop.applied.index <= loop.core.own_snapshot_index or not log_term(&loop.core.log, loop.applied.index, &term):
        return 0
    configuration = log_configuration(&loop.core.log, loop.applied.index, &configuration_index)
    if configuration.incoming.empty():
        return 0  # a node that joins does not know the voters yet, and its snapshot would be useless (Raft §7)
    job = new_job(JOB_WRITE)
    job.content = snapshot_begin(loop.store)
    job.index = snapshot_index(job.content)
    job.term = term
    job.id = new_snapshot_id(snapshots)
    job.begun_at = now
    job.base_index = tail_base(loop.core, job.index)
    snapshots.held_revision = job.content.version.revision
    copy_configuration(job, configuration, configuration_index)
    snapshots.own = PROGRESS_WORKING
    snapshots.log_covered = snapshots.log_since
    snapshots.peak_covered = snapshots.peak_bytes
    snapshots.peak_bytes = forest_bytes(loop.store.trees)
    return worker_put(&snapshots.writer, job)


cdef int snapshot_failed(Loop *loop, SnapshotJob *job) except -1 nogil:
    """A snapshot of this node failed. The log grows until another one succeeds after a pause."""
    cdef Snapshots *snapshots = loop.snapshots
    snapshots.own = PROGRESS_NONE
    snapshots.peak_bytes = max(snapshots.peak_bytes, snapshots.peak_covered)
    snapshots.backoff = min(max(2 * snapshots.backoff, SNAPSHOT_BACKOFF_MIN_US), SNAPSHOT_BACKOFF_MAX_US)
    snapshots.retry_at = clock_microseconds() + snapshots.backoff
    return note_failure(loop, job)


cdef void end_failures(Snapshots *snapshots) noexcept nogil:
    """A snapshot has replaced the log, whatever has kept earlier ones from that."""
    snapshots.backoff = 0
    snapshots.was_due_at_start = False


cdef int note_failure(Loop *loop, SnapshotJob *job) except -1 nogil:
    """Publish why a job failed."""
    pthread_mutex_lock(&loop.shared.lock)
    loop.snapshots.stats.failed += 1
    loop.snapshots.last_error = job.error
    pthread_mutex_unlock(&loop.shared.lock)
    return 0


cdef int keep_newest(Loop *loop, SnapshotJob *job) except -1 nogil:
    """The file of this job is the newest snapshot."""
    cdef Snapshots *snapshots = loop.snapshots
    snapshots.index = job.index
    snapshots.term = job.term
    snapshots.id = job.id
    snapshots.size = job.size
    if snapshots.in_memory:
        if snapshots.fd >= 0:
            io_close(snapshots.fd)
        snapshots.fd = job.fd
        job.fd = -1
    return 0


cdef int maybe_seal(Loop *loop) except -1 nogil:
    """Have a written snapshot named when the log has its last entry, by index and term, durably."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotJob *job = snapshots.written
    if job.index <= snapshots.index:
        job.kind = JOB_DISCARD  # a newer one was installed meanwhile
        snapshots.own = PROGRESS_NONE
    elif loop.core.persisted_index < job.index or loop.core.last_applied < job.index or snapshots.incoming == PROGRESS_ENDING:
        return 0
    else:
        job.kind = JOB_SEAL
        history_for_snapshot(loop.core, job.index, &job.note)
        job.old_index = snapshots.index
        job.old_term = snapshots.term
        snapshots.own = PROGRESS_ENDING
    snapshots.written = NULL
    return worker_put(&snapshots.writer, job)


cdef int snapshot_sealed(Loop *loop, SnapshotJob *job) except -1 nogil:
    """A snapshot of this node is complete."""
    cdef Snapshots *snapshots = loop.snapshots
    snapshots.own = PROGRESS_NONE
    end_failures(snapshots)
    snapshots.log_since -= snapshots.log_covered
    if loop.disk.full:
        # Do not repeat this after each entry if the disk is still full.
        snapshots.retry_at = clock_microseconds() + SNAPSHOT_BACKOFF_MIN_US
    keep_newest(loop, job)
    pthread_mutex_lock(&loop.shared.lock)
    snapshots.stats.made += 1
    snapshots.stats.last_us = clock_microseconds() - job.begun_at
    pthread_mutex_unlock(&loop.shared.lock)
    return report_snapshot(loop, job.base_index, kept_base(loop, job.base_index, job.free_bytes))


cdef void count_one(Loop *loop, uint64_t *counter) noexcept nogil:
    """Increment a counter that other threads read."""
    pthread_mutex_lock(&loop.shared.lock)
    counter[0] += 1
    pthread_mutex_unlock(&loop.shared.lock)


# Sending


cdef int send_chunk(Loop *loop, Message *message) except -1 nogil:
    """Have a chunk for a follower read. It is sent afterwards."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotJob *job
    cdef size_t i
    for i in range(snapshots.reads.size()):
        job = snapshots.reads[i]
        if job.message.receiver == message.receiver and job.id == message.digest and job.offset == message.offset:
            return 0  # it is being read already
    job = new_job(JOB_READ_CHUNK)
    job.index = message.index
    job.term = message.log_term
    job.id = message.digest
    job.size = message.size
    job.offset = message.offset
    job.message = message[0]
    job.is_paced = commits_advance(loop)
    if snapshots.in_memory and snapshots.fd >= 0 and snapshots.id == job.id:
        job.fd = fcntl(snapshots.fd, F_DUPFD_CLOEXEC, 3)
    snapshots.reads.push_back(job)
    return worker_put(&snapshots.transfer, job)


cdef int chunk_read(Loop *loop, SnapshotJob *job) except -1 nogil:
    """Send a chunk that was read, or tell the core that the snapshot cannot be sent."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef Event event
    cdef size_t i
    for i in range(snapshots.reads.size()):
        if snapshots.reads[i] == job:
            snapshots.reads.erase(snapshots.reads.begin() + i)
            break
    if loop.core.role != LEADER or loop.core.current_term != job.message.term:
        return 0
    if job.result:
        if job.result != -ENOENT:  # a newer snapshot has replaced it; the watchdog reports any other loss
            note_failure(loop, job)
        event.type = SNAPSHOT_FAILED
        event.index = job.index
        event.id = job.message.receiver
        return loop_step(loop, &event)
    job.message.data = job.data
    if send_message(&loop.peers, &job.message, clock_microseconds()) == PEERS_QUEUED:
        count_one(loop, &snapshots.stats.chunks_sent)
    return 0


cdef int fetch_entries(Loop *loop, const Update *update) except -1 nogil:
    """Have the entries read that followers need, and that are no longer in memory."""
    cdef SnapshotJob *job
    cdef size_t i
    for i in range(update.fetches.size()):
        job = new_job(JOB_FETCH)
        job.fetch = update.fetches[i]
        job.size = max(loop.snapshots.size, forest_bytes(loop.store.trees))
        job.is_paced = commits_advance(loop)
        worker_put(&loop.snapshots.transfer, job)
    return 0


cdef int entries_fetched(Loop *loop, SnapshotJob *job) except -1 nogil:
    """Pass the entries that were read to the core, which sends them. Without any, it sends a snapshot instead."""
    cdef Event event
    if job.result and job.fetch.first_index > loop.core.log.snapshot_index:  # else they were compacted meanwhile
        note_failure(loop, job)
        loop.snapshots.unreadable_index = max(loop.snapshots.unreadable_index, job.fetch.first_index + 1)
    pthread_mutex_lock(&loop.shared.lock)
    loop.snapshots.stats.entries_fetched += job.entries.size()
    pthread_mutex_unlock(&loop.shared.lock)
    event.type = FETCHED
    event.ticket = job.fetch.id
    event.id = job.fetch.peer
    event.index = job.fetch.first_index
    event.entries.swap(job.entries)
    return loop_step(loop, &event)


# Receiving


cdef int receive_chunk(Loop *loop, Update *update) except -1 nogil:
    """Have a received chunk written. Takes its answer out of the update."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotChunk *chunk = &update.chunk
    cdef SnapshotJob *job = new_job(JOB_WRITE_CHUNK)
    cdef size_t i
    job.first = chunk.offset == 0
    job.last = chunk.done
    job.index = chunk.index
    job.term = chunk.term
    job.id = chunk.digest
    job.size = chunk.size
    job.offset = chunk.offset
    job.data = chunk.data
    if job.first:
        copy_configuration(job, &chunk.configuration, chunk.configuration_index)
        snapshots.incoming = PROGRESS_WORKING
        snapshots.incoming_index = chunk.index
        snapshots.incoming_term = chunk.term
        snapshots.incoming_id = chunk.digest
        snapshots.incoming_size = chunk.size
    # The answer asks for the next chunk. It waits until this one is written, so that a slow disk is not flooded.
    for i in range(update.messages_after.size()):
        if update.messages_after[i].type == INSTALL_SNAPSHOT_RESPONSE:
            job.message = move(update.messages_after[i])
            job.has_message = True
            update.messages_after.erase(update.messages_after.begin() + i)
            break
    job.ticket = loop.disk.wanted_ticket
    return worker_put(&snapshots.transfer, job)


cdef int refuse_incoming(Loop *loop, uint64_t index) except -1 nogil:
    """A received snapshot cannot be installed. The core tells the leader, which starts again after a pause."""
    cdef Event event
    loop.snapshots.incoming = PROGRESS_NONE
    event.type = SNAPSHOT_FAILED
    event.index = index
    return loop_step(loop, &event)


cdef int chunk_written(Loop *loop, SnapshotJob *job) except -1 nogil:
    """A received chunk was written, so its answer may be sent."""
    cdef Snapshots *snapshots = loop.snapshots
    if snapshots.incoming != PROGRESS_WORKING or snapshots.incoming_id != job.id or job.result == SNAPSHOT_STALE:
        return 0
    if job.result:
        note_failure(loop, job)
        return refuse_incoming(loop, job.index)
    count_one(loop, &snapshots.stats.chunks_received)
    if job.has_message:
        if loop.disk.durable_ticket >= job.ticket:
            send_message(&loop.peers, &job.message, clock_microseconds())
        else:
            defer_messages(loop).push_back(move(job.message))
    if job.last:
        snapshots.incoming = PROGRESS_WRITTEN
        snapshots.incoming_ticket = job.ticket
    return 0


cdef int maybe_install(Loop *loop) except -1 nogil:
    """Install a received snapshot when the hard state of the step that brought its last chunk is durable."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotJob *job
    if loop.disk.durable_ticket < snapshots.incoming_ticket or snapshots.own == PROGRESS_ENDING:
        return 0
    if snapshots.own == PROGRESS_WORKING and snapshots.growth_max:
        return 0  # the memory limit has no room for a third version of the store
    if snapshots.incoming_index <= snapshots.index:
        # A snapshot of this node is newer by now, and its file must stay.
        abandon_incoming(snapshots)
        return refuse_incoming(loop, snapshots.incoming_index)
    job = new_job(JOB_INSTALL)
    job.index = snapshots.incoming_index
    history_for_snapshot(loop.core, job.index, &job.note)
    job.term = snapshots.incoming_term
    job.id = snapshots.incoming_id
    job.size = snapshots.incoming_size
    job.old_index = snapshots.index
    job.old_term = snapshots.term
    snapshots.incoming = PROGRESS_ENDING
    return worker_put(&snapshots.transfer, job)


cdef int abandon_incoming(Snapshots *snapshots) except -1 nogil:
    """Delete the received chunks."""
    cdef SnapshotJob *job = new_job(JOB_ABANDON)
    snapshots.incoming = PROGRESS_NONE
    return worker_put(&snapshots.transfer, job)


cdef int raise_newer_snapshot(const SnapshotJob *job) except -1 nogil:
    with gil:
        raise NodeFailed((<bytes>job.error).decode(errors="replace"))


cdef int snapshot_installed(Loop *loop, SnapshotJob *job) except -1 nogil:
    """Replace the store by the one that was built from a received snapshot."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef StoreState *store = loop.store
    cdef StoreState *fresh = job.state
    cdef SnapshotJob *old_state
    cdef Event event
    snapshots.incoming = PROGRESS_NONE
    if job.result:
        note_failure(loop, job)
        if job.result == SNAPSHOT_NEWER:
            return raise_newer_snapshot(job)
        return refuse_incoming(loop, job.index)
    keep_newest(loop, job)
    if job.index > loop.core.commit_index:
        snapshots.base_index = job.index
        snapshots.base_term = job.term
        snapshots.base_due = False
        wal_keep_after(snapshots.wal, job.index)
        move_log_base(loop, job.index, job.term)
    if fresh.applied_index > store.applied_index:
        # Readers see a single change. Watches learn that events are missing when they ask for more.
        store_exchange(store, fresh)
        snapshots.log_since = 0
        snapshots.log_covered = 0
        end_failures(snapshots)
        snapshots.peak_bytes = forest_bytes(store.trees)
        skip_to_snapshot(loop, job.index)
        begin_reclaiming(snapshots)
    # Freeing the sessions and events of the old store may take long.
    old_state = new_job(JOB_FREE)
    old_state.state = fresh
    job.state = NULL
    worker_put(&snapshots.writer, old_state)
    count_one(loop, &snapshots.stats.installed)
    event.type = SNAPSHOT_PERSISTED
    event.index = job.index
    event.term = job.term
    return loop_step(loop, &event)


# Each turn


cdef int queue_ages_note(Loop *loop, vector[uint8_t] *content) except -1 nogil:
    """Have the note AGES written, unless the disk is still busy with the previous one. Takes over the content."""
    cdef SnapshotJob *job
    if loop.snapshots.is_noting_ages:
        return 0
    loop.snapshots.is_noting_ages = True
    job = new_job(JOB_NOTE_AGES)
    job.note.swap(content[0])
    return worker_put(&loop.snapshots.transfer, job)


cdef void begin_reclaiming(Snapshots *snapshots) noexcept nogil:
    """There may be memory of an old version to free."""
    snapshots.reclaiming = True
    snapshots.idle = False
    snapshots.left = 0


cdef void reclaim_memory(Loop *loop) noexcept nogil:
    """Free a portion of old versions. If a reader still uses them, there is no hurry."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t left = forest_reclaim(loop.store.trees, RECLAIMED_PER_TURN)
    snapshots.idle = left == snapshots.left
    snapshots.left = left
    snapshots.reclaiming = left != 0


cdef SnapshotJob *next_finished_job(Snapshots *snapshots) noexcept nogil:
    cdef SnapshotJob *job = NULL
    pthread_mutex_lock(&snapshots.lock)
    if snapshots.done.empty():
        snapshots.has_done = 0
    else:
        job = snapshots.done.front()
        snapshots.done.pop_front()
    pthread_mutex_unlock(&snapshots.lock)
    return job


cdef int finish_job(Loop *loop, SnapshotJob *job) except -1 nogil:
    """Process a job that a thread has returned."""
    cdef Snapshots *snapshots = loop.snapshots
    if job.is_paced:
        count_one(loop, &snapshots.stats.paced_reads)
    if job.kind == JOB_READ_CHUNK:
        return chunk_read(loop, job)
    if job.kind == JOB_FETCH:
        return entries_fetched(loop, job)
    if job.kind == JOB_WRITE_CHUNK:
        return chunk_written(loop, job)
    if job.kind == JOB_INSTALL:
        return snapshot_installed(loop, job)
    if job.kind == JOB_WRITE:
        begin_reclaiming(snapshots)  # what only the held version used
    if job.kind in (JOB_WRITE, JOB_SEAL) and job.result:
        return snapshot_failed(loop, job)
    if job.kind == JOB_SEAL:
        return snapshot_sealed(loop, job)
    if job.kind == JOB_NOTE_AGES:
        snapshots.is_noting_ages = False
    if job.kind in (JOB_NOTE_LOSS, JOB_NOTE_AGES) and job.result:
        return note_failure(loop, job)
    return 0


cdef int finish_jobs(Loop *loop) except -1 nogil:
    """Process all jobs that the threads have returned."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotJob *job
    while True:
        job = next_finished_job(snapshots)
        if job == NULL:
            return 0
        if job.kind == JOB_WRITE and job.result == 0:
            begin_reclaiming(snapshots)
            snapshots.own = PROGRESS_WRITTEN
            snapshots.written = job
            continue
        if (<job_function>finish_job)(loop, job) < 0:
            job_free(snapshots, job)
            return -1
        job_free(snapshots, job)


ctypedef int (*job_function)(Loop *loop, SnapshotJob *job) noexcept nogil


cdef int snapshots_tick(Loop *loop) except -1 nogil:
    """Process finished jobs, and begin a snapshot if one is due. Once a turn."""
    cdef Snapshots *snapshots = loop.snapshots
    if flag_get(&snapshots.has_done):
        finish_jobs(loop)
    watch_commits(loop)
    if snapshots.own == PROGRESS_WRITTEN:
        maybe_seal(loop)
    if snapshots.incoming == PROGRESS_WRITTEN:
        maybe_install(loop)
    elif snapshots.incoming == PROGRESS_WORKING and loop.core.commit_index >= snapshots.incoming_index:
        # The log has caught up without the snapshot. Without this, the core would never stop waiting for its last chunk.
        abandon_incoming(snapshots)
        refuse_incoming(loop, snapshots.incoming_index)
    if loop.core.log.snapshot_index < snapshots.base_index <= loop.core.own_snapshot_index:
        release_kept_log(loop)
    if snapshots.base_due and submit_log_base(loop, snapshots.base_index, snapshots.base_term):
        snapshots.base_due = False
    if snapshot_may_begin(loop):
        begin_snapshot(loop, clock_microseconds())
    limit_growth(loop)
    report_room(loop)
    if snapshots.reclaiming:
        reclaim_memory(loop)
    # A snapshot that arrives will need memory for a second store.
    snapshots.is_tidying = store_tidy(loop.store, loop.core.now_us, snapshots.incoming != PROGRESS_NONE)
    return 0


cdef bint snapshots_busy(Loop *loop) noexcept nogil:
    """Return whether there is work that no event will wake the loop for."""
    cdef Snapshots *snapshots = loop.snapshots
    return (snapshots.reclaiming and not snapshots.idle) or snapshots.is_tidying


cdef object snapshots_status(Loop *loop):
    """Return the stats of snapshots for status()."""
    cdef Snapshots *snapshots = loop.snapshots
    cdef SnapshotStats seen
    cdef string words
    pthread_mutex_lock(&loop.shared.lock)
    seen = snapshots.stats
    words = snapshots.last_error
    pthread_mutex_unlock(&loop.shared.lock)
    return {
        "index": seen.index, "bytes": seen.bytes, "made": seen.made, "installed": seen.installed, "failed": seen.failed,
        "chunks_sent": seen.chunks_sent, "chunks_received": seen.chunks_received, "log_bytes": seen.log_bytes,
        "log_base": seen.log_base, "entries_fetched": seen.entries_fetched, "paced_reads": seen.paced_reads,
        "last_seconds": seen.last_us / 1e6, "making": bool(seen.making), "receiving": bool(seen.receiving),
        "overdue": bool(seen.overdue), "failing": bool(seen.failing), "log_full": bool(seen.log_full),
        "trouble": (<bytes>words).decode(errors="replace") or None,
    }


cdef void publish_snapshots(Loop *loop) noexcept nogil:
    """Update the stats of snapshots. Under the lock of the loop."""
    cdef Snapshots *snapshots = loop.snapshots
    snapshots.stats.index = snapshots.index
    snapshots.stats.bytes = snapshots.size
    snapshots.stats.log_bytes = snapshots.log_since
    snapshots.stats.log_base = loop.core.log.snapshot_index
    snapshots.stats.making = snapshots.own != PROGRESS_NONE
    snapshots.stats.overdue = snapshots.is_overdue
    snapshots.stats.failing = snapshots.backoff != 0
    snapshots.stats.log_full = snapshots.is_log_at_bound
    snapshots.stats.receiving = snapshots.incoming != PROGRESS_NONE
