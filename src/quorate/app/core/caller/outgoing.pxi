# A call as its caller sees it: sent to the owner of a slot, and again as long as that is safe.

cdef enum:
    STILL_OPEN_MAX = 64


cdef class BasePeer:
    """The calls in flight on one worker."""

    cdef public object channel  # a connection, or the endpoint in this process
    cdef public object on_use  # None, or a function to call when a message is sent
    cdef public dict _calls  # by id: the future of the answer, and the deadline
    cdef public double _earliest  # no call in flight has an earlier deadline
    cdef readonly Deadlines _deadlines
    cdef dict future_options
    cdef int64_t last_id
    cdef bint is_busy  # whether the last answers arrived together; if so, the next calls are probably made together

    tell = forget = _ended = _expire = _receive_other = abstract

    def __init__(self, Deadlines deadlines not None):
        self._deadlines, self._calls, self._earliest = deadlines, {}, INFINITY
        self.future_options = {"loop": deadlines.loop}

    def _next_id(self):
        self.last_id += 1
        return self.last_id

    def ask(self, message, double deadline):
        """Send a message, and return a future for its one answer, which is None after the deadline.

        Raises an error only if the message was not sent.
        """
        return self.request(message, deadline)

    cdef object request(self, object message, double deadline):
        self.last_id += 1
        cdef object id = self.last_id
        if type(message) is Call:
            (<Call>message).id = id
        else:
            message.id = id
        future = PyObject_Call(FUTURE, NO_ARGUMENTS, self.future_options)
        self._calls[id] = (future, deadline)
        channel = self.channel
        try:
            if isinstance(channel, BaseConnection) and (<BaseConnection>channel).open:
                (<BaseConnection>channel).add(message, len(self._calls) == 1 and not self.is_busy)
            elif channel is not None and channel.open:
                channel.send(message)
            else:
                raise self._ended()
        except BaseException:
            del self._calls[id]
            raise
        if self.on_use is not None:
            self.on_use()
        if deadline < self._earliest:
            self._earliest = deadline
            self._deadlines.add(deadline, type(self)._expire, self)
        return future

    def received(self, list messages):
        """Handle the answers of the worker."""
        self.is_busy = len(messages) > 1
        for message in messages:
            self.deliver(message)

    def receive(self, message):
        """Handle an answer of the worker in this process."""
        self.deliver(message)

    cdef deliver(self, object message):
        waiting = self._calls.pop((<Reply>message).id if type(message) is Reply else message.id, None)
        if waiting is None:
            self._receive_other(message)
            return
        try:
            (<tuple>waiting)[0].set_result(message)
        except asyncio.InvalidStateError:
            pass  # its caller has just been cancelled


cdef class BaseCaller:
    """Starts the calls of this process."""

    cdef public str _name  # see CallId
    cdef public str _ended  # why this process makes no more calls; empty while the app runs
    cdef public dict _idempotent_calls  # the numbers of those in flight, in order
    cdef readonly dict _calls_by_key
    cdef readonly object _table, _extensions
    cdef readonly list _injectors
    cdef dict peers_by_worker, classes
    cdef int64_t last_number
    cdef object thread  # or greenlet; asking for the running loop costs more

    calls = _reference_class = _call_from_elsewhere = _inherit = _change_name = _wait_for_owner = _connect = abstract
    _error_of = _retry = _raise = abstract

    def __init__(self, str name, table, dict peers_by_worker, extensions):
        self._name, self._table, self.peers_by_worker = name, table, peers_by_worker
        self._extensions, self._injectors = extensions, extensions.injectors
        self._ended, self._idempotent_calls, self._calls_by_key, self.classes = "", {}, {}, {}
        self.thread = get_ident()

    def reference(self, definition, key, slot, timeout, idempotency_key=None):
        """Return a reference whose calls go through this caller."""
        return self.new_reference(definition, key, slot, timeout, idempotency_key)

    cdef BaseReference new_reference(self, definition, key, slot, timeout, idempotency_key):
        cls = self.classes.get(definition)
        if cls is None:
            cls = self.classes.setdefault(definition, self._reference_class(definition))
        cdef BaseReference reference = <BaseReference>new_instance(BaseReference, cls)
        reference.aim(definition, self.calls() if self._injectors else self, key, slot, timeout, idempotency_key)
        return reference

    def _start(self, BaseReference reference not None, BaseMethod method not None, tuple arguments, dict named):
        """Return an awaitable for the result of a call."""
        if self._ended or get_ident() != self.thread:
            return self._call_from_elsewhere(reference, method, arguments, named)
        cdef Outgoing outgoing = Outgoing.__new__(Outgoing)
        outgoing.caller, outgoing.reference, outgoing.method = self, reference, method
        outgoing.arguments, outgoing.named = arguments, named
        return outgoing

    def send(self, BaseReference reference not None, BaseMethod method not None, Call call not None, doubt=None):
        """Return an awaitable that delivers a complete call within ``call.seconds``, for its encoded result.

        ``doubt`` is called with the answer of each attempt that may go on running, or whose nested calls may.
        """
        cdef Outgoing outgoing = Outgoing.__new__(Outgoing)
        outgoing.caller, outgoing.reference, outgoing.method, outgoing.call = self, reference, method, call
        outgoing.doubt = doubt
        outgoing.stage, outgoing.deadline, outgoing.is_raw = ROUTING, read_clock() + <double>call.seconds, True
        return outgoing


cdef enum Sending:
    ENCODING
    INHERITING
    ROUTING
    CONNECTING
    ASKING
    FINISHED


@cython.final
cdef class Outgoing(Awaitable):
    """One call, with all its attempts.

    ::

        ENCODING ──▶ (INHERITING) ──▶ ROUTING ──▶ (CONNECTING) ──▶ ASKING ──▶ FINISHED
                                       ▲   │            │             │
                                       └───┴────────────┴─────────────┘
                                   no owner yet, or an error that allows another attempt

    Only a call that is nested, has an ``idempotency_key`` or must wait for its ``turn`` passes through INHERITING.
    """

    cdef readonly BaseReference reference
    cdef readonly BaseMethod method
    cdef readonly tuple arguments
    cdef readonly dict named
    cdef public double deadline
    cdef readonly double first_deadline  # the deadline before any restart of a default timeout; 0 if the sender set it
    cdef readonly Claim claim  # of the slot, in the table, at the last attempt
    cdef readonly Claim owner  # of the last attempt
    cdef public Call call
    cdef public Claim successor  # a claim that is newer than the table
    cdef public object refusal  # the error to raise at the deadline
    cdef public Context outer  # the invocation that counts this call among its open ones
    cdef public object turn  # the future for which a paced call waits before it is sent
    cdef public object outage_wait  # set if a task or step makes the call
    cdef BaseCaller caller
    cdef BasePeer peer
    cdef Sending stage
    cdef bint has_doubt  # whether an attempt, or a nested call of one, may go on running
    cdef object doubt  # is called with the answer of each such attempt
    cdef bint is_raw  # whether the result and the error are left as they arrive
    cdef object number, name, target  # of a call that only this process can repeat
    cdef dict in_flight

    cdef object proceed(self, object value):
        if self.stage == ASKING:
            return self.receive(value)
        if self.stage == CONNECTING:
            return self.send_to(<BasePeer?>value, read_clock())
        if self.stage == ROUTING:
            return self.route(read_clock())
        if self.stage == FINISHED:
            raise RuntimeError("cannot reuse already awaited coroutine")
        cdef BaseReference reference = self.reference
        cdef BaseMethod method = self.method
        if self.stage == ENCODING:
            data = BaseMethod.encode_arguments(method, self.arguments, self.named)
            self.call = Call(
                0, method.path, reference.key, reference.slot, 0, reference.timeout, data, (), None, None, 0.0, 0,
                method.signature,
            )
            if self.caller._injectors or get_value(HEADERS):
                self.call.extra = Extra(self.caller._extensions.outgoing_headers())
            context = get_value(CURRENT)
            if context is not None or reference.idempotency_key is not None or self.turn is not None:
                self.stage = INHERITING
                return self.wait(self.caller._inherit(self, context))
        if method.is_exactly_once and (self.stage == ENCODING or self.call.idempotency_key is None):
            self.take_number()
        elif self.outer is not None:
            self.outer.open_calls += 1
        cdef double now = read_clock()
        self.deadline = self.first_deadline = now + <double>self.call.seconds
        return self.route(now)

    cdef take_number(self):
        cdef BaseCaller caller = self.caller
        caller.last_number += 1
        self.name, self.number, self.in_flight = caller._name, caller.last_number, caller._idempotent_calls
        self.in_flight[self.number] = None
        for lowest in self.in_flight:  # no-cython-lint: used below
            break
        self.call.idempotency_key = (self.name, self.number, lowest)
        # A slow call holds `lowest` back. These two let keys drop the results of later calls nevertheless.
        self.target = (self.method.component, self.reference.key)
        cdef list of_key = caller._calls_by_key.setdefault(self.target, [])
        of_key.append(self.number)
        self.call.lowest_of_key = of_key[0]
        if caller.last_number - <int64_t>lowest > 2 * len(self.in_flight):
            self.call.extra = self.call.extra or Extra()
            self.call.extra.still_open = tuple(itertools.islice(self.in_flight, STILL_OPEN_MAX))
            if caller.last_number - <int64_t>max(self.call.extra.still_open) > 2 * len(self.in_flight):
                caller._change_name()

    cdef object route(self, double now):
        self.stage = ROUTING
        claims = (<dict?>self.caller._table.claims).get(self.method.component)
        self.claim = None if claims is None else (<dict?>claims).get(self.reference.slot)
        self.owner = self.claim if self.successor is None else self.successor
        if self.owner is None or self.deadline <= now:
            return self.wait(self.caller._wait_for_owner(self))
        self.stage = CONNECTING
        peer = self.caller.peers_by_worker.get(self.owner.worker)
        if peer is None:
            return self.wait(self.caller._connect(self.owner.worker, self.deadline - now))
        return self.send_to(<BasePeer?>peer, now)

    cdef object send_to(self, BasePeer peer, double now):
        cdef Call call = self.call
        call.epoch, call.seconds, call.sent_at = self.owner.epoch, self.deadline - now, now
        if self.method.is_cast:
            peer.tell(call)
            return self.finish()
        future = peer.request(call, self.deadline)
        self.stage, self.peer = ASKING, peer
        self.awaiting = iter(future)

    cdef object receive(self, object answer):
        if type(answer) is not Reply:
            if answer is None:
                self.peer.forget(self.call.id)
            self.peer = None
            if getattr(answer, "is_open", True):
                self.note_doubt(answer)
            raise self.caller._error_of(self.call, answer)
        self.peer = None
        if (<Reply>answer).is_open:
            self.note_doubt(answer)
        self.finish()
        return (<Reply>answer).value if self.is_raw else self.method.unpack((<Reply>answer).value)

    cdef object recover(self, object error):
        if self.peer is not None:  # the task was cancelled while it waited for the answer
            self.peer.forget(self.call.id)
            self.peer = None
            self.note_doubt(None)
        elif self.stage in (CONNECTING, ASKING) and isinstance(error, QuorateError):
            self.stage = ROUTING
            return self.wait(self.caller._retry(self, error))
        self.finish()
        if isinstance(error, StopIteration):  # from a codec; `await` would take it for the result
            raise RuntimeError("coroutine raised StopIteration") from error
        if isinstance(error, QuorateError) and not self.is_raw:
            self.caller._raise(error, self.reference)
        raise error

    cdef note_doubt(self, object answer):
        self.has_doubt = True
        if self.doubt is not None:
            self.doubt(answer)

    cdef finish(self):
        cdef list of_key
        if self.number is not None:
            del self.in_flight[self.number]
            of_key = self.caller._calls_by_key[self.target]
            if len(of_key) == 1:
                del self.caller._calls_by_key[self.target]
            else:
                of_key.remove(self.number)
            self.number = None
            if self.has_doubt and self.name is self.caller._name:
                self.caller._change_name()
        elif self.outer is not None and INHERITING < self.stage < FINISHED and not self.has_doubt:
            self.outer.open_calls -= 1
        self.stage = FINISHED


make_awaitable(Outgoing)
