# distutils: language = c++
"""The quick part of `comparison.py`. It is compiled, because each call of a command compares its arguments."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

cdef int DEPTH_MAX = 16  # also ends the walk through a cycle
cdef frozenset VALUES = frozenset({bytearray, date, timedelta, UUID})
cdef object MISSING = object()


def is_exact(left, right, dict records not None):
    """Return True if two values are certainly equal, with the same types in all their parts. False proves nothing.

    ``records`` has the names of the attributes for each class that may be compared by them.
    """
    return same(left, right, records, 0)


cdef bint same(left, right, dict records, int depth) except -1:
    if left is right:
        return True
    kind = type(left)
    if kind is not type(right) or depth > DEPTH_MAX:
        return False
    if kind is str or kind is int or kind is bytes or kind is float:
        return left == right
    if kind is tuple or kind is list:
        return same_items(tuple(left), tuple(right), records, depth)
    if kind is dict:
        return same_items((*left, *left.values()), (*right, *right.values()), records, depth)
    names = records.get(kind)
    if names is not None:
        for name in <tuple> names:
            if not same(getattr(left, name, MISSING), getattr(right, name, MISSING), records, depth + 1):
                return False
        return len(getattr(left, "__dict__", ())) <= len(names)
    if kind is set or kind is frozenset:
        partners = {item: item for item in right}
        return left == right and same_items(tuple(left), tuple(map(partners.get, left)), records, depth)
    if kind is datetime or kind is time:
        return left == right and left.tzinfo is right.tzinfo and left.fold == right.fold
    if kind is Decimal:
        return not left.compare_total(right)
    return kind in VALUES and left == right


cdef bint same_items(tuple lefts, tuple rights, dict records, int depth) except -1:
    cdef Py_ssize_t place
    if len(lefts) != len(rights):
        return False
    for place in range(len(lefts)):
        if not same(lefts[place], rights[place], records, depth + 1):
            return False
    return True
