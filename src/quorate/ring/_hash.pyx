# distutils: language = c
# distutils: sources = csrc/xxh3.c csrc/crc32c.c
"""Hashes of keys: XXH3-64, XXH64 and CRC32C of a str or of bytes.

A key is a ``str``, which is hashed as UTF-8, or a bytes-like object. Other types are rejected, so that the ``repr`` of an
object is never hashed by mistake.
"""

from cpython.buffer cimport (
    Py_buffer,
    PyBUF_FULL_RO,
    PyBuffer_IsContiguous,
    PyBuffer_Release,
    PyBuffer_ToContiguous,
    PyObject_CheckBuffer,
    PyObject_GetBuffer,
)
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_Check
from libc.stdint cimport uint32_t, uint64_t

from quorate._switches import refuse_boolean
from quorate.errors import InvalidArgument

cdef extern from "Python.h":
    const char *PyUnicode_AsUTF8AndSize(object value, Py_ssize_t *size) except NULL

cdef extern from "xxh3.h":
    uint64_t c_xxh64 "xxh64"(const void *bytes, size_t length, uint64_t seed) noexcept nogil

cdef extern from "crc32c.h":
    uint32_t c_crc32c "crc32c"(uint32_t crc, const void *bytes, size_t length) noexcept nogil

cdef object ZERO = 0

ctypedef uint64_t (*hasher)(const void *bytes, size_t length, uint64_t seed) noexcept nogil


cdef uint64_t _crc32c(const void *data, size_t length, uint64_t crc) noexcept nogil:
    return c_crc32c(<uint32_t>crc, data, length)


cdef uint64_t _xxh3(const void *data, size_t length, uint64_t seed) noexcept nogil:
    return xxh3_64(data, length, seed)


cdef uint64_t hash_with(hasher function, object key, uint64_t seed) except? 0xffffffffffffffff:
    cdef const char *text
    cdef Py_ssize_t size = 0
    cdef Py_buffer view
    cdef bytes copy
    if PyUnicode_Check(key):
        try:
            text = PyUnicode_AsUTF8AndSize(key, &size)
        except UnicodeEncodeError as error:
            raise InvalidArgument(
                f"a key must have a UTF-8 form, and this str has a lone surrogate at index {error.start}; "
                "encode it yourself and pass bytes"
            ) from None
        return function(text, <size_t>size, seed)
    if not PyObject_CheckBuffer(key):
        raise TypeError(f"a key must be str or bytes-like, not {type(key).__name__}")
    PyObject_GetBuffer(key, &view, PyBUF_FULL_RO)
    try:
        if view.itemsize != 1:
            # An array of numbers, or a numpy scalar, is more likely a mistake than a key; its bytes depend on the machine.
            raise TypeError(
                f"a bytes-like key must have items of one byte, and this {type(key).__name__} has items of "
                f"{view.itemsize}; pass its bytes if they are meant"
            )
        if PyBuffer_IsContiguous(&view, b"C"):
            return function(view.buf, <size_t>view.len, seed)
        copy = PyBytes_FromStringAndSize(NULL, view.len)
        PyBuffer_ToContiguous(<char *>copy, &view, view.len, b"C")
        return function(<char *>copy, <size_t>view.len, seed)
    finally:
        PyBuffer_Release(&view)


cdef uint64_t hash_other_key(object key, uint64_t seed) except? 0xffffffffffffffff:
    return hash_with(_xxh3, key, seed)


cdef uint64_t checked_unsigned(object value, str name, uint64_t maximum) except? 0xffffffffffffffff:
    if not isinstance(value, int):
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")
    if not 0 <= value <= maximum:
        raise InvalidArgument(f"{name} must be from 0 to {maximum}, not {value}")
    if value is True or value is False:
        refuse_boolean(name, value)
    return value


def hash64(key, seed=0):
    """Return XXH3-64 of a key, an integer from 0 to 2**64 - 1, like ``xxhash.xxh3_64_intdigest``.

    ``key`` is a str (hashed as UTF-8) or bytes-like. Raises TypeError for other types, and InvalidArgument for a str that
    cannot be encoded or a seed that does not fit 64 bits.

    Source: the xxHash specification, XXH3 with 64-bit output and default secret.

    >>> hex(hash64("quorate"))
    '0x5a1cae77224bc7ff'
    >>> hash64("quorate") == hash64(b"quorate")
    True
    """
    # Most callers pass no seed, and checking a Python int costs more than the hash.
    return hash_key(key, 0 if seed is ZERO else checked_unsigned(seed, "seed", 0xffffffffffffffff))


def xxh64(key, seed=0):
    """Return the XXH64 of a key, like ``xxhash.xxh64_intdigest``. Keys and errors are those of :func:`hash64`.

    >>> hex(xxh64(b""))
    '0xef46db3751d8e999'
    """
    return hash_with(c_xxh64, key, checked_unsigned(seed, "seed", 0xffffffffffffffff))


def crc32c(data, crc=0):
    """Return the CRC32C (RFC 3720) of a str or bytes, continued from ``crc``: ``crc32c(b, crc32c(a)) == crc32c(a + b)``.

    >>> hex(crc32c(b"123456789"))
    '0xe3069283'
    """
    return <uint32_t>hash_with(_crc32c, data, checked_unsigned(crc, "crc", 0xffffffff))
