from quorate.app.workflows.machine.decision cimport Decision, Holdings
from quorate.app.workflows.machine.run cimport RunState

cdef dict DECISIONS
cdef frozenset _ACTIVE_PHASES

cpdef Decision step(RunState run, event, double now)
cpdef Holdings holdings_of(RunState run)
cpdef wanted_rows(RunState run)
