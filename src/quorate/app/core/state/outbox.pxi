# A message at its sender. delivery/outbox.py has the rules for its delivery, and core/records/messages.py its stored form.

cdef enum:
    ID_BYTES = 12
    BATCH_BYTES = 1 << 20

WAIT_SECONDS = 30.0  # how long an attempt waits for its answer beyond the time limit of the method

cdef list unused_ids = []  # many are drawn at a time, because each draw is a system call
cdef int drawing_pid = own_pid


cpdef str new_message_id():
    """Return a random id."""
    global drawing_pid
    if drawing_pid != own_pid:  # equal ids lose tasks silently, so this does not even rely on a fork hook
        unused_ids.clear()
        drawing_pid = own_pid
    while True:
        try:
            return unused_ids.pop()
        except IndexError:
            unused_ids.extend(os.urandom(256 * ID_BYTES).hex(" ", ID_BYTES).split())


def new_message(BaseStateView sender not None, target, tuple arguments, dict named):
    """Return the message for a call of ``self.send()``. Raises if it could never be delivered."""
    cdef BaseReference reference
    cdef BaseMethod method
    cdef BaseDefinition definition = sender.definition
    reference, method = target_of(target)
    if not sender.is_stored:
        raise ConfigError(f"{definition.name} has state={definition.state!r}, but only state='store' has an outbox")
    if not method.is_exactly_once:
        raise InvalidArgument(f"cannot send to {method.shown}: declare it with @call(idempotent=True)")
    if (app := (<BaseDefinition?>reference.definition).app) is not definition.app and app.name != definition.app.name:
        raise InvalidArgument(f"cannot send to {reference!r} of the app {app.name}: call it instead")
    if reference.idempotency_key is not None:
        raise InvalidArgument(f"a message to {reference!r} takes effect once anyway: remove idempotency_key=")
    cdef bytes data = method.encode_message(arguments, named)  # the sender can still undo its part
    extensions, slot = definition.extensions, reference.slot
    headers = extensions.outgoing_headers() if get_value(HEADERS) or extensions.injectors else None
    return StoredMessage(
        new_message_id(), method.component, reference.key, slot if isinstance(slot, str) else "", method.name, data,
        sender.clock.now(), headers, 0, "", False, method.signature,
    )


def calls_of_messages(
    list entries not None, list messages not None, methods, slot, sender, double inherited_until,
    usual_retry,
):
    """Return the calls for the leading messages of a pair that can be sent as one batch.

    Those that were sent until ``inherited_until`` may have been running when a worker died.
    """
    cdef list calls = [], inherited = []
    cdef Py_ssize_t size = 0
    cdef StoredMessage message
    cdef BaseMethod method
    cdef Entry entry
    cdef Extra extra
    cdef double seconds
    after = 0
    for entry, message in zip(entries, messages):
        method = methods.get(message.method)
        size += len(message.arguments)
        if method is None or (calls and (size > BATCH_BYTES or message.failures)):
            break
        attempts = (method.retry or usual_retry).attempts
        skip = attempts is not None and message.failures >= attempts
        extra = Extra(message.headers, method.retention, b"", entry.name, skip, after, 0, (), False, b"", sender)
        if <double>message.sent_at <= inherited_until:
            inherited.append(extra)
        seconds = <double>(method.timeout or MESSAGE_SECONDS) + <double>WAIT_SECONDS
        calls.append(Call(
            0, method.path, message.key, slot, 0, seconds, message.arguments, (), (message.id, 0, 0), extra, 0.0, 0,
            message.signature,
        ))
        if message.failures:  # it will probably fail again, so sending the others would be wasted
            break
        # This message leaves no receipt, which the receiver would need to keep the next message in order. So send it
        # alone.
        if method.tolerates_duplicates:
            break
        after = sequence_of(entry.name)
    for number, extra in enumerate(reversed(inherited), 1):
        extra.inherited = number
    return calls
