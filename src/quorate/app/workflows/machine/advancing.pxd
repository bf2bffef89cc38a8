from quorate.app.core._core cimport BaseReplay
from quorate.app.workflows.machine.commits cimport is_cancel_due, must_leave_limit, set_position, store_results
from quorate.app.workflows.machine.run cimport RunState
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cdef double inf
cdef object StartAttempt

cpdef advance(RunState run)
cdef _run(RunState run)
cdef _start_attempts(RunState run, BaseReplay replay)
cdef _store_or_wait(RunState run, BaseReplay replay)
cdef bint _may_deliver_early(RunState run, OpenStep open_step)
cdef _deliver_early(RunState run, BaseReplay replay, OpenStep open_step)
