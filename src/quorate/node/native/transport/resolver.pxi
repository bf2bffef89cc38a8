"""The addresses of a member, as people write them, tried in turn.

A host name is looked up again for every connection, in a thread of its own. So a host may move, and a silent name server delays
nothing but the member that it is asked about. All addresses of a name are tried before the next name.
"""

cdef void wake_poller(void *poll) noexcept nogil:
    """A lookup is done."""
    poller_wake(<poller *>poll)


cdef int reset_addresses(Peer *peer) except -1 nogil:
    """Start again with the first address, because the addresses changed or the peer is forgotten."""
    lookup_free(peer.pending_lookup)
    peer.pending_lookup = NULL
    peer.resolved.clear()
    peer.next_resolved = 0
    peer.address = 0
    return 0


cdef int address_worked(Peer *peer) except -1 nogil:
    """The connection is open. If it is lost, the same name is looked up again."""
    peer.resolved.clear()
    peer.next_resolved = 0
    return 0


cdef int finish_lookup(Peer *peer) except -1 nogil:
    """Take the result of a lookup. Return 0 if it is not done."""
    cdef net_address[LOOKUP_FOUND_MAX] addresses
    cdef int reason = 0
    cdef int count = lookup_take(peer.pending_lookup, addresses, LOOKUP_FOUND_MAX, &reason)
    cdef int i
    if count == LOOKUP_PENDING:
        return 0
    lookup_free(peer.pending_lookup)
    peer.pending_lookup = NULL
    peer.resolved.clear()
    peer.next_resolved = 0
    for i in range(count):
        peer.resolved.push_back(addresses[i])
    if count == 0:
        peer.address += 1
    return 1


cdef int next_address(Peer *peer, poller *poll, net_address *to) except -1 nogil:
    """Return 1 and where to connect next, or 0 if there is no address or its name is being looked up."""
    cdef char[ADDRESS_HOST_MAX + 1] host
    cdef const string *text
    cdef uint16_t port = 0
    cdef int kind
    if peer.pending_lookup != NULL and not finish_lookup(peer):
        return 0
    if peer.next_resolved < peer.resolved.size():
        to[0] = peer.resolved[peer.next_resolved]
        peer.next_resolved += 1
        return 1
    if peer.addresses.empty():
        return 0
    if not peer.resolved.empty():
        peer.address += 1
    peer.resolved.clear()
    peer.next_resolved = 0
    text = &peer.addresses[peer.address % peer.addresses.size()]
    kind = address_parse(text.data(), text.size(), to, host, &port)
    if kind == ADDRESS_NUMBER:
        peer.resolved.push_back(to[0])
        peer.next_resolved = 1
        return 1
    if kind == ADDRESS_NAME:
        peer.pending_lookup = lookup_start(host, port, wake_poller, poll)
    if peer.pending_lookup == NULL:
        peer.address += 1
    return 0
