from quorate.app.workflows.journal.commit cimport RunCommit
from quorate.app.workflows.machine.run cimport RunState
