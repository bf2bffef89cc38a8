"""Requests that need not wait for their timeout, because every node that answers refuses the client.

The client keeps trying to connect, so later requests succeed when the cause is gone.
"""


cdef bint is_secret_error(const EndpointError *error) noexcept nogil:
    """Whether the secret is wrong, or only one side has one."""
    if error.kind == ERROR_REFUSED:
        return error.detail == TURNED_SECRET
    return error.kind == ERROR_LOST and error.detail in (TLS_REFUSED, TLS_PLAIN)


cdef bint all_endpoints_failed(ClientLoop *loop) noexcept nogil:
    """Whether the last attempt has failed at every address that the client may use."""
    cdef Endpoint *endpoint
    cdef size_t i
    for i in range(loop.endpoints.size()):
        endpoint = &loop.endpoints[i]
        if (endpoint.used and (endpoint.configured or loop.follow_members)
                and endpoint.last_error.kind in (ERROR_NONE, ERROR_UNTRIED)):
            return False
    return True


cdef bint has_replaced_member(const vector[Endpoint] *endpoints) noexcept nogil:
    """Whether another cluster answers at the address of a member, as after a restore or a recovery."""
    cdef const Endpoint *endpoint
    cdef size_t i
    for i in range(endpoints.size()):
        endpoint = endpoints.const_data() + i
        if endpoint.node and has_other_id(&endpoint.last_error):
            return True
    return False


cdef int end_refused_requests(ClientLoop *loop) except -1 nogil:
    """Answer the requests that wait in vain. Call it after publish(): callers look there for the reason."""
    # Only a new refusal counts, because each attempt reads the file again. A client that was connected before keeps
    # waiting: its secret is being replaced, and the new file may arrive in time.
    cdef bint is_denied = loop.secret_refused and loop.stats.connected == 0
    cdef InflightRequest *inflight
    cdef const buffer *body
    cdef size_t i
    loop.secret_refused = False
    if loop.stats.connections or not (is_denied or has_replaced_member(&loop.endpoints)) or not all_endpoints_failed(loop):
        return 0
    for i in range(loop.inflight.size()):
        inflight = &loop.inflight[i]
        if not inflight.used or inflight.request == NULL:
            continue
        body = inflight.request.command
        if is_denied:
            detach(loop, inflight)
            finish(loop, i, OUTCOME_UNREACHABLE, 0, NULL)
        elif inflight.kind == REQUEST_WATCH and body != NULL and body.length >= 8:
            # The history of this watch has ended. Without an answer it would look as if no key ever changed again.
            detach(loop, inflight)
            finish(loop, i, OUTCOME_DONE, loop.revision, compacted_reply(load_le64(body.bytes), loop.revision))
    drop_stale_ids(loop)
    return client_sessions_expire(loop.client_sessions) if is_denied else 0
