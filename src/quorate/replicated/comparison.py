"""Compares a value with its decoded copy, or the states of two replicas, in all that a command can reach. Pure.

``==`` is not enough: 1 equals 1.0, a defaultdict equals a dict, two references to one list equal two lists, and a class
may leave fields out of its ``__eq__``. And NaN does not equal itself.

The walk handles all values that have the same path together, as a *column*. That is much faster than a visit to each.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import itertools
import operator
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from decimal import Decimal
from itertools import chain, compress
from typing import Any, Final, NamedTuple, final

from quorate.replicated._exact import is_exact
from quorate.replicated.codec import SCALARS, fields_of, is_record
from quorate.replicated.usage import Usage

__all__ = ["Difference", "Kind", "attributes_of", "differences", "differing_fields", "is_equal"]

_FAMILIES: Final = ((dict,), (list, tuple), (set, frozenset), (deque,))
"""Containers whose items can be compared, even if their types differ."""
_RESOURCES: Final = frozenset(
    {"_thread", "threading", "asyncio", "_asyncio", "concurrent", "gevent", "logging", "prometheus_client", "quorate"}
)
"""The packages whose objects belong to one process, and are not a part of the state."""
_CACHES: Final = frozenset({type(None), int, float, dict, OrderedDict, defaultdict, Counter, list, set, deque})
"""The types that a cache or a counter of reads has while it is empty."""
_CORRECT_ANNOTATION: Final = "correct its annotation"


class Kind(enum.Enum):
    """What differs."""

    VALUE = "value"
    TYPE = "type"  # of equal values
    ORDER = "order"  # of the keys of equal dictionaries
    UNKNOWN = "unknown"  # the object does not show its content


class Difference(NamedTuple):
    """``text`` says what decoding has changed, and what to do."""

    kind: Kind
    text: str
    keeps_data: bool = False  # the copy has the same data in another form, which is what an annotation may ask for


def differences(path: str, original: Any, copy: Any, usage: Usage, *, sharing: bool = False) -> Iterator[Difference]:
    """Yield how a copy differs. With ``sharing``, both must also have the same objects in several places.

    ``usage`` says whether commands use an attribute that is not a field.
    """
    return _Walk(usage, sharing=sharing).run(_Column(path, [original], [copy], _CORRECT_ANNOTATION))


def is_equal(left: Any, right: Any) -> bool:
    """Return whether two values differ at most in types, in the order of keys, and in what is not a field."""
    found = _Walk(None, sharing=False).run(_Column("", [left], [right], ""))
    return all(difference.kind is not Kind.VALUE for difference in found)


def differing_fields(left: Any, right: Any) -> list[str]:
    """Return the names of the fields whose values differ."""
    names = fields_of(type(left))
    return [name for name in names if not is_equal(getattr(left, name, None), getattr(right, name, None))]


def attributes_of(cls: type, instances: Iterable[Any] = ()) -> list[str]:
    """Return the names of a class's fields and slots, and of the further attributes of some instances."""
    members = chain.from_iterable(vars(base).items() for base in cls.__mro__)
    names = {name for name, member in members if isinstance(member, types.MemberDescriptorType)}
    if cls.__dictoffset__:
        names.update(chain.from_iterable(map(vars, instances)))
    fields = fields_of(cls)
    return fields + sorted(names.difference(fields, ["__orig_class__", "_attrs_cached_hash"]))


class _Column(NamedTuple):
    path: str
    lefts: list[Any]
    rights: list[Any]
    advice: str

    def select(self, flags: list[bool]) -> _Column:
        return self._replace(lefts=list(compress(self.lefts, flags)), rights=list(compress(self.rights, flags)))

    def agrees_in(self, function: Callable[[Any], Any]) -> bool:
        return list(map(function, self.lefts)) == list(map(function, self.rights))

    def part(self, suffix: str, function: Callable[[Any], Any]) -> _Column:
        lefts, rights = list(map(function, self.lefts)), list(map(function, self.rights))
        return _Column(self.path + suffix, lefts, rights, self.advice)

    def items(self, function: Callable[[Any], Iterable[Any]] = iter) -> _Column:
        lefts, rights = (list(chain.from_iterable(map(function, side))) for side in (self.lefts, self.rights))
        return _Column(f"{self.path}[]", lefts, rights, self.advice)

    def changed(self) -> Difference:
        return Difference(Kind.VALUE, f"decoding changes the value of {self.path}; {self.advice}")


@final
class _Walk:
    """Without ``usage``, it compares only fields."""

    def __init__(self, usage: Usage | None, *, sharing: bool) -> None:
        self._usage = usage
        self._sharing = sharing
        self._pending: deque[_Column] = deque()
        self._left_ids: set[int] = set()  # of the mutable objects
        self._right_ids: set[int] = set()
        self._pairs: set[tuple[int, int]] = set()  # the ids of all that was compared and can be in a cycle
        self._visited: list[_Column] = []  # keeps temporary objects alive, so that their ids stay unique

    def run(self, first: _Column) -> Iterator[Difference]:
        self._pending.append(first)
        while self._pending:
            column = self._pending.popleft()
            left_types, right_types = set(map(type, column.lefts)), set(map(type, column.rights))
            if left_types <= SCALARS and is_exact(column.lefts, column.rights, {}):
                continue
            if any(map(operator.is_, column.lefts, column.rights, strict=False)):
                self._pending.appendleft(
                    column.select(list(map(operator.is_not, column.lefts, column.rights, strict=False)))
                )
            elif len(left_types) == len(right_types) == 1:
                yield from self._compare(column, left_types.pop(), right_types.pop())
            else:
                pairs = list(zip(map(type, column.lefts), map(type, column.rights), strict=True))
                self._pending += [column.select([pair == one for pair in pairs]) for one in dict.fromkeys(pairs)]

    def _compare(self, column: _Column, left: type, right: type) -> Iterator[Difference]:
        is_container = any(issubclass(left, family) and issubclass(right, family) for family in _FAMILIES)
        if left is not right:
            change = f"decoding turns the {left.__name__} in {column.path} into {right.__name__}"
            if right is type(dataclasses.MISSING):
                yield column.changed()
                return
            if is_container and right is dict:
                yield Difference(Kind.VALUE, f"{change}; use a dict", keeps_data=True)
            elif not is_container and not all(map(_equals, column.lefts, column.rights, strict=False)):
                keeps_data = all(map(_is_conversion, column.lefts, column.rights, strict=False))
                yield Difference(Kind.VALUE, f"{change}; {column.advice}", keeps_data)
                return
            else:
                yield Difference(Kind.TYPE, f"{change}; use the annotated type, or correct the annotation")
        is_opaque = left.__eq__ is object.__eq__ or callable(column.lefts[0])  # type: ignore[comparison-overlap]
        if not (is_container or is_record(left) or is_opaque or left is bytearray):
            with contextlib.suppress(TypeError, ValueError):  # an array of NumPy, for example, has no truth value
                yield from _compare_values(column)
                return
            is_opaque = True
        if self._sharing and _is_mutable(left) and not self._is_shared_alike(column):
            yield Difference(
                Kind.VALUE,
                f"the {left.__name__} in {column.path} is also stored elsewhere in the state, but only before or only "
                "after decoding; store a copy or an id instead",
            )
        if not (column := self._not_visited(column)).lefts:
            return
        if is_container:
            yield from self._compare_items(column)
        elif is_record(left):
            self._compare_attributes(column, left)
        elif is_opaque:
            yield from self._compare_opaque(column, left)
        else:
            yield from _compare_values(column)

    def _is_shared_alike(self, column: _Column) -> bool:
        """Return whether each object has only one partner on the other side."""
        before = len(self._left_ids), len(self._right_ids)
        self._left_ids.update(map(id, column.lefts))
        self._right_ids.update(map(id, column.rights))
        added = len(self._left_ids) - before[0], len(self._right_ids) - before[1]
        return added == 2 * (len(column.lefts),) or added == 2 * (len(set(_ids(column)) - self._pairs),)

    def _not_visited(self, column: _Column) -> _Column:
        self._visited.append(column)
        pairs = _ids(column)
        new = set(pairs) - self._pairs
        self._pairs |= new
        if len(new) == len(pairs):
            return column
        places = {pair: place for place, pair in enumerate(pairs)}
        return column.select([pair in new and places[pair] == place for place, pair in enumerate(pairs)])

    def _compare_items(self, column: _Column) -> Iterator[Difference]:
        sample = column.lefts[0]
        if not column.agrees_in(len) or (isinstance(sample, deque) and not column.agrees_in(lambda one: one.maxlen)):
            yield column.changed()
            return
        items = column.items()
        if isinstance(sample, (dict, set, frozenset)) and items.lefts != items.rights:
            orders = list(map(_in_order_of, column.lefts, column.rights, strict=False))
            stored, items = items.rights, items._replace(rights=list(chain.from_iterable(orders)))
            if isinstance(sample, dict) and stored != items.rights:
                kind = Kind.VALUE if isinstance(sample, OrderedDict) else Kind.ORDER
                yield Difference(kind, f"decoding changes the order of {column.path}; sort its keys before a loop")
                rights = [{key: right[key] for key in keys} for right, keys in zip(column.rights, orders, strict=True)]
                column = column._replace(rights=rights)
        self._pending.append(items)
        if isinstance(sample, dict):
            self._pending.append(column.items(operator.methodcaller("values")))

    def _compare_attributes(self, column: _Column, cls: type) -> None:
        fields = fields_of(cls)
        instances = chain(column.lefts, column.rights if type(column.rights[0]) is cls else ())
        names = fields if self._usage is None else attributes_of(cls, instances)
        others = set(names).difference(fields)
        used = {name for name in others if self._usage is not None and self._usage.may_use(name)}
        # A command that calls a stored function may use all attributes.
        may_use_all = any(callable(getattr(owner, "__dict__", {}).get(name)) for name in used for owner in column.lefts)
        unused = set() if may_use_all else others - used
        for name in names:
            owners = column
            if isinstance(getattr(cls, name, None), functools.cached_property):  # reading it would change the original
                owners = column.select([name in vars(value) for value in column.lefts])
            if name in unused:
                owners = owners.select([_is_plain_attribute(value, name) for value in owners.lefts])
            part = owners.part(f".{name}", lambda value: getattr(value, name, dataclasses.MISSING))  # noqa: B023
            if name not in fields:  # so __post_init__ or a cached_property has to rebuild it
                if not may_use_all and self._is_cache_of_reads(part, name):
                    continue
                part = part._replace(advice=f"the attribute {name} would be lost; make it a field of {cls.__name__}")
            self._pending.append(part)

    def _is_cache_of_reads(self, column: _Column, name: str) -> bool:
        """Return whether an attribute begins empty and gets nothing from commands, so that it has no data of theirs."""
        is_empty = all(type(value) in _CACHES and not value for value in column.rights)
        return is_empty and self._usage is not None and self._usage.is_filled_by_reads(name)

    def _compare_opaque(self, column: _Column, cls: type) -> Iterator[Difference]:
        if cls.__module__.partition(".")[0] in _RESOURCES:
            return
        try:
            self._pending.append(column.part("", _content_of))
        except Exception:  # each library has its own error for what cannot be copied
            yield Difference(Kind.UNKNOWN, f"the {cls.__name__} in {column.path} is not stored; keep no data in it")


def _ids(column: _Column) -> list[tuple[int, int]]:
    return list(zip(map(id, column.lefts), map(id, column.rights), strict=True))


def _equals(left: Any, right: Any) -> bool:
    if isinstance(left, Decimal) and left.is_nan():  # comparing a signaling NaN raises
        return isinstance(right, Decimal) and right.is_nan()
    return bool(left == right or (left != left and right != right))


def _is_conversion(original: Any, copy: Any) -> bool:
    """Return whether plain data has become the annotated type, as a str becomes a UUID, or a dict a dataclass."""
    if type(original) in SCALARS:
        return type(copy) not in SCALARS
    if isinstance(original, dict):
        return original.keys() <= set(getattr(copy, "__struct_encode_fields__", None) or fields_of(type(copy)))
    collections = (list, tuple, set, frozenset)
    if not (isinstance(original, collections) and isinstance(copy, collections)):
        return False
    with contextlib.suppress(TypeError):  # the items cannot be hashed
        return set(original) == set(copy)
    return False


def _is_plain_attribute(owner: Any, name: str) -> bool:
    """Return whether an attribute is assigned data, which is compared even if no command is known to use it."""
    if isinstance(getattr(type(owner), name, None), (functools.cached_property, types.MemberDescriptorType)):
        return False
    value = getattr(owner, name, None)
    equals: object = type(value).__eq__
    return value is None or not (callable(value) or equals is object.__eq__)


def _compare_values(column: _Column) -> Iterator[Difference]:
    if is_exact(column.lefts, column.rights, {}):
        return
    if not all(map(_equals, column.lefts, column.rights, strict=False)):
        yield column.changed()
    elif isinstance(column.lefts[0], datetime):
        if not column.agrees_in(datetime.tzname):
            yield Difference(Kind.VALUE, f"decoding changes the time zone of {column.path}; use UTC", keeps_data=True)
        elif not column.agrees_in(lambda moment: moment.fold):
            yield Difference(Kind.TYPE, f"decoding drops the fold of {column.path}; use UTC")


def _in_order_of(left: Any, right: Any) -> list[Any]:
    """Return the keys or elements of ``right`` in the order of their partners in ``left``, which has as many."""
    partners = {item: item for item in right}
    if not partners.keys() >= set(left):  # NaN, objects without __eq__, or a real difference
        lefts, rights = ([item for item in one if item not in other] for one, other in ((left, right), (right, left)))
        partners.update(zip(sorted(lefts, key=repr), sorted(rights, key=repr), strict=True))
    return [partners[item] for item in left]


def _content_of(value: Any) -> Any:
    """Return what the module `copy` would take from an object without ``__eq__``, such as a ``random.Random``."""
    if isinstance(value, (itertools.count, enum.Enum)):
        return repr(value)
    if callable(value):
        return getattr(value, "__qualname__", None)
    return [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]


def _is_mutable(cls: Any) -> bool:
    if hasattr(cls, "__struct_config__"):
        return not cls.__struct_config__.frozen
    if is_record(cls):
        return cls.__hash__ in (None, object.__hash__) or cls.__setattr__ is object.__setattr__
    return issubclass(cls, (dict, list, set, deque, bytearray))
