cimport cython

from quorate.app.core._core cimport BaseStoredRun
from quorate.app.workflows.journal.commit cimport Commit


@cython.final
cdef class StoredRun(BaseStoredRun):
    cdef readonly object outputs, last_entry

    cpdef submit(self, Commit commit)
    cpdef bint can_write(self, Commit commit)
    cdef _encode(self, Commit commit)
