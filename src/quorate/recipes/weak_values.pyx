# distutils: language = c
"""A table of weak references that runs no code when a value is collected.

`weakref.WeakValueDictionary` removes its entries in a callback. A signal handler may run inside that callback, where
Python ignores exceptions, so a program that takes many locks would sometimes survive Ctrl-C or ``sys.exit()``.
"""

cimport cython
from cpython.weakref cimport PyWeakref_NewRef

SWEEP_MIN = 64  # fewest new entries between two sweeps


@cython.final
cdef class WeakValues:
    """Maps keys to values without keeping the values alive. All threads and signal handlers may use it.

    Dead entries are removed whenever the table has doubled. Their keys live until then, so keep them small.
    """

    cdef readonly dict _references
    cdef Py_ssize_t _sweep_at

    def __cinit__(self):
        self._references = {}
        self._sweep_at = SWEEP_MIN

    cpdef get(self, key):
        """Return the value of a key, or None if there is none or it was collected."""
        reference = self._references.get(key)
        return None if reference is None else reference()

    def values(self):
        """Return the values that are alive."""
        return [value for reference in list(self._references.values()) if (value := reference()) is not None]

    def clear(self):
        """Forget all values."""
        self._references.clear()

    def __setitem__(self, key, value):
        self._references[key] = PyWeakref_NewRef(value, None)
        if len(self._references) > self._sweep_at:
            self._sweep()

    cdef _sweep(self):
        for key in list(self._references):
            if self.get(key) is None:
                reference = self._references.pop(key, None)
                if reference is not None and reference() is not None:  # another thread has just set it
                    self._references.setdefault(key, reference)
        self._sweep_at = 2 * len(self._references) + SWEEP_MIN
