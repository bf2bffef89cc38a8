"""Endpoints: addresses where nodes may be found, and attempts to connect to them.

An endpoint is tried again after a growing pause, and at once if its host name has another address. Each round over the
addresses begins with a new lookup, on another thread. This file does not decide which endpoints are needed (connections.pxi).
"""

cdef uint64_t CONNECT_TIMEOUT_US = 2000000   # for the first connection to an endpoint
cdef uint64_t RECONNECT_TIMEOUT_US = 700000  # later: shorter than the second after which TCP repeats a lost SYN
cdef uint64_t BACKOFF_MIN_US = 5000
cdef uint64_t BACKOFF_MAX_US = 500000


cdef uint64_t random_below(ClientLoop *loop, uint64_t bound) noexcept nogil:
    """Return a number below ``bound``, by xorshift: enough to keep clients from reconnecting all at once."""
    loop.random ^= loop.random << 13
    loop.random ^= loop.random >> 7
    loop.random ^= loop.random << 17
    return loop.random % bound


cdef int endpoint_parse(Endpoint *endpoint) except -1 nogil:
    cdef char[ADDRESS_HOST_MAX + 1] host
    cdef net_address address
    cdef int kind = address_parse(endpoint.text.data(), endpoint.text.size(), &address, host, &endpoint.port)
    endpoint.last_error.kind = ERROR_UNTRIED
    if kind == ADDRESS_NONE:
        endpoint.last_error.kind = ERROR_ADDRESS
    elif kind == ADDRESS_NUMBER:
        endpoint.addresses.push_back(address)
        endpoint.is_numeric = True
    elif kind == ADDRESS_NAME:
        endpoint.host.assign(<const char *> host)
    return 0


cdef int endpoint_add(ClientLoop *loop, const char *text, size_t length, bint configured) except -2 nogil:
    cdef size_t i, number = loop.endpoints.size()
    cdef Endpoint *endpoint
    cdef string address
    address.assign(text, length)
    for i in range(loop.endpoints.size()):
        if loop.endpoints[i].used and loop.endpoints[i].text == address:
            return <int> i
        if not loop.endpoints[i].used and i < number:
            number = i
    if number >= ENDPOINTS_MAX:
        return -1
    if number == loop.endpoints.size():
        loop.endpoints.resize(number + 1)
    endpoint = &loop.endpoints[number]
    endpoint.used = True
    endpoint.configured = configured
    endpoint.connection = -1
    endpoint.text.swap(address)
    endpoint_parse(endpoint)
    return <int> number


cdef int endpoint_remove(Endpoint *endpoint) except -1 nogil:
    cdef vector[Endpoint] empty
    empty.resize(1)
    endpoint[0] = empty[0]
    return 0


# Attempts


cdef int endpoint_fail(ClientLoop *loop, uint32_t number, uint8_t error, int32_t detail, uint64_t now) except -1 nogil:
    cdef Endpoint *endpoint = &loop.endpoints[number]
    endpoint.last_error.kind = error
    endpoint.last_error.detail = detail
    loop.secret_refused = loop.secret_refused or is_secret_error(&endpoint.last_error)
    loop.next_attempt_at = now
    loop.topology_changed = True
    if endpoint.next_address < endpoint.addresses.size():
        endpoint.retry_at = now
        return 0
    endpoint.next_address = 0
    if not endpoint.is_numeric:
        endpoint.addresses.clear()
    if error == ERROR_CONNECT_TIMEOUT and endpoint.handshake_us:
        endpoint.retry_at = now  # the timeout was pause enough
        return 0
    endpoint.backoff_us = min(max(2 * endpoint.backoff_us, BACKOFF_MIN_US), BACKOFF_MAX_US)
    if error in (ERROR_PROTOCOL, ERROR_NEWER, ERROR_CLUSTER, ERROR_ADDRESS):
        endpoint.backoff_us = BACKOFF_MAX_US  # this will hardly change in a moment
    endpoint.retry_at = now + endpoint.backoff_us // 2 + random_below(loop, endpoint.backoff_us)
    return 0


cdef void wake_after_lookup(void *context) noexcept nogil:
    poller_wake(<poller *> context)


cdef int endpoint_connect(ClientLoop *loop, uint32_t number, uint64_t now) except -1 nogil:
    cdef Endpoint *endpoint = &loop.endpoints[number]
    cdef NodeConnection *connection
    cdef int fd
    cdef uint32_t slot
    endpoint.attempted_at = now
    loop.stats.attempts += 1
    if endpoint.addresses.empty():
        if not endpoint.host.empty():
            endpoint.name_lookup = lookup_start(endpoint.host.c_str(), endpoint.port, wake_after_lookup, loop.poll)
        if endpoint.name_lookup == NULL:
            return endpoint_fail(loop, number, ERROR_ADDRESS, 0, now)
        return 0
    for slot in range(<uint32_t> CONNECTIONS_MAX):
        if loop.connections[slot].state == CONNECTION_FREE:
            break
    else:
        endpoint.retry_at = now + BACKOFF_MAX_US
        return 0
    connection = &loop.connections[slot]
    fd = net_connect(&endpoint.addresses[endpoint.next_address])
    endpoint.next_address += 1
    if fd < 0:
        return endpoint_fail(loop, number, ERROR_CONNECT, -fd, now)
    connection.generation += 1
    if poller_add(loop.poll, fd, POLLER_WRITE, (<uint64_t> connection.generation << 32) | (TOKEN_SLOTS + slot)):
        net_close(fd)
        return endpoint_fail(loop, number, ERROR_CONNECT, 0, now)
    connection.fd = fd
    connection.state = CONNECTION_CONNECTING
    connection.queued = connection.blocked = False
    connection.endpoint = <int> number
    connection.node = 0
    connection.deadline = now + (
        max(RECONNECT_TIMEOUT_US, 4 * endpoint.handshake_us) if endpoint.handshake_us else CONNECT_TIMEOUT_US
    )
    connection.error = 0
    connection.input_begin = connection.input_end = connection.sent = 0
    connection.bytes_written = 0
    connection.in_flight = connection.in_flight_short = 0
    connection.received_at = connection.used_at = now
    connection.waiting_since = 0
    connection.probed = connection.has_answered = False
    connection.lagging_until = 0
    connection.out.clear()
    endpoint.connection = <int> slot
    return 0


cdef int endpoints_take_lookups(ClientLoop *loop, uint64_t now) except -1 nogil:
    cdef net_address[LOOKUP_FOUND_MAX] addresses
    cdef Endpoint *endpoint
    cdef size_t i
    cdef int j, count, reason = 0
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        if endpoint.name_lookup == NULL:
            continue
        count = lookup_take(endpoint.name_lookup, addresses, LOOKUP_FOUND_MAX, &reason)
        if count == LOOKUP_PENDING:
            continue
        lookup_free(endpoint.name_lookup)
        endpoint.name_lookup = NULL
        endpoint.next_address = 0
        for j in range(count):
            endpoint.addresses.push_back(addresses[j])
        if count:
            endpoint_connect(loop, i, now)
        else:
            endpoint_fail(loop, i, ERROR_LOOKUP, reason, now)
    return 0


cdef void endpoints_close(ClientLoop *loop) noexcept nogil:
    cdef size_t i
    for i in range(loop.endpoints.size()):
        lookup_free(loop.endpoints[i].name_lookup)
        loop.endpoints[i].name_lookup = NULL
        loop.endpoints[i].connection = -1
