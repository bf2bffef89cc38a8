from quorate.app.core._core cimport BaseReplay
from quorate.app.workflows.machine.commits cimport is_cancel_due, must_leave_limit, set_position, store_results
from quorate.app.workflows.machine.run cimport Run
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cdef double inf
cdef object StartAttempt

cpdef advance(Run run)
cdef _run(Run run)
cdef _start_attempts(Run run, BaseReplay code)
cdef _store_or_wait(Run run, BaseReplay code)
cdef bint _may_deliver_early(Run run, OpenStep open)
cdef _deliver_early(Run run, BaseReplay code, OpenStep open)
