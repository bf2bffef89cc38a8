"""A node withdraws from its cluster for the rest of its run: to the other members it then behaves like a crashed node.

It does so if its files are lost (storage/watchdog.pxi finds that), because its votes and acknowledgements would not survive a
restart. With `peers` it also does so if its directory is a copy, or if its cluster has been recovered without it
(autopilot/pilot.py). The loop goes on, because the store in memory may be the last copy: clients can still ask for the status
and for a backup.
"""


cdef inline bint must_withdraw(Loop *loop) noexcept nogil:
    return loop.disk.lost or atomic_load8(&loop.foundings.is_withdrawing)


cdef int withdraw(Loop *loop) except -1 nogil:
    """Step down, and leave the other members. Once a turn from then on."""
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
            if client != NULL and not client.waiting.empty():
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
    if loop.disk.lost:
        return refuse_client(loop, client, CLIENT_DISMISSED, TURNED_TOO_MANY, b"this node has lost its files; use another one")
    return refuse_client(loop, client, CLIENT_DISMISSED, TURNED_TOO_MANY, b"this node has left its cluster; use another one")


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
