# Keeps active keys out of the garbage collector's way. A full collection visits every object that it tracks, and a
# worker may have millions. The objects of an active key are no garbage, because its slot refers to them.

cdef extern from "Python.h":
    void PyObject_GC_Track(void *value)
    bint PyObject_GC_IsTracked(object value)
    bint PyObject_IS_GC(object value)


def set_collected(BaseActivation activation not None, bint is_collected):
    """Let the collector skip the objects of an activation, or see them again. It must before they can be freed."""
    for part in (activation, activation.component, activation.state, activation.state.key):
        if not is_collected:
            if PyObject_GC_IsTracked(part):
                PyObject_GC_UnTrack(<void *>part)
        elif PyObject_IS_GC(part) and not PyObject_GC_IsTracked(part):
            PyObject_GC_Track(<void *>part)


cdef inline void untrack_field(object value) noexcept:
    """Let the collector skip a tuple of a head, which is never part of a cycle.

    A write frees as many tuples as it makes, so it brings the next collection no closer. That collection would then
    have to visit the new tuples of all keys at once.
    """
    if type(value) is tuple and PyObject_GC_IsTracked(value):
        PyObject_GC_UnTrack(<void *>value)
