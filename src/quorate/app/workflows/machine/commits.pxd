from quorate.app.core._core cimport BaseReplay, Ending, JournalEntry
from quorate.app.workflows.journal.commit cimport Commit
from quorate.app.workflows.machine.run cimport Run
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cpdef bint is_cancel_due(Run run, BaseReplay code)
cpdef bint must_leave_limit(Run run, BaseReplay code)
cpdef commit_turn(Run run, BaseReplay code, turn)
cpdef set_position(Run run, JournalEntry entry)
cpdef store_results(Run run, bint is_code_behind=*)
cdef _add_outcome(Run run, str key, JournalEntry entry, bint has_scalars=*)
cdef _end_by_code(Run run, BaseReplay code, Ending ending, rows)
