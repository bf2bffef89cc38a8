# distutils: language = c
"""The operations and conditions that the functions of ``op.py`` return: their checks, their bytes and their results.

A service makes them for each request, so they are compiled. Knows nothing of how a command is sent.
"""

import re
import types

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from libc.stdint cimport int64_t, uint8_t, uint64_t
from quorate._csrc cimport load_le64

from quorate._switches import check_switch
from quorate.api.swap import Swap
from quorate.client.keys import key_of, range_of, ttl_ms_of, value_of
from quorate.client.outcomes import checked
from quorate.errors import InvalidArgument, LimitExceeded
from quorate.store import commands
from quorate.store.views import Result, Status

cdef enum Kind:
    PUT
    DELETE
    DELETE_RANGE
    INCREMENT
    COMPARE_AND_SET
    GET  # from here on they only read
    RANGE

cdef enum:
    RESULT_REVISION = 2  # offsets in an encoded result
    RESULT_NUMBER = 10
    RESULT_HEAD = 18

cdef tuple NAMES = ("put", "delete", "delete_range", "increment", "compare_and_set", "get", "range")
cdef int COMPARE_FAILED = Status.COMPARE_FAILED
cdef object INT64_END = 1 << 63, INT64_MIN = -(1 << 63), UINT64_END = 1 << 64, UINT32_END = 1 << 32
cdef object DECIMAL = re.compile(rb"0|-?[1-9][0-9]{0,18}")
cdef object new_object = object.__new__


cdef str shown(object argument):
    text = repr(argument)
    return text if len(text) <= 60 else f"{text[:50]}…"


cdef bint is_int64(object number) except -1:
    return isinstance(number, int) and not isinstance(number, bool) and INT64_MIN <= number < INT64_END


cdef object number_of(object operand, str field):
    """Return a revision, version or session that a key is compared with."""
    if isinstance(operand, bool) or not isinstance(operand, int) or not 0 <= operand < UINT64_END:
        raise InvalidArgument(f"invalid value {operand!r} for {field}: expected an integer from 0 to 2**64 - 1")
    return operand


cdef object new_swap(bint done, uint64_t revision):
    swap = new_object(Swap)  # the __init__ of a frozen dataclass is slow
    cdef dict fields = swap.__dict__
    fields["done"], fields["revision"] = done, revision
    return swap


@cython.final
cdef class Operation:
    """One operation, made by a function of this module. As a type, it takes the type of its result: ``Operation[int]``.

    >>> from quorate import op
    >>> op.put("rate", b"100"), op.increment("hits", 2)
    (put('rate', b'100'), increment('hits', 2))
    """

    cdef Kind kind
    cdef bint owned
    cdef object key     # as the caller wrote it; of a range: (start, end, prefix)
    cdef object raw     # the bytes of a single key, outside of any namespace
    cdef object value
    cdef object number  # the amount, the expected revision, or the limit of a range
    cdef object ttl, ttl_ms

    def __init__(self):
        raise TypeError("operations are made by the functions of quorate.op")

    @classmethod
    def __class_getitem__(cls, result):
        return types.GenericAlias(cls, result)

    cdef int set_lifetime(self, object owned, object ttl) except -1:
        if owned:
            check_switch("owned", owned)
        self.owned, self.ttl = owned, ttl
        self.ttl_ms = 0 if ttl is None else ttl_ms_of(ttl, owned)
        return 0

    cdef object key_in(self, bytes namespace):
        return key_of(self.raw, namespace) if namespace else self.raw

    cdef tuple span(self, bytes namespace):
        start, end, prefix = self.key
        return range_of(start, end, prefix, namespace)

    def command(self, bytes prefix, fence=None, session=0):
        """Encode the operation as a command of its own. With ``session``, a key that it writes belongs to that session.

        :meta private:
        """
        cdef bint owned = self.owned or session != 0
        if self.kind >= GET:
            raise InvalidArgument(f"{self!r} works only in a transaction; outside one, call client.{NAMES[<int> self.kind]}()")
        if self.kind == DELETE_RANGE:
            return commands.delete_range(*self.span(prefix), limit=self.number, fence=fence, session=session)
        if owned and self.ttl is not None:
            ttl_ms_of(self.ttl, True)  # raises
        key = self.key_in(prefix)
        if self.kind == PUT:
            if fence is None and not owned and self.ttl is None:  # keywords would make the most frequent command slower
                return commands.put(key, self.value)
            return commands.put(key, self.value, owned=owned, ttl_ms=self.ttl_ms, fence=fence, session=session)
        if self.kind == DELETE:
            return commands.delete(key, fence=fence, session=session)
        if self.kind == INCREMENT:
            return commands.increment(key, self.number, owned=owned, ttl_ms=self.ttl_ms, fence=fence, session=session)
        return commands.compare_and_set(
            key, self.value, self.number, owned=owned, ttl_ms=self.ttl_ms, fence=fence, session=session
        )

    def outcome(self, result):
        """Return the result of the operation from the store's, which may be encoded. Raise the error of a refusal.

        :meta private:
        """
        cdef const uint8_t *head
        if type(result) is bytes:
            head = <const uint8_t *> PyBytes_AS_STRING(result)
            if len(<bytes> result) >= RESULT_HEAD and (head[0] == 0 or head[0] == COMPARE_FAILED):
                return self.outcome_of(head[0], load_le64(head + <int> RESULT_REVISION), load_le64(head + <int> RESULT_NUMBER))
            result = Result.decode(result)
        cdef int status = result.status
        if status:
            checked(result)
        return self.outcome_of(status, result.revision, result.number)

    cdef object outcome_of(self, int status, uint64_t revision, uint64_t number):
        if self.kind == PUT:
            return revision
        if self.kind == DELETE:
            return number == 1
        if self.kind == INCREMENT:
            return <int64_t> number
        if self.kind == DELETE_RANGE:
            return number
        return new_swap(False, number) if status == COMPARE_FAILED else new_swap(True, revision)

    def part(self, bytes prefix):
        """Encode the operation as a part of a transaction.

        :meta private:
        """
        if self.kind == GET:
            return commands.do_get(self.key_in(prefix))
        if self.kind == PUT:
            return commands.do_put(self.key_in(prefix), self.value, owned=self.owned, ttl_ms=self.ttl_ms)
        if self.kind == DELETE:
            return commands.do_delete(self.key_in(prefix))
        if self.kind == INCREMENT:
            return commands.do_increment(self.key_in(prefix), self.number, owned=self.owned, ttl_ms=self.ttl_ms)
        if self.kind == COMPARE_AND_SET:
            raise InvalidArgument(f"{self!r} cannot be part of a transaction; use when() and then()")
        return (commands.do_range if self.kind == RANGE else commands.do_delete_range)(*self.span(prefix), self.number)

    @property
    def writes(self):
        """Whether the operation can change keys.

        :meta private:
        """
        return self.kind < GET

    def part_outcome(self, answer):
        """Return this operation's result from its share of the answer to a transaction.

        :meta private:
        """
        if self.kind == GET and answer is False:
            raise LimitExceeded(f"the results of the transaction are too long for {self.key!r}; read it separately")
        if self.kind == RANGE and answer[1] and not (self.number and len(answer[0]) == self.number):
            raise LimitExceeded("the results of the transaction are too long for this range; read it separately")
        return answer[0] if self.kind == RANGE or self.kind == DELETE_RANGE else answer

    def __repr__(self):
        if self.kind == RANGE or self.kind == DELETE_RANGE:
            arguments = self.key[:2] if self.key[2] is None else self.key[2:]
        else:
            arguments = [argument for argument in (self.key, self.value, self.number) if argument is not None]
        return f"{NAMES[<int> self.kind]}({', '.join([shown(argument) for argument in arguments])})"


cdef Operation of_key(Kind kind, object key):
    cdef Operation operation = Operation.__new__(Operation)
    operation.kind, operation.key, operation.raw = kind, key, key_of(key)
    return operation


cdef Operation of_range(Kind kind, tuple bounds, object limit):
    cdef Operation operation = Operation.__new__(Operation)
    operation.kind, operation.key, operation.number = kind, bounds, limit
    operation.span(b"")
    if isinstance(limit, bool) or not isinstance(limit, int) or not 0 <= limit < UINT32_END:
        raise InvalidArgument(f"invalid limit {limit!r}: expected an integer from 0 (none) to 2**32 - 1")
    return operation


def new_put(key, value, owned, ttl, /):
    cdef Operation operation = of_key(PUT, key)
    operation.set_lifetime(owned, ttl)
    operation.value = value_of(value)
    return operation


def new_delete(key):
    return of_key(DELETE, key)


def new_delete_range(start, end, prefix, limit, /):
    return of_range(DELETE_RANGE, (start, end, prefix), limit)


def new_increment(key, by, owned, ttl, /):
    cdef Operation operation = of_key(INCREMENT, key)
    if not is_int64(by):
        raise InvalidArgument(f"invalid increment {by!r}: expected a 64-bit integer")
    operation.number = by
    operation.set_lifetime(owned, ttl)
    return operation


def new_compare_and_set(key, value, mod_revision, owned, ttl, /):
    cdef Operation operation = of_key(COMPARE_AND_SET, key)
    operation.set_lifetime(owned, ttl)
    operation.value, operation.number = value_of(value), number_of(mod_revision, "mod_revision")
    return operation


def new_get(key):
    return of_key(GET, key)


def new_range(start, end, prefix, limit, /):
    return of_range(RANGE, (start, end, prefix), limit)


def keys_if_only_gets(list operations, bytes prefix, /):
    """Return the keys inside the namespace if all operations are gets, and otherwise None."""
    cdef Operation operation
    for operation in operations:
        if operation.kind != GET:
            return None
    return [operation.key_in(prefix) for operation in operations]


@cython.final
cdef class Condition:
    """A condition of a transaction. Make one by a comparison: ``version("k") == 0``."""

    cdef object key, target, relation, operand

    def __init__(self, key, target, relation, operand):
        self.key, self.target, self.relation, self.operand = key, target, relation, operand

    def encoded(self, bytes prefix):
        """Encode the condition for the store.

        :meta private:
        """
        target, operand = self.target, self.operand
        if target == "value":
            if isinstance(operand, int):
                target = "number"
            elif self.relation not in ("==", "!=") and DECIMAL.fullmatch(operand) and is_int64(int(operand)):
                target, operand = "digits", int(operand)  # as bytes, b"2" would be above b"100"
        return commands.compare(key_of(self.key, prefix), target, self.relation, operand)

    def __bool__(self):
        raise InvalidArgument(f"{self!r} has no truth value, because the cluster evaluates it; pass it to when()")

    def __repr__(self):
        return f"{self.target}({self.key!r}) {self.relation} {shown(self.operand)}"


@cython.final
cdef class Target:
    """A property of a key, to be compared."""

    cdef object key
    cdef str target

    def __init__(self, key, str target):
        key_of(key)
        self.key, self.target = key, target

    cdef Condition compare(self, str relation, object operand):
        if self.target != "value":
            operand = number_of(operand, self.target)
        elif not isinstance(operand, (int, float)):
            operand = value_of(operand)
        elif is_int64(operand):
            operand = int(operand)
        else:
            raise InvalidArgument(f"cannot compare {self!r} with {operand!r}: expected bytes, or a 64-bit integer")
        return Condition(self.key, self.target, relation, operand)

    def __eq__(self, operand):
        return self.compare("==", operand)

    def __ne__(self, operand):
        return self.compare("!=", operand)

    def __lt__(self, operand):
        return self.compare("<", operand)

    def __gt__(self, operand):
        return self.compare(">", operand)

    def __le__(self, operand):
        return self.compare("<=", operand)

    def __ge__(self, operand):
        return self.compare(">=", operand)

    def __repr__(self):
        return f"{self.target}({self.key!r})"
