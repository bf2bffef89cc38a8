from quorate.app.workflows.machine.run cimport Run

cpdef step(Run run, event, double now)
cpdef holdings_of(Run run)
cpdef wanted_rows(Run run)
