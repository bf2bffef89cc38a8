"""The fast paths that hash a key to 64 bits, inlined into each compiled placement."""

from libc.stdint cimport uint64_t
from quorate._csrc cimport xxh3_64, xxh3_64_of_number

cdef extern from "Python.h":
    bint PyUnicode_CheckExact(object value) noexcept
    bint PyUnicode_IS_COMPACT_ASCII(object value) noexcept
    void *PyUnicode_DATA(object value) noexcept
    Py_ssize_t PyUnicode_GET_LENGTH(object value) noexcept
    bint PyBytes_CheckExact(object value) noexcept
    char *PyBytes_AS_STRING(object value) noexcept
    Py_ssize_t PyBytes_GET_SIZE(object value) noexcept


# The slow path, for non-ASCII strings, subclasses and buffers. Raises TypeError for other types.
cdef uint64_t hash_other_key(object key, uint64_t seed) except? 0xffffffffffffffff

cdef inline uint64_t hash_key(object key, uint64_t seed) except? 0xffffffffffffffff:
    """Return the XXH3-64 of a key with a seed. A str is hashed as UTF-8."""
    if PyUnicode_CheckExact(key) and PyUnicode_IS_COMPACT_ASCII(key):
        return xxh3_64(PyUnicode_DATA(key), <size_t>PyUnicode_GET_LENGTH(key), seed)
    if PyBytes_CheckExact(key):
        return xxh3_64(PyBytes_AS_STRING(key), <size_t>PyBytes_GET_SIZE(key), seed)
    return hash_other_key(key, seed)
