"""The leader writes its time into each take that it appends, because the store has no clock (store/stamps.pxi)."""

from quorate.store._csrc cimport command_is_take
from quorate.store._store cimport stamp_take


cdef int stamp_entries(Loop *loop, vector[EntryRef] *entries, uint64_t now) except -1 nogil:
    cdef const Span *span
    cdef EntryRef *proposed
    cdef buffer *copy
    cdef size_t i
    for i in range(entries.size()):
        proposed = &entries[0][i]
        if proposed.kind != ENTRY_COMMAND or not command_is_take(entry_bytes(<const entry *>proposed), proposed.length):
            continue
        # A session sends the same buffer again, which an earlier entry of the log may share.
        copy = buffer_from(entry_bytes(<const entry *>proposed), proposed.length)
        span = span_of(loop.core, loop.core.log.last_index)
        if copy == NULL or span == NULL:
            buffer_release(copy)
            continue  # the store refuses a take without a stamp
        # The term alone could recur with another clock, after a disk went back in time.
        stamp_take(loop.store, &loop.key_ages.checkpoints, (span.mark ^ span.term) or 1, now, copy.bytes, copy.length)
        buffer_release(proposed.data)
        proposed.data = copy
        proposed.offset = 0
    return 0


cdef inline int stamp_proposals(Loop *loop, Event *event) except -1 nogil:
    """Stamp the takes that the core is about to append, of this node or of a follower."""
    if loop.raft.role != LEADER:
        return 0
    if event.type == PROPOSE:
        return stamp_entries(loop, &event.entries, event.now_us)
    if event.type == RECEIVE and event.message.type == FORWARD_PROPOSAL:
        return stamp_entries(loop, <vector[EntryRef] *>&event.message.entries, event.now_us)
    return 0
