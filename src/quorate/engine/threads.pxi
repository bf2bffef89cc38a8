"""Native threads: how one starts, and how an exception that ends it is reported."""

cdef extern from "Python.h":
    void PyErr_Fetch(PyObject **kind, PyObject **value, PyObject **trace)
    void PyErr_NormalizeException(PyObject **kind, PyObject **value, PyObject **trace)
    void Py_XDECREF(PyObject *reference)

cdef extern from "Python.h" nogil:
    ctypedef struct PyThreadState:
        pass
    ctypedef int PyGILState_STATE
    PyGILState_STATE PyGILState_Ensure()
    void PyGILState_Release(PyGILState_STATE state)
    PyThreadState *PyEval_SaveThread()
    void PyEval_RestoreThread(PyThreadState *state)

cdef extern from *:
    """
    static inline int in_main_interpreter(void) { return PyInterpreterState_Get() == PyInterpreterState_Main(); }
    """
    int in_main_interpreter()

cdef struct ThreadStart:
    void (*run)(void *owner) noexcept nogil
    void *owner

cdef dict _failures = {}  # address of a thread's owner -> the exception that ended the thread


def check_interpreter() -> None:
    """Raise ConfigError in a subinterpreter, where a node cannot run.

    A native thread that takes the GIL always enters the main interpreter. The threads of a node call Python code there.
    The thread of a remote client does not, so clients need no such check.
    """
    if not in_main_interpreter():
        raise ConfigError(
            "a node cannot run in a subinterpreter, because its native threads need the main interpreter; use "
            "quorate.connect(), or, under mod_wsgi, set WSGIApplicationGroup %{GLOBAL}"
        )


cdef void *thread_main(void *context) noexcept nogil:
    """The main function of every thread that runs the code of a node or client."""
    cdef ThreadStart start = (<ThreadStart *> context)[0]
    # Python's state of this thread. Code without the GIL can raise only because of it: the exception is stored there. Creating
    # it once is also faster than creating it whenever the thread needs the GIL.
    cdef PyGILState_STATE gil_state = PyGILState_Ensure()
    cdef PyThreadState *thread_state = PyEval_SaveThread()
    free(context)
    start.run(start.owner)
    PyEval_RestoreThread(thread_state)
    PyGILState_Release(gil_state)
    return NULL


cdef int thread_start(pthread_t *thread, void (*run)(void *owner) noexcept nogil, void *owner, const char *name) except -1:
    cdef ThreadStart *start
    cdef int result
    start = <ThreadStart *> malloc(sizeof(ThreadStart))
    if start == NULL:
        raise MemoryError
    start.run = run
    start.owner = owner
    result = system_thread_start(thread, thread_main, start)
    if result:
        free(start)
        raise OSError(result, f"cannot start the thread {name.decode()}")
    system_thread_name(thread[0], name)
    return 0


# Exceptions


cdef object take_exception():
    cdef PyObject *kind = NULL
    cdef PyObject *value = NULL
    cdef PyObject *trace = NULL
    PyErr_Fetch(&kind, &value, &trace)
    if kind == NULL:
        return None
    PyErr_NormalizeException(&kind, &value, &trace)
    exception = <object> value if value != NULL else None
    Py_XDECREF(kind)
    Py_XDECREF(value)
    Py_XDECREF(trace)
    return exception


cdef void failure_keep(void *owner) noexcept with gil:
    exception = take_exception()
    if exception is not None:
        _failures[<size_t> owner] = exception


cdef object failure_of(void *owner):
    return _failures.get(<size_t> owner)


cdef int failure_forget(void *owner) except -1:
    _failures.pop(<size_t> owner, None)
    return 0
