from quorate.app.workflows.journal.commit cimport Commit
from quorate.app.workflows.machine.run cimport Run
