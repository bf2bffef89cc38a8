# distutils: language = c
# cython: auto_pickle=False
"""Remembers which objects some attributes consist of. It is compiled, because a call may begin with that."""

cimport cython

from collections import deque

cdef Py_ssize_t OBJECTS_MAX = 4096  # bounds the cost for each call, and ends the walk through a cycle
cdef object MISSING = object()
cdef tuple COLLECTIONS = (list, tuple, set, frozenset, deque)


@cython.final
cdef class Checkpoint:
    """The attributes ``names`` of an instance, at any depth.

    ``slots_of`` returns the slots of a class whose instances hold data, or None for any other class.
    """

    cdef object instance, slots_of
    cdef tuple names
    cdef list objects
    cdef readonly bint is_complete  # False if the attributes are too large

    def __init__(self, instance, tuple names not None, slots_of):
        self.instance, self.names, self.slots_of = instance, names, slots_of
        self.objects = self.collect()
        self.is_complete = self.objects is not None

    def is_current(self):
        """Return whether the attributes are certainly unchanged."""
        cdef list objects = self.collect() if self.is_complete else None
        if objects is None or len(objects) != len(self.objects):
            return False
        for new, old in zip(objects, self.objects):
            if new is not old and not (type(new) is type(old) and is_scalar(new) and new == old):
                return False
        return True

    cdef list collect(self):
        """Return all objects in the order of a walk, each container with its length, or None if they are too many."""
        cdef list objects = [getattr(self.instance, name, MISSING) for name in self.names]
        cdef Py_ssize_t place = 0
        while place < len(objects):
            part = objects[place]
            place += 1
            if is_scalar(part) or part is self.instance:
                continue
            if isinstance(part, (dict, list)) or isinstance(part, COLLECTIONS):
                if len(objects) + len(part) > OBJECTS_MAX:
                    return None
                objects.append(len(part))
                objects.extend(part)
                if isinstance(part, dict):
                    objects.extend(part.values())
            elif type(part) is bytearray:
                objects.append(bytes(part))
            elif (slots := self.slots_of(type(part))) is not None:
                if len(objects) > OBJECTS_MAX:
                    return None
                for name in <tuple>slots:
                    objects.append(getattr(part, name, MISSING))
        return objects


cdef inline bint is_scalar(object value) noexcept:
    kind = type(value)
    return kind is int or kind is str or kind is float or kind is bool or kind is bytes or value is None
