# distutils: language = c
"""The two tests that let most values skip the walks of ``notes.py``. Each visits a whole value, so they are compiled."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp

from quorate._nesting cimport fixed_size, length_width

cdef int DEPTH_MAX = 200  # of values that have been encoded, and so have no cycle


def is_plain(value):
    """Return whether a value consists only of None, numbers, text and bytes, in lists, tuples and dicts."""
    return plain(value, 0)


cdef bint plain(object value, int depth) except -1:
    kind = type(value)
    if kind is str or kind is int or kind is float or kind is bool or kind is bytes or value is None:
        return True
    if depth > DEPTH_MAX:
        return False
    if kind is dict:
        for key, item in (<dict>value).items():
            if not (plain(key, depth + 1) and plain(item, depth + 1)):
                return False
        return True
    if kind is not list and kind is not tuple:
        return False
    for item in value:
        if not plain(item, depth + 1):
            return False
    return True


cdef struct Token:
    size_t end  # of its own bytes, without those of its items
    uint64_t length  # as its header states it
    uint64_t items  # how many values follow as its parts


cdef inline Token read_token(const uint8_t *data, size_t size, size_t position) noexcept nogil:
    cdef uint8_t first = data[position]
    cdef size_t width = length_width(first), index
    cdef Token token = Token(position + 1 + width, 0 if width else first & 0x0F, 0)
    if token.end > size:
        return token
    for index in range(position + 1, token.end):
        token.length = token.length << 8 | data[index]
    if 0x80 <= first <= 0x9F or 0xDC <= first <= 0xDF:
        token.items = 2 * token.length if first <= 0x8F or first >= 0xDE else token.length
    else:
        token.end += fixed_size(first) + (token.length if width else 0)
    return token


def has_flags(bytes data not None):
    """Return whether an encoded value has any of the flags of ``flags.py``."""
    cdef const uint8_t *start = data
    cdef size_t size = len(data), position = 0
    cdef uint8_t first
    cdef Token token
    while position < size:
        first, token = start[position], read_token(start, size, position)
        if token.end > size:
            return False
        if first == 0xD9 and (token.length < 32 or is_repeated(start, size, position, token.end)):
            return True
        if (first == 0xDA and token.length < 1 << 8) or (first in (0xDB, 0xC6, 0xDD, 0xDF) and token.length < 1 << 16):
            return True
        if first == 0xD3 and (start[position + 1] < 0x80 or is_small_negative(start + position + 1)):
            return True
        position = token.end
    return False


cdef inline bint is_small_negative(const uint8_t *number) noexcept nogil:
    return memcmp(number, b"\xff\xff\xff\xff", 4) == 0 and number[4] >= 0x80


cdef bint is_repeated(const uint8_t *data, size_t size, size_t start, size_t end) noexcept nogil:
    """Whether the text from ``start`` to ``end`` occurs again after the next value, as a repeated key does."""
    cdef size_t position = end
    cdef uint64_t pending = 1
    cdef Token token
    while pending and position < size:
        token = read_token(data, size, position)
        position, pending = token.end, pending - 1 + token.items
    return position + end - start <= size and memcmp(data + position, data + start, end - start) == 0
