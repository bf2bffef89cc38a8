"""Passes writes to the thread of the log, and collects their completions. The loop never waits for the disk.

The log accepts what fits into its queue. The rest waits here, in order, until the log reports that something is durable. A
commit index alone is worth remembering, but not worth an fdatasync, which would double the cost of a single put. It is written
along with the next write, or when the node has been idle for a moment.

The core numbers its updates with tickets, and the log numbers what it accepts. A write that is larger than the log accepts at
once is submitted in parts, and only the last part has the ticket of the core.
"""

cdef enum:
    SUBMISSION_ENTRIES = 16384  # well below the limit of the log's queue
    LAZY_STATE_US = 250000      # how long a commit index waits for the next write
    RECORD_OVERHEAD = 64        # more than a record adds to its payload


cdef int log_failed(Loop *loop) except -1 nogil:
    """The log writes nothing any more. That ends the loop, unless its memory may be all that is left (withdrawal.pxi)."""
    if not wal_loss(loop.disk.wal).empty():
        loop.disk.lost = True
        loop.disk.backlog.clear()
        return 0
    note_loop_failure(loop, FAILURE_DISK)
    with gil:
        raise StorageError("cannot write the log")


cdef int raise_rejected_write(const char *rule) except -1 nogil:
    with gil:
        raise InvariantBroken(f"the log rejected a write: {rule.decode()}")


cdef int write_update(Loop *loop, Update *update) except -1 nogil:
    """Take what a step wants written out of its update, and submit it."""
    cdef PendingWrite *write
    if not update.sync:
        if update.has_hard_state:
            loop.disk.has_lazy_state = True
            loop.disk.lazy_state = update.hard_state
            loop.disk.lazy_since = loop.core.now_us
        return 0
    if not update.has_hard_state and update.entries.empty():
        return skip_write(loop, update)
    loop.disk.backlog.push_back(zeroed[PendingWrite]())
    write = &loop.disk.backlog.back()
    write.ticket = update.ticket
    write.has_hard_state = update.has_hard_state
    write.hard_state = update.hard_state
    write.first_index = update.first_index
    write.submitted = 0
    write.entries.swap(update.entries)
    loop.disk.wanted_ticket = update.ticket
    return submit_writes(loop)


cdef int skip_write(Loop *loop, const Update *update) except -1 nogil:
    """A step received only a chunk of a snapshot, which goes to a file of its own.

    Its ticket counts as durable with the previous write. A crash may lose the chunk, but nothing relies on it before the whole
    snapshot is installed.
    """
    cdef Event event
    loop.disk.wanted_ticket = update.ticket
    if not loop.disk.backlog.empty():
        loop.disk.backlog.back().ticket = update.ticket
    elif not loop.disk.tickets.empty():
        loop.disk.tickets.back().core = update.ticket
    else:
        loop.disk.durable_ticket = update.ticket
        event.type = PERSISTED
        event.ticket = update.ticket
        step_later(loop, &event)
    return 0


cdef int submit_writes(Loop *loop) except -1 nogil:
    """Submit what waits, until the log accepts no more."""
    cdef Wal *wal = loop.disk.wal
    cdef PendingWrite *write
    cdef Submission submission
    cdef LogHardState hard
    cdef uint64_t bytes, most, log_ticket
    cdef size_t count
    cdef int status
    cdef cbool first, last
    cdef Ticket ticket
    while not loop.disk.backlog.empty():
        write = &loop.disk.backlog.front()
        most = wal_submission_max(wal)
        first = write.submitted == 0
        bytes = 4 * RECORD_OVERHEAD
        count = 0
        while write.submitted + count < write.entries.size() and count < SUBMISSION_ENTRIES:
            bytes += write.entries[write.submitted + count].length + RECORD_OVERHEAD
            if bytes > most and count:
                break
            count += 1
        last = write.submitted + count == write.entries.size()
        # Only if this is the last write. Otherwise the commit index could name entries that the log does not have yet.
        if first and loop.disk.has_lazy_state and loop.disk.backlog.size() == 1 and not write.has_hard_state:
            write.has_hard_state = True
            write.hard_state = loop.disk.lazy_state
        submission.hard_state = NULL
        if write.has_hard_state and (first or last):
            hard.term = write.hard_state.term
            hard.vote = write.hard_state.vote
            # Term and vote must be written before the entries of that term, and a commit index not before the entries that it
            # names.
            hard.commit = write.hard_state.commit if last else loop.disk.written_commit
            submission.hard_state = &hard
        submission.base_kind = write.base_kind if first else SUBMIT_NOTHING
        submission.base.index = write.base_index
        submission.base.term = write.base_term
        submission.entries = <const entry *>(write.entries.data() + write.submitted)
        submission.count = count
        submission.first_index = write.first_index + write.submitted
        # The core accepts no command that uses space while the disks of a majority are full. Everything else is written as long
        # as there is room: entries that were in flight, deletes and releases, entries from another leader.
        submission.essential = True
        status = wal_submit(wal, &submission, &log_ticket)
        if status == WAL_BUSY or status == WAL_FULL:
            return 0
        if status == WAL_INVALID:
            note_loop_failure(loop, FAILURE_LOG_RULE)
            return raise_rejected_write(submission.broken_rule)
        if status != WAL_ACCEPTED:
            return log_failed(loop)
        if first and write.has_hard_state and write.hard_state.commit >= loop.disk.lazy_state.commit:
            loop.disk.has_lazy_state = False
        if submission.hard_state != NULL:
            loop.disk.written_commit = hard.commit
        ticket.wal = log_ticket
        ticket.core = write.ticket if last else 0
        loop.disk.tickets.push_back(ticket)
        write.submitted += count
        if last:
            loop.disk.backlog.pop_front()
    return 0


cdef int submit_log_base(Loop *loop, uint64_t index, uint64_t term) except -1 nogil:
    """Tell the log where it begins, so that it frees older segments. Return 0 if the log is busy."""
    cdef Submission submission
    cdef Ticket ticket
    cdef int status
    submission.hard_state = NULL
    submission.base_kind = SUBMIT_BASE
    submission.base.index = index
    submission.base.term = term
    submission.entries = NULL
    submission.count = 0
    submission.first_index = 0
    submission.essential = True
    submission.broken_rule = NULL
    ticket.core = 0
    status = wal_submit(loop.disk.wal, &submission, &ticket.wal)
    if status == WAL_INVALID:
        note_loop_failure(loop, FAILURE_LOG_RULE)
        with gil:
            raise InvariantBroken(f"the log cannot be compacted: {submission.broken_rule.decode()}")
    if status == WAL_ACCEPTED:
        loop.disk.tickets.push_back(ticket)
    return status == WAL_ACCEPTED


cdef int move_log_base(Loop *loop, uint64_t index, uint64_t term) except -1 nogil:
    """Let the log begin after an installed snapshot.

    Later entries stay only if the log has the snapshot's last entry (Raft, figure 13, rules 6 and 7).
    """
    cdef PendingWrite *write
    loop.disk.backlog.push_back(zeroed[PendingWrite]())
    write = &loop.disk.backlog.back()
    write.base_kind = SUBMIT_BASE if log_matches(&loop.core.log, index, term) else SUBMIT_RESET
    write.base_index = index
    write.base_term = term
    write.has_hard_state = True
    write.hard_state.term = loop.core.current_term
    write.hard_state.vote = loop.core.voted_for
    write.hard_state.commit = index
    return submit_writes(loop)


cdef vector[Message] *defer_messages(Loop *loop) except NULL nogil:
    """Return a new list for messages that may leave only when everything written so far is durable."""
    loop.disk.deferred.push_back(zeroed[DeferredMessages]())
    loop.disk.deferred.back().ticket = loop.disk.wanted_ticket
    return &loop.disk.deferred.back().messages


cdef int take_durable(Loop *loop, Event *event) except -1 nogil:
    """Queue the messages that waited for what is durable now. Return 1 if there is an event for the core."""
    cdef Durable durable
    collect_durable(loop, &durable)
    while not loop.disk.deferred.empty() and loop.disk.deferred.front().ticket <= loop.disk.durable_ticket:
        send_messages(loop, &loop.disk.deferred.front().messages)
        loop.disk.deferred.pop_front()
    event.type = PERSISTED
    event.ticket = durable.ticket
    event.index = durable.index
    event.term = durable.term
    return durable.ticket != 0


cdef int writes_completed(Loop *loop) except -1 nogil:
    """Something became durable: send the messages that waited for it, then tell the core."""
    cdef uint8_t[8] nothing
    cdef Event event
    c_read(loop.disk.fd, nothing, 8)
    if take_durable(loop, &event):
        loop_step(loop, &event)
    return report_room(loop)


cdef int report_room(Loop *loop) except -1 nogil:
    """Tell the core whether the log has room for commands that free nothing."""
    cdef Event event
    # A node without room does not campaign. If only its snapshots fail, it can still lead well enough for reads and releases.
    cdef bint is_full = loop.disk.full or (loop.snapshots.is_log_at_bound and loop.raft.leader != 0)
    if is_full == loop.core.disk_full:
        return 0
    event.type = DISK_STALLED
    event.mode = 2 if is_full else 0
    return loop_step(loop, &event)


cdef int collect_durable(Loop *loop, Durable *out) except -1 nogil:
    """Ask the log what became durable since the last call."""
    cdef Completion completion
    cdef cbool full = False
    out.ticket = out.index = out.term = 0
    if wal_state(loop.disk.wal, &completion, &full) != 0:
        return log_failed(loop)
    while not loop.disk.tickets.empty() and loop.disk.tickets.front().wal <= completion.ticket:
        if loop.disk.tickets.front().core:
            out.ticket = loop.disk.tickets.front().core
        loop.disk.tickets.pop_front()
    if out.ticket:
        loop.disk.durable_ticket = out.ticket
        out.index = completion.index
        out.term = completion.term
    loop.disk.full = full
    return submit_writes(loop)


cdef void flush_commit_index(Loop *loop) noexcept nogil:
    """Try to write the last commit index.

    Raft does not need it. But without it, a node that is killed cannot prove that its last entries were acknowledged, and an
    offline backup leaves them out.
    """
    cdef Submission submission
    cdef LogHardState hard
    cdef uint64_t ticket
    if not loop.disk.has_lazy_state or not loop.disk.backlog.empty():
        return
    hard.term = loop.disk.lazy_state.term
    hard.vote = loop.disk.lazy_state.vote
    hard.commit = loop.disk.lazy_state.commit
    submission.hard_state = &hard
    submission.base_kind = SUBMIT_NOTHING
    submission.entries = NULL
    submission.count = 0
    submission.first_index = 0
    submission.essential = True
    if wal_submit(loop.disk.wal, &submission, &ticket) == WAL_ACCEPTED:
        loop.disk.written_commit = hard.commit
        loop.disk.has_lazy_state = False


cdef inline void disk_tick(Loop *loop) noexcept nogil:
    """Write a commit index that no other write has taken along. Once a turn; heartbeats cause enough turns."""
    if loop.disk.has_lazy_state and not loop.disk.full and loop.core.now_us - loop.disk.lazy_since >= LAZY_STATE_US:
        flush_commit_index(loop)
