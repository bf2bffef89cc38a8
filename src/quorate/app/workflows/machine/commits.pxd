from quorate.app.core._core cimport BaseReplay, Ending, JournalEntry
from quorate.app.workflows.journal.commit cimport RunCommit
from quorate.app.workflows.machine.run cimport RunState
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cpdef bint is_cancel_due(RunState run, BaseReplay replay)
cpdef bint must_leave_limit(RunState run, BaseReplay replay)
cpdef commit_turn(RunState run, BaseReplay replay, turn)
cpdef set_position(RunState run, JournalEntry entry)
cpdef store_results(RunState run, bint is_code_behind=*)
cdef _add_outcome(RunState run, str key, JournalEntry entry, bint has_scalars=*)
cdef _end_after_run_method(RunState run, BaseReplay replay, Ending ending, rows)
