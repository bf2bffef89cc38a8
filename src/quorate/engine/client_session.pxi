"""The Python class for a client session: submit commands, and ask how long the session is certainly alive.

A command is validated and copied here, and numbered by the loop. If the object is dropped without :meth:`ClientSession.close`,
the session ends as well, after the pending commands are answered. In a forked child it raises NodeFailed.
"""

cdef extern from *:
    """
    static inline uint64_t next_session_number(void) {
        static uint64_t last = 0;
        return __atomic_add_fetch(&last, 1, __ATOMIC_RELAXED);
    }
    """
    uint64_t next_session_number() noexcept nogil

cdef enum:
    WEIGHT_READ = 65536  # of a command that reads: as much as the cluster retains for a session
    WEIGHT_PART = 24     # of a part of a transaction that reads nothing
    WEIGHT_REASON = 300  # of a command whose result may contain a reason in words

cdef double SESSION_GRACE_SECONDS = 1.0

STATES = SESSION_STATE_NAMES
LOSSES = (
    None,
    "the cluster has ended the session",
    "no renewal was acknowledged in time",
    "the cluster did not open the session",
    "the cluster went back to an older state, as after a restore from a backup",
    "the client was stopped",
    "the time limit set by its holder was reached",
)

cdef unsigned long _generation = 0  # how often the process was forked since the module was loaded


def _count_fork():
    global _generation
    _generation += 1


after_fork(_count_fork)


# Requests


cdef void session_request_destroy(Request *request) noexcept nogil:
    client_session_release(<NativeSession *> request.owner)
    request_clear(request)
    del request


cdef void batch_destroy(Request *request) noexcept nogil:
    cdef CommandBatch *batch = <CommandBatch *> request
    cdef size_t i
    for i in range(batch.commands.size()):
        buffer_release(batch.commands[i])
    for i in range(batch.results.size()):
        buffer_release(batch.results[i])
    client_session_release(<NativeSession *> batch.owner)
    request_clear(batch)
    del batch


cdef Request *session_request(NativeSession *session, uint8_t kind, buffer *command, double timeout) noexcept nogil:
    cdef Request *request = new Request()
    request_init(request, kind, command, clock_microseconds() + <uint64_t> (timeout * 1e6))
    reference_take(&session.references)
    request.owner = session
    request.destroy = session_request_destroy
    return request


cdef buffer *copy_command(bytes data, uint32_t *weight) except NULL:
    """Return a copy of a valid command, which can be numbered. ``weight``: how many bytes of its result may be retained."""
    cdef command parsed
    cdef command_part part
    cdef uint32_t position = 0
    cdef const char *error
    cdef buffer *copy
    cdef Py_ssize_t length = PyBytes_GET_SIZE(data)
    if length > ENTRY_BYTES_MAX:
        raise LimitExceeded(f"command too long: {length} bytes, at most {ENTRY_BYTES_MAX} are allowed")
    if length < COMMAND_HEAD:
        raise InvalidArgument("invalid command: too short")
    copy = buffer_from(PyBytes_AS_STRING(data), <uint32_t> length)
    if copy == NULL:
        raise MemoryError
    command_number(copy.bytes, 1, 1, 1)
    error = command_admit(copy.bytes, length, &parsed)
    if error != NULL:
        buffer_release(copy)
        raise InvalidArgument(f"invalid command: {error.decode()}")
    weight[0] = 0
    if parsed.operation == OPERATION_TRANSACTION:
        weight[0] = WEIGHT_PART * (<uint32_t> parsed.thens + parsed.elses)
        while command_part_next(&parsed, &position, &part):
            if part.operation >= OPERATION_GET:
                weight[0] = WEIGHT_READ
                break
    elif parsed.operation >= OPERATION_RELEASE:
        weight[0] = WEIGHT_REASON
    return copy


@cython.final
cdef class PendingReplies(PendingReply):
    """Commands that were submitted together. :meth:`wait` returns a list: for each its encoded result, or its exception.

    It raises RequestTimeout if the list is not complete after ``timeout`` seconds.
    """

    cdef object value(self):
        cdef CommandBatch *batch = <CommandBatch *> self.request
        cdef list results = []
        cdef buffer *result
        cdef size_t i
        for i in range(batch.outcomes.size()):
            result = batch.results[i]
            if batch.outcomes[i] == OUTCOME_DONE and result != NULL:
                results.append(PyBytes_FromStringAndSize(<const char *> result.bytes, result.length))
            else:
                results.append(self.describe(batch.outcomes[i], batch.leader))
        return results

    def __len__(self):
        return (<CommandBatch *> self.request).outcomes.size()


# The class


cdef PendingReply submit_command(ClientSession session, bytes data, double timeout, uint64_t flags):
    cdef uint32_t weight = 0
    cdef buffer *copy
    cdef Request *request
    session.check_process()
    copy = copy_command(data, &weight)
    request = session_request(session.native, REQUEST_SESSION_COMMAND, copy, timeout)
    request.tag = weight | flags
    return session.send(request, timeout)


cdef ClientSession client_session_open(
    object engine, mailbox *mail, poller *poll, const int *ended, object describe, double ttl, bytes label,
    object margin, double timeout, uint64_t process_mark,
):
    cdef ClientSession session = ClientSession.__new__(ClientSession)
    cdef NativeSession *native
    cdef double margin_seconds = ttl / 10 if margin is None else margin
    cdef bytes nonce = secrets.token_bytes(NONCE_BYTES)
    if not 0.001 <= ttl <= 4_000_000:
        raise InvalidArgument(f"invalid ttl {ttl!r}: expected 0.001 to 4,000,000 seconds")
    if not 0 <= margin_seconds < ttl:
        raise InvalidArgument(f"invalid margin {margin!r}: expected at least 0 seconds and less than the ttl")
    if len(label) > LABEL_BYTES_MAX:
        raise InvalidArgument(f"label too long: {len(label)} bytes, at most {LABEL_BYTES_MAX} are allowed")
    session.engine = engine
    session.mail = mail
    session.poll = poll
    session.ended = ended
    session.describe = describe
    session.generation = _generation
    session.native = native = new NativeSession()
    native.references = 2  # of this object and of the loop
    native.id = next_session_number()
    native.ttl_ms = <uint32_t> (ttl * 1000 + 0.5)
    native.ttl_us = <uint64_t> native.ttl_ms * 1000
    native.margin_us = <uint64_t> (margin_seconds * 1e6)
    native.label_length = <uint8_t> len(label)
    memcpy(native.label, PyBytes_AS_STRING(label), len(label))
    memcpy(native.nonce, PyBytes_AS_STRING(nonce), NONCE_BYTES)
    if process_mark:
        store_le64(native.nonce + 8, process_mark)
    native.limit = native.expiry_at = NEVER
    native.first_number = 1
    native.window = 4096
    try:
        session.opening = session.send(session_request(native, REQUEST_SESSION_OPEN, NULL, timeout), timeout)
    except BaseException:
        client_session_release(native)  # the loop's reference
        client_session_release(native)
        session.native = NULL
        raise
    return session


@cython.final
@cython.no_gc_clear
cdef class ClientSession:
    """A session with the cluster, whose commands are applied exactly once, in the order in which they were submitted.

    A node or client creates it. Native code opens the session, keeps it alive, and sends lost commands again. ``opening`` is
    answered when the session is open: its ``wait()`` returns (session, encoded result).
    """

    def __init__(self):
        raise TypeError("sessions are created by a node or a client")

    def __dealloc__(self):
        cdef Request *request
        if self.native == NULL or self.generation != _generation:
            return
        if self.closing is None and not flag_get(self.ended):
            flag_set(&self.native.dropped)
            request = session_request(self.native, REQUEST_SESSION_CLOSE, NULL, 1e9)
            request_put(self.mail, self.poll, self.ended, request)
            request_release(request)
        client_session_release(self.native)

    cdef int check_process(self) except -1:
        if self.generation != _generation:
            raise NodeFailed(
                "this session belongs to the parent process and cannot be used in a forked child; connect again "
                "in the child",
                outcome=NotHappened("nothing was sent"))
        return 0

    cdef int put(self, Request *request) except -1:
        cdef uint8_t refusal = request_put_corked(self.engine, self.mail, self.poll, self.ended, request)
        if refusal:
            raise refused_error(self.describe, refusal)
        return 0

    cdef PendingReply send(self, Request *request, double timeout):
        cdef PendingReply reply = PendingReply.__new__(PendingReply)
        reply.request = request
        reply.engine = self.engine
        reply.describe = self.describe
        reply.timeout = timeout
        reply.grace = SESSION_GRACE_SECONDS
        self.put(request)
        return reply

    def submit(self, bytes data not None, double timeout):
        """Submit an encoded command (:mod:`quorate.store.commands`) behind the earlier ones, and return a PendingReply at once.

        The session replaces its numbers in the command. ``wait()`` of the reply returns (revision, encoded result). It raises
        SessionLost, whose ``outcome`` says whether the command may have been applied; RequestTimeout if that is unknown; or
        NotHappened. Raises InvalidArgument for an invalid command, and Overloaded.
        """
        return submit_command(self, data, timeout, 0)

    def submit_lingering(self, bytes data not None, double timeout):
        """Like :meth:`submit`, but wait about a millisecond for the next command of the session, so that both share a commit."""
        return submit_command(self, data, timeout, TAG_LINGERS)

    def submit_many(self, list commands not None, double timeout):
        """Submit commands in one call. They are applied in order, but not as one transaction. Returns PendingReplies."""
        cdef PendingReplies replies
        cdef CommandBatch *batch
        cdef uint32_t weight = 0
        cdef bint has_weight = False
        cdef vector[uint32_t] weights
        cdef size_t count = len(commands)
        self.check_process()
        if count > BATCH_COMMANDS_MAX:
            raise LimitExceeded(f"too many commands in one call: {count}, at most {BATCH_COMMANDS_MAX} are allowed")
        batch = new CommandBatch()
        request_init(batch, REQUEST_SESSION_BATCH, NULL, clock_microseconds() + <uint64_t> (timeout * 1e6))
        reference_take(&self.native.references)
        batch.owner = self.native
        batch.destroy = batch_destroy
        replies = PendingReplies.__new__(PendingReplies)
        replies.request = batch  # freed with this object from now on
        replies.engine = self.engine
        replies.describe = self.describe
        replies.timeout = timeout
        replies.grace = SESSION_GRACE_SECONDS
        try:
            batch.commands.reserve(count)
            weights.reserve(count)
            for data in commands:
                if not isinstance(data, bytes):
                    raise InvalidArgument(f"invalid command: expected bytes, not {type(data).__name__}")
                batch.commands.push_back(copy_command(data, &weight))
                weights.push_back(weight)
                has_weight = has_weight or weight != 0
            if has_weight:
                batch.weights.swap(weights)
            batch.results.resize(count)
            batch.outcomes.resize(count)
            batch.unanswered = count
        except BaseException:
            request_release(batch)  # the loop's reference
            raise
        self.put(batch)
        return replies

    def close(self, double timeout=5.0):
        """End the session, with everything that belongs to it, when the pending commands are answered.

        Later commands are refused. ``wait()`` of the reply returns when the session has ended. A second call returns the same
        reply.
        """
        self.check_process()
        if self.closing is None:
            self.closing = self.send(session_request(self.native, REQUEST_SESSION_CLOSE, NULL, timeout), timeout)
        return self.closing

    cdef int limit_to(self, uint64_t at) except -1:
        cdef Request *request
        atomic_store64(&self.native.limit, at)
        request = session_request(self.native, REQUEST_SESSION_LIMIT, NULL, 1e9)
        # The limit is already in force. If the queue refuses, the loop sees it when it next checks the session.
        request_put(self.mail, self.poll, self.ended, request)
        request_release(request)
        return 0

    def limit(self, seconds):
        """Lose the session after so many seconds, regardless of renewals, even if this process never runs Python again.

        It is not renewed beyond that time, so that the cluster ends it at the latest a ttl later. None removes the limit. A new
        limit replaces the earlier one, but a lost session stays lost. All threads may call this. Raises InvalidArgument if
        ``seconds`` is not a valid number.
        """
        cdef double limit_seconds
        self.check_process()
        if seconds is None:
            self.limit_to(NEVER)
            return
        limit_seconds = seconds
        if not 0 <= limit_seconds < 4e6:
            raise InvalidArgument(f"invalid time limit {seconds!r}: expected 0 to 4,000,000 seconds")
        self.limit_to(clock_microseconds() + <uint64_t> (limit_seconds * 1e6))

    cdef bint alive(self) noexcept:
        return clock_microseconds() < client_session_deadline(self.native) and self.generation == _generation

    def held(self):
        """Return whether the session is certainly alive, by the local clock. Takes no lock and makes no system call."""
        return self.alive()

    @property
    def id(self) -> int:
        """The session's number in events; unique in this process."""
        return self.native.id

    @property
    def session(self) -> int:
        """The session's number in the cluster; 0 until it is open."""
        return atomic_load64(&self.native.session_id)

    @property
    def ttl(self) -> float:
        """Seconds without a renewal after which the cluster ends the session."""
        return self.native.ttl_us / 1e6

    @property
    def state(self) -> str:
        """"opening", "open", "closing", "closed" or "lost"."""
        return STATES[atomic_load8(&self.native.state)]

    @property
    def loss(self) -> str | None:
        """Why the session is lost, in words; None if it is not."""
        return LOSSES[atomic_load8(&self.native.loss)]

    @property
    def deadline(self) -> float:
        """Until when the session is certainly alive without another renewal, as ``time.monotonic()`` counts; 0.0: it is not."""
        cdef uint64_t at = client_session_deadline(self.native)
        if at == 0:
            return 0.0
        return time.monotonic() + (<double> at - <double> clock_microseconds()) / 1e6

    def __repr__(self):
        seconds = self.deadline - time.monotonic()
        condition = f"alive for {seconds:.1f} s more" if seconds > 0 else self.loss or "not held"
        return f"<ClientSession {self.session}, {self.state}, {condition}>"
