"""The slots of client connections: their counters and timers, and how a connection ends."""

cdef uint64_t CLIENT_FRAME_TIMEOUT_US = 5000000    # for the rest of a frame, plus one for each byte of it
cdef uint64_t CLIENT_CHECK_US = 500000


cdef inline void release_client(Client *client) noexcept nogil:
    """Release a reference. The last one frees the client."""
    client.references -= 1
    if client.references == 0:
        del client


cdef inline size_t queued_output(const Client *client) noexcept nogil:
    """Return how many bytes wait to be sent."""
    return client.connection.out.size() - client.connection.sent


cdef inline void count_output(Client *client) noexcept nogil:
    """Count the memory of an output after a change. A buffer keeps its memory until its last byte is sent."""
    client.clients.output_memory -= client.output_memory
    client.output_memory = 0 if client.connection.out.empty() else client.connection.out.capacity()
    client.clients.output_memory += client.output_memory


cdef inline void count_client(Clients *clients, int counter) noexcept nogil:
    """Add one to a ClientCounter."""
    clients.counters[counter] += 1


cdef void queue_client(Client *client) noexcept nogil:
    """Remember that a client has new output."""
    if not client.connection.queued:
        client.clients.unsent.push_back(client.slot)
        client.connection.queued = True


cdef void set_timer(Clients *clients, uint64_t *time, uint64_t value, uint64_t now) noexcept nogil:
    """Set or clear one of the times that clients_tick() checks."""
    if (time[0] == 0) != (value == 0):
        clients.timers += 1 if value else -1
    time[0] = value
    if clients.timers == 0:
        clients.next_check = 0
    elif clients.next_check == 0:
        clients.next_check = now + CLIENT_CHECK_US


cdef void track_frame(Client *client, size_t size, uint64_t now) noexcept nogil:
    """Note that a frame of this size has begun, or none (0). It must be complete in time, however slowly its bytes arrive."""
    cdef uint32_t bytes_ = client.connection.end - client.connection.begin if size else 0
    client.clients.partial_bytes += bytes_
    client.clients.partial_bytes -= client.partial_bytes
    client.partial_bytes = bytes_
    if size == 0:
        set_timer(client.clients, &client.input_due, 0, now)
    elif client.input_due == 0 or client.connection.need != size:
        set_timer(client.clients, &client.input_due, now + CLIENT_FRAME_TIMEOUT_US + size, now)


cdef int begin_backup(Loop *loop, Client *client) except -1 nogil:
    """Hold the current version of the store for a client that holds none."""
    client.backup = snapshot_begin(loop.store)
    loop.clients.with_backup.push_back(client)
    return 0


cdef void end_backup(Loop *loop, Client *client) noexcept nogil:
    """Release the version that a client was reading, if there is one."""
    cdef size_t position = 0
    client.digest_state = DIGEST_MISSED
    client.backup_held_too_much = False
    if client.backup == NULL:
        return
    while loop.clients.with_backup[position] != client:
        position += 1
    loop.clients.with_backup.erase(loop.clients.with_backup.begin() + position)
    snapshot_end(client.backup)
    client.backup = NULL
    set_timer(&loop.clients, &client.backup_due, 0, 0)
    begin_reclaiming(loop.snapshots)


cdef int close_client(Loop *loop, Client *client) except -1 nogil:
    """Close a connection. The caller has already sent the reason, if any."""
    cdef Clients *clients = &loop.clients
    cdef Connection *connection = &client.connection
    cdef vector[uint8_t] nothing
    cdef int fd = connection.fd
    if client.closed:
        return 0
    client.closed = client.unwanted = True
    if client.process:
        release_process(loop, client.process)
    connection.fd = -1  # first, so that a child that forks now does not close a number that is used again
    poller_remove(loop.poll, fd)
    tls_free(connection.encryption)
    connection.encryption = NULL
    net_close(fd)
    clients.queued_bytes -= queued_output(client)
    connection.out.swap(nothing)
    connection.sent = 0
    count_output(client)
    buffer_release(connection.chunk)
    connection.chunk = NULL
    connection.begin = connection.end = 0
    track_frame(client, 0, 0)
    set_timer(clients, &client.output_due, 0, 0)
    set_timer(clients, &connection.proof_due, 0, 0)
    end_backup(loop, client)
    count_abandoned(&loop.queries, client.unanswered)
    clients.counters[CLIENT_ENDED] += 1
    clients.count -= 1
    clients.slots[client.slot] = NULL
    clients.free.push_back(client.slot)
    release_client(client)
    return 0


cdef void send_refusal(const Connection *connection, uint8_t reason, const char *words) noexcept nogil:
    """Tell a client why it is refused, if its socket accepts that at once."""
    cdef uint8_t[FRAME_HEADER + 2 + 255] out
    cdef size_t length = strlen(words)
    cdef frame_part part
    out[FRAME_HEADER] = reason
    out[FRAME_HEADER + 1] = <uint8_t>length
    memcpy(&out[FRAME_HEADER + 2], words, length)
    part.bytes = &out[FRAME_HEADER]
    part.length = length + 2
    frame_encode(out, KIND_REFUSAL, 0, &part, 1)
    tls_write(connection.encryption, connection.fd, out, FRAME_HEADER + part.length)


cdef int refuse_client(Loop *loop, Client *client, int counter, uint8_t reason, const char *words) except -1 nogil:
    """Close a connection, tell the client why, and count the reason."""
    loop.clients.counters[counter] += 1
    if queued_output(client) == 0:
        send_refusal(&client.connection, reason, words)  # otherwise it would be in the middle of a frame
    return close_client(loop, client)
