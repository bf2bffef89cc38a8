# From the messages of a caller to the activation of each key, and the answers back.

LATE_SECONDS = 0.05  # a call that has spent longer in buffers has not found a worker that keeps up


cdef class BaseOwnedSlot:
    """One ownership of a slot."""

    cdef public object epoch
    cdef public bint closing
    cdef public dict activations


cdef class BaseHost:
    """Finds the activation for a call.

    A call is served only if three conditions hold: this worker owns the slot with the epoch that the caller has seen,
    the slot is not being handed over, and the worker's session is certainly alive by the local clock.
    """

    cdef readonly dict owned
    cdef readonly dict _methods  # by path: the method, its line, and its outcomes
    cdef readonly object poison
    cdef dict message_lines  # by path
    cdef object held  # asks the session
    cdef object incoming_class, message_class
    cdef Starter starter

    _message_line = _new_invocation = _hold_back = _activate_for = abstract

    def __init__(self, dict methods, incoming_class, message_class, Starter starter not None, poison):
        self.owned, self._methods, self.message_lines, self.starter, self.poison = {}, methods, {}, starter, poison
        self.incoming_class, self.message_class = incoming_class, message_class

    def use_session(self, session):
        """Serve calls while this session is alive. None stops that."""
        self.held = None if session is None else session.held

    def is_alive(self):
        """Return whether the worker's session is certainly alive."""
        return self.held is not None and self.held()

    def _add_method(self, path):
        """Add a method to ``_methods`` at its first call, and return its entry. Return None if it is unknown."""
        return None

    def receive(self, Call call not None, answer):
        """Serve a call, and return its invocation. Raises an error only if the call was not started."""
        return self.admit(call, answer, None, read_clock(), False, False)

    cdef BaseInvocation admit(
        self, Call call, object answer, BaseEndpoint remote, double arrived_at, bint eager, bint is_late
    ):
        """Return the invocation of a call, or None if there is no such method."""
        cdef tuple served = self._methods.get(call.method)
        if served is None and (served := self._add_method(call.method)) is None:
            return None
        cdef BaseMethod method = served[0]
        cdef BaseInvocation incoming
        cdef bytes message = b"" if call.extra is None else (<Extra?>call.extra).message
        if len(message) > PAIR_SIZE and call.id and call.idempotency_key is not None:
            if (line := self.message_lines.get(call.method)) is None:
                line = self.message_lines[call.method] = self._message_line(method)
            incoming = <BaseInvocation>new_instance(BaseIncomingMessage, self.message_class)
            (<BaseIncomingMessage>incoming).accept_message(call, method, line, answer, arrived_at, self.poison)
        elif message or method.is_stream or call.id == 0:
            incoming = self._new_invocation(call, method, served[1], answer, arrived_at)
        else:
            incoming = <BaseInvocation>new_instance(BaseInvocation, self.incoming_class)
            incoming.accept(call, method, served[1], answer, arrived_at)
        incoming.is_late, incoming.outcomes, incoming.endpoint = is_late, served[2], remote
        incoming.outcomes.total += 1
        try:
            self.serve(incoming, eager)
        except Overloaded as error:
            incoming.outcomes.add_error(error)
            raise
        return incoming

    def _serve(self, BaseInvocation incoming not None):
        self.serve(incoming, False)

    cdef serve(self, BaseInvocation incoming, bint eager):
        cdef Call call = incoming.call
        cdef BaseOwnedSlot owned = self.owned.get((incoming.method.component, call.slot))
        if owned is None or owned.epoch != call.epoch or owned.closing or self.held is None or not self.held():
            if self._hold_back(owned, incoming):
                return
        activation = owned.activations.get(call.key)
        if activation is None:
            activation = self._activate_for(owned, incoming)
        (<BaseActivation?>activation).take(incoming, eager)


cdef class BaseEndpoint:
    """Serves one caller. Its answers go to a connection, or to a function."""

    cdef public bint open
    cdef public list _held  # messages that wait because the caller does not read, or because a key is crowded
    cdef readonly BaseHost _host
    cdef readonly dict _calls  # the unanswered ones, by id
    cdef readonly BaseConnection _connection
    cdef readonly object _answer

    _handle = _must_wait = _refuse = abstract

    def __init__(self, BaseHost host not None, answer, BaseConnection connection=None):
        self._host, self._answer, self._connection = host, answer, connection
        self.open, self._calls, self._held = True, {}, []

    def send(self, message, *, now=True):
        """Start a call, or update a running one. Raises an error only if the call was not started."""
        if type(message) is Call:
            self.dispatch(message, self._answered, read_clock(), False, False)
        else:
            self._handle(message)

    def _receive(self, list messages, double now, double offset):
        """Handle messages from the connection. ``offset`` is this clock minus the caller's; return its new value."""
        cdef double late_before = now - <double>LATE_SECONDS, sent_at, arrived_at
        cdef Call call
        cdef bint is_cast
        answered = self._answered
        self._host.starter.begin_series()
        try:
            for message in messages:
                call = <Call>message if type(message) is Call else None
                is_cast = call is not None and call.id == 0
                if self._held or self._connection.is_congested or (is_cast and self._must_wait(call)):
                    if not self._held:
                        self._connection.set_reading(False)
                    self._held.append(message)
                    continue
                try:
                    if call is None:
                        self._handle(message)
                        continue
                    sent_at = call.sent_at
                    arrived_at = sent_at + offset
                    if not sent_at:
                        arrived_at = now
                    elif arrived_at >= now:
                        arrived_at, offset = now, now - sent_at
                    self.dispatch(call, answered, arrived_at, True, arrived_at < late_before)
                except QuorateError as error:
                    self._refuse(message, error)
        finally:
            self._host.starter.end_series()
        return offset

    cdef dispatch(self, Call call, object answered, double arrived_at, bint eager, bint is_late):
        remote = None if self._connection is None else self
        cdef BaseInvocation incoming = self._host.admit(call, answered, remote, arrived_at, eager, is_late)
        if incoming is None:
            self._handle(call)
        elif not incoming.is_answered and call.id != 0:
            self._calls[call.id] = incoming

    cdef reply(self, object id, object value):
        """Send the encoded result of a call, which is not a stream, to the connection."""
        if self._calls:
            self._calls.pop(id, None)
        if not self.open:
            return
        try:
            self._connection.add_reply(id, value)
        except LimitExceeded as error:
            self.refuse_answer(id, error)

    cdef refuse_answer(self, object id, object error):
        self._answer(encode_error(id, LimitExceeded(f"{error}. The method has run")))

    def _answered(self, message):
        cdef BaseInvocation incoming
        if self._calls:
            id = (<Reply>message).id if type(message) is Reply else message.id
            incoming = self._calls.get(id)
            if incoming is not None and not (incoming.is_stream and type(message) is Reply):
                del self._calls[id]
        if not self.open:
            return
        try:
            if self._connection is None:
                self._answer(message)
            else:
                self._connection.add(message, False)
        except LimitExceeded as error:
            self.refuse_answer(message.id, error)
