"""The life of one client session: open, renew, limit, close, lose.

The client counts a session as alive until the time at which it *sent* the last acknowledged renewal, plus the time to live, minus
a margin for clocks that run at different speeds. Then the client gives up everything that belongs to the session, before the
cluster does. The holder may also set a time limit, which renewals do not extend.

This file neither numbers commands (request_window.pxi) nor sends: it returns the commands to send, and processes the answers.
"""

cdef enum:
    STATUS_OK = 0  # of a result (store/_store.pxd)

cdef uint64_t RENEWAL_RETRY_MIN_US = 20000


# The end


cdef void client_session_release(NativeSession *session) noexcept nogil:
    if reference_drop(&session.references):
        buffer_release(session.open_result)
        del session


cdef void client_session_set_state(ClientSessions *sessions, NativeSession *session, uint8_t state) noexcept nogil:
    if state != CLIENT_SESSION_OPEN and state != CLIENT_SESSION_CLOSING:
        atomic_store64(&session.deadline, 0)
    atomic_store8(&session.state, state)
    event_post(sessions.events, EVENT_SESSION, session.id, state)


cdef void client_session_finish(
    ClientSessions *sessions, NativeSession *session, uint8_t state, uint8_t loss, uint8_t not_applied, uint8_t unknown,
    uint64_t unapplied,
) noexcept nogil:
    cdef Request *request
    if is_over(session):
        return
    atomic_store8(&session.loss, loss)
    if state == CLIENT_SESSION_LOST:
        sessions.lost += 1
    client_session_set_state(sessions, session, state)
    set_renewal(sessions, session, 0)
    if session.open_request != NULL:
        request = session.open_request
        session.open_request = NULL
        if loss == LOSS_REFUSED:
            request_answer(request, OUTCOME_DONE, 0, 0, 0, buffer_retain(session.open_result))
        else:
            request_answer(request, not_applied, 0, 0, 0, NULL)
    # After the opening is answered, because the callers of these commands look there for the reason.
    window_end(sessions, session, not_applied, unknown, unapplied)
    if session.close_request != NULL:
        request = session.close_request
        session.close_request = NULL
        request_answer(request, OUTCOME_DONE if has_ended(session) else unknown, 0, 0, 0, NULL)
    mark_ready(sessions, session)  # so that client_sessions_run releases it


cdef inline bint has_ended(const NativeSession *session) noexcept nogil:
    """Whether the cluster certainly has no such session any more, as close() promises."""
    return session.state == CLIENT_SESSION_CLOSED or session.loss == LOSS_ENDED or session.loss == LOSS_REFUSED


cdef void client_session_lose(
    ClientSessions *sessions, NativeSession *session, uint8_t loss, uint64_t unapplied
) noexcept nogil:
    client_session_finish(
        sessions, session, CLIENT_SESSION_LOST, loss, OUTCOME_SESSION_LOST_BEFORE, OUTCOME_SESSION_LOST_AFTER, unapplied
    )


cdef void client_session_closed(ClientSessions *sessions, NativeSession *session) noexcept nogil:
    client_session_finish(
        sessions, session, CLIENT_SESSION_CLOSED, LOSS_NONE, OUTCOME_SESSION_LOST_BEFORE, OUTCOME_SESSION_LOST_AFTER, NEVER
    )


# Opening


cdef buffer *encode_open(NativeSession *session) except NULL nogil:
    cdef buffer *command = buffer_new(COMMAND_HEAD + 30 + session.label_length)
    cdef uint8_t *at
    cdef timespec wall_clock
    if command == NULL:
        no_memory()
    at = command.bytes
    memset(at, 0, COMMAND_HEAD)
    at[0] = 1
    at[1] = OPERATION_SESSION_OPEN
    clock_gettime(CLOCK_REALTIME, &wall_clock)
    store_le64(at + COMMAND_HEAD, wall_clock.tv_sec * 1000 + wall_clock.tv_nsec // 1000000)
    store_le32(at + COMMAND_HEAD + 8, session.ttl_ms)
    memcpy(at + COMMAND_HEAD + 12, session.nonce, 16)
    store_le16(at + COMMAND_HEAD + 28, session.label_length)
    memcpy(at + COMMAND_HEAD + 30, session.label, session.label_length)
    return command


cdef void client_session_open_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission
) noexcept nogil:
    cdef buffer *result = transmission.result
    cdef uint8_t outcome = transmission.outcome
    if is_over(session) or transmission.attempt != session.attempt or session.session_id:
        return
    session.has_request = False
    if outcome != OUTCOME_DONE or result == NULL or result.length < RESULT_HEAD:
        session.refusal = outcome
        window_back_off(session, outcome if outcome != OUTCOME_DONE else <uint8_t> OUTCOME_CONNECTION_LOST)
        mark_ready(sessions, session)
        return
    session.backoff_us = 0
    buffer_release(session.open_result)
    session.open_result = result
    transmission.result = NULL
    if result.bytes[0] != STATUS_OK:
        client_session_lose(sessions, session, LOSS_REFUSED, 0)
        return
    session.opened_id = load_le64(result.bytes + RESULT_NUMBER)
    mark_ready(sessions, session)


cdef int client_session_confirm(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil:
    cdef Request *request = session.open_request
    cdef uint64_t deadline = session.open_sent_at + session.ttl_us - session.margin_us
    if now >= deadline:
        session.opened_id = 0
        session.open_sent_at = 0
        getentropy(session.nonce, 8)  # the other half may be the mark of this process
        return 0
    atomic_store64(&session.session_id, session.opened_id)
    atomic_store64(&session.deadline, deadline)
    session.opened_id = 0
    set_renewal(sessions, session, session.open_sent_at + session.ttl_us // 3)
    set_timer(sessions, session, client_session_deadline(session))
    client_session_set_state(
        sessions, session, CLIENT_SESSION_CLOSING if session.is_closing else CLIENT_SESSION_OPEN
    )
    if request != NULL:
        session.open_request = NULL
        request_answer(request, OUTCOME_DONE, session.session_id, 0, 0, buffer_retain(session.open_result))
    return 0


# Renewing


cdef void client_session_renewed(
    ClientSessions *sessions, NativeSession *session, uint8_t result, uint64_t sent_at
) noexcept nogil:
    if result == 0:
        sessions.renewed += 1
        if sent_at + session.ttl_us - session.margin_us > session.deadline:
            atomic_store64(&session.deadline, sent_at + session.ttl_us - session.margin_us)
        set_renewal(sessions, session, sent_at + session.ttl_us // 3)
    elif result == 1:
        client_session_lose(sessions, session, LOSS_ENDED, NEVER)
    else:
        # The answer was lost, or the leader has proposed to end the session. Another leader may still renew it.
        set_renewal(sessions, session, sent_at + max(RENEWAL_RETRY_MIN_US, session.ttl_us // 30))


cdef void client_session_limit_changed(ClientSessions *sessions, NativeSession *session, uint64_t now) noexcept nogil:
    if session.session_id and not is_over(session):
        if session.deadline < atomic_load64(&session.limit) and not session.renew_at:
            set_renewal(sessions, session, now)  # renewals had stopped at the earlier limit
        client_session_schedule(sessions, session, now)


# Closing


cdef void client_session_close(
    ClientSessions *sessions, NativeSession *session, Request *request, uint64_t now
) noexcept nogil:
    if is_over(session):
        window_refuse(request, OUTCOME_DONE if has_ended(session) else OUTCOME_SESSION_LOST_AFTER)
    elif session.close_request != NULL or session.is_closing:
        window_refuse(request, OUTCOME_REFUSED)
    else:
        session.is_closing = True
        session.close_request = request
        if session.session_id:
            client_session_set_state(sessions, session, CLIENT_SESSION_CLOSING)
        client_session_schedule(sessions, session, now)
        mark_ready(sessions, session)


cdef buffer *encode_close(NativeSession *session) except NULL nogil:
    cdef buffer *command = buffer_new(COMMAND_HEAD + 9)
    if command == NULL:
        no_memory()
    memset(command.bytes, 0, COMMAND_HEAD)
    command.bytes[0] = 1
    command.bytes[1] = OPERATION_SESSION_END
    store_le64(command.bytes + COMMAND_HEAD, session.session_id)
    command.bytes[COMMAND_HEAD + 8] = END_GOODBYE
    return command


cdef void client_session_close_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission
) noexcept nogil:
    if is_over(session) or transmission.attempt != session.attempt:
        return
    session.has_request = False
    if transmission.outcome == OUTCOME_DONE:
        client_session_closed(sessions, session)  # also if the session had ended before
        return
    session.refusal = transmission.outcome
    window_back_off(session, transmission.outcome)
    mark_ready(sessions, session)


# Timers


cdef uint8_t expired_outcome(ClientSessions *sessions, const NativeSession *session) noexcept nogil:
    """Return the outcome of opening or closing the session, when the caller's time is over."""
    if session.has_request:
        return OUTCOME_EXPIRED
    if is_proven(session.refusal):
        return session.refusal
    return OUTCOME_EXPIRED if sessions.connected else OUTCOME_NO_LEADER


cdef void expire_opening(ClientSessions *sessions, NativeSession *session, uint64_t now) noexcept nogil:
    """Answer the caller that waits for the session to open, if its time is over."""
    cdef Request *request = session.open_request
    if request != NULL and request.expires_at <= now:
        session.open_request = NULL
        request_answer(request, expired_outcome(sessions, session), 0, 0, 0, NULL)


cdef int client_session_timer(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil:
    cdef Request *request
    if is_over(session):
        return 0
    expire_opening(sessions, session, now)
    if session.close_request != NULL and session.close_request.expires_at <= now:
        request = session.close_request
        session.close_request = NULL
        request_answer(request, expired_outcome(sessions, session), 0, 0, 0, NULL)
    if session.session_id and now >= client_session_deadline(session):
        # After its limit, a session is not renewed any more, so that the cluster ends it.
        client_session_lose(sessions, session, LOSS_DEADLINE if now >= session.deadline else LOSS_LIMIT, NEVER)
        return 0
    if (session.is_closing and not session.session_id and session.open_sent_at and not session.awaited
            and now >= session.open_sent_at + session.ttl_us):
        # Whether it was opened is unknown. If it was, the cluster ends it.
        client_session_lose(sessions, session, LOSS_DEADLINE, NEVER)
        return 0
    if now >= session.expiry_at:
        window_expire(sessions, session, now)
    if session.retry_at and now >= session.retry_at:
        session.retry_at = 0
        mark_ready(sessions, session)
    if session.linger_until and now >= session.linger_until:
        session.linger_until = 0
        mark_ready(sessions, session)
    if session.is_closing:
        mark_ready(sessions, session)
    client_session_schedule(sessions, session, now)
    return 0


cdef void client_session_schedule(ClientSessions *sessions, NativeSession *session, uint64_t now) noexcept nogil:
    """Set the timer for the next check."""
    cdef uint64_t at = session.expiry_at
    if session.open_request != NULL:
        at = min(at, session.open_request.expires_at)
    if session.close_request != NULL:
        at = min(at, session.close_request.expires_at)
    if session.session_id:
        at = min(at, client_session_deadline(session))
    elif session.is_closing and session.open_sent_at:
        at = min(at, session.open_sent_at + session.ttl_us)
    if session.retry_at:
        at = min(at, session.retry_at)
    if session.linger_until:
        at = min(at, session.linger_until)
    # Never now: client_sessions_run processes all timers that are due, and has to come to an end.
    set_timer(sessions, session, max(at, now + 1000) if at != NEVER else NEVER)
