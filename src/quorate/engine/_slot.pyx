# distutils: language = c
"""The class Slot of `slot.py`, which says what it is for. It is compiled because each lock creates several."""

cimport cython


@cython.final
cdef class Slot:
    """Holds values until they are taken. No method waits. Signal handlers and ``__del__`` may call all of them.

    >>> slot = Slot("ticket")
    >>> bool(slot), slot.take(), slot.take(), bool(slot)
    (True, 'ticket', None, False)
    """

    cdef list values

    def __cinit__(self, *values):
        self.values = list(values)

    def put(self, value, /):
        """Add a value for one caller of :meth:`take`."""
        with cython.critical_section(self):
            self.values.append(value)

    def take(self):
        """Return a value that no other caller gets, or None if there is none."""
        with cython.critical_section(self):
            return self.values.pop() if self.values else None

    def __bool__(self):
        return len(self.values) != 0
