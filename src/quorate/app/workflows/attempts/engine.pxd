cimport cython

from quorate.app.core._core cimport Deadlines

cdef object time


@cython.final
cdef class Engine:
    cdef dict __dict__  # holds the attributes that the fast path of a step does not use
    cdef readonly object environment, clock, tasks, parking, is_alive
    cdef readonly Deadlines deadlines
    cdef readonly dict busy, step_failures
    cdef public object failing_since, probe
    cdef public bint is_stopping, replays_always
    cdef bint _has_system_clock
    cdef list _runs_to_advance
    cdef object _starter

    cpdef double now(self)
    cpdef start_eagerly(self, coroutine)
    cpdef schedule(self, run)
