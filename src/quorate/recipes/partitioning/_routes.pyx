# distutils: language = c
# distutils: sources = csrc/xxh3.c
# cython: auto_pickle = False
"""Finds the partition of a key and its owner, in about the time of a ring's lookup."""

from libc.stdint cimport uint32_t

from quorate.ring._csrc cimport placement_reduce
from quorate.ring._hash cimport hash_key


cdef class Routes:
    """Looks keys up in a list with an owner for each partition. Another thread may replace its items, but not resize it."""

    cdef list _owners
    cdef uint32_t _count

    def __cinit__(self):
        self._owners, self._count = [None], 1

    def __init__(self, list owners not None):
        if not owners:
            raise ValueError("there must be at least one partition")
        self._owners, self._count = owners, <uint32_t>len(owners)

    def number(self, key, /):
        """Return the number of the partition to which a key belongs. It depends only on the key and the count.

        Raises TypeError for a key that is neither a str nor bytes-like.
        """
        return placement_reduce(hash_key(key, 0), self._count)

    def owner(self, key, /):
        """Return the member that owns the partition of a key, or is about to: a :class:`PartitionOwner`, or None.

        This sends no request, so the answer may be a moment out of date. Raises TypeError for a key that is neither a
        str nor bytes-like.
        """
        return self._owners[placement_reduce(hash_key(key, 0), self._count)]
