cimport cython

from quorate.app.core._core cimport BaseReplay, RunRecord
from quorate.app.workflows.journal.commit cimport RunCommit
from quorate.app.workflows.machine.decision cimport Holdings
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps


@cython.final
cdef class RunState:
    cdef readonly object surroundings, program, id, shown, epoch, entries_max
    cdef readonly Py_ssize_t value_max
    cdef public str phase, direct_token
    cdef public RunRecord record
    cdef public BaseReplay replay
    cdef public RunCommit commit
    cdef public object awaits, waits, repair, permits, failing_steps
    cdef public OpenSteps steps
    cdef public Py_ssize_t position, loaded_position
    cdef public Holdings holdings
    cdef public list storing, outcomes, actions
    cdef public bint is_inherited, is_past_deadline
    cdef public double rests_until, alarm, now

    cpdef write(self)  # without a type, because Cython makes invalid C of `run.write().rows += ...`
    cpdef wait_for(self, action)
    cpdef bint has_pending_cancel(self, double now)
    cpdef BaseReplay new_replay(self)
    cpdef unload(self)
