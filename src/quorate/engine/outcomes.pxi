"""The exception for each outcome of a request, for nodes and clients alike."""


cdef object outcome_error(uint8_t outcome, object leader):
    """Return the exception. ``leader``: name of the leader, or None. Never called for OUTCOME_DONE."""
    if outcome == OUTCOME_NO_LEADER:
        return NoQuorum("no leader; a majority of the members must run and reach each other")
    if outcome == OUTCOME_NOT_LEADER:
        return NotLeader(leader=leader)
    if outcome == OUTCOME_TRANSFERRING:
        return NotLeader("the leader is transferring leadership", leader=leader)
    if outcome == OUTCOME_REPLACED:
        return NotLeader("the leader stepped down before the entry was committed", leader=leader)
    if outcome == OUTCOME_OVERLOADED:
        return Overloaded("too many requests in flight, or the node is out of memory; try again after a pause")
    if outcome == OUTCOME_DISK_FULL:
        return Overloaded(
            "no space for the log: free disk space or file descriptors, and the node continues by itself; "
            "`quorate status` shows if its snapshots fail"
        )
    if outcome == OUTCOME_STALLED:
        return Overloaded("the leader's disk is stalled; try again after a pause")
    if outcome == OUTCOME_CONNECTION_LOST:
        return ConnectionLost("the connection or the leader was lost before the answer arrived")
    if outcome == OUTCOME_EXPIRED:
        return RequestTimeout("no answer within the timeout")
    if outcome == OUTCOME_MALFORMED:
        return InvalidArgument("the node could not read the request")
    return client_session_error(outcome) or Rejected("the node refused the request")


cdef object client_session_error(uint8_t outcome):
    if outcome == OUTCOME_DENIED:
        return AccessDenied("access denied by this client's grant; create another one with `quorate secret grant`")
    if outcome == OUTCOME_UNSUPPORTED:
        return Unsupported("a member runs an older version, which lacks an option of this write; upgrade all members")
    if outcome == OUTCOME_SESSION_LOST_BEFORE:
        return SessionLost("the session has ended; the request was not applied", outcome=NotHappened("not applied"))
    if outcome == OUTCOME_SESSION_LOST_AFTER:
        return SessionLost("the session was lost before the outcome was known",
                           outcome=Indeterminate("sent, and possibly applied before the session ended"))
    if outcome == OUTCOME_NOT_SENT:
        return NotHappened("not sent within the timeout: earlier requests of this session are still unanswered")
    if outcome == OUTCOME_NO_TIME:
        return NotHappened("the timeout ended before the request could be sent; every request needs a timeout above 0")
    return None


cdef object stopped_error(uint8_t outcome, str name, str state, object cause):
    """Return the exception for OUTCOME_STOPPED_BEFORE and _AFTER, of a node or client that is stopped or closed.

    ``cause``: the exception that ended it, or None.
    """
    if outcome == OUTCOME_STOPPED_BEFORE:
        request_outcome = NotHappened(f"the {name} was {state} before the request was sent")
    else:
        request_outcome = Indeterminate(f"the {name} was {state} before the outcome was known")
    error = NodeFailed(f"the {name} is {state}" if cause is None else f"the {name} failed: {cause}", outcome=request_outcome)
    error.__cause__ = cause
    return error
