# State machines that can wait like a coroutine, but need no frame.

cdef extern from *:
    """
    /* Cython gives a class no am_send, and its __next__ builds a traceback for each result. These two avoid both. */
    static sendfunc quorate_send;

    static PyObject *quorate_next(PyObject *self) {
        PyObject *result, *stop;
        if (quorate_send(self, Py_None, &result) != PYGEN_RETURN) return result;
        if (result != Py_None && (stop = PyObject_CallOneArg(PyExc_StopIteration, result)) != NULL) {
            PyErr_SetObject(PyExc_StopIteration, stop);
            Py_DECREF(stop);
        }
        Py_DECREF(result);
        return NULL;
    }

    static void quorate_set_send(PyTypeObject *type, sendfunc send) {
        type->tp_as_async->am_send = quorate_send = send;
        type->tp_iternext = quorate_next;
    }
    """
    ctypedef enum PySendResult:
        PYGEN_RETURN
        PYGEN_ERROR
        PYGEN_NEXT
    ctypedef PySendResult (*sendfunc)(object, object, PyObject **) except PYGEN_ERROR
    PySendResult PyIter_Send(object iterator, object value, PyObject **result) except PYGEN_ERROR
    object PyObject_GenericGetDict(object value, void *context)
    void PyObject_GC_UnTrack(void *object)
    bint PyUnicode_IS_ASCII(object text)
    bint PyCoro_CheckExact(object value)
    bint PyCFunction_Check(object value)
    PyObject *PyCFunction_GET_SELF(object function)
    void quorate_set_send(PyTypeObject *type, sendfunc send)


cdef inline object new_instance(type base, object cls):
    """Return ``base.__new__(cls)`` for a subclass, without looking the method up."""
    return (<PyTypeObject *>base).tp_new(<type>cls, <PyObject *>NO_ARGUMENTS, NULL)


cdef tuple NO_ARGUMENTS = ()
cdef dict TIME = vars(time)


cdef double read_clock() except? -1:
    """Return ``time.monotonic()``. A test may have replaced that function, and the event loop follows it."""
    clock = TIME["monotonic"]
    return monotonic() if PyCFunction_Check(clock) else clock()


cdef list untracked_list():
    """Return a list that the garbage collector skips, for each of many objects that are mostly idle.

    The collector takes its items for alive. So it has to be empty when its owner is dropped, or a cycle stays.
    """
    cdef list empty = []
    PyObject_GC_UnTrack(<void *>empty)
    return empty


cdef class Steps:
    """A state machine whose steps may await something.

    A subclass implements ``proceed`` and ``recover``. Either of them calls ``wait`` to go on later, or else ends the
    machine with its result.
    """

    cdef object proceed(self, object value):
        """Go on with the result of what was awaited, or with None at the start."""
        raise NotImplementedError

    cdef object recover(self, object error):
        """Go on after ``proceed`` or the awaited code has raised."""
        raise error

    cdef object wait(self, object awaitable):
        if PyCoro_CheckExact(awaitable):
            self.awaiting = awaitable
        elif (method := getattr(awaitable, "__await__", None)) is not None:
            self.awaiting = method()
        else:
            raise TypeError(f"object {type(awaitable).__name__} can't be used in 'await' expression")

    cdef object step(self, object value, object error):
        """Send a value or an error in. Return what the task has to wait for if ``awaiting`` is set, else the result."""
        cdef PyObject *sent = NULL
        cdef PySendResult status
        while True:
            try:
                if self.awaiting is None:
                    if error is not None:
                        raise error
                elif error is None:
                    status = PyIter_Send(self.awaiting, value, &sent)
                    value = <object>sent
                    Py_DECREF(value)
                    if status == PYGEN_NEXT:
                        return value
                else:
                    try:
                        return self.awaiting.throw(error)
                    except StopIteration as end:
                        value = end.value
                self.awaiting = None
                value = self.proceed(value)
            except BaseException as raised:
                self.awaiting = None
                value = self.recover(raised)
            if self.awaiting is None:
                return value
            value = error = None


cdef class Awaitable(Steps):
    """A machine that asyncio takes for a coroutine. Each subclass is passed to ``make_awaitable``."""

    def __await__(self):
        return self

    def __iter__(self):
        return self

    def __next__(self):
        return self._yield(self.step(None, None))

    def send(self, value):
        """See ``collections.abc.Coroutine``."""
        return self._yield(self.step(value, None))

    def throw(self, error, value=None, traceback=None):
        """See ``collections.abc.Coroutine``."""
        if isinstance(error, type):
            error = value if isinstance(value, error) else error() if value is None else error(value)
        return self._yield(self.step(None, error))

    def close(self):
        """See ``collections.abc.Coroutine``."""
        try:
            self.step(None, GeneratorExit())
        except GeneratorExit:
            pass

    cdef object _yield(self, object value):
        if self.awaiting is None:
            raise StopIteration(value)
        return value


cdef PySendResult send_to(object awaitable, object value, PyObject **result) except PYGEN_ERROR:
    result[0] = NULL
    value = (<Steps>awaitable).step(value, None)
    Py_INCREF(value)
    result[0] = <PyObject *>value
    return PYGEN_RETURN if (<Steps>awaitable).awaiting is None else PYGEN_NEXT


cdef make_awaitable(type cls):
    quorate_set_send(<PyTypeObject *>cls, send_to)
