"""A client that meets two clusters at its addresses stays with the first one, even if their ids are equal.

It moves only to a cluster that has replaced its own, as when nodes without disks were restarted: no node of its own cluster
answers, and the other one answers at an address where it was not seen side by side with the client's own.
"""

cdef uint64_t RETURN_AFTER_US = 5000000  # without a leader, before the client returns to a cluster that it has left


cdef bint reaches_own_founding(ClientLoop *loop) noexcept nogil:
    cdef int slot
    for slot in range(CONNECTIONS_MAX):
        if is_open(&loop.connections[slot]) and loop.connections[slot].is_founded:
            return True
    return False


cdef bint is_same_founding(uint64_t known, uint64_t seen) noexcept nogil:
    return known != 0 and not foundings_differ(known, seen) and not is_far_younger(known, seen)


cdef bint has_failed(ClientLoop *loop, const Endpoint *endpoint) noexcept nogil:
    """Whether the last attempt found no node of the client's cluster there. A lost connection is not an attempt."""
    if endpoint.connection >= 0 and is_open(&loop.connections[endpoint.connection]):
        return not loop.connections[endpoint.connection].is_founded
    if endpoint.last_error.kind in (ERROR_NONE, ERROR_UNTRIED):
        return False
    return endpoint.backoff_us != 0 or endpoint.last_error.kind == ERROR_CONNECT_TIMEOUT


cdef bint was_replaced(ClientLoop *loop, Endpoint *answering, uint64_t now) noexcept nogil:
    """Whether the other cluster that answers at an endpoint has taken the place of the client's own."""
    cdef Endpoint *endpoint
    cdef size_t i
    if is_same_founding(answering.rival, answering.foreign):
        return False
    if is_same_founding(loop.left_fingerprint, answering.foreign) and (
        loop.leaderless_since == 0 or now < loop.leaderless_since + RETURN_AFTER_US
    ):
        return False  # a load balancer may lead to both
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        if (endpoint != answering and endpoint.used and (endpoint.configured or loop.follow_members)
                and not has_failed(loop, endpoint)):
            return False
    return True


cdef void move_to_founding(ClientLoop *loop, const NodeConnection *connection, uint64_t fingerprint) noexcept nogil:
    cdef Endpoint *endpoint
    cdef size_t i
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        endpoint.rival = 0 if is_same_founding(endpoint.foreign, fingerprint) else loop.fingerprint
        if endpoint.last_error.kind == ERROR_FOUNDING:
            endpoint.last_error.kind = ERROR_UNTRIED
    loop.left_fingerprint = loop.fingerprint
    loop.fingerprint = fingerprint
    # A node that was empty at its welcome may already have failed the verification of the revision.
    if loop.revision and (connection.state == CONNECTION_GREETING or connection.verify_round > loop.failed_round):
        loop.has_foreign_revision = loop.revision_unverified = True
    forget_terms(loop)


cdef bint accept_founding(ClientLoop *loop, NodeConnection *connection, uint64_t fingerprint, uint64_t now) noexcept nogil:
    """Return whether the client may use a node that has reported this fingerprint."""
    cdef Endpoint *endpoint = &loop.endpoints[connection.endpoint]
    connection.is_founded = False
    if fingerprint == 0:
        return True
    if loop.fingerprint and not is_same_founding(loop.fingerprint, fingerprint):
        endpoint.foreign = fingerprint
        if not was_replaced(loop, endpoint, now):
            return False
        move_to_founding(loop, connection, fingerprint)
    if origin_part(fingerprint) or not origin_part(loop.fingerprint):
        loop.fingerprint = fingerprint
    connection.is_founded = True
    return True


cdef bint has_other_id(const EndpointError *error) noexcept nogil:
    return error.kind == ERROR_CLUSTER or (error.kind == ERROR_REFUSED and error.detail == TURNED_CLUSTER)


cdef int note_rivals(ClientLoop *loop) except -1 nogil:
    """Remember where another cluster answers while the client's own does, and leave that for Python threads to log."""
    cdef Endpoint *endpoint
    cdef size_t i
    cdef bint has_same_id
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        has_same_id = endpoint.last_error.kind == ERROR_FOUNDING
        if has_same_id and reaches_own_founding(loop):
            endpoint.rival = endpoint.foreign
        if not loop.has_met_rival and (
            is_same_founding(endpoint.rival, endpoint.foreign) if has_same_id
            else endpoint.configured and has_other_id(&endpoint.last_error) and count_open(loop) > 0
        ):
            loop.rival_address = endpoint.text
            flag_set(&loop.has_met_rival)
    return 0
