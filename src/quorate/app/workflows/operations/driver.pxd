cimport cython

from quorate.app.workflows.attempts.engine cimport Engine
from quorate.app.workflows.attempts.running cimport RunningAttempts
from quorate.app.workflows.journal.commit cimport RunCommit
from quorate.app.workflows.journal.stored cimport StoredRun
from quorate.app.workflows.machine.decision cimport Decision, Holdings
from quorate.app.workflows.machine.machine cimport holdings_of, step, wanted_rows
from quorate.app.workflows.machine.run cimport RunState

cdef object AttemptsEnded, Committed, partial
cdef dict _ACTION_HANDLERS


@cython.final
cdef class Driver:
    cdef readonly StoredRun stored
    cdef readonly RunState run
    cdef public object waiters
    cdef Engine _engine
    cdef Holdings _holdings
    cdef object _activation, _request_commit, _extensions, _became_inactive, _activation_hold, _alarm
    cdef list _events
    cdef RunningAttempts _attempts
    cdef bint _is_scheduled, _is_closing, _has_turn, _wants_turn

    cpdef _schedule_advance(self)
    cpdef _queue_event(self, event)
    cdef _next_event(self)
    cdef Decision _decide(self, event)
    cdef _perform(self, Decision decision)
    cdef _update_holdings(self, Holdings holdings)
    cdef _submit(self, RunCommit commit)
    cdef _after_write(self, RunCommit commit)
    cdef _take_turn(self)
    cdef _end_turn(self)
    cdef _turn_event(self, rows)
