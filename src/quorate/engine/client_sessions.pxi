"""All client sessions of a node or client: send their commands and renewals, and pass each answer to its session.

The loop of the node or client drives this file; ``_engine.pxd`` says how. In each turn it takes the requests of Python threads,
sends the commands that are ready, and renews all sessions that are due with one request.

An answer only changes the state of its session. Only client_sessions_run sends, so that no function sends or answers while its
caller iterates over a table.
"""

cdef enum:
    RENEWALS_MAX = 8192  # sessions in one request
    SPARE_MAX = 8192     # unused OutgoingRequests that are kept

cdef uint64_t TRANSMISSION_TIMEOUT_US = 5000000


cdef ClientSessions *client_sessions_new(EventQueue *events, uint64_t seed) except NULL:
    cdef ClientSessions *sessions = new ClientSessions()
    sessions.events = events
    sessions.random = seed | 1
    return sessions


cdef void client_sessions_free(ClientSessions *sessions) noexcept nogil:
    cdef size_t i
    if sessions == NULL:
        return
    for i in range(sessions.spare.size()):
        del sessions.spare[i]
    del sessions


cdef bint release_if_over(ClientSessions *sessions, NativeSession *session) noexcept nogil:
    """Release a session that has ended, once nothing refers to it. Returns True if it must not be used any more."""
    if not is_over(session) or session.in_flight or session.is_ready:
        return False
    if sessions.all.erase(session):
        if session.timer_at:
            sessions.timers.erase(SessionTimer(session.timer_at, session))
            session.timer_at = 0
        client_session_release(session)
        return True
    return False


# Answers from the cluster


cdef void command_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission
) noexcept nogil:
    cdef uint64_t unapplied = NEVER
    cdef int loss = window_answered(sessions, session, transmission, &unapplied)
    if loss != LOSS_NONE:
        client_session_lose(sessions, session, <uint8_t> loss, unapplied)


cdef void renewal_answered(ClientSessions *sessions, OutgoingRequest *transmission) noexcept nogil:
    """The result has one byte for each session of the request."""
    cdef buffer *result = transmission.result
    cdef bint is_valid = (
        transmission.outcome == OUTCOME_DONE and result != NULL and result.length == transmission.renewed.size()
    )
    cdef NativeSession *session
    cdef size_t i
    if not is_valid:
        sessions.renewals_failed += 1
    for i in range(transmission.renewed.size()):
        session = transmission.renewed[i]
        session.in_flight -= 1
        if is_over(session):
            release_if_over(sessions, session)
            continue
        client_session_renewed(sessions, session, result.bytes[i] if is_valid else 3, transmission.sent_at)


cdef void outgoing_free(ClientSessions *sessions, OutgoingRequest *transmission) noexcept nogil:
    buffer_release(transmission.command)
    buffer_release(transmission.result)
    transmission.command = NULL
    transmission.result = NULL
    transmission.renewed.clear()
    if sessions.spare.size() < SPARE_MAX:
        sessions.spare.push_back(transmission)
    else:
        request_clear(transmission)
        del transmission


cdef void outgoing_answered(Request *request) noexcept nogil:
    """The callback of every OutgoingRequest."""
    cdef OutgoingRequest *transmission = <OutgoingRequest *> request
    cdef NativeSession *session
    cdef ClientSessions *sessions
    if transmission.purpose == OUTGOING_RENEWAL:
        sessions = <ClientSessions *> transmission.owner
        renewal_answered(sessions, transmission)
    else:
        session = <NativeSession *> transmission.owner
        sessions = session.client_sessions
        session.in_flight -= 1
        if transmission.purpose == OUTGOING_COMMAND:
            command_answered(sessions, session, transmission)
        elif transmission.purpose == OUTGOING_OPEN:
            client_session_open_answered(sessions, session, transmission)
        else:
            client_session_close_answered(sessions, session, transmission)
        release_if_over(sessions, session)
    outgoing_free(sessions, transmission)


# Sending


cdef OutgoingRequest *outgoing_new(ClientSessions *sessions, void *owner, uint8_t purpose, uint64_t now) except NULL nogil:
    cdef OutgoingRequest *transmission
    if sessions.spare.empty():
        transmission = new OutgoingRequest()
        request_init(transmission, 0, NULL, 0)
        transmission.callback = outgoing_answered
    else:
        transmission = sessions.spare.back()
        sessions.spare.pop_back()
    transmission.references = 1
    transmission.kind = REQUEST_RENEW if purpose == OUTGOING_RENEWAL else REQUEST_PROPOSE
    transmission.outcome = OUTCOME_PENDING
    transmission.expires_at = now + TRANSMISSION_TIMEOUT_US
    transmission.owner = owner
    transmission.purpose = purpose
    transmission.sent_at = now
    transmission.tag = 0
    return transmission


cdef int outgoing_send(ClientSessions *sessions, SessionDriver *driver, OutgoingRequest *transmission) except -1 nogil:
    """Send a request of one session. Returns 0, and frees it, if the driver has no room."""
    cdef int accepted = driver.send(driver.context, transmission)
    if accepted < 0:
        return -1
    if accepted == 0:
        outgoing_free(sessions, transmission)
        return 0
    (<NativeSession *> transmission.owner).in_flight += 1
    sessions.sent += 1
    return 1


cdef int send_open_or_close(
    ClientSessions *sessions, NativeSession *session, SessionDriver *driver, uint8_t purpose, uint64_t now
) except -1 nogil:
    """Only one such request is in flight, and only the answer to the latest one counts."""
    cdef OutgoingRequest *transmission = outgoing_new(sessions, session, purpose, now)
    transmission.command = encode_open(session) if purpose == OUTGOING_OPEN else encode_close(session)
    session.attempt += 1
    transmission.attempt = session.attempt
    if outgoing_send(sessions, driver, transmission) == 0:
        return 0
    session.has_request = True
    if purpose == OUTGOING_OPEN and session.open_sent_at == 0:
        session.open_sent_at = now
    return 1


cdef int send_command(
    ClientSessions *sessions, NativeSession *session, SessionDriver *driver, uint64_t now
) except -1 nogil:
    """Send the command that window_prepare_next has numbered."""
    cdef SessionCommand *command = &session.commands[session.next_to_send]
    cdef OutgoingRequest *transmission = outgoing_new(sessions, session, OUTGOING_COMMAND, now)
    transmission.command = buffer_retain(command.command)
    transmission.tag = session.first_number + session.next_to_send
    transmission.attempt = command.attempt + 1
    if outgoing_send(sessions, driver, transmission) == 0:
        return 0
    window_sent(session)
    return 1


cdef int send_all(
    ClientSessions *sessions, NativeSession *session, SessionDriver *driver, uint64_t now
) except -1 nogil:
    """Send everything that a session has to send. Returns 0 if the driver has no room for it."""
    session.linger_until = 0
    if session.pause_us:
        # Random, so that not all sessions return at the same moment.
        sessions.random ^= sessions.random << 13
        sessions.random ^= sessions.random >> 7
        sessions.random ^= sessions.random << 17
        session.retry_at = now + session.pause_us // 2 + sessions.random % (session.pause_us // 2 + 1)
        session.pause_us = 0
    if session.opened_id:
        client_session_confirm(sessions, session, now)
    if session.retry_at > now:
        set_timer(sessions, session, session.retry_at)
        return 1
    session.retry_at = 0
    if is_over(session):
        return 1
    if not session.session_id:
        if session.is_closing and not session.awaited and not session.open_sent_at:
            client_session_closed(sessions, session)
            return 1
        return 1 if session.has_request else send_open_or_close(sessions, session, driver, OUTGOING_OPEN, now)
    while window_prepare_next(sessions, session):
        if send_command(sessions, session, driver, now) == 0:
            return 0
    if session.is_closing and not session.awaited and not session.has_request:
        return send_open_or_close(sessions, session, driver, OUTGOING_CLOSE, now)
    return 1


cdef int send_renewals(ClientSessions *sessions, SessionDriver *driver, uint64_t now) except -1 nogil:
    """Renew all sessions that are due, or will be soon, with one request."""
    cdef OutgoingRequest *transmission
    cdef NativeSession *session
    cdef buffer *body
    cdef size_t i, count
    cdef int accepted
    while not sessions.renewals.empty() and dereference(sessions.renewals.begin()).first <= now:
        transmission = outgoing_new(sessions, sessions, OUTGOING_RENEWAL, now)
        while not sessions.renewals.empty() and transmission.renewed.size() < RENEWALS_MAX:
            session = dereference(sessions.renewals.begin()).second
            if session.renew_at > now + session.ttl_us // 6:
                break
            set_renewal(sessions, session, 0)
            if session.deadline >= atomic_load64(&session.limit):
                set_timer(sessions, session, atomic_load64(&session.limit))
                continue
            transmission.renewed.push_back(session)
            if flag_get(&session.dropped) and not session.is_closing:
                session.is_closing = True
                mark_ready(sessions, session)
        count = transmission.renewed.size()
        if count == 0:
            outgoing_free(sessions, transmission)
            continue
        body = buffer_new(2 + 8 * count)
        if body == NULL:
            no_memory()
        store_le16(body.bytes, <uint16_t> count)
        for i in range(count):
            session = transmission.renewed[i]
            store_le64(body.bytes + 2 + 8 * i, session.session_id)
            # Renew it again then if no answer arrives.
            set_renewal(sessions, session, now + max(RENEWAL_RETRY_MIN_US, session.ttl_us // 6))
            session.in_flight += 1
        transmission.command = body
        transmission.expires_at = now + transmission.renewed[0].ttl_us // 3
        accepted = driver.send(driver.context, transmission)
        if accepted < 0:
            return -1
        if accepted == 0:
            transmission.outcome = OUTCOME_OVERLOADED
            outgoing_answered(transmission)
            return 0
        sessions.sent += 1
    return 0


# A turn


cdef bint client_sessions_ready(ClientSessions *sessions) noexcept nogil:
    return sessions.connected and not sessions.ready.empty()


cdef uint64_t client_sessions_deadline(ClientSessions *sessions) noexcept nogil:
    cdef uint64_t at = NEVER
    if not sessions.timers.empty():
        at = dereference(sessions.timers.begin()).first
    if sessions.connected and not sessions.renewals.empty():
        at = min(at, dereference(sessions.renewals.begin()).first)
    return at


cdef int client_sessions_run(ClientSessions *sessions, SessionDriver *driver, uint64_t now) except -1 nogil:
    cdef NativeSession *session
    cdef size_t i, count
    while not sessions.timers.empty() and dereference(sessions.timers.begin()).first <= now:
        session = dereference(sessions.timers.begin()).second
        sessions.timers.erase(sessions.timers.begin())
        session.timer_at = 0
        client_session_timer(sessions, session, now)
    if sessions.connected:
        send_renewals(sessions, driver, now)
    # Each session once: one that becomes ready meanwhile waits for the next turn.
    count = sessions.ready.size()
    for i in range(count):
        session = sessions.ready.front()
        if sessions.connected and not is_over(session):
            if send_all(sessions, session, driver, now) == 0:
                return 0
        elif not is_over(session):
            if session.is_closing and not session.session_id and not session.awaited and not session.open_sent_at:
                client_session_closed(sessions, session)
            else:
                # client_sessions_connected makes it ready again when there is a leader.
                sessions.ready.pop_front()
                session.is_ready = False
                continue
        sessions.ready.pop_front()
        session.is_ready = False
        release_if_over(sessions, session)
    return 0


cdef int client_sessions_connected(ClientSessions *sessions, bint connected, uint64_t now) except -1 nogil:
    cdef ordered_set[SessionPointer].iterator position = sessions.all.begin()
    cdef NativeSession *session
    sessions.connected = connected
    if not connected:
        return 0
    while position != sessions.all.end():
        session = dereference(position)
        preincrement(position)
        if is_over(session):
            continue
        # Requests to the previous leader may never be answered. Commands that are sent again are still applied only once.
        session.has_request = False
        session.pause_us = 0
        session.retry_at = 0
        if session.numbered:
            window_resend(sessions, session, session.first_number)
        elif not session.session_id or session.is_closing or not session.commands.empty():
            mark_ready(sessions, session)
    return 0


cdef int client_sessions_expire(ClientSessions *sessions) except -1 nogil:
    cdef ordered_set[SessionPointer].iterator position = sessions.all.begin()
    cdef NativeSession *session
    while position != sessions.all.end():
        session = dereference(position)
        preincrement(position)
        if not is_over(session):
            expire_opening(sessions, session, NEVER)
            window_expire(sessions, session, NEVER)
            mark_ready(sessions, session)  # it may be closing
    return 0


# Requests of Python threads


cdef int client_sessions_take(ClientSessions *sessions, Request *request, uint64_t now) except -1 nogil:
    cdef NativeSession *session = <NativeSession *> request.owner
    cdef size_t count = 1
    if session == NULL:
        window_refuse(request, OUTCOME_MALFORMED)
        return 0
    if sessions.stopped:
        if request.kind == REQUEST_SESSION_OPEN:
            atomic_store8(&session.loss, LOSS_STOPPED)
            client_session_set_state(sessions, session, CLIENT_SESSION_LOST)
            client_session_release(session)  # the loop's reference; the request has one too
        window_refuse(request, OUTCOME_STOPPED_BEFORE)
        return 0
    if request.kind == REQUEST_SESSION_OPEN:
        session.client_sessions = sessions
        sessions.all.insert(session)
        session.open_request = request
        set_timer(sessions, session, request.expires_at)
        mark_ready(sessions, session)
        return 0
    if request.kind == REQUEST_SESSION_LIMIT:
        request_answer(request, OUTCOME_DONE, 0, 0, 0, NULL)
        client_session_limit_changed(sessions, session, now)
        return 0
    if request.kind == REQUEST_SESSION_CLOSE:
        client_session_close(sessions, session, request, now)
        return 0
    if is_over(session) or session.is_closing:
        window_refuse(request, OUTCOME_SESSION_LOST_BEFORE)
        return 0
    if request.kind == REQUEST_SESSION_BATCH:
        count = (<CommandBatch *> request).commands.size()
    if sessions.queued + count > SESSIONS_QUEUED_MAX:
        window_refuse(request, OUTCOME_OVERLOADED)
        return 0
    return window_add(sessions, session, request)


cdef void client_sessions_stopped(ClientSessions *sessions) noexcept nogil:
    cdef ordered_set[SessionPointer].iterator position
    cdef NativeSession *session
    sessions.stopped = True
    sessions.connected = False
    position = sessions.all.begin()
    while position != sessions.all.end():
        session = dereference(position)
        preincrement(position)
        client_session_finish(
            sessions, session, CLIENT_SESSION_LOST, LOSS_STOPPED, OUTCOME_STOPPED_BEFORE, OUTCOME_STOPPED_AFTER, NEVER
        )
    sessions.ready.clear()
    sessions.timers.clear()
    sessions.renewals.clear()
    position = sessions.all.begin()
    while position != sessions.all.end():
        client_session_release(dereference(position))
        preincrement(position)
    sessions.all.clear()
