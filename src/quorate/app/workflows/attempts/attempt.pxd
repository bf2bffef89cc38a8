cimport cython


@cython.final
cdef class Attempt:
    cdef readonly object entry, key, step, instance, fault
    cdef public object task
    cdef readonly bint is_inherited, has_result, is_executing, is_stopped
    cdef object _site, _id, _tickets, _interruptible, _trial
    cdef bint _is_abandoned, _is_late

    cdef _run_step(self)
    cdef _encode_result(self, result)
