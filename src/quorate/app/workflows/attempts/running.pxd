cimport cython

from quorate.app.workflows.attempts.attempt cimport Attempt


@cython.final
cdef class RunningAttempts:
    cdef readonly object engine, program, activation, stored, notify, permits, error
    cdef readonly dict by_key
    cdef public list ended, queued, granted
    cdef public bint has_permit_news
    cdef list _dropped

    cpdef start(self, step, instance, entry, bint is_inherited, bytes value)
    cpdef keep_permits(self, keys)
