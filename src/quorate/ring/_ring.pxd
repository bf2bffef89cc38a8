"""Declarations that the placements share. No other module cimports them.

Comments name the file that has the functions, in the order in which _ring.pyx includes them.
"""

from libc.stdint cimport uint16_t, uint32_t, uint64_t
from quorate.ring._csrc cimport *

# The numeric fields of a node. Its name has the same index in Ring._names.
cdef struct node_state:
    double weight
    uint32_t count  # of points
    uint32_t zone   # the number of its zone in this ring; 0 without a zone

# arcs.pxi: ranges, shares and moves as Python values. `owners` maps owner numbers to names.

cdef list points_list(const c_points *ring, tuple owners)
cdef list ranges_list(const c_points *ring, tuple owners)
cdef dict shares(const c_points *ring, tuple owners, tuple names)
cdef list moves_list(const c_points *a, tuple a_owners, const c_points *b, tuple b_owners)

# batch.pxi: lookups of whole buffers.

cdef object index_buffer(const c_points *ring, const uint16_t *ranks, object keys, object out, uint64_t seed, bint hashed)

# prefer.pxi: long preference lists.

# Both start at the cursor. n is at most the number of nodes.
cdef tuple first_distinct(points_cursor *cursor, Py_ssize_t n, tuple owners)
cdef tuple spread(points_cursor *cursor, Py_ssize_t n, tuple owners, const uint16_t *ranks, const node_state *nodes,
                  Py_ssize_t count, Py_ssize_t zones)

# ring.pxi: one thread writes all fields while it builds the ring. They never change afterward, so readers need no lock.

cdef class Ring:
    # A point refers to its owner by a number that stays the same when other nodes are added or removed, so rings can share
    # points. In a newly built ring, the number of a node is its rank: its index in the sorted names.
    cdef c_points _points      # owned; free it with points_free
    cdef tuple _owners         # the name for each number, None where it is free
    cdef uint16_t *_ranks      # the rank for each number, FREE where it is free; owned
    cdef node_state *_nodes    # owned; one for each name
    cdef tuple _names          # exact str, ascending
    cdef tuple _zones          # a zone or None for each name; None if no node has a zone
    cdef uint64_t _seed
    cdef uint64_t _epoch
    cdef uint32_t _vnodes
    cdef Py_ssize_t _zone_count # zone numbers in use, including 0

    cdef int _allocate(self, Py_ssize_t nodes, Py_ssize_t owners) except -1
    cdef int _derive_points(self, Ring base, Py_ssize_t number, uint32_t first, uint32_t last, bint drop) except -1
    cdef int _build(self) except -1
    cdef int _set_members(self, dict members) except -1
    cdef int _number_zones(self) except -1
    cdef Ring _successor(self, tuple names, tuple zones, tuple owners, object epoch)
    cdef Py_ssize_t _owner_number(self, Py_ssize_t rank) except -1
    cdef Py_ssize_t _position(self, object name) except -2
    cdef Py_ssize_t _rank_of(self, object name) except -1
    cdef list _entries(self)

# placed.pxi: the base class of the placements other than the ring.

cdef class Placed:
    cdef:
        readonly tuple names  # of the nodes; owner i is names[i]
        readonly tuple members  # a Member for each name
        dict _positions  # name → i
        uint64_t _seed
        uint64_t _epoch
        uint32_t _count  # len(names)
        bint _has_members  # the members are set and cannot change
        bint _has_zones  # some member has a zone

    # Subclasses must override `owner_of`, and may override the others. `owner_of` and `preference_list` are never called
    # without nodes.
    cdef uint64_t hash_of(self, object key) except? 0xffffffffffffffff
    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil
    cdef int preference_list(self, uint64_t key_hash, uint32_t wanted, uint32_t *out) except -1 nogil

    # The state besides members, seed and epoch: as keyword arguments of the constructor, and for the byte form.
    cdef dict options(self)
    cdef uint64_t parameter(self)
    cdef bytes payload(self)

    cdef tuple spread(self, tuple order, Py_ssize_t wanted)
    cdef int set_members(self, object nodes, object seed, object epoch, bint by_name) except -1
    cdef uint32_t number_of(self, object name) except? 0xffffffff
    cdef Placed with_members(self, list members)
    cdef bytes form(self, uint64_t epoch)
