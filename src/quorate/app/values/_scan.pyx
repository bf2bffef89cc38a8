# distutils: language = c++
# cython: auto_pickle=False
"""The parts of ``notes.py`` that most values pass through. Each of them visits a whole value, so they are compiled."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp
from libcpp.string cimport string

from quorate._nesting cimport fixed_size, length_width

from collections import deque

cdef bytes SHORT_HEADERS = bytes(range(0x80, 0x90))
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


cdef size_t skip(const uint8_t *data, size_t size, size_t position) noexcept nogil:
    """The end of the value that begins at ``position``. It is beyond ``size`` if the value is cut short."""
    cdef uint64_t pending = 1
    cdef Token token
    while pending and position < size:
        token = read_token(data, size, position)
        position, pending = token.end, pending - 1 + token.items
    return position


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
        if first == 0xD9 and (is_short_key(first, token) or is_repeated(start, size, position, token.end)):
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
    cdef size_t position = skip(data, size, end)
    return position + end - start <= size and memcmp(data + position, data + start, end - start) == 0


@cython.final
cdef class UnsetFields:
    """Walks an encoded value together with the object that it stands for, to write or read the notes of unset fields.

    ``set_fields_of`` returns the names of the fields that are set in a record, or None if it does not know them.
    ``attributes_of`` returns the names of the fields of a class by their keys.
    """

    cdef object set_fields_of, attributes_of

    def __init__(self, set_fields_of, attributes_of):
        self.set_fields_of, self.attributes_of = set_fields_of, attributes_of

    def note(self, bytes data not None, value):
        """Return the encoding of a value with a note on the key of each unset field."""
        cdef string noted
        self.walk(data, 0, value, &noted)
        return <bytes>noted

    def restore(self, bytes data not None, value):
        """Unset the fields that have notes, in a value that has been decoded from ``data``."""
        self.walk(data, 0, value, NULL)

    cdef Py_ssize_t walk(self, bytes data, size_t start, object value, string *noted) except -1:
        """Visit the valid value at ``start``, and return its end. Copy it with its notes, unless ``noted`` is NULL."""
        cdef const uint8_t *encoded = data
        cdef Token token = read_token(encoded, len(data), start)
        cdef uint8_t first = encoded[start]
        cdef size_t end = token.end
        if token.items and value is not None:
            is_container = type(value) is list or type(value) is dict
            if not is_container and getattr(type(value), "__pydantic_root_model__", False):
                return self.walk(data, start, value.root, noted)
            if first <= 0x8F or first >= 0xDE:
                return self.walk_map(data, start, token, value, noted)
            if noted:
                noted.append(<const char *>encoded + start, end - start)
            for part in self.items_of(value, token.items):
                end = self.walk(data, end, part, noted)
            return end
        end = skip(encoded, len(data), start)
        if noted:
            noted.append(<const char *>encoded + start, end - start)
        return end

    cdef list items_of(self, object value, Py_ssize_t count):
        if isinstance(value, (list, tuple, deque)):
            return list(value) if len(value) == count else [None] * count
        cdef dict attributes = self.attributes_of(type(value))
        return [getattr(value, attributes.get(place, ""), None) for place in range(count)]

    cdef Py_ssize_t walk_map(self, bytes data, size_t start, Token token, object value, string *noted) except -1:
        cdef const uint8_t *encoded = data
        cdef size_t size = len(data), key = token.end, item, end = token.end, repeats = 0, place
        cdef size_t header = noted.size() if noted else 0, pair
        cdef Token name_token
        cdef bint is_dict = isinstance(value, dict), is_unset
        cdef list parts = list(value.values()) if is_dict and len(value) == token.length else None
        cdef dict attributes = {} if is_dict else self.attributes_of(type(value))
        set_fields = self.set_fields_of(value) if attributes else None
        for place in range(token.length):
            key, name_token, name, part = end, read_token(encoded, size, end), None, None
            item = skip(encoded, size, key)
            if parts is not None:
                part = parts[place]
            elif attributes and (0xA0 <= encoded[key] <= 0xBF or 0xD9 <= encoded[key] <= 0xDB):
                name = attributes.get(data[key + 1 + length_width(encoded[key]) : item].decode())
                if name is not None and read_token(encoded, size, item).items:
                    part = getattr(value, name, None)
            is_unset = name is not None and set_fields is not None
            if not noted:
                if is_unset and (is_short_key(encoded[key], name_token) or is_repeated(encoded, size, key, item)):
                    set_fields.discard(name)
                end = self.walk(data, item, part, NULL)
                continue
            is_unset, pair = is_unset and name not in set_fields, noted.size()
            if is_unset and encoded[key] <= 0xBF:
                noted.push_back(<char>0xD9)
                noted.push_back(<char>(encoded[key] & 0x1F))
                key, is_unset = key + 1, False
            noted.append(<const char *>encoded + key, item - key)
            end = self.walk(data, item, part, noted)
            if is_unset:
                noted.append(noted.substr(pair))
                repeats += 1
        if noted:
            noted.insert(header, <string>(map_header(token.length + repeats, encoded[start] == 0xDF)))
        return end


cdef inline bint is_short_key(uint8_t first, Token token) noexcept:
    return first == 0xD9 and token.length < 32


cdef bytes map_header(object count, bint is_longest):
    if is_longest or count >= 1 << 16:
        return b"\xdf" + count.to_bytes(4, "big")
    return SHORT_HEADERS[count : count + 1] if count < 16 else b"\xde" + count.to_bytes(2, "big")
