cimport cython


@cython.final
cdef class RunCommit:
    cdef public bint clears_journal
    cdef public object record, freed_permit
    cdef public list entries
    cdef public tuple cleared, replaced, rows, reminders, messages
