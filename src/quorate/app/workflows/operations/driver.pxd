cimport cython

from quorate.app.workflows.attempts.running cimport RunningAttempts
from quorate.app.workflows.machine.machine cimport holdings_of, step, wanted_rows
from quorate.app.workflows.machine.run cimport Run


@cython.final
cdef class Driver:
    cdef readonly object stored
    cdef readonly Run run
    cdef public object waiters
    cdef object _engine, _activation, _commit, _gone, _held, _hold, _alarm
    cdef list _events
    cdef RunningAttempts _attempts
    cdef bint _is_scheduled, _is_closing, _has_turn, _wants_turn

    cpdef _schedule(self)
    cpdef _send(self, event)
    cdef _next_event(self)
    cdef _decide(self, event)
    cdef _perform(self, decision)
    cdef _hold_only(self, holds)
    cdef _submit(self, commit)
    cdef _after_write(self, commit)
    cdef _take_turn(self)
    cdef _end_turn(self)
    cdef _turn(self, rows)
