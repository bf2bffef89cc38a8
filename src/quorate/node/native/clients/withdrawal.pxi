"""A node whose files are lost withdraws from its cluster (storage/watchdog.pxi finds the loss).

Its votes and acknowledgements would not survive a restart, so to the other members it behaves like a crashed node. The loop
goes on, because the store in memory may be the last copy: clients can still ask for the status and for a backup.
"""


cdef int withdraw(Loop *loop) except -1 nogil:
    """Step down, and leave the other members. Once a turn after the loss."""
    cdef Event event
    cdef Client *client
    cdef size_t i
    if not loop.peers.withdrawn:
        leave_peers(&loop.peers, clock_microseconds())
        event.type = DISK_STALLED
        event.mode = 1
        loop_step(loop, &event)
        for i in range(loop.clients.slots.size()):
            client = loop.clients.slots[i]
            if client != NULL and client.waiting:
                send_elsewhere(loop, client)
    if loop.core.leader:  # the core refuses this until the leader's lease has ended
        event.type = FORGET_LEADER
        event.mode = 0
        loop_step(loop, &event)
    return 0


cdef int send_elsewhere(Loop *loop, Client *client) except -1 nogil:
    """Make a client use another member, if there is one. Here its watches and local reads would never see a change again."""
    if client.closed or loop.peers.known.empty():
        return 0
    return refuse_client(loop, client, CLIENT_DISMISSED, TURNED_TOO_MANY, b"this node has lost its files; use another one")


cdef int dismiss_reader(Loop *loop, const Request *request) except -1 nogil:
    """Send a client elsewhere if its request needs a store that follows the cluster."""
    cdef query decoded
    if request.callback != client_request_answered:
        return 0
    if request.kind in (REQUEST_WATCH, REQUEST_AWAIT) or (
        request.kind == REQUEST_QUERY and request_query(request.command.bytes, request.command.length, &decoded) == 0
        and decoded.local and decoded.what not in (QUERY_BACKUP, QUERY_DIGEST)
    ):
        send_elsewhere(loop, <Client *>request.owner)
    return 0
