"""Requests from Python threads to the native loop of a node or client: a bounded queue in, a condition variable back.

A caller needs the GIL neither to put a request into the queue nor to wait for the answer. It handles signals many times a
second, so that Ctrl-C works. If a caller gives up, its request stays with the loop, which soon drops it.

Waking the loop costs more than sending a small request. So if the loop is idle, the caller sends the request itself, with the
loop's code and without waiting for anything (poller_help in csrc/poller.h). It keeps the GIL meanwhile.
"""

cdef extern from *:
    """
    /* The Cork that this thread has begun. Borrowed: the caller keeps it until it ends. */
    static thread_local PyObject *current_cork = nullptr;
    static inline void cork_set(PyObject *cork) { current_cork = cork; }
    static inline PyObject *cork_get(void) { return current_cork; }
    """
    void cork_set(PyObject *cork) noexcept
    PyObject *cork_get() noexcept

cdef double REPLY_SLICE_SECONDS = 0.05     # how long a signal may have to wait
cdef double LONG_POLL_GRACE_SECONDS = 5.0  # how late the answer to a long poll may be

cdef uint32_t SELF_SENT_BYTES_MAX = 16384

cdef uint32_t given_up_count = 0  # atomic


cdef Request *request_new(uint8_t kind, buffer *command, uint64_t expires_at) except NULL nogil:
    cdef Request *request = new Request()
    request_init(request, kind, command, expires_at)
    return request


cdef void request_init(Request *request, uint8_t kind, buffer *command, uint64_t expires_at) noexcept nogil:
    request.references = 2
    request.kind = kind
    request.command = command
    request.expires_at = expires_at
    pthread_mutex_init(&request.lock, NULL)
    condition_init(&request.answered)


cdef void request_release(Request *request) noexcept nogil:
    if not reference_drop(&request.references):
        return
    if request.destroy != NULL:
        request.destroy(request)
        return
    request_clear(request)
    del request


cdef void request_clear(Request *request) noexcept nogil:
    buffer_release(request.command)
    buffer_release(request.result)
    pthread_cond_destroy(&request.answered)
    pthread_mutex_destroy(&request.lock)


# Into the queue


cdef bint request_frees(const Request *request) noexcept nogil:
    if request.kind == REQUEST_RENEW or request.kind == REQUEST_SESSION_CLOSE:
        return True
    if request.command == NULL or (request.kind != REQUEST_PROPOSE and request.kind <= REQUEST_TRANSFER):
        return False
    return command_frees(<const uint8_t *> request.command.bytes, request.command.length) != 0


cdef uint8_t request_put(mailbox *mail, poller *poll, const int *ended, Request *request) noexcept nogil:
    cdef bint is_asleep = False
    cdef uint8_t refusal = request_enqueue(mail, ended, request, &is_asleep)
    if is_asleep:
        poller_wake(poll)
    return refusal


cdef inline bint may_send_itself(const Request *request) noexcept:
    """Whether the caller may do the loop's work for this request, which is then little."""
    if request.command != NULL and request.command.length > SELF_SENT_BYTES_MAX:
        return False
    return request.kind == REQUEST_SESSION_COMMAND or REQUEST_READ <= request.kind <= REQUEST_AWAIT


cdef uint8_t request_put_corked(object engine, mailbox *mail, poller *poll, const int *ended, Request *request):
    cdef bint is_asleep = False, is_small = may_send_itself(request)
    cdef uint8_t refusal = request_enqueue(mail, ended, request, &is_asleep)
    cdef PyObject *cork
    if is_asleep:
        cork = cork_get()
        if cork != NULL:
            (<Cork> cork).hold_back(engine, poll)
        elif is_small:
            poller_nudge(poll)
        else:
            poller_wake(poll)
    return refusal


cdef uint8_t request_enqueue(mailbox *mail, const int *ended, Request *request, bint *is_asleep) noexcept nogil:
    """Put the request into the queue. The caller has to wake the loop if it is asleep."""
    cdef int result
    reference_take(&request.references)  # the loop may answer and release the request before this function returns
    if mailbox_crowded(mail) and not request_frees(request):
        result = MAILBOX_FULL  # the last places are for requests that reduce the load
    else:
        result = mailbox_put(mail, request)
    if result == MAILBOX_WAKE:
        is_asleep[0] = True
    elif result != MAILBOX_PUT:
        request_release(request)
        request_release(request)
        return OUTCOME_OVERLOADED if result == MAILBOX_FULL else OUTCOME_STOPPED_BEFORE
    if mailbox_closed(mail):
        # The loop is ending, and may have emptied the queue before this request arrived. Then nothing else answers it.
        while not flag_get(ended):
            usleep(100)
        if request_wait(request, 0.0) == OUTCOME_PENDING:
            request_answer(request, OUTCOME_STOPPED_BEFORE, 0, 0, 0, NULL)
    request_release(request)
    return 0


# The answer


cdef void request_answer(
    Request *request, uint8_t outcome, uint64_t index, uint64_t term, uint64_t leader, buffer *result
) noexcept nogil:
    cdef CompletionList *completions
    cdef bint has_callback = request.callback != NULL
    if not has_callback:
        pthread_mutex_lock(&request.lock)
        if request.outcome != OUTCOME_PENDING:  # the first answer counts; see PendingReply.expire
            pthread_mutex_unlock(&request.lock)
            buffer_release(result)
            request_release(request)
            return
    request.index = index
    request.term = term
    request.leader = leader
    request.result = result
    request.outcome = outcome
    if has_callback:
        request.callback(request)
        return
    completions = request.completions
    pthread_mutex_unlock(&request.lock)
    pthread_cond_signal(&request.answered)  # after unlocking, or the caller would wake up only to wait for the lock
    if completions != NULL:
        completion_push(completions, request)
    else:
        request_release(request)


cdef bint request_abandoned(Request *request) noexcept nogil:
    if request.abandoned != NULL:
        return request.abandoned[0]
    return request.callback == NULL and (reference_count(&request.references) == 1 or flag_get(&request.is_given_up))


cdef uint32_t requests_given_up() noexcept nogil:
    return reference_count(&given_up_count)


cdef uint8_t request_wait(Request *request, double seconds) noexcept nogil:
    """Return the outcome, or OUTCOME_PENDING after ``seconds``."""
    cdef timespec until = seconds_from_now(seconds)
    cdef uint8_t outcome
    pthread_mutex_lock(&request.lock)
    while request.outcome == OUTCOME_PENDING:
        if condition_wait_until(&request.answered, &request.lock, &until) != 0:
            break
    outcome = request.outcome
    pthread_mutex_unlock(&request.lock)
    return outcome


cdef class PendingReply:
    """A request that was sent, and its answer."""

    def __init__(self):
        raise TypeError("pending replies are created by a node or a client")

    def __dealloc__(self):
        if self.request != NULL:
            request_release(self.request)

    cdef object value(self):
        cdef buffer *result = self.request.result
        if result == NULL:
            return self.request.index, None
        return self.request.index, PyBytes_FromStringAndSize(<const char *> result.bytes, result.length)

    cdef object error(self):
        cdef buffer *result = self.request.result
        cdef uint8_t outcome = self.request.outcome
        if result != NULL and outcome in (OUTCOME_REJECTED, OUTCOME_MALFORMED, OUTCOME_DENIED, OUTCOME_UNSUPPORTED):
            reason = PyBytes_FromStringAndSize(<const char *> result.bytes, result.length).decode()
            if outcome == OUTCOME_DENIED:
                return AccessDenied(reason)
            if outcome == OUTCOME_UNSUPPORTED:
                return Unsupported(reason)
            return Rejected(reason) if outcome == OUTCOME_REJECTED else InvalidArgument(reason)
        return self.describe(outcome, self.request.leader)

    def wait(self, timeout=None):
        """Return (revision, result bytes or None), or raise the error that the outcome means.

        Raises RequestTimeout after ``timeout`` seconds. The request may still be applied then.
        """
        cdef double seconds = self.timeout + self.grace if timeout is None else timeout
        cdef double slice_seconds
        cdef uint8_t outcome = OUTCOME_PENDING
        while outcome == OUTCOME_PENDING:
            slice_seconds = max(min(seconds, REPLY_SLICE_SECONDS), 0.0)
            with nogil:
                outcome = request_wait(self.request, slice_seconds)
            if outcome == OUTCOME_PENDING:
                PyErr_CheckSignals()
                seconds -= slice_seconds
                if seconds <= 0:
                    raise self.describe(OUTCOME_EXPIRED, 0)
        if outcome != OUTCOME_DONE:
            raise self.error()
        return self.value()

    def attach(self, Completions completions not None, object attached):
        """Let ``completions`` return ``attached`` with the answer. Raises InvalidArgument if the reply is already attached."""
        completions.add(self, attached)

    def expire(self):
        """End the wait now with RequestTimeout, unless the answer is there, and withdraw a long poll. Any thread may call this."""
        flag_set(&self.request.is_given_up)
        reference_take(&given_up_count)
        reference_take(&self.request.references)  # the loop still has its own
        request_answer(self.request, OUTCOME_EXPIRED, 0, 0, 0, NULL)

    @property
    def done(self) -> bool:
        """Whether :meth:`wait` would return at once."""
        cdef uint8_t outcome
        pthread_mutex_lock(&self.request.lock)
        outcome = self.request.outcome
        pthread_mutex_unlock(&self.request.lock)
        return outcome != OUTCOME_PENDING

    def __repr__(self):
        return f"<{type(self).__name__} {'answered' if self.done else 'waiting'}>"


cdef PendingReply send_request(
    object engine, mailbox *mail, poller *poll, const int *ended, object describe, uint8_t kind, buffer *command,
    double timeout,
):
    cdef PendingReply reply = PendingReply.__new__(PendingReply)
    cdef uint8_t refusal
    reply.engine = engine
    reply.describe = describe
    # The loop ends a long poll with an answer, and the caller should still be there to get it.
    reply.timeout = timeout + (LONG_POLL_GRACE_SECONDS if kind == REQUEST_WATCH or kind == REQUEST_AWAIT else 0.0)
    reply.request = request_new(kind, command, clock_microseconds() + <uint64_t> (timeout * 1e6))
    refusal = request_put_corked(engine, mail, poll, ended, reply.request)
    if refusal:
        raise refused_error(describe, refusal)
    return reply


cdef object refused_error(object describe, uint8_t refusal):
    if refusal == OUTCOME_OVERLOADED:
        return Overloaded("the request queue is full; try again after a pause")
    return describe(refusal, 0)


@cython.final
cdef class Cork:
    """Holds back the wake-up of a loop while one thread sends many requests: ``begin``, send, ``end``, and later ``flush``.

    An event loop uses it when each of a thousand tasks sends a request. Waking the loop for each one would cost more than the
    rest of a put. A cork belongs to one thread. If ``end`` returns True, the caller must arrange a call of ``flush``.
    """

    def begin(self):
        """Hold back wake-ups of this thread from now on."""
        cork_set(<PyObject *> self)

    def end(self):
        """Hold back no more. Return True if a wake-up is outstanding that no earlier call has reported."""
        cdef bint is_new = self.engine is not None and not self.reported
        cork_set(NULL)
        self.reported = self.reported or is_new
        return is_new

    def flush(self):
        """Wake the loop, if a wake-up was held back."""
        self.reported = False
        if self.engine is not None:
            _engine, self.engine = self.engine, None  # keeps the poller alive
            poller_wake(self.poll)

    cdef void hold_back(self, object engine, poller *poll):
        if self.engine is not None and self.poll != poll:
            poller_wake(self.poll)  # this thread sends to two engines in turn
        self.engine = engine
        self.poll = poll


@cython.final
cdef class RequestQueue:
    """The request queue of a node or client, for native code that sends requests itself."""

    def __init__(self):
        raise TypeError("request queues are created by a node or a client")


cdef RequestQueue request_queue_of(object engine, mailbox *mail, poller *poll, const int *ended):
    cdef RequestQueue queue = RequestQueue.__new__(RequestQueue)
    queue.engine = engine
    queue.mail = mail
    queue.poll = poll
    queue.ended = ended
    return queue
