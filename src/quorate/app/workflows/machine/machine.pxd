from quorate.app.workflows.machine.decision cimport Decision, Holdings
from quorate.app.workflows.machine.run cimport Run

cdef dict DECISIONS
cdef frozenset _ACTIVE

cpdef Decision step(Run run, event, double now)
cpdef Holdings holdings_of(Run run)
cpdef wanted_rows(Run run)
