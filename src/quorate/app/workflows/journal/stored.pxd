cimport cython

from quorate.app.core._core cimport BaseStoredRun
from quorate.app.workflows.journal.commit cimport RunCommit


@cython.final
cdef class StoredRun(BaseStoredRun):
    cdef readonly object outputs, last_entry

    cpdef submit(self, RunCommit commit)
    cpdef bint can_write(self, RunCommit commit)
    cdef _build_changes(self, RunCommit commit)
