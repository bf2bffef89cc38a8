"""The first command of a new cluster, which moves its revision up to the clock (store/founding.pxi).

The leader appends it in the step in which it is elected, so no client's command comes before it. An empty cluster begins
without it if a member is known to lack store version 7. The leader cannot wait for members that are down, so one that starts later
without that version stops at the entry, and says why.
"""

from quorate._posix cimport CLOCK_REALTIME, clock_gettime, timespec
from quorate.raft._raft cimport log_first
from quorate.store._csrc cimport STORE_VERSION_FOUNDING

from quorate.store import revisions

cdef int64_t TICKS_PER_SECOND = revisions.TICKS_PER_SECOND
cdef int64_t CLOCK_MAX = revisions.CLOCK_MAX


cdef uint64_t revision_clock() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    return min(max(now.tv_sec * TICKS_PER_SECOND + now.tv_nsec * TICKS_PER_SECOND // 1000000000, <int64_t>0), CLOCK_MAX)


cdef bint has_earlier_member(Loop *loop) noexcept nogil:
    cdef size_t i
    for i in range(loop.peers.known.size()):
        if loop.peers.known[i].is_member and loop.peers.known[i].predates_foundings:
            return True
    return False


cdef bint needs_founding(Loop *loop) noexcept nogil:
    """Return whether no command has followed the empty store, or the restored one, with which this cluster began."""
    cdef uint64_t first = log_first(&loop.core.log)
    cdef uint64_t index
    if has_origin(loop.store.origin) or not loop.members.begins_at_clock:
        return False
    # Data of an earlier version has moved up to the clock when it was restored (store_rebase), or is that of a running cluster.
    if loop.store.cluster_version < STORE_VERSION_FOUNDING and (first > 1 or has_earlier_member(loop)):
        return False
    for index in range(first, loop.core.log.last_index + 1):
        if log_at(&loop.core.log, index).kind == ENTRY_COMMAND:
            return False
    return True


cdef int found_cluster(Loop *loop) except -1 nogil:
    """Append the founding, if this node leads a cluster that needs one."""
    cdef uint8_t[25] body
    if loop.core.role != LEADER or not needs_founding(loop):
        return 0
    body[0] = STORE_VERSION_FOUNDING
    memcpy(&body[1], loop.members.new_origin, 16)
    store_le64(&body[17], revision_clock())
    propose_command(loop, OPERATION_SET_VERSION, body, sizeof(body), STORE_VERSION_FOUNDING)
    # Reads wait for this entry as they do for the first one of a term (dissertation §6.4), or they would return an old revision.
    if loop.core.commit_index < loop.core.term_start_index:
        loop.core.term_start_index = loop.core.log.last_index
    return 0
