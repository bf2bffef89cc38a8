cimport cython

from quorate.app.core._core cimport Deadlines


@cython.final
cdef class HeldAnswer:
    cdef readonly bint is_sent
    cdef bint _has_middleware
    cdef double _until
    cdef Deadlines _deadlines
    cdef object _activation, _headers, _outcome, _result_invocation, _reply, _send

    cpdef send(self, outcome)
    cpdef release(self, outcome)


@cython.final
cdef class Waiters:
    cdef readonly dict results
    cdef readonly list answers
