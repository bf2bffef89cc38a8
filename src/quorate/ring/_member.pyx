# distutils: language = c
"""A member of a placement: a name, a weight and an optional zone, which are validated once."""

from collections.abc import Mapping

from cpython.unicode cimport PyUnicode_Check
from cython cimport final, total_ordering
from libc.stdint cimport uint64_t

from quorate import limits
from quorate._switches import refuse_boolean
from quorate.errors import InvalidArgument

cdef extern from "Python.h":
    const char *PyUnicode_AsUTF8AndSize(object value, Py_ssize_t *size) except NULL
    object PyUnicode_FromObject(object value)

cdef Py_ssize_t NAME_MAX = limits.NODE_NAME_MAX
cdef double WEIGHT_MAX = limits.RING_WEIGHT_MAX


cdef str short_repr(object value):
    """Return a value for an error message, shortened if it is long."""
    cdef str text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


cdef str checked_text(object text, str role):
    cdef Py_ssize_t size = 0
    if not PyUnicode_Check(text):
        raise TypeError(f"a {role} must be a str, not {type(text).__name__}")
    try:
        PyUnicode_AsUTF8AndSize(text, &size)
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"a {role} must have a UTF-8 form, and {short_repr(text)} has a lone surrogate at index {error.start}"
        ) from None
    if not 0 < size <= NAME_MAX:
        raise InvalidArgument(
            f"a {role} must not be empty" if size == 0
            else f"a {role} has at most {NAME_MAX} bytes in UTF-8, and {short_repr(text)} has {size}"
        )
    # Convert to an exact str, because a subclass may override comparison and hashing.
    return PyUnicode_FromObject(text)


cdef bint is_padded(str text) except -1:
    """Return whether text begins or ends with white space, which includes a byte order mark and a zero-width space."""
    return len(text.strip().strip("\ufeff\u200b")) != len(text)


cpdef str unpadded(str text, str role):
    """Return a name, or raise InvalidArgument if it has white space around it.

    Stripping it instead would silently move the keys of a program that has always passed such a name.
    """
    if is_padded(text):
        raise InvalidArgument(
            f"the {role} {short_repr(text)} has white space or a byte order mark around it, and would get other keys "
            "than without; remove it with strip(), and open files with encoding='utf-8-sig'"
        )
    return text


cdef str checked_name(object name):
    return unpadded(checked_text(name, "node name"), "node name")


cdef str checked_zone(object zone):
    return None if zone is None else unpadded(checked_text(zone, "zone"), "zone")


cdef double checked_weight(object weight) except -1.0:
    if not isinstance(weight, (int, float)):
        raise TypeError(f"a weight must be a number, not {type(weight).__name__}")
    # The comparison fails for NaN too, and is exact for ints of any size.
    if not 0 < weight <= WEIGHT_MAX:
        raise InvalidArgument(f"a weight must be above 0 and at most {WEIGHT_MAX:g}, not {short_repr(weight)}")
    if weight is True:
        refuse_boolean("weight", weight)
    return weight


cdef uint64_t checked_unsigned(object value, str name, object minimum, object maximum) except? 0xffffffffffffffff:
    if not isinstance(value, int):
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")
    if not minimum <= value <= maximum:
        raise InvalidArgument(f"{name} must be from {minimum} to {maximum}, not {short_repr(value)}")
    if value is True or value is False:
        refuse_boolean(name, value)
    return value


@final
@total_ordering
cdef class Member:
    """A node of a ring or another placement. Members are immutable and hashable, and sort by name first.

    ``name`` is a str of 1 to 255 bytes in UTF-8, without white space around it. ``weight`` is relative to the other
    nodes: above 0 and at most 1,000,000. ``zone`` names a rack or a data center, with the same limits as ``name``, or is
    None. Raises TypeError for other types and :class:`quorate.errors.InvalidArgument` for other values.

    >>> Member("cache-1", weight=2, zone="east")
    Member('cache-1', weight=2.0, zone='east')
    """

    __match_args__ = ("name", "weight", "zone")

    def __init__(self, name, weight=1.0, zone=None):
        if self.name is not None:
            raise TypeError("a Member is immutable; make a new one")
        cdef str checked = checked_name(name)
        self.weight = checked_weight(weight)
        self.zone = checked_zone(zone)
        self.name = checked

    def __repr__(self):
        weight = "" if self.weight == 1.0 else f", weight={self.weight!r}"
        zone = "" if self.zone is None else f", zone={self.zone!r}"
        return f"Member({self.name!r}{weight}{zone})"

    def __hash__(self):
        return hash((self.name, self.weight, self.zone))

    def __eq__(self, other):
        if not isinstance(other, Member):
            return NotImplemented
        cdef Member member = other
        return self.name == member.name and self.weight == member.weight and self.zone == member.zone

    def __lt__(self, other):
        if not isinstance(other, Member):
            return NotImplemented
        cdef Member member = other
        return (self.name, self.weight, self.zone or "") < (member.name, member.weight, member.zone or "")

    def __reduce__(self):
        has_padding = is_padded(self.name) or is_padded(self.zone or "")
        return stored_member if has_padding else Member, (self.name, self.weight, self.zone)


cpdef Member stored_member(object name, object weight=1.0, object zone=None):
    """Like :class:`Member`, but for a node that is already in use, whose name and zone may have white space around them.

    Earlier releases accepted such names, and all readers must agree on the owners. Pickles refer to this function by name.
    """
    cdef Member member = Member.__new__(Member)
    member.name = checked_text(name, "node name")
    member.weight = checked_weight(weight)
    member.zone = None if zone is None else checked_text(zone, "zone")
    return member


cdef dict members_of(object nodes):
    """Validate the nodes, and map each name to its Member, or to None for a node of weight 1 without a zone."""
    cdef dict members = {}
    cdef str name
    if isinstance(nodes, (str, bytes, bytearray, memoryview)):
        raise TypeError(f"nodes must be an iterable of names or Members, not one {type(nodes).__name__}")
    if isinstance(nodes, Mapping):
        for key, weight in nodes.items():
            name = checked_name(key)
            if name in members:
                raise InvalidArgument(f"node {short_repr(name)} is named twice; names must be distinct")
            members[name] = Member(name, weight)
        return members
    for node in nodes:
        if isinstance(node, Member):
            name = checked_text((<Member>node).name, "node name")
        elif isinstance(node, str):
            name, node = checked_name(node), None
        else:
            raise TypeError(f"a node must be a str or a Member, not {type(node).__name__}")
        if name in members:
            raise InvalidArgument(f"node {short_repr(name)} is named twice; names must be distinct")
        members[name] = node
    return members
