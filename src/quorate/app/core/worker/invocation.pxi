# The life of a call in its worker.


class Refused(Exception):
    """Carries an error of the framework out of an invocation, so that it is not taken for one of the user's code."""

    def __init__(self, error):
        self.error = error


cdef enum Stage:
    WAITING
    LOADING
    LOOKING_UP
    RUNNING
    RECORDING
    CLEANING_UP
    COMMITTING
    ENDED

cdef Extra NO_EXTRA = Extra()


cdef class BaseInvocation(Context):
    """One run of user code in a key, with exactly one answer.

    ::

                   ┌─ a plain call, a read, a hook ─┐ ┌──────────────────────────────┐ ┌─ all is durable ─┐
                   │                                ▼ │                              ▼ │                  ▼
        WAITING ───┴─▶ LOADING ─▶ LOOKING_UP ─▶ RUNNING ─▶ RECORDING ─▶ CLEANING_UP ──┴─▶ COMMITTING ─▶ ENDED
                                       │                                     ▲
                                       └──── it was done before ─────────────┤
                                             any of these stages has raised ─┘

    * WAITING: for its key and its worker; see ``turns.pxi``. Only here can it be refused for lack of time.
    * LOADING: an idempotent call needs the head of its key.
    * LOOKING_UP: a repeated call finds its first result. If the caller has chosen the key, and so may be another user,
      that result has to pass the middleware, which counts as RUNNING.
    * RUNNING: the user's code. The writes of an idempotent call are collected.
    * RECORDING: the result joins those writes, and their commit is queued.
    * CLEANING_UP: a message takes back the note of its trial.
    * COMMITTING: the key is free again, but the answer waits until all that the call has seen is durable.

    The key is busy from LOADING to CLEANING_UP. An interrupted invocation is answered at once, but it still passes
    through all stages. None of them costs a coroutine unless it has to wait.

    The methods that a subclass may replace serve an incoming call. Those that can wait return an awaitable to do so.
    """

    cdef public str kind
    cdef public Line line  # where it waits for the worker
    cdef public double arrived_at, started_at
    cdef public double start_by  # it is dropped if its turn has not come by then
    cdef public double timeout  # how long its caller waits in all; 0 if it is never refused because of an estimate
    cdef public object limit  # for how many seconds it may run; without a limit it is interrupted at start_by
    cdef public double busy_seconds  # how long it is expected to keep its key busy, and later how long it did
    cdef public bint is_prompt  # whether it found its key idle and the worker ready, so that no estimate refuses it
    cdef public bint is_late  # whether it has waited in buffers
    cdef public bint is_transaction, is_answered
    cdef public object headers
    cdef public object info  # set if middleware wraps it
    cdef public object observers
    cdef public Outcomes outcomes  # where its failure is counted

    # Of an incoming call.
    cdef readonly Call call
    cdef readonly CallId id
    cdef readonly Extra extra
    cdef readonly BaseMethod method
    cdef public object send
    cdef public bint is_started  # whether the method has begun to run
    cdef BaseEndpoint endpoint  # set if ``send`` leads to its connection

    cdef Stage stage
    cdef readonly BaseActivation activation  # from its start to its end
    cdef public object kept  # the encoded result for a repeated call, if it is not the answer; False to keep none
    cdef Changes changes  # of the open transaction
    cdef object result, error
    cdef bint sees_pending, was_interrupted, had_written
    cdef int64_t failures  # of the key's commits, at the start
    cdef double resumed_at  # when its task last resumed it
    cdef double resumed_seconds, claimed_seconds  # how long it has run in such steps, and how long it was expected to

    _arguments = _start_method = _run_middleware = _repeat = _answer_error = abstract

    def __init__(self, str kind, name, limit, double start_by=INFINITY):
        self.kind, self.name, self.limit, self.start_by, self.chain = kind, name, limit, start_by, ()

    def _accept(self, Call call not None, BaseMethod method not None, Line line not None, send, double arrived_at):
        self.accept(call, method, line, send, arrived_at)

    cdef accept(self, Call call, BaseMethod method, Line line, object send, double arrived_at):
        """Become the invocation of an incoming call."""
        self.call, self.method, self.line, self.send, self.arrived_at = call, method, line, send, arrived_at
        self.kind, self.name, self.limit, self.is_read = method.kind, method.name, method.timeout, method.is_read
        self.chain, self.timeout = call.chain, call.seconds
        self.start_by = arrived_at + self.timeout
        cdef Extra extra = call.extra
        if extra is not None:
            self.headers = extra.headers
        key = call.idempotency_key
        # A caller whose version declares the method as plain never repeats the call, so it needs no id.
        self.is_transaction = method.is_exactly_once or key is not None
        if key is None:
            return
        caller, number, lowest = <tuple?>key
        cdef double expires = self.start_by + (0.0 if self.limit is None else <double>self.limit)
        if extra is None:
            self.extra = NO_EXTRA
            self.id = CallId(caller, number, lowest, expires, b"", None, (), call.lowest_of_key)
        else:
            self.extra = extra
            self.id = CallId(
                caller, number, lowest, expires + max(<double>extra.retention - self.timeout, 0.0), extra.digest, None,
                extra.still_open, call.lowest_of_key, extra.is_for_message, extra.request_digest, extra.shape,
                call.arguments, method, "", False, extra.origin,
            )
        self.call_id = self.id

    # The machine

    cdef object proceed(self, object value):
        if self.stage > CLEANING_UP:
            raise RuntimeError("cannot reuse already awaited coroutine")
        cdef BaseActivation activation = self.activation
        cdef BaseStateView state = activation.state
        if self.stage == WAITING:
            if self.runtime is None:
                self.take_key()
            self.set_variables()
            if not (self.is_transaction and self.call is not None):
                self.stage = RUNNING
                return self.wait(self.run(activation.component, state))
            self.stage = LOADING
            if not state.key.is_loaded:
                return self.wait(state.key.load())
        if self.stage == LOADING:
            self.stage = LOOKING_UP
            value = self._find_earlier(state)
            if value is not None and type(value) is not RAW:
                return self.wait(value)
        if self.stage == LOOKING_UP and value is None:
            self.stage, self.changes = RUNNING, BaseStateView.begin(state, self)
            return self.wait(self._run_method(activation.component, state))
        if self.stage == LOOKING_UP and self.checks_repetitions():
            return self.repeat(value)
        if self.stage == RUNNING and self.changes is not None:
            data = self._encode(value)
            self.stage, self.result = RECORDING, RAW(data)
            if (waiting := self._record(state, self.changes, data)) is not None:
                return self.wait(waiting)
        if self.stage == RECORDING:
            BaseStateView.commit(state)
            self.changes = None
        elif self.stage == CLEANING_UP:
            return self.leave()
        elif self.sees_pending:
            self.result = self.seal(value)
        else:
            self.conclude(value, None)
        return self.clean_up()

    cdef object recover(self, object error):
        if self.stage > CLEANING_UP or get_value(CURRENT) is not self:  # or the garbage collector closes its task
            raise error
        if self.stage == LOOKING_UP and isinstance(error, (InvalidArgument, CallFailed)) and self.checks_repetitions():
            return self.repeat(error)  # it reveals something about the first call too
        if self.stage in (LOADING, LOOKING_UP, RECORDING) and isinstance(error, QuorateError):
            error = Refused(error)
        self.error = error
        if self.changes is not None:
            self.changes = None
            self.activation.state.abort()
        return self.leave() if self.stage == CLEANING_UP else self.clean_up()

    cdef bint checks_repetitions(self) except -1:
        return self.info is not None and self.id is not None and self.id.is_from_key

    cdef object repeat(self, object earlier):
        self.stage, self.call_id = RUNNING, None  # the calls that middleware makes are new ones
        return self.wait(self._repeat(earlier))

    cdef take_key(self):
        cdef BaseActivation activation = self.activation
        self.runtime = activation.runtime
        if self.is_stream:
            activation._streams[self] = None
        else:
            activation._running.append(self)
            self.chain = self.chain + activation._chain if self.chain else activation._chain
            self.deadline = self.start_by if self.limit is None else self.started_at + <double>self.limit
        self.sees_pending = self.is_transaction or (activation._uncommitted and self.is_read)
        if self.sees_pending:
            self.barrier, self.failures = activation.state.wait_until_durable, activation.state.key.failures

    cdef set_variables(self):
        cdef BaseActivation activation = self.activation
        PyContextVar_Set(CURRENT, self)
        if self.headers:
            PyContextVar_Set(HEADERS, self.headers)
        if (activation._extensions.middleware or activation._extensions.observers) and self.kind != "hook":
            self.observe(activation._extensions)

    cdef observe(self, BaseExtensions extensions):
        component, key = self.activation.state.definition.name, self.activation.component.key
        info = BaseExtensions.describe(extensions, self.kind, component, key, self.name, self.headers)
        if info is not None:
            self.observers = BaseExtensions.observe(extensions, info)
            self.info = info if extensions.middleware else None

    cdef object clean_up(self):
        self.stage = CLEANING_UP
        waiting = self._clean_up(self.activation.state, self.error is not None)
        return self.leave() if waiting is None else self.wait(waiting)

    cdef object leave(self):
        """Free the key, and answer now or after the commit."""
        cdef BaseActivation activation = self.activation
        cdef BaseStateView state = activation.state
        cdef bint is_outdated = self.sees_pending and state.key.failures != self.failures
        cdef bint may_repeat = (self.is_transaction or self.is_read) and not self.has_written
        self.stage, self.was_interrupted = COMMITTING, self.error is not None and self.is_answered
        activation.release(self)
        if self.error is not None:
            if is_outdated and may_repeat and isinstance(self.error, QuorateError):
                self.error = state.key.discarded()  # it built on a failed commit, which is no fault of its code
            else:
                self.error = activation._explain(self, self.error, may_repeat)
        if is_outdated and not (self.is_transaction and self.has_written):
            self.conclude(None, state.key.discarded())
        elif self.sees_pending and state.pending is not None:
            activation._uncommitted += 1
            self.had_written = self.has_written
            state.pending.callbacks.append(self)
            return
        elif self.sees_pending or self.error is not None:
            self.conclude(self.result, self.error)
        cdef Durations durations = self.line.durations
        # An interrupted invocation would have taken longer.
        if self.busy_seconds > (durations.total if self.was_interrupted else durations.negligible) and not self.is_stream:
            activation.measure(self, self.busy_seconds, self.busy_seconds)
        self.stage, self.activation, self.result, self.error = ENDED, None, None, None

    cdef committed(self, object failure):
        """The last commit that the invocation has seen or made has ended."""
        cdef BaseActivation activation = self.activation
        cdef double total = read_clock() - self.started_at
        result, error = self.result, self.error
        self.stage, self.activation, self.result, self.error = ENDED, None, None, None
        activation._uncommitted -= 1
        activation.measure(self, self.busy_seconds if activation.state.is_pipelined else total, total)
        if failure is None:
            self.conclude(result, error)
        else:
            self.conclude(None, failure if self.had_written else activation.state.key.discarded())
        BaseActivation.wake(activation)

    # The answer

    def fail(self, error):
        """Answer with an error, unless the invocation has been answered."""
        self.conclude(None, error)

    cdef conclude(self, object result, object error):
        """Answer, unless that has been done. Raises if the result cannot be encoded."""
        if self.is_answered:
            return
        self.answer(result, error)
        self.is_answered = True
        if error is not None and self.outcomes is not None and not self.is_stream:  # most streams end by their caller
            self.outcomes.add_error(error)
        if self.observers:
            for finish in self.observers:
                finish(error)

    # What a subclass may replace

    cpdef object _find_earlier(self, BaseStateView state):
        """Return the encoded result of an earlier attempt, or None. May wait."""
        return None if self.id is None else find_result(state, self.id)

    cpdef object _run_method(self, component, state):
        """Return the awaitable that runs the code of a transaction."""
        return self.run(component, state) if self.info is None else self._run_middleware(component, state)

    cpdef object run(self, component, state):
        """Return the awaitable that runs the code."""
        cdef BaseMethod method = self.method
        cdef tuple arguments = None
        if self.call.signature == method.signature:
            try:
                arguments = method._decode_exact(self.call.arguments)
            except msgspec.DecodeError:
                pass
        if arguments is None:  # the caller has another version, or the error has to name the parameter
            arguments = self._arguments()
        self.is_started = True
        if self.info is not None or method.keywords:
            return self._start_method(component, arguments)
        return method.function(component, *arguments)

    cpdef object _encode(self, result):
        """Return the bytes of the result of a transaction."""
        data = self.method.encode_result(result)
        try:
            self.method.unpack(data)  # a call whose caller would see an error must store nothing
        except CallFailed as error:
            raise Refused(error) from None
        return data

    cdef object _record(self, BaseStateView state, Changes changes, result):
        """Add to the changes what a later attempt needs to find. May wait."""
        # A call without any effect can simply run again, unless a repeated outer call relies on its answer.
        if self.id is None or self.kept is False:
            return None
        if changes or self.has_called or not self.id.number or "/" in self.id.caller:
            return keep_result(state, changes, self.id, self.result if self.kept is None else self.kept)

    cdef object _clean_up(self, state, bint has_failed):
        """Do what is left before the key is free. May wait."""

    cpdef object seal(self, result):
        """Return the result in a form that later calls cannot change, because the answer has to wait."""
        return result if self.method is None or type(result) is RAW else RAW(self.method.encode_result(result))

    cpdef answer(self, result, error):
        """Deliver the outcome."""
        if error is not None:
            self._answer_error(error)
        elif self.endpoint is not None and not self.open_calls:
            self.endpoint.reply(self.call.id, result if type(result) is RAW else self.method.encode_result(result))
        else:
            value = result if type(result) is RAW else RAW(self.method.encode_result(result))
            self.send(Reply(self.call.id, value, self.open_calls > 0))


@cython.final
cdef class InThisTask(Awaitable):
    """Runs an invocation in the task that awaits this object."""

    cdef BaseInvocation invocation

    def __init__(self, BaseActivation activation not None, BaseInvocation invocation not None):
        self.invocation, invocation.activation = invocation, activation

    cdef object step(self, object value, object error):
        value = self.invocation.step(value, error)
        self.awaiting = self.invocation.awaiting
        return value


make_awaitable(InThisTask)
