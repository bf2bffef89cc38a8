"""What a leader sends at once during a burst of requests, and what waits for up to a millisecond or two.

A request needs only a majority. If requests follow each other closely, the members beyond it, the *spares*, get several of them
in one message, which costs them one wake-up and one sync. A new commit index waits too, for the next entries. Every member still
gets every message in order, so to Raft this is a slow link and nothing more.

The majority consists of the members that are furthest ahead. One that stalls delays a request until the end of the window, falls
behind, and becomes a spare. Nothing waits for a member that forwards requests or serves watches (see confirmation.pxi), nor after
a pause: a lone request goes to all members at once.
"""

cdef enum:
    BURST_REQUESTS = 4       # in a row, each within a window of the one before
    WINDOW_BYTES_MAX = 65536  # more output gains nothing by waiting

cdef uint64_t WINDOW_US = 1000
cdef uint64_t PROMPT_US = 100000  # a member that has forwarded two requests within this time gets all at once for as long


cdef void note_forwarded(Peers *peers, uint64_t sender, uint64_t now) noexcept nogil:
    """A member has forwarded a request, so it waits for the entries and for their commit."""
    cdef Peer *peer = find_peer(peers, sender)
    if peer != NULL:
        peer.prompt_until = now + (PROMPT_US if now < peer.forwarded_at + PROMPT_US else 4 * WINDOW_US)
        peer.forwarded_at = now


cdef inline const Progress *progress_of_voter(Core *core, const Configuration *members, uint64_t id) noexcept nogil:
    position = core.progress.find(id)
    return &dereference(position).second if position != core.progress.end() and is_voter(members, id) else NULL


cdef bint is_further(const Peer *peer, const Progress *progress, const Peer *other, const Progress *others) noexcept nogil:
    """Return whether a voter is more likely to answer soon than another one. Among equals, the choice stays as it is."""
    if progress.match_index != others.match_index:
        return progress.match_index > others.match_index
    if progress.acked_round != others.acked_round:
        return progress.acked_round > others.acked_round
    if peer.prompt_until != other.prompt_until:
        return peer.prompt_until > other.prompt_until
    return peer.id < other.id


cdef bint is_spare(Loop *loop, const Peer *peer) noexcept nogil:
    """Return whether the leader and other voters, which are connected and further ahead, are a majority."""
    cdef const Configuration *members = &loop.core.log.configurations.back().second
    cdef const Progress *progress = progress_of_voter(loop.core, members, peer.id)
    cdef const Progress *others
    cdef const Peer *other
    cdef size_t i, ahead = 0
    if not members.outgoing.empty() or not is_voter(members, loop.core.id):
        return False
    if progress == NULL:
        return True
    for i in range(loop.peers.known.size()):
        other = &loop.peers.known[i]
        others = progress_of_voter(loop.core, members, other.id)
        ahead += others != NULL and other.outgoing >= 0 and other != peer and is_further(other, others, peer, progress)
    return ahead >= members.incoming.size() // 2


cdef bint may_wait(Loop *loop, const Connection *connection, uint64_t now) noexcept nogil:
    """Return whether the output of a connection waits for the end of the window."""
    cdef const Peer *peer
    if connection.urgency == URGENCY_NOW or connection.out.size() - connection.sent > WINDOW_BYTES_MAX:
        return False
    peer = find_peer(&loop.peers, connection.peer)
    return peer != NULL and peer.prompt_until <= now and (connection.urgency == URGENCY_NEWS or is_spare(loop, peer))


cdef int flush_members(Loop *loop, uint64_t now) except -1 nogil:
    """Write the new output for members, except what may wait."""
    cdef Peers *peers = &loop.peers
    cdef size_t i, kept = 0
    cdef uint32_t slot
    cdef bint is_burst
    if peers.has_new_request:
        peers.has_new_request = False
        peers.streak = peers.streak + 1 if now < peers.requested_at + WINDOW_US else 1
        peers.requested_at = now
        # If the others have committed without the leader's own disk, a majority needs one more of them.
        if loop.core.persisted_index < loop.core.commit_index:
            peers.window_until = peers.streak = 0
    if loop.raft.role != LEADER or now >= peers.window_until:
        is_burst = loop.raft.role == LEADER and peers.streak >= BURST_REQUESTS and now < peers.requested_at + WINDOW_US
        peers.window_until = now + WINDOW_US if is_burst else 0
        return flush_peers(peers, now)
    peers.urgent = False
    for i in range(peers.unsent.size()):
        slot = peers.unsent[i]
        if may_wait(loop, &peers.connections[slot], now):
            peers.unsent[kept] = slot
            kept += 1
        else:
            flush_peer(peers, slot, now)
    peers.unsent.resize(kept)
    return 0
