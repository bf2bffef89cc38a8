from quorate.app.workflows.machine.run cimport Run
