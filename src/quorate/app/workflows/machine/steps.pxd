cimport cython

from quorate.app.core._core cimport BaseReplay, JournalEntry, Step


@cython.final
cdef class OpenStep:
    cdef public str key, state
    cdef public Step step
    cdef public JournalEntry entry
    cdef public object runner
    cdef public bint is_inherited


@cython.final
cdef class OpenSteps:
    cdef public dict by_key, paused, reusable_outcomes
    cdef public list due, finished
    cdef public tuple faults, unstored_tokens
    cdef public Py_ssize_t queued, running
    cdef public bint expects_grant
    cdef list _pauses

    cpdef bint has_work(self)
    cpdef find_due(self, BaseReplay replay, double now, list actions)
    cpdef finish(self, OpenStep open_step, JournalEntry entry)
