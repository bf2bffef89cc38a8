from quorate.app.core._core cimport JournalEntry


cdef class AttemptResult:
    cdef public str key
    cdef public JournalEntry entry
    cdef public object fault, setback
    cdef public bint has_result, is_inherited
