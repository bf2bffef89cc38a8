"""Large writes leave time for the writes of others.

The log is one sequence, so the write of one client waits for the large commands that are in the log before it. A client
therefore has only a few large commands in flight. When they are done, the node does not read from this client for as
long as they took, if other clients sent requests meanwhile. So these others have at least half of the time to themselves.
A client that is alone is not held up.

A transaction with many parts is large too, however short it is: applying it takes as long as that many commands.
"""

cdef enum:
    LARGE_COMMAND = 65536            # bytes; the log writes larger commands one after the other
    LARGE_TRANSACTION = 16           # comparisons and operations
    PART_BYTES = 256                 # what each of them counts for, beside its own bytes
    CLIENT_LARGE_ENOUGH = 524288     # bytes of unanswered large commands; then the client is not read from for a while

cdef uint64_t CLIENT_REST_MAX_US = 100000  # so that a client pays for its own writes, not for a cluster that stood still


cdef inline void count_large(Client *client, const Request *request, int change) noexcept nogil:
    """A request was received (1) or answered (-1)."""
    cdef const buffer *body = request.command
    cdef uint32_t parts = 0
    if request.kind == REQUEST_PROPOSE:  # the body of a watch or a read may look like a transaction
        parts = command_parts(<const uint8_t *>body.bytes, body.length)
    if body.length > LARGE_COMMAND or parts > LARGE_TRANSACTION:
        client.large_bytes += change * (<int64_t>body.length + <int64_t>parts * PART_BYTES)


cdef inline uint64_t requests_of_others(const Client *client) noexcept nogil:
    """Return how many requests all other clients have sent so far."""
    return client.clients.counters[CLIENT_REQUESTS] - client.requests


cdef void begin_large(Client *client, uint64_t now) noexcept nogil:
    """A client is not read from because of its large commands."""
    client.large_since = now
    client.others_requests = requests_of_others(client)


cdef bint rests(Client *client, uint64_t now) noexcept nogil:
    """Return whether a client, whose large commands are done, still leaves time for others."""
    if client.large_since:
        if client.others_requests != requests_of_others(client):
            client.rest_until = now + min(now - client.large_since, CLIENT_REST_MAX_US)
            client.clients.resting.push_back(client.slot)
            client.clients.counters[CLIENT_YIELDED] += 1
        client.large_since = 0
    return client.rest_until > now


cdef uint64_t rest_deadline(const Clients *clients) noexcept nogil:
    """When the next client has left enough time for others."""
    cdef uint64_t due = <uint64_t>-1
    cdef size_t i
    for i in range(clients.resting.size()):
        if clients.slots[clients.resting[i]] != NULL:
            due = min(due, clients.slots[clients.resting[i]].rest_until)
    return due


cdef void end_rests(Clients *clients, uint64_t now) noexcept nogil:
    """Queue each client whose rest has ended. Once a turn."""
    cdef size_t i = 0
    cdef Client *client
    while i < clients.resting.size():
        client = clients.slots[clients.resting[i]]
        if client != NULL and client.rest_until > now:
            i += 1
            continue
        if client != NULL:
            queue_client(client)
        clients.resting[i] = clients.resting.back()
        clients.resting.pop_back()
