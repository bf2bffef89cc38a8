"""What a node does when its core has found that a disk went back in time. raft/rollbacks.pxi has the rules."""

cdef enum:
    PAIR_BYTES = 16  # the notes ACKNOWLEDGED and OUTVOTED have two numbers each


cdef int encode_pair(uint64_t first, uint64_t second, vector[uint8_t] *note) except -1 nogil:
    note.resize(PAIR_BYTES)
    store_le64(note.data(), first)
    store_le64(note.data() + 8, second)
    return 0


cdef tuple read_pair(object storage, const char *name):
    """Return the two numbers of a note, or zeros."""
    cdef bytes note = read_note(storage, name)
    cdef const uint8_t *at = note
    if len(note) != PAIR_BYTES:
        return 0, 0
    return load_le64(at), load_le64(at + 8)


cdef int raise_outvoted(Loop *loop, uint64_t first, uint64_t last) except -1 nogil:
    with gil:
        raise outvoted_error(
            Membership.decode(<bytes>loop.members.description), loop.core.id,
            os.fsdecode(<bytes>loop.snapshots.data_directory) or None, first, last,
        )


cdef int check_not_outvoted(Loop *loop, object storage) except -1:
    """Refuse to start an outvoted node again. It could vote, serve reads, or follow a leader that compares nothing."""
    first, last = read_pair(storage, OUTVOTED_NOTE)
    return raise_outvoted(loop, first, last) if last else 0


cdef int stop_outvoted(Loop *loop) except -1 nogil:
    cdef vector[uint8_t] note
    cdef uint64_t first = loop.core.history.conflict_index + loop.store.revision_offset
    cdef uint64_t last = loop.core.log.last_index + loop.store.revision_offset
    encode_pair(first, last, &note)
    write_note(loop.snapshots, OUTVOTED_NOTE, &note)  # if this fails, the next start compares again
    return raise_outvoted(loop, first, last)


cdef int rollbacks_tick(Loop *loop) except -1 nogil:
    """Stop this node if a majority has another history, and store a loss of which it was told. Once a turn."""
    cdef Core *core = loop.core
    cdef SnapshotJob *job
    if core.history.is_outvoted:
        return stop_outvoted(loop)
    if loop.snapshots.noted_rollbacks == core.history.rollbacks or core.history.rolled_back != core.id:
        return 0
    loop.snapshots.noted_rollbacks = core.history.rollbacks
    job = new_job(JOB_NOTE_LOSS)
    encode_pair(core.history.acknowledged_index, core.history.acknowledged_term, &job.note)
    return worker_put(&loop.snapshots.transfer, job)


cdef HistoryStats history_stats(Core *core) noexcept nogil:
    """Return the numbers for the group ``history`` of the status."""
    cdef HistoryStats stats
    stats.differs = core.history.dissenters.size()
    stats.differing_id = dereference(core.history.dissenters.begin()).first if stats.differs else 0
    stats.rollbacks = core.history.rollbacks
    stats.rolled_back_id = core.history.rolled_back
    stats.missing = missing_entries(core)
    return stats
