"""The numbered commands of one client session, from the first unanswered one on. The numbers let each be applied exactly once.

Commands get their numbers in the order in which they were submitted, and stay here until there is a result. After any other
answer the command is sent again, from the missing number on if the store reports a gap. The store applies each number once and
retains the result, so that sending twice does no harm. A result is final, whichever transmission it answers. All other answers
count only for the latest transmission.

The low-water mark is the number before which everything is answered. Each request carries it, and the store forgets the results
below. A number is sent only if it is less than a window above the mark: so many results the store retains.

If a caller stops waiting, it gets what is known: the outcome is unknown if any transmission may have been appended. Otherwise the
command did not happen, and an empty transaction takes its number, so that the following ones can continue. It also takes the
number of a command that a node has refused for good, whatever became of earlier transmissions.

The store also limits the bytes of those results. Since version 7, it holds back a session that exceeds them, and the client only
estimates from the latest results how many commands will fit. An older store would drop the data instead, so there each command
counts with its *weight*, the most that it can return.

A full disk refuses all commands but those that free something, so these must not wait behind the others: see window_make_way.

This file neither sends nor keeps sessions alive: it returns the next command to send, and processes the answers.
"""

cdef enum:
    STATUS_SESSION_LOST = 32  # results of the store that matter here (store/_store.pxd); below this one the number is used up
    STATUS_GAP = 33
    STATUS_BELOW_MARK = 34
    STATUS_WINDOW_FULL = 35
    STORE_VERSION_HELD_BACK = 7  # as in store/sessions.pxi
    RETAINED_BYTES_MAX = 65536  # of the results of one session, unless the cluster has another limit

cdef uint64_t PAUSE_MIN_US = 1000
cdef uint64_t PAUSE_MAX_US = 50000
cdef uint64_t PAUSE_OVERLOAD_US = 100000  # the longest pause after a refusal for lack of room
cdef uint64_t LINGER_US = 500             # how long a lingering command waits for the next one; pollers round it up to 1 ms
cdef uint64_t TAG_LINGERS = 0x100000000   # in the tag of a REQUEST_SESSION_COMMAND, above its weight


cdef inline bint is_final_refusal(uint8_t outcome) noexcept nogil:
    """Whether a node has refused the command itself, and would do so again."""
    return outcome in (OUTCOME_MALFORMED, OUTCOME_REJECTED, OUTCOME_DENIED)


cdef inline bint is_proven(uint8_t outcome) noexcept nogil:
    """Whether the outcome proves that nothing was appended, or that it can never be committed."""
    return OUTCOME_NO_LEADER <= outcome <= OUTCOME_STOPPED_BEFORE or outcome == OUTCOME_UNREACHABLE or is_final_refusal(outcome)


cdef inline bint is_over(const NativeSession *session) noexcept nogil:
    return session.state == CLIENT_SESSION_CLOSED or session.state == CLIENT_SESSION_LOST


cdef inline bint may_be_applied(const SessionCommand *command) noexcept nogil:
    return command.maybe_applied or command.in_flight


cdef inline int no_memory() except -1 nogil:
    with gil:
        raise MemoryError


# When a session has something to do


cdef inline void mark_ready(ClientSessions *sessions, NativeSession *session) noexcept nogil:
    if not session.is_ready:
        session.is_ready = True
        sessions.ready.push_back(session)


cdef inline void set_timer(ClientSessions *sessions, NativeSession *session, uint64_t at) noexcept nogil:
    """Check the session at this time, or earlier. An early timer is set again, so that no caller has to postpone it."""
    if at == NEVER or (session.timer_at and session.timer_at <= at):
        return
    if session.timer_at:
        sessions.timers.erase(SessionTimer(session.timer_at, session))
    session.timer_at = max(at, <uint64_t> 1)
    sessions.timers.insert(SessionTimer(session.timer_at, session))


cdef inline void set_renewal(ClientSessions *sessions, NativeSession *session, uint64_t at) noexcept nogil:
    """Renew the session at this time; 0: do not."""
    if session.renew_at:
        sessions.renewals.erase(SessionTimer(session.renew_at, session))
    session.renew_at = at
    if at:
        sessions.renewals.insert(SessionTimer(at, session))


# Answers to callers


cdef void answer_command(
    NativeSession *session, SessionCommand *command, uint8_t outcome, const OutgoingRequest *transmission, buffer *result
) noexcept nogil:
    """Answer the caller of a command, if it still waits. Takes over the result."""
    cdef Request *request = command.request
    cdef uint64_t index = transmission.index if transmission != NULL else 0
    cdef uint64_t term = transmission.term if transmission != NULL else 0
    cdef uint64_t leader = transmission.leader if transmission != NULL else 0
    cdef CommandBatch *batch
    if request == NULL:
        buffer_release(result)
        return
    command.request = NULL
    session.awaited -= 1
    if request.kind == REQUEST_SESSION_BATCH:
        batch = <CommandBatch *> request
        batch.results[command.position] = result
        batch.outcomes[command.position] = outcome
        batch.unanswered -= 1
        if batch.unanswered:
            return
        result = NULL
        outcome = OUTCOME_DONE
    request_answer(request, outcome, index, term, leader, result)


cdef void window_refuse(Request *request, uint8_t outcome) noexcept nogil:
    cdef CommandBatch *batch
    cdef size_t i
    if request.kind == REQUEST_SESSION_BATCH:
        batch = <CommandBatch *> request
        for i in range(batch.outcomes.size()):
            batch.outcomes[i] = outcome
        batch.unanswered = 0
        outcome = OUTCOME_DONE
    request_answer(request, outcome, 0, 0, 0, NULL)


cdef void advance_mark(ClientSessions *sessions, NativeSession *session) noexcept nogil:
    """Raise the low-water mark above the answered commands."""
    while session.numbered and session.commands.front().state == COMMAND_DONE:
        session.weight -= session.commands.front().weight  # the cluster may forget the result now
        session.commands.pop_front()
        session.first_number += 1
        session.numbered -= 1
        sessions.queued -= 1
        if session.next_to_send:
            session.next_to_send -= 1
    if session.commands.empty():
        atomic_store8(&session.has_commands, False)


cdef void window_end(
    ClientSessions *sessions, NativeSession *session, uint8_t not_applied, uint8_t unknown, uint64_t unapplied
) noexcept nogil:
    cdef SessionCommand *command
    cdef size_t i
    cdef bint maybe_applied
    for i in range(session.commands.size()):
        command = &session.commands[i]
        buffer_release(command.command)
        command.command = NULL
        maybe_applied = i < session.numbered and session.first_number + i < unapplied and may_be_applied(command)
        answer_command(session, command, unknown if maybe_applied else not_applied, NULL, NULL)
    sessions.queued -= session.commands.size()
    session.first_number += session.numbered
    session.commands.clear()
    session.numbered = 0
    session.next_to_send = 0


# Answers from the cluster


cdef void window_back_off(NativeSession *session, uint8_t outcome) noexcept nogil:
    cdef uint64_t longest_us = PAUSE_MAX_US
    if outcome == OUTCOME_OVERLOADED or outcome == OUTCOME_STALLED or outcome == OUTCOME_DISK_FULL:
        longest_us = PAUSE_OVERLOAD_US
    if outcome == OUTCOME_DONE and session.backoff_us == 0:
        # A gap. The first time, the missing commands are sent at once.
        session.backoff_us = 1
        return
    session.backoff_us = min(max(2 * session.backoff_us, PAUSE_MIN_US), longest_us)
    session.pause_us = session.backoff_us


cdef void window_resend(ClientSessions *sessions, NativeSession *session, uint64_t number) noexcept nogil:
    cdef size_t i = number - session.first_number if number > session.first_number else 0
    sessions.restarts += 1
    session.next_to_send = min(session.next_to_send, i)
    while i < session.numbered:
        if session.commands[i].state == COMMAND_SENT:
            session.commands[i].state = COMMAND_WAITING
        i += 1
    mark_ready(sessions, session)


cdef int replace_by_nothing(NativeSession *session, SessionCommand *command) except -1 nogil:
    """Let an empty transaction take the number of a command that will not be sent again."""
    cdef buffer *empty = buffer_new(COMMAND_HEAD + 6)
    if empty == NULL:
        no_memory()
    memset(empty.bytes, 0, COMMAND_HEAD + 6)
    empty.bytes[0] = 1
    empty.bytes[1] = OPERATION_TRANSACTION
    buffer_release(command.command)
    command.command = empty
    command.is_shared = False
    command.state = COMMAND_WAITING
    if not may_be_applied(command):  # otherwise the cluster may retain its result
        session.weight -= command.weight
        command.weight = 0
    return 0


cdef int window_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission, uint64_t *unapplied
) except -1 nogil:
    cdef uint64_t number = transmission.tag
    cdef SessionCommand *command
    cdef buffer *result = transmission.result
    cdef uint8_t outcome = transmission.outcome
    cdef uint8_t status
    cdef uint64_t reported
    cdef bint is_latest
    unapplied[0] = NEVER
    if is_over(session) or number < session.first_number:
        return LOSS_NONE
    command = &session.commands[number - session.first_number]
    command.in_flight -= 1
    if command.state == COMMAND_DONE:
        return LOSS_NONE
    is_latest = command.state == COMMAND_SENT and transmission.attempt == command.attempt
    if outcome == OUTCOME_DONE and (result == NULL or result.length < RESULT_HEAD):
        outcome = OUTCOME_CONNECTION_LOST
    if is_final_refusal(outcome) and not command.in_flight:
        if command.maybe_applied:
            # An earlier transmission may have met another grant or another release. It competes with the empty transaction
            # for the number, so the outcome stays unknown.
            answer_command(session, command, OUTCOME_CONNECTION_LOST, transmission, NULL)
        else:
            if outcome == OUTCOME_MALFORMED:
                outcome = OUTCOME_UNSUPPORTED  # the command was checked when it was submitted, so it is too new for the cluster
            transmission.result = NULL
            answer_command(session, command, outcome, transmission, result)
        replace_by_nothing(session, command)
        window_back_off(session, outcome)
        window_resend(sessions, session, number)
        return LOSS_NONE
    if outcome != OUTCOME_DONE:
        if not is_proven(outcome):
            command.maybe_applied = True
        elif not is_final_refusal(outcome):  # which is no reason for other commands to have waited
            command.refusal = session.refusal = outcome
            session.met_full_disk = session.met_full_disk or outcome == OUTCOME_DISK_FULL
        if is_latest:
            window_back_off(session, outcome)
            window_resend(sessions, session, number)
        return LOSS_NONE
    status = result.bytes[0]
    reported = load_le64(result.bytes + RESULT_NUMBER)
    if status < STATUS_SESSION_LOST:
        session.backoff_us = 0
        session.result_bytes = max(<uint64_t> (result.length - RESULT_HEAD), session.result_bytes * 7 // 8)
        transmission.result = NULL
        answer_command(session, command, OUTCOME_DONE, transmission, result)
        command.state = COMMAND_DONE
        buffer_release(command.command)
        command.command = NULL
        advance_mark(sessions, session)
        if session.next_to_send < session.commands.size() or session.is_closing:
            mark_ready(sessions, session)
        return LOSS_NONE
    if status == STATUS_SESSION_LOST:
        # This transmission was not applied. If no other one can have been, the commands behind it were not applied either.
        if not may_be_applied(command):
            unapplied[0] = number
        return LOSS_ENDED
    if status == STATUS_GAP:
        if reported < session.first_number:
            return LOSS_REWOUND
        if is_latest and reported <= number:
            window_back_off(session, OUTCOME_DONE)
            window_resend(sessions, session, reported)
        return LOSS_NONE
    if status == STATUS_BELOW_MARK:
        # Only answers raise the mark, and this command has none: the cluster has the state of another history.
        return LOSS_REWOUND
    if status == STATUS_WINDOW_FULL:
        session.window = <uint32_t> max(<uint64_t> 1, min(<uint64_t> session.window, reported))
        if is_latest:
            window_back_off(session, OUTCOME_DONE)
            window_resend(sessions, session, number)
        return LOSS_NONE
    # The command is too new for the cluster, which refuses it without using up the number, and would do so again.
    if may_be_applied(command):
        answer_command(session, command, OUTCOME_CONNECTION_LOST, transmission, NULL)
    else:
        transmission.result = NULL
        answer_command(session, command, OUTCOME_DONE, transmission, result)
    replace_by_nothing(session, command)
    window_resend(sessions, session, number)
    return LOSS_NONE


# From callers, and to the cluster


cdef int window_add(ClientSessions *sessions, NativeSession *session, Request *request) except -1 nogil:
    cdef CommandBatch *batch
    cdef SessionCommand command
    cdef size_t i
    memset(&command, 0, sizeof(command))
    command.request = request
    atomic_store8(&session.has_commands, True)
    if request.kind == REQUEST_SESSION_COMMAND:
        command.command = request.command
        request.command = NULL
        command.weight = <uint32_t> request.tag
        session.commands.push_back(command)
        session.awaited += 1
        sessions.queued += 1
    else:
        batch = <CommandBatch *> request
        for i in range(batch.commands.size()):
            command.command = batch.commands[i]
            batch.commands[i] = NULL
            command.weight = batch.weights[i] if not batch.weights.empty() else 0
            command.position = <uint32_t> i
            session.commands.push_back(command)
        session.awaited += batch.commands.size()
        sessions.queued += batch.commands.size()
        if batch.commands.empty():
            request_answer(request, OUTCOME_DONE, 0, 0, 0, NULL)
            return 0
    if request.expires_at < session.expiry_at:
        session.expiry_at = request.expires_at
        set_timer(sessions, session, session.expiry_at)
    if request.kind == REQUEST_SESSION_COMMAND and request.tag & TAG_LINGERS and not session.linger_until:
        session.linger_until = clock_microseconds() + LINGER_US
        set_timer(sessions, session, session.linger_until)
    elif session.retry_at == 0:
        mark_ready(sessions, session)
    return 0


cdef inline bint frees_something(const SessionCommand *command) noexcept nogil:
    return command.command != NULL and command_frees(<const uint8_t *> command.command.bytes, command.command.length)


cdef int window_make_way(ClientSessions *sessions, NativeSession *session) except -1 nogil:
    """The disk is full: refuse the commands that hold up one which frees something, without waiting for their timeouts.

    The last commands give their numbers back if none of them can have been applied. Then those that nobody waits for need no
    empty transactions, which would use up the last space of the log.
    """
    cdef SessionCommand *command
    cdef size_t i, kept, freeing = session.commands.size()
    session.met_full_disk = False
    while freeing and not (session.commands[freeing - 1].request != NULL and frees_something(&session.commands[freeing - 1])):
        freeing -= 1
    while session.numbered:
        command = &session.commands[session.numbered - 1]
        if command.state == COMMAND_DONE or may_be_applied(command):
            break
        session.weight -= command.weight
        session.numbered -= 1
    session.next_to_send = min(session.next_to_send, session.numbered)
    kept = session.numbered
    for i in range(session.commands.size()):
        command = &session.commands[i]
        if i < freeing and command.state != COMMAND_DONE and not command.in_flight and not frees_something(command):
            answer_command(session, command, OUTCOME_CONNECTION_LOST if command.maybe_applied else OUTCOME_DISK_FULL, NULL, NULL)
            if i < session.numbered:
                replace_by_nothing(session, command)
        if i < session.numbered:
            continue
        if command.request == NULL:
            buffer_release(command.command)
            sessions.queued -= 1
        else:
            session.commands[kept] = command[0]
            kept += 1
    session.commands.resize(kept)
    return 0


cdef bint has_room_for_result(const NativeSession *session, const SessionCommand *command) noexcept nogil:
    if session.open_result.length > RESULT_HEAD and session.open_result.bytes[RESULT_HEAD] >= STORE_VERSION_HELD_BACK:
        return session.next_to_send * session.result_bytes <= RETAINED_BYTES_MAX
    return session.next_to_send < session.numbered or not session.weight or session.weight + command.weight <= RETAINED_BYTES_MAX


cdef int window_prepare_next(ClientSessions *sessions, NativeSession *session) except -1 nogil:
    cdef SessionCommand *command
    cdef buffer *copy
    if session.met_full_disk:
        window_make_way(sessions, session)
    while (session.next_to_send < session.commands.size()
            and session.commands[session.next_to_send].state == COMMAND_DONE):
        session.next_to_send += 1
    if session.next_to_send == session.commands.size() or session.next_to_send >= session.window:
        return 0
    if session.is_closing and not session.awaited:
        return 0  # no caller waits for the rest
    command = &session.commands[session.next_to_send]
    if not has_room_for_result(session, command):
        return 0
    if command.is_shared:
        # The earlier transmission may still be read, and contains an old mark.
        copy = buffer_from(command.command.bytes, command.command.length)
        if copy == NULL:
            no_memory()
        buffer_release(command.command)
        command.command = copy
        command.is_shared = False
        sessions.again += 1
    command_number(
        command.command.bytes, session.session_id, session.first_number + session.next_to_send,
        <uint32_t> (session.next_to_send + 1),
    )
    return 1


cdef void window_sent(NativeSession *session) noexcept nogil:
    cdef SessionCommand *command = &session.commands[session.next_to_send]
    if session.next_to_send == session.numbered:
        session.numbered += 1
        session.weight += command.weight
    command.attempt += 1
    command.is_shared = True
    command.state = COMMAND_SENT
    command.in_flight += 1
    session.next_to_send += 1


cdef uint8_t reason_for_delay(const ClientSessions *sessions, const NativeSession *session, size_t position) noexcept nogil:
    """Return the outcome of a command that has not been applied when its timeout ends."""
    if session.commands[position].refusal:
        return session.commands[position].refusal
    if (not sessions.connected or not session.session_id) and is_proven(session.refusal):
        return session.refusal
    if not sessions.connected:
        return OUTCOME_NO_LEADER
    if session.commands.front().refusal == OUTCOME_DISK_FULL:
        return OUTCOME_DISK_FULL
    return OUTCOME_NOT_SENT if session.numbered else OUTCOME_NO_TIME


cdef int window_expire(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil:
    cdef SessionCommand *command
    cdef size_t i = 0
    cdef size_t kept
    session.expiry_at = NEVER
    while i < session.numbered:
        command = &session.commands[i]
        if command.request != NULL:
            if command.request.expires_at > now:
                session.expiry_at = min(session.expiry_at, command.request.expires_at)
            elif may_be_applied(command):
                answer_command(session, command, OUTCOME_EXPIRED, NULL, NULL)
            else:
                # It keeps its number, because the following commands may be in flight with theirs.
                answer_command(session, command, reason_for_delay(sessions, session, i), NULL, NULL)
                replace_by_nothing(session, command)
        i += 1
    kept = i
    while i < session.commands.size():
        command = &session.commands[i]
        if command.request.expires_at > now:
            session.expiry_at = min(session.expiry_at, command.request.expires_at)
            if kept != i:
                session.commands[kept] = command[0]
            kept += 1
        else:
            answer_command(session, command, reason_for_delay(sessions, session, i), NULL, NULL)
            buffer_release(command.command)
            sessions.queued -= 1
        i += 1
    session.commands.resize(kept)
    return 0
