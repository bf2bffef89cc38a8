from quorate.app.core._core cimport JournalEntry
from quorate.app.workflows.machine.advancing cimport advance
from quorate.app.workflows.machine.commits cimport commit_turn
from quorate.app.workflows.machine.events cimport AttemptResult
from quorate.app.workflows.machine.run cimport RunState
from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps

cdef _begin_replay(RunState run, journal)
cdef _end_turn(RunState run)
cdef _note_attempt_result(RunState run, OpenStep open_step, AttemptResult result)
