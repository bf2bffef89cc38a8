"""The Member class and the argument checks that the compiled placements share."""

from libc.stdint cimport uint64_t

cpdef str unpadded(str text, str role)
cdef str checked_name(object name)
cdef double checked_weight(object weight) except -1.0
cdef str checked_zone(object zone)
cdef str short_repr(object value)
cdef uint64_t checked_unsigned(object value, str name, object minimum, object maximum) except? 0xffffffffffffffff

# Accepts every form of a constructor's `nodes` argument.
cdef dict members_of(object nodes)


cdef class Member:
    cdef readonly str name
    cdef readonly double weight
    cdef readonly str zone  # None without a zone


cpdef Member stored_member(object name, object weight=*, object zone=*)
