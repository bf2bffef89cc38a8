# From Cart.at("anna").add(item) to the bytes of a key, its slot, and the encoded arguments.

cpdef enum:
    KEY_BYTES_MAX = 1024

ARGUMENTS_BYTES_MAX = VALUE_BYTES_MAX + 32_768  # the largest value and some more
cdef double FOREVER = FOREVER_SECONDS


cpdef uint64_t slot_of(bytes key, uint64_t slots) except? 0:
    """Return the slot of a key among so many. Stored data depends on this function, so it must never change."""
    return (xxh3_64(<const char *>key, len(key), 0) >> 32) * slots >> 32


@cython.final
cdef class RuntimeFinder:
    """Returns the runtime of an app that runs once in this process, and otherwise what ``search`` returns."""

    cdef list running
    cdef object search

    def __init__(self, list running not None, search):
        self.running, self.search = running, search

    def __call__(self):
        return self.find()

    cdef object find(self):
        if len(self.running) == 1 and <int>(only := self.running[0]).process == own_pid:
            return only.runtime
        return self.search()


cdef class BaseMethod:
    """The codecs of a method, and what callers and workers ask about it in every call."""

    cdef public str kind, path
    cdef public object component, name, shown, timeout, retention, retry, function, signature
    cdef public list keywords, _names
    cdef public dict _defaults
    cdef public bint is_read, is_cast, is_stream, is_exactly_once, tolerates_duplicates, _has_records
    cdef public object encode_result, _encode_arguments, _decode_exact, _decode_result

    start = decode_arguments = _bind = _cannot_encode = _too_long = _misfit = abstract

    cpdef bytes encode_arguments(self, tuple arguments, dict named):
        """Encode the arguments of a caller. Raises InvalidArgument if their number or names are wrong."""
        cdef bytes data
        if named or len(arguments) != len(self._names):
            arguments = self._bind(arguments, named)
        try:
            data = self._encode_arguments(arguments)
        except ENCODING_ERRORS as error:
            raise self._cannot_encode(error) from None
        if len(data) > <Py_ssize_t>ARGUMENTS_BYTES_MAX:
            raise self._too_long(len(data))
        return data

    cpdef bytes encode_message(self, tuple arguments, dict named):
        """Encode the arguments of a message. Raises InvalidArgument now if this version could not receive them."""
        cdef bytes data = BaseMethod.encode_arguments(self, arguments, named)
        try:
            self._decode_exact(data)
        except msgspec.DecodeError:
            self.decode_arguments(data)
        return data

    def start_encoded(self, component, data):
        """Decode the arguments and start the method. This is a faster ``decode_arguments`` plus ``start``."""
        try:
            arguments = self._decode_exact(data)
        except msgspec.DecodeError:
            arguments = None
        if arguments is None or self.keywords:
            return self.start(component, self.decode_arguments(data))
        return PyObject_CallObject(self.function, (component,) + <tuple?>arguments)

    def decode_result(self, data):
        """Decode a result into the annotated type. Raises CallFailed otherwise, because the method has run."""
        return self.unpack(data)

    cdef object unpack(self, object data):
        try:
            return self._decode_result(data)
        except msgspec.DecodeError as error:
            raise self._misfit(error, data) from None


cdef class BaseDefinition:
    """Makes the references to a component."""

    cdef public object app, name, state, extensions
    cdef public object _text_slots  # the number of slots if the keys are text, or else None
    cdef public object _app_extensions, _find_runtime  # of the app

    _locate = abstract

    def reference(self, key, timeout, node="", worker="", idempotency_key=None):
        """Return the reference for :meth:`Component.at`."""
        is_usual = self._text_slots is not None and type(key) is str and idempotency_key is None
        if is_usual and not node and not worker and PyUnicode_IS_ASCII(key) and len(<str>key) <= KEY_BYTES_MAX:
            data = (<str>key).encode()
            slot = slot_of(data, self._text_slots)
        else:
            data, slot = self._locate(key, node, worker, idempotency_key)
        cdef Context context = current_context()
        if context is not None and context.runtime.extensions is self._app_extensions:
            runtime = context.runtime
        else:
            finder = self._find_runtime
            runtime = (<RuntimeFinder>finder).find() if type(finder) is RuntimeFinder else finder()
        cdef double seconds = -1.0
        cdef int overflow
        if isinstance(timeout, float):
            seconds = timeout
        elif type(timeout) is int:
            seconds = PyLong_AsLongAndOverflow(timeout, &overflow)
        if not 0.0 <= seconds < FOREVER:
            timeout = to_seconds(timeout, "timeout", may_be_infinite=True)
        create = runtime.reference
        if PyCFunction_Check(create) and isinstance(caller := <object>PyCFunction_GET_SELF(create), BaseCaller):
            return (<BaseCaller>caller).new_reference(self, data, slot, timeout, idempotency_key)
        return create(self, data, slot, timeout, idempotency_key)


cdef class BaseReference:
    """The target of calls."""

    cdef public object definition, caller, key, slot, idempotency_key
    cdef public object timeout  # a float, which may be a DefaultTimeout

    def __init__(self, definition, caller, key, slot, timeout, idempotency_key):
        self.aim(definition, caller, key, slot, timeout, idempotency_key)

    cdef inline aim(self, definition, caller, key, slot, timeout, idempotency_key):
        self.definition, self.caller, self.key, self.slot = definition, caller, key, slot
        self.timeout = timeout if isinstance(timeout, float) else float(timeout)
        self.idempotency_key = idempotency_key


cpdef tuple target_of(bound):
    """Return the reference and the method of ``Account.at("ben").credit``. Raises InvalidArgument for anything else."""
    reference = getattr(bound, "__self__", None)
    if not isinstance(reference, BaseReference):
        raise InvalidArgument(
            f"cannot send to {bound!r}: pass the method of a reference without calling it, as in "
            "self.send(Account.at(key).credit, 500)"
        )
    return reference, (<BaseReference>reference).definition.methods[bound.__name__]
