# distutils: language = c
"""Limits how deeply the values of a program are nested, in the process that sends or stores them.

A receiver decodes, compares and masks a value recursively, on a stack that may be much deeper than the sender's. Without
one limit for all of them, a value could be acknowledged and then be of no use to anyone.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from quorate.limits import VALUE_DEPTH_MAX

cdef enum:
    STACK_SIZE = 128

cdef size_t DEPTH_MAX = VALUE_DEPTH_MAX
assert DEPTH_MAX < STACK_SIZE

TOO_DEEP = (
    f"the value is nested too deeply: at most {VALUE_DEPTH_MAX} levels of lists, dicts and objects are allowed; flatten "
    "it, or pass it as text"
)


def check_depth(bytes data not None, size_t wrappers=0):
    """Return MessagePack data, or raise ValueError if it is too deep. The outermost ``wrappers`` levels do not count."""
    return checked(data, wrappers)


def is_too_deep(value, size_t wrappers=0):
    """Return whether plain data, which is to become JSON, is too deep or contains itself."""
    return exceeds(value, DEPTH_MAX + wrappers)


cdef bint exceeds(value, size_t levels) except -1:
    if not isinstance(value, (dict, list, tuple)):
        return False
    if levels == 0:
        return True
    for item in value.values() if isinstance(value, dict) else value:
        if exceeds(item, levels - 1):
            return True
    return False


@cython.final
cdef class DepthLimit:
    """Adds :func:`check_depth` to a function that encodes values."""

    cdef object _encode
    cdef size_t _wrappers

    def __init__(self, encode, size_t wrappers=0):
        self._encode = encode
        self._wrappers = wrappers

    def encode(self, value):
        """Return the encoded value. Raises ValueError if it is too deep, or contains itself."""
        try:
            data = self._encode(value)
        except RecursionError:
            raise ValueError(TOO_DEEP) from None
        return checked(data, self._wrappers)


cdef bytes checked(bytes data, size_t wrappers):
    cdef size_t size = len(data), levels = min(DEPTH_MAX + wrappers, <size_t>STACK_SIZE)
    if size > levels and is_deeper(data, size, levels):  # each level takes a byte
        raise ValueError(TOO_DEEP)
    return data


cdef bint is_deeper(const uint8_t *data, size_t size, size_t levels) noexcept nogil:
    """Whether an array or a map is inside of ``levels`` others."""
    cdef uint64_t outer_items[STACK_SIZE]  # how many items each enclosing array or map has left
    cdef uint64_t items = 1, length, position = 0
    cdef size_t depth = 0, width, _
    cdef uint8_t first
    while position < size:
        first = data[position]
        position += 1
        items -= 1
        width = length_width(first)
        if width > size - position:
            return False
        length = 0 if width else first & 0x0F
        for _ in range(width):
            length = length << 8 | data[position]
            position += 1
        if 0x80 <= first <= 0x9F or 0xDC <= first <= 0xDF:
            if depth == levels:
                return True
            outer_items[depth] = items
            depth += 1
            items = 2 * length if first <= 0x8F or first >= 0xDE else length
        else:
            position += fixed_size(first) + (length if width else 0)
        while items == 0:
            if depth == 0:
                return False
            depth -= 1
            items = outer_items[depth]
    return False
