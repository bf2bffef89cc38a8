# The sizes of the parts of MessagePack data.

from libc.stdint cimport uint8_t


cdef inline size_t length_width(uint8_t first) noexcept nogil:
    """The size of the length that follows the first byte of a value."""
    if first in (0xC4, 0xC7, 0xD9):  # bin 8, ext 8, str 8
        return 1
    if first in (0xC5, 0xC8, 0xDA, 0xDC, 0xDE):  # the same with 16 bits, array 16, map 16
        return 2
    if first in (0xC6, 0xC9, 0xDB, 0xDD, 0xDF):
        return 4
    return 0


cdef inline size_t fixed_size(uint8_t first) noexcept nogil:
    """How many bytes follow the first byte of a scalar, apart from a length and the bytes that it counts."""
    if 0xA0 <= first <= 0xBF:  # fixstr
        return first & 0x1F
    if 0xC7 <= first <= 0xC9:  # the type of an ext
        return 1
    if 0xCA <= first <= 0xD3:  # floats and integers
        return 1 << (first & 3)
    if 0xD4 <= first <= 0xD8:  # fixext
        return 1 + (1 << (first - 0xD4))
    return 0
