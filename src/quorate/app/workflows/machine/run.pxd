cimport cython

from quorate.app.workflows.machine.steps cimport OpenStep, OpenSteps


@cython.final
cdef class Run:
    cdef readonly object world, program, id, shown, epoch, entries_max
    cdef readonly Py_ssize_t value_max
    cdef public str phase
    cdef public object record, awaits, code, waits, repair, permits, problems, commit
    cdef public OpenSteps steps
    cdef public Py_ssize_t position, loaded_at
    cdef public list storing, outcomes, actions
    cdef public bint is_inherited, is_late
    cdef public double rests_until, alarm, now

    cpdef write(self)
    cpdef wait_for(self, action)
    cpdef bint is_canceled(self, double now)
    cpdef new_code(self)
    cpdef unload(self)
