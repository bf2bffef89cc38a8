"""What a node does when its core has found that a disk went back in time. raft/rollbacks.pxi has the rules."""

cdef enum:
    ACKNOWLEDGED_BYTES = 16  # u64 index, term


cdef tuple read_acknowledged(object storage):
    """Return index and term of the last entry that this node was told it had lost, or zeros."""
    cdef bytes note = read_note(storage, ACKNOWLEDGED_NOTE)
    cdef const uint8_t *at = note
    if len(note) != ACKNOWLEDGED_BYTES:
        return 0, 0
    return load_le64(at), load_le64(at + 8)


cdef int raise_outvoted(Loop *loop) except -1 nogil:
    with gil:
        raise outvoted_error(
            Membership.decode(<bytes>loop.members.description).find(loop.core.id),
            os.fsdecode(<bytes>loop.snapshots.data_directory) or None,
            loop.core.history.conflict_index, loop.core.log.last_index,
        )


cdef int rollbacks_tick(Loop *loop) except -1 nogil:
    """Stop this node if a majority has another history, and store a loss of which it was told. Once a turn."""
    cdef Core *core = loop.core
    cdef SnapshotJob *job
    if core.history.is_outvoted:
        return raise_outvoted(loop)
    if loop.snapshots.noted_rollbacks == core.history.rollbacks or core.history.rolled_back != core.id:
        return 0
    loop.snapshots.noted_rollbacks = core.history.rollbacks
    job = new_job(JOB_NOTE_LOSS)
    job.note.resize(ACKNOWLEDGED_BYTES)
    store_le64(&job.note[0], core.history.acknowledged_index)
    store_le64(&job.note[8], core.history.acknowledged_term)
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
