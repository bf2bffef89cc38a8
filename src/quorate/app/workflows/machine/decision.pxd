cimport cython

from quorate.app.workflows.journal.commit cimport RunCommit


@cython.final
cdef class Holdings:
    cdef readonly bint is_active, is_busy
    cdef readonly double alarm
    cdef readonly object permits, failing_steps


@cython.final
cdef class Decision:
    cdef readonly RunCommit commit
    cdef readonly list actions
    cdef readonly Holdings holds
