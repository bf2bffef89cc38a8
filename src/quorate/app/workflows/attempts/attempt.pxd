cimport cython

from quorate.app.core._core cimport JournalEntry, Step, StepContext
from quorate.app.workflows.attempts.engine cimport Engine
from quorate.app.workflows.journal.stored cimport StoredRun
from quorate.app.workflows.machine.events cimport AttemptResult

cdef object current, time, STORED_BYTES_MAX


cdef class Site:
    cdef readonly Engine engine
    cdef readonly StoredRun stored
    cdef readonly object program, extensions, activation, value_max


@cython.final
cdef class Attempt(AttemptResult):
    cdef readonly Step step
    cdef readonly object instance
    cdef public object task
    cdef readonly bint is_executing, is_stopped
    cdef Site _site
    cdef object _id, _tickets, _trial, _acquired_pool, _observer_callbacks
    cdef bint _is_abandoned, _is_interruptible, _is_storing_items, _has_timed_out

    cdef _succeed(self, bytes value)
    cdef bint _needs_crash_trial(self)
    cdef bint _can_start_at_once(self)
    cdef StepContext _open_context(self)
    cdef _close_context(self, StepContext context, failure)
    cdef _record_result(self, StepContext context, result)
    cdef _start_code(self, StepContext context)
    cpdef bytes encode_result(self, result)
