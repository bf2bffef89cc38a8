from quorate.app.workflows.machine.commits cimport is_cancel_due, must_leave_limit, set_position, store_results
from quorate.app.workflows.machine.run cimport Run
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cdef object inf, StartAttempt

cpdef advance(Run run)
cdef _run(Run run)
cdef _start_attempts(Run run, code)
cdef _store_or_wait(Run run, code)
cdef bint _may_deliver_early(Run run, OpenStep open)
cdef _deliver_early(Run run, code, OpenStep open)
