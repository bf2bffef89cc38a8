"""The loop's part in keeping two clusters apart. It refuses the other cluster's nodes, and split_brain.py reports them."""

cdef enum:
    FOREIGN_CALLERS_MAX = 8  # that wait for Python; further ones call again


# Founding


cdef inline bint founds_nothing(Loop *loop) noexcept nogil:
    """Return whether this node is empty and may not begin a cluster. It still follows a leader."""
    return loop.core.log.last_index == 0 and atomic_load8(&loop.foundings.is_held)


cdef inline bint holds_votes(Loop *loop) noexcept nogil:
    """Return whether this node has just started, and still asks its peers whether its cluster was recovered."""
    cdef uint64_t until = atomic_load64(&loop.foundings.votes_held_until)
    if until and (loop.core.leader or clock_microseconds() >= until):
        atomic_store64(&loop.foundings.votes_held_until, 0)
        return False
    return until != 0


cdef inline bint is_held_vote(Loop *loop, const Message *message) noexcept nogil:
    """Return whether a message asks for a vote that this node may not give now."""
    return message.type == REQUEST_VOTE and (holds_votes(loop) or (message.index == 0 and founds_nothing(loop)))


cdef uint64_t own_fingerprint(Loop *loop) noexcept nogil:
    cdef const vector[Span] *spans = &loop.core.history.own
    # Until the first entry is committed, another leader of the same founding may replace it.
    cdef bint has_mark = loop.core.commit_index != 0 and not spans.empty() and spans[0][0].first_index == 1
    return fingerprint_of(load_le32(loop.peers.origin), <uint32_t>spans[0][0].mark if has_mark else 0)


cdef int foundings_tick(Loop *loop) except -1 nogil:
    """Keep the fingerprint current, and pass foreign callers on to Python. Once a turn."""
    cdef Peers *peers = &loop.peers
    cdef uint64_t fingerprint = own_fingerprint(loop)
    cdef size_t i
    if fingerprint != peers.fingerprint:
        atomic_store64(&peers.fingerprint, fingerprint)
        for i in range(peers.top):
            if peers.connections[i].state == OPEN and foundings_differ(fingerprint, peers.connections[i].fingerprint):
                refuse_foreign(peers, i, clock_microseconds())
    if not peers.foreign_caller.second.empty():
        pthread_mutex_lock(&loop.shared.lock)
        if loop.foundings.callers.size() < FOREIGN_CALLERS_MAX:
            loop.foundings.callers[peers.foreign_caller.second] = peers.foreign_caller.first
        pthread_mutex_unlock(&loop.shared.lock)
        peers.foreign_caller.second.clear()
    return 0


cdef dict take_foreign_callers(Loop *loop):
    """From any thread: return the address of each recent caller from another cluster, with the id that it asked for."""
    cdef ordered_map[string, uint64_t] callers
    pthread_mutex_lock(&loop.shared.lock)
    callers.swap(loop.foundings.callers)
    pthread_mutex_unlock(&loop.shared.lock)
    return {(<bytes>caller.first).decode(errors="replace"): caller.second for caller in callers}


# Hellos


cdef int refuse_foreign(Peers *peers, uint32_t slot, uint64_t now) except -1 nogil:
    """Refuse a node of another cluster."""
    return refuse_with_reason(peers, slot, COUNT_WRONG_CLUSTER, REFUSAL_CLUSTER, b"this node belongs to another cluster", now)


cdef inline bint has_other_data(const Peer *peer, uint64_t incarnation) noexcept nogil:
    return peer != NULL and peer.bound_incarnation != 0 and peer.bound_incarnation != incarnation


cdef bint is_foreign(Peers *peers, const Peer *peer, const frame *hello) noexcept nogil:
    """Return whether a hello comes from another cluster. `peer`: the member with the sender's id, or NULL."""
    cdef uint64_t incarnation = load_le64(hello.payload + 25)
    return (
        memcmp(hello.payload + 1, peers.cluster, 16) != 0
        or foundings_differ(peers.fingerprint, hello.group)
        or (is_far_younger(peers.fingerprint, hello.group) and has_other_data(peer, incarnation))
        or (peer != NULL and peer.foreign_incarnation != 0 and peer.foreign_incarnation == incarnation)
    )


cdef bint must_show_origin(Peers *peers, const Peer *peer, const frame *hello) noexcept nogil:
    """Return whether a sender with a new incarnation has yet to show that its newer configuration is one of this cluster.

    A member that was added again has the origin. Nodes that founded anew without this one have none, and no fingerprint
    either until they know of a committed entry.
    """
    cdef uint64_t incarnation = load_le64(hello.payload + 25)
    return (
        has_origin(peers.origin) and has_other_data(peer, incarnation) and origin_part(hello.group) == 0
        and peer.proven_incarnation != incarnation
    )
