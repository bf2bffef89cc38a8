cimport cython

from quorate.app.core._core cimport Step
from quorate.app.workflows.attempts.attempt cimport Attempt, Site
from quorate.app.workflows.machine.events cimport AttemptResult


@cython.final
cdef class RunningAttempts(Site):
    cdef readonly object notify, permits, error, holder
    cdef readonly dict by_key
    cdef public list ended, queued, granted
    cdef public bint have_permits_changed
    cdef list _dropped
    cdef object _driver

    cpdef use_holder(self, holder)
    cpdef start(self, Step step, instance, entry, bint is_inherited)
    cpdef release_permits_except(self, keys)
