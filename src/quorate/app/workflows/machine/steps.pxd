cimport cython


@cython.final
cdef class OpenStep:
    cdef public object key, step, entry, runner
    cdef public str state
    cdef public bint is_inherited


@cython.final
cdef class OpenSteps:
    cdef public dict by_key, paused, kept
    cdef public list due, finished
    cdef public Py_ssize_t queued, running
    cdef public bint expects_grant
    cdef list _pauses

    cpdef bint has_work(self)
    cpdef find_due(self, code, double now, list actions)
    cpdef finish(self, OpenStep open, entry)
