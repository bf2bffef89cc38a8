from quorate.app.workflows.machine.run cimport Run
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cpdef bint is_cancel_due(Run run, code)
cpdef bint must_leave_limit(Run run, code)
cpdef commit_turn(Run run, code, turn)
cpdef set_position(Run run, entry)
cpdef store_results(Run run, bint is_code_behind=*)
cdef _add_outcome(Run run, str key, entry, bint has_scalars=*)
cdef _end_by_code(Run run, code, ending, rows)
