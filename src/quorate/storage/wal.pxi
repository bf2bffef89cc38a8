"""The write-ahead log: a bounded queue, and two threads that write it.

    submissions ──► queue ──► writer        writes everything that waits as one batch, with one fdatasync
                              preallocator  fills the next segment with zeros in advance (the reserve),
                                            and deletes or recycles segments after compaction

Neither thread takes the GIL or receives signals. `_storage.pxd` says for every field which thread may use it. segment.pxi has
the format of the records.

Batch n + 1 begins when batch n is durable. An error of the writer is final. An error of the preallocator is not: the log is
`full` until a later attempt succeeds.

The queue accepts only as much as the active segment and the reserve can hold. So a full disk shows as an answer of wal_submit,
and never in the middle of a write.
"""


cdef enum:
    # Limits of the queue. Beyond them wal_submit returns WAL_BUSY.
    QUEUE_OPERATIONS = 4096
    QUEUE_ENTRIES = 65536
    RETRY_SECONDS = 1  # between two attempts on a full disk
    FULL_SPARE = 16    # while the disk is full, a sixteenth of a segment is kept free of entries


cdef Wal *wal_new() except NULL:
    cdef Wal *wal = new Wal()
    wal.scratch = <uint8_t *>malloc(SCRATCH_BYTES)
    wal.parts = <iovec *>malloc(SCRATCH_PARTS * sizeof(iovec))
    wal.writing = <iovec *>malloc(SCRATCH_PARTS * sizeof(iovec))
    wal.staged_vote = <uint8_t *>malloc(8)
    if wal.scratch == NULL or wal.parts == NULL or wal.writing == NULL or wal.staged_vote == NULL:
        free(wal.scratch)
        free(wal.parts)
        free(wal.writing)
        free(wal.staged_vote)
        del wal
        raise MemoryError
    pthread_mutex_init(&wal.lock, NULL)
    pthread_mutex_init(&wal.reporting, NULL)
    wal.report_durable = NULL
    wal.is_corked = wal.owes_wakeup = False
    condition_init(&wal.writer_wakeup)
    condition_init(&wal.preallocator_wakeup)
    condition_init(&wal.progress)
    condition_init(&wal.watchdog.wakeup)
    wal.watchdog.running = False
    wal.faults = NULL
    wal.memory = False
    wal.sync = True
    wal.group = 0
    wal.notify_fd = -1
    wal.pid = getpid()
    wal.running = False
    wal.pending_bytes = wal.pending_entries = wal.active_left = 0
    wal.next_ticket = 1
    wal.completion.ticket = wal.completion.term = wal.completion.index = 0
    wal.submitted_hard_state.term = wal.submitted_hard_state.vote = wal.submitted_hard_state.commit = 0
    wal.submitted_last.term = wal.submitted_last.index = 0
    wal.submitted_base.term = wal.submitted_base.index = 0
    wal.reserve_ready = wal.full = wal.blocked = wal.stopping = False
    wal.full_error = wal.error = 0
    wal.needs_reserve = wal.has_large_batches = wal.is_hurried = wal.reserve_is_written = False
    wal.kept_index = <uint64_t>-1
    wal.busy_until_us = wal.written_end = wal.first_batch = 0
    wal.failed_operation = b""
    wal.error_offset = 0
    wal.batches = wal.bytes_written = 0
    memset(&wal.sync_times_us, 0, sizeof(wal.sync_times_us))
    wal.fd = wal.directory_fd = wal.reserve_fd = -1
    wal.sequence = wal.flushed = wal.requested_commit = 0
    wal.salt = 0
    wal.random = 1
    wal.hard_state = wal.submitted_hard_state
    wal.last = wal.base = wal.submitted_base
    wal.scratch_used = 0
    wal.part_count = 0
    wal.has_staged = wal.recycled = False
    return wal


cdef void close_files(Wal *wal) noexcept nogil:
    if wal.fd >= 0:
        io_close(wal.fd)
    if wal.directory_fd >= 0:
        io_close(wal.directory_fd)
    if wal.reserve_fd >= 0:
        io_close(wal.reserve_fd)
    wal.fd = wal.directory_fd = wal.reserve_fd = -1


cdef void wal_free(Wal *wal) noexcept nogil:
    """Free a log whose threads have ended. Submissions that were not written are lost."""
    cdef size_t i
    for i in range(wal.entries.size()):
        entry_release(&wal.entries[i])
    for i in range(wal.working_entries.size()):
        entry_release(&wal.working_entries[i])
    close_files(wal)
    pthread_cond_destroy(&wal.writer_wakeup)
    pthread_cond_destroy(&wal.preallocator_wakeup)
    pthread_cond_destroy(&wal.progress)
    pthread_cond_destroy(&wal.watchdog.wakeup)
    pthread_mutex_destroy(&wal.lock)
    pthread_mutex_destroy(&wal.reporting)
    free(wal.scratch)
    free(wal.parts)
    free(wal.writing)
    free(wal.staged_vote)
    del wal


cdef void notify(Wal *wal) noexcept nogil:
    """Wake the owner of the log, which waits for `notify_fd`."""
    cdef uint64_t one = 1
    if wal.notify_fd >= 0:
        # The write can fail if the pipe is full. Then the owner is going to wake up anyway.
        c_write(wal.notify_fd, &one, sizeof(one))


cdef void wal_set_reporter(Wal *wal, bint (*report_durable)(void *owner) noexcept nogil, void *owner) noexcept nogil:
    """Let the writer call a function after each batch, or no longer (NULL). If it returns True, `notify_fd` is not written."""
    pthread_mutex_lock(&wal.reporting)
    wal.report_durable, wal.owner = report_durable, owner
    pthread_mutex_unlock(&wal.reporting)


cdef void report_batch(Wal *wal) noexcept nogil:
    pthread_mutex_lock(&wal.reporting)
    if wal.report_durable == NULL or not wal.report_durable(wal.owner):
        notify(wal)
    pthread_mutex_unlock(&wal.reporting)


cdef void wal_cork(Wal *wal, cbool is_corked) noexcept nogil:
    """While the log is corked, submissions do not wake the writer, which would begin a batch with only the first of them."""
    wal.is_corked = is_corked
    if wal.owes_wakeup and not is_corked:
        wal.owes_wakeup = False
        pthread_cond_signal(&wal.writer_wakeup)


# The queue ---------------------------------------------------------------------------------------------------------


cdef uint64_t wal_submission_max(Wal *wal) noexcept nogil:
    """Return how many bytes of records one submission may have: as many as an empty segment holds."""
    return wal.identity.segment_bytes - SEGMENT_HEADER - SEGMENT_PREFACE - SEAL_BYTES


cdef const char *broken_rule(Wal *wal, const Submission *submission) noexcept nogil:
    """Return which rule of the log the submission violates, or NULL. Call it with the lock."""
    cdef uint64_t last = wal.submitted_last.index
    cdef uint64_t term
    cdef size_t i
    if submission.hard_state != NULL:
        if submission.hard_state.term < wal.submitted_hard_state.term:
            return b"the term of the hard state must not decrease"
        if (submission.hard_state.term == wal.submitted_hard_state.term and wal.submitted_hard_state.vote
                and submission.hard_state.vote != wal.submitted_hard_state.vote):
            return b"the vote must not change within a term"
        if submission.hard_state.commit < wal.submitted_hard_state.commit:
            return b"the commit index of the hard state must not decrease"
    if submission.base_kind == SUBMIT_BASE:
        if submission.base.index > last:
            return b"the base must not be after the last entry: use a reset for a snapshot that is newer than the log"
        if submission.base.index < wal.submitted_base.index:
            return b"the base must not decrease"
    elif submission.base_kind == SUBMIT_RESET:
        if submission.base.index <= wal.submitted_base.index and wal.submitted_base.index:
            return b"the snapshot of a reset must be newer than the base"
        if submission.base.index < wal.submitted_hard_state.commit:
            return b"the snapshot of a reset must not be older than the commit index"
        last = submission.base.index
    if submission.count:
        if submission.first_index == 0 or submission.first_index > last + 1:
            return b"the entries must not leave a gap after the last one"
        if submission.first_index <= (
            wal.submitted_base.index if submission.base_kind == SUBMIT_NOTHING else submission.base.index
        ):
            return b"the entries must not replace one that a snapshot contains"
        if submission.first_index <= wal.submitted_hard_state.commit and submission.base_kind != SUBMIT_RESET:
            return b"the entries must not replace a committed one"
        term = 0
        if submission.base_kind == SUBMIT_RESET:
            term = submission.base.term
        elif submission.first_index == last + 1:
            term = wal.submitted_last.term
        for i in range(submission.count):
            if submission.entries[i].term < term:
                return b"the terms of the entries must not decrease"
            term = submission.entries[i].term
            if submission.entries[i].length > RECORD_PAYLOAD_MAX:
                return b"an entry must not be larger than ENTRY_BYTES_MAX"
        last = submission.first_index + submission.count - 1
    if submission.hard_state != NULL and submission.hard_state.commit > last:
        return b"the commit index must not be after the last entry"
    return NULL


cdef int wal_submit(Wal *wal, Submission *submission, uint64_t *ticket) noexcept nogil:
    """Queue hard state, base and entries, to be written in this order. Accept all of them or nothing.

    Return WAL_ACCEPTED and set the ticket, or return the reason. The buffers of the entries are retained, and the rest is
    copied. Never waits for the disk.
    """
    cdef WalOp op
    cdef uint64_t bytes = 0
    cdef size_t i
    cdef int answer = WAL_ACCEPTED
    cdef cbool was_idle
    if submission.hard_state != NULL:
        bytes += 2 * record_size(8)
    if submission.base_kind != SUBMIT_NOTHING:
        bytes += record_size(0)
    for i in range(submission.count):
        bytes += record_size(submission.entries[i].length)
    pthread_mutex_lock(&wal.lock)
    if wal.error:
        answer = WAL_FAILED
    elif wal.stopping or not wal.running:
        answer = WAL_CLOSED
    else:
        submission.broken_rule = broken_rule(wal, submission)
        if submission.broken_rule != NULL:
            answer = WAL_INVALID
        elif not wal.memory:
            answer = admit(wal, bytes, submission.count, submission.essential)
    if answer != WAL_ACCEPTED:
        pthread_mutex_unlock(&wal.lock)
        return answer
    op.ticket = wal.next_ticket
    op.has_hard_state = submission.hard_state != NULL
    if submission.hard_state != NULL:
        op.hard_state = submission.hard_state[0]
    op.base_kind = submission.base_kind
    op.base = submission.base
    op.first_index = submission.first_index
    op.count = submission.count
    op.bytes = bytes
    was_idle = wal.ops.empty()
    if not wal.memory:
        # wal_start has reserved memory for a full queue, so nothing here allocates or throws.
        wal.ops.push_back(op)
        entries_retain(submission.entries, submission.count)
        for i in range(submission.count):
            wal.entries.push_back(submission.entries[i])
        wal.pending_bytes += bytes
        wal.pending_entries += submission.count
    wal.next_ticket += 1
    ticket[0] = op.ticket
    if submission.hard_state != NULL:
        wal.submitted_hard_state = submission.hard_state[0]
    if submission.base_kind != SUBMIT_NOTHING:
        wal.submitted_base = submission.base
        if submission.base_kind == SUBMIT_RESET:
            wal.submitted_last = submission.base
    if submission.count:
        wal.submitted_last.index = submission.first_index + submission.count - 1
        wal.submitted_last.term = submission.entries[submission.count - 1].term
    if wal.memory:
        wal.completion.ticket = op.ticket
        wal.completion.term = wal.submitted_last.term
        wal.completion.index = wal.submitted_last.index
        pthread_cond_broadcast(&wal.progress)
    pthread_mutex_unlock(&wal.lock)
    if wal.memory:
        notify(wal)
    elif was_idle and wal.is_corked:
        wal.owes_wakeup = True
    elif was_idle:
        pthread_cond_signal(&wal.writer_wakeup)  # after unlocking, or the writer would wake up only to wait for the lock
    return WAL_ACCEPTED


cdef int admit(Wal *wal, uint64_t bytes, uint64_t count, cbool essential) noexcept nogil:
    """Return whether so much may wait and is certain to fit on the disk. Call it with the lock."""
    cdef uint64_t waiting = wal.pending_bytes + bytes
    if wal.full and count:
        waiting += wal.identity.segment_bytes // FULL_SPARE  # leaves space for terms, votes and compaction
    if bytes > wal_submission_max(wal) or count > QUEUE_ENTRIES:
        return WAL_TOO_LARGE
    if (wal.full or wal.blocked) and not essential:
        return WAL_FULL
    if wal.ops.size() >= QUEUE_OPERATIONS or wal.pending_entries + count > QUEUE_ENTRIES:
        return WAL_BUSY
    if waiting <= wal.active_left or (wal.reserve_ready and waiting <= wal_submission_max(wal)):
        return WAL_ACCEPTED
    wal.needs_reserve = not wal.reserve_ready
    return WAL_FULL if wal.full else WAL_BUSY


cdef int wal_state(Wal *wal, Completion *completion, cbool *full) noexcept nogil:
    """Store what is durable, and whether the disk is full. Return 0, or -errno if the log has failed."""
    cdef int error
    pthread_mutex_lock(&wal.lock)
    completion[0] = wal.completion
    full[0] = wal.full or wal.blocked
    error = wal.error
    pthread_mutex_unlock(&wal.lock)
    return error


cdef void wal_stats(Wal *wal, WalStats *out) noexcept nogil:
    """Store how much was written since the log was opened, and how long fdatasync took."""
    pthread_mutex_lock(&wal.lock)
    out.batches = wal.batches
    out.bytes = wal.bytes_written
    out.syncs = wal.sync_times_us.total
    out.sync_sum_us = wal.sync_times_us.sum
    out.sync_max_us = wal.sync_times_us.most
    out.sync_p50_us = min(histogram_quantile(&wal.sync_times_us, 500), out.sync_max_us)
    out.sync_p99_us = min(histogram_quantile(&wal.sync_times_us, 990), out.sync_max_us)
    pthread_mutex_unlock(&wal.lock)


cdef int wal_wait(Wal *wal, uint64_t ticket, double seconds) noexcept nogil:
    """Wait for a ticket. Return 1 if it is durable, -1 if the log has failed, 0 if the time is over."""
    cdef timespec until = seconds_from_now(seconds)
    cdef int answer
    pthread_mutex_lock(&wal.lock)
    while wal.completion.ticket < ticket and wal.error == 0:
        if condition_wait_until(&wal.progress, &wal.lock, &until) != 0:
            break
    answer = 1 if wal.completion.ticket >= ticket else -1 if wal.error else 0
    pthread_mutex_unlock(&wal.lock)
    return answer


cdef void wal_keep_after(Wal *wal, uint64_t index) noexcept nogil:
    """Keep the entries after this index for wal_fetch, even if the base is later. A restart forgets them."""
    pthread_mutex_lock(&wal.lock)
    wal.kept_index = index
    pthread_mutex_unlock(&wal.lock)


cdef uint64_t wal_file_bytes(Wal *wal) noexcept nogil:
    """Return the size of the segments that are complete."""
    cdef uint64_t count
    pthread_mutex_lock(&wal.lock)
    count = wal.segments.size()
    pthread_mutex_unlock(&wal.lock)
    return (count - 1) * wal.identity.segment_bytes if count else 0


# The writer ---------------------------------------------------------------------------------------------------------


cdef int write_operation(Wal *wal, const WalOp *op, const entry *entries) noexcept nogil:
    cdef HardState hard
    cdef uint64_t last = wal.last.index
    cdef size_t i
    if wal.has_staged and ((wal.staged.kind & 0xF0) == RECORD_ENTRY or wal.staged.kind == RECORD_RESET):
        last = wal.staged.index
    if op.has_hard_state:
        # Write a commit index after the entries that it covers, in a second record. If a crash tore the batch between the
        # two, the log would otherwise seem to have lost committed entries. The old entries that are about to be replaced
        # are not the committed ones either, so they do not count here.
        if op.count:
            last = min(last, op.first_index - 1)
        if op.base_kind == SUBMIT_RESET:
            last = 0
        hard = op.hard_state
        wal.requested_commit = hard.commit
        hard.commit = min(hard.commit, last)
        if hard.commit < wal.hard_state.commit:
            hard.commit = wal.hard_state.commit
        if log_put_hard_state(wal, &hard) < 0:
            return -1
    if op.base_kind != SUBMIT_NOTHING:
        if log_put(wal, RECORD_BASE if op.base_kind == SUBMIT_BASE else RECORD_RESET, op.base.term, op.base.index,
                   NULL, 0) < 0:
            return -1
    for i in range(op.count):
        if log_put(wal, RECORD_ENTRY | entries[i].kind, entries[i].term, op.first_index + i, entry_bytes(&entries[i]),
                   entries[i].length) < 0:
            return -1
    if op.has_hard_state and wal.requested_commit > hard.commit:
        hard.commit = wal.requested_commit
        return log_put_hard_state(wal, &hard)
    return 0


cdef int write_batch(Wal *wal) noexcept nogil:
    cdef const entry *entries = wal.working_entries.data()
    cdef size_t i
    for i in range(wal.working_ops.size()):
        if write_operation(wal, &wal.working_ops[i], entries) < 0:
            return -1
        entries += wal.working_ops[i].count
    return log_end_batch(wal)


cdef void drop_covered_segments(Wal *wal) noexcept nogil:
    """Give segments that the durable base covers to the preallocator. Call it with the lock."""
    cdef size_t count = 0
    while count + 1 < wal.segments.size() and wal.segments[count + 1].last_index <= min(wal.base.index, wal.kept_index):
        wal.obsolete.push_back(wal.segments[count].sequence)
        count += 1
    if count:
        wal.segments.erase(wal.segments.begin(), wal.segments.begin() + count)
        pthread_cond_signal(&wal.preallocator_wakeup)


cdef void *run_writer(void *context) noexcept nogil:
    cdef Wal *wal = <Wal *>context
    cdef uint64_t bytes, now
    cdef size_t i
    cdef int result
    pthread_mutex_lock(&wal.lock)
    while True:
        while wal.ops.empty() and not wal.stopping:
            pthread_cond_wait(&wal.writer_wakeup, &wal.lock)
        if wal.ops.empty() or wal.error:
            break
        wal.working_ops.swap(wal.ops)
        wal.working_entries.swap(wal.entries)
        pthread_mutex_unlock(&wal.lock)

        result = write_batch(wal)
        bytes = 0
        for i in range(wal.working_ops.size()):
            bytes += wal.working_ops[i].bytes
        entries_release(wal.working_entries.data(), wal.working_entries.size())
        now = monotonic_us()

        pthread_mutex_lock(&wal.lock)
        wal.pending_bytes -= bytes
        wal.pending_entries -= wal.working_entries.size()
        wal.active_left = wal.identity.segment_bytes - SEAL_BYTES - wal.cursor.offset
        if result == 0:
            wal.blocked = False
            wal.completion.ticket = wal.working_ops.back().ticket
            wal.completion.term = wal.last.term
            wal.completion.index = wal.last.index
            wal.batches += 1
            wal.bytes_written += bytes
            if not wal.working_entries.empty():
                wal.busy_until_us = now + BUSY_US
            sample_batch(wal)
            drop_covered_segments(wal)
        wal.working_ops.clear()
        wal.working_entries.clear()
        pthread_cond_broadcast(&wal.progress)
        pthread_mutex_unlock(&wal.lock)
        report_batch(wal)
        pthread_mutex_lock(&wal.lock)
        if result < 0:
            break
    result = wal.error
    pthread_mutex_unlock(&wal.lock)
    if result == 0 and wal.cursor.offset + record_size(0) + SEAL_BYTES <= wal.identity.segment_bytes:
        # The batch number of this mark proves that everything before it was durable: see record.h, rule 3.
        if log_put(wal, RECORD_MARK, wal.last.term, wal.last.index, NULL, 0) == 0:
            log_end_batch(wal)
    return NULL


# The preallocator ---------------------------------------------------------------------------------------------------------


cdef int remove_segment(Wal *wal, uint64_t sequence, cbool recycle) noexcept nogil:
    """Delete a segment durably, or rename its file so that segment_build can recycle it.

    The old name must be gone before the records are overwritten: otherwise the log would contain a damaged segment after a
    crash. The call can be repeated after any failure.
    """
    cdef string path = segment_path(wal, sequence)
    cdef string temporary = reserve_path(wal)
    cdef int result, fd = -1
    temporary.append(<const char *>b".new")
    if recycle:
        result = io_rename(wal.faults, path.c_str(), temporary.c_str())
    else:
        fd = open_for_discard(path.c_str())
        result = io_unlink(wal.faults, path.c_str())
    if result == 0 or result == -ENOENT:
        result = io_sync_directory(wal.faults, wal.directory.c_str(), wal.directory_fd)
    if result == 0:
        discard_file(wal, fd)
    elif fd >= 0:
        io_close(fd)
    return result


cdef void *run_preallocator(void *context) noexcept nogil:
    cdef Wal *wal = <Wal *>context
    cdef timespec until
    cdef uint64_t obsolete
    cdef cbool build, recycle
    cdef int removed, built
    pthread_mutex_lock(&wal.lock)
    while not wal.stopping:
        build = not wal.reserve_ready
        obsolete = wal.obsolete.front() if wal.obsolete.size() else 0
        if (not build and not obsolete) or not wal.loss.empty():
            pthread_cond_wait(&wal.preallocator_wakeup, &wal.lock)
            continue
        pthread_mutex_unlock(&wal.lock)
        removed = built = 0
        recycle = False
        if compare_open_file(wal.directory.c_str(), wal.directory_fd) != NULL:
            removed = -ENOENT  # the files at this path are not ours to change
            build = False
        elif obsolete:
            # Recycle one file for the next reserve. Its blocks are allocated, even if the disk is full by now.
            recycle = not wal.recycled
            removed = remove_segment(wal, obsolete, recycle)
            wal.recycled = wal.recycled or (recycle and removed == 0)
        if build and recycle and removed < 0:
            # The new name may not be durable. If the file were zeroed now, a crash could leave a damaged segment.
            built = removed
        elif build:
            built = segment_build(wal)
            wal.recycled = False
        pthread_mutex_lock(&wal.lock)
        if obsolete and removed == 0:
            # Delete the oldest first, and the next one when this one is gone, so that a crash never leaves a gap.
            wal.obsolete.erase(wal.obsolete.begin())
        if build:
            wal.reserve_ready = built == 0
            wal.needs_reserve = False
            wal.full = built < 0
            wal.full_error = built
            if built == 0:
                pthread_cond_signal(&wal.writer_wakeup)
            pthread_cond_broadcast(&wal.progress)
            pthread_mutex_unlock(&wal.lock)
            notify(wal)
            pthread_mutex_lock(&wal.lock)
        if (removed < 0 or built < 0) and not wal.stopping:
            until = seconds_from_now(RETRY_SECONDS)
            condition_wait_until(&wal.preallocator_wakeup, &wal.lock, &until)
    pthread_mutex_unlock(&wal.lock)
    return NULL


# Start and stop -----------------------------------------------------------------------------------------------------


cdef int wal_start(Wal *wal) except -1:
    """Start the threads. The active segment must be open, with the cursor after its last record."""
    cdef int result
    wal.running = True
    if wal.memory:
        return 0
    wal.ops.reserve(QUEUE_OPERATIONS)
    wal.working_ops.reserve(QUEUE_OPERATIONS)
    wal.entries.reserve(QUEUE_ENTRIES)
    wal.working_entries.reserve(QUEUE_ENTRIES)
    wal.active_left = wal.identity.segment_bytes - SEAL_BYTES - wal.cursor.offset
    result = system_thread_start(&wal.writer, run_writer, wal)
    if result == 0:
        result = system_thread_start(&wal.preallocator, run_preallocator, wal)
        if result != 0:
            stop_thread(wal, wal.writer)
    if result != 0:
        wal.running = False
        raise RuntimeError(f"cannot start a thread of the log: errno {result}")
    return 0


cdef void stop_thread(Wal *wal, pthread_t thread) noexcept nogil:
    pthread_mutex_lock(&wal.lock)
    wal.stopping = True
    pthread_cond_broadcast(&wal.writer_wakeup)
    pthread_cond_broadcast(&wal.preallocator_wakeup)
    pthread_cond_broadcast(&wal.watchdog.wakeup)
    pthread_cond_broadcast(&wal.progress)
    pthread_mutex_unlock(&wal.lock)
    pthread_join(thread, NULL)


cdef void wal_stop(Wal *wal) noexcept nogil:
    """Write everything that was accepted, end the threads, and close the segment. Call it without the GIL."""
    if not wal.running:
        return
    if not wal.memory:
        stop_thread(wal, wal.writer)
        stop_thread(wal, wal.preallocator)
        if wal.watchdog.running:
            stop_thread(wal, wal.watchdog.thread)
        close_files(wal)
    wal.running = False
    pthread_mutex_lock(&wal.lock)
    wal.stopping = True
    pthread_cond_broadcast(&wal.progress)
    pthread_mutex_unlock(&wal.lock)
