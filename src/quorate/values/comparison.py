"""Compares a value with its decoded copy, or the states of two replicas, in all that a command can reach. Pure.

``==`` is not enough: 1 equals 1.0, a defaultdict equals a dict, two references to one list equal two lists, and a class
may leave fields out of its ``__eq__``. And NaN does not equal itself.

The walk handles all values that have the same path together, as a *column*. That is much faster than a visit to each.
It reports every difference. Replicated objects refuse nearly all of them, and ``fidelity.py`` selects those that an app
refuses.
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
from typing import Any, Final, NamedTuple, Protocol, final, get_args

from quorate.values._exact import is_exact
from quorate.values.annotations import SCALARS, Field, class_of, fields_of, is_record, item_kinds, members

__all__ = [
    "Column", "Difference", "Kind", "attributes_of", "differences", "differing_fields", "has_same_data", "is_equal",
]  # fmt: skip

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
    FACTORY = "factory"  # of a defaultdict
    UNKNOWN = "unknown"  # the object does not show its content


class Usage(Protocol):
    """Says what a program does with the attributes that are not fields."""

    def may_use(self, name: str) -> bool: ...
    def is_filled_by_reads(self, name: str) -> bool: ...


class Difference(NamedTuple):
    """``text`` says what decoding has changed, and what to do. It contains no data of the user."""

    kind: Kind
    text: str
    column: Column
    keeps_data: bool = False  # the copy has the same data in another form, which is what an annotation may ask for


def differences(
    path: str, original: Any, copy: Any, usage: Usage | None = None, *, sharing: bool = False, annotation: Any = Any
) -> Iterator[Difference]:
    """Yield how a copy differs. With ``sharing``, both must also have the same objects in several places.

    Without ``usage``, only fields are compared. With an ``annotation``, each column has its declared types.
    """
    first = Column(path, [original], [copy], _CORRECT_ANNOTATION, [] if annotation is Any else members(annotation))
    return _Walk(usage, sharing=sharing).run(first)


def is_equal(value: Any, copy: Any) -> bool:
    """Return ``value == copy``, or False if that raises or has no truth value, as with NumPy arrays."""
    try:
        return bool(value == copy)
    except Exception:
        return False


def has_same_data(left: Any, right: Any) -> bool:
    """Return whether two values differ at most in types, in the order of keys, and in what is not a field."""
    return all(difference.kind is not Kind.VALUE for difference in differences("", left, right))


def differing_fields(left: Any, right: Any) -> list[str]:
    """Return the names of the fields whose values differ."""
    names = _field_names(type(left))
    return [name for name in names if not has_same_data(getattr(left, name, None), getattr(right, name, None))]


def _field_names(cls: type) -> list[str]:
    return [field.name for field in fields_of(cls)]


def attributes_of(cls: type, instances: Iterable[Any] = ()) -> list[str]:
    """Return the names of a class's fields and slots, and of the further attributes of some instances."""
    members = chain.from_iterable(vars(base).items() for base in cls.__mro__)
    names = {name for name, member in members if isinstance(member, types.MemberDescriptorType)}
    if cls.__dictoffset__:
        names.update(chain.from_iterable(map(vars, instances)))
    fields = _field_names(cls)
    return fields + sorted(names.difference(fields, ["__orig_class__", "_attrs_cached_hash"]))


class Column(NamedTuple):
    """The values at one path: ``lefts`` in the original, and ``rights`` in the copy."""

    path: str
    lefts: list[Any]
    rights: list[Any]
    advice: str
    kinds: list[Any]
    """The types that are declared for these values, if they are known."""
    owners: tuple[tuple[Column, Field], ...] = ()
    """Each field in the path, with the column of the records that have it."""

    def select(self, flags: list[bool]) -> Column:
        return self._replace(lefts=list(compress(self.lefts, flags)), rights=list(compress(self.rights, flags)))

    def agrees_in(self, function: Callable[[Any], Any]) -> bool:
        return list(map(function, self.lefts)) == list(map(function, self.rights))

    def part(self, suffix: str, function: Callable[[Any], Any], kinds: list[Any]) -> Column:
        lefts, rights = list(map(function, self.lefts)), list(map(function, self.rights))
        return self._replace(path=self.path + suffix, lefts=lefts, rights=rights, kinds=kinds)

    def items(self, function: Callable[[Any], Iterable[Any]] = iter, position: int = 0) -> Column:
        lefts, rights = (list(chain.from_iterable(map(function, side))) for side in (self.lefts, self.rights))
        return self._replace(path=f"{self.path}[]", lefts=lefts, rights=rights, kinds=item_kinds(self.kinds, position))

    def changed(self) -> Difference:
        return Difference(Kind.VALUE, f"decoding changes the value of {self.path}; {self.advice}", self)


@final
class _Walk:
    """Without ``usage``, it compares only fields."""

    def __init__(self, usage: Usage | None, *, sharing: bool) -> None:
        self._usage = usage
        self._sharing = sharing
        self._pending: deque[Column] = deque()
        self._left_ids: set[int] = set()  # of the mutable objects
        self._right_ids: set[int] = set()
        self._pairs: set[tuple[int, int]] = set()  # the ids of all that was compared and can be in a cycle
        self._visited: list[Column] = []  # keeps temporary objects alive, so that their ids stay unique

    def run(self, first: Column) -> Iterator[Difference]:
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

    def _compare(self, column: Column, left: type, right: type) -> Iterator[Difference]:
        is_container = any(issubclass(left, family) and issubclass(right, family) for family in _FAMILIES)
        if left is not right:
            change = f"decoding turns the {left.__name__} in {column.path} into {right.__name__}"
            if right is type(dataclasses.MISSING):
                yield column.changed()
                return
            if is_container and right is dict:
                yield Difference(Kind.VALUE, f"{change}; use a dict", column, keeps_data=True)
            elif not is_container and not all(map(_is_equal_or_nan, column.lefts, column.rights, strict=False)):
                keeps_data = all(map(_is_conversion, column.lefts, column.rights, strict=False))
                yield Difference(Kind.VALUE, f"{change}; {column.advice}", column, keeps_data)
                if is_record(right) and issubclass(left, right):
                    self._compare_attributes(self._not_visited(column), right)
                return
            else:
                yield Difference(Kind.TYPE, f"{change}; use the annotated type, or correct the annotation", column)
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
                column,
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

    def _is_shared_alike(self, column: Column) -> bool:
        """Return whether each object has only one partner on the other side."""
        before = len(self._left_ids), len(self._right_ids)
        self._left_ids.update(map(id, column.lefts))
        self._right_ids.update(map(id, column.rights))
        added = len(self._left_ids) - before[0], len(self._right_ids) - before[1]
        return added == 2 * (len(column.lefts),) or added == 2 * (len(set(_ids(column)) - self._pairs),)

    def _not_visited(self, column: Column) -> Column:
        self._visited.append(column)
        pairs = _ids(column)
        new = set(pairs) - self._pairs
        self._pairs |= new
        if len(new) == len(pairs):
            return column
        places = {pair: place for place, pair in enumerate(pairs)}
        return column.select([pair in new and places[pair] == place for place, pair in enumerate(pairs)])

    def _compare_items(self, column: Column) -> Iterator[Difference]:
        sample = column.lefts[0]
        if not column.agrees_in(len) or (isinstance(sample, deque) and not column.agrees_in(lambda one: one.maxlen)):
            yield column.changed()
            return
        if isinstance(sample, defaultdict) and not all(map(_keeps_default, column.lefts, column.rights, strict=True)):
            yield Difference(Kind.FACTORY, f"decoding changes the default_factory of {column.path}", column)
        if parts := _typed_parts(column):
            self._pending += parts
            return
        if isinstance(sample, list) and column.kinds:  # a validator may have sorted it
            column = column._replace(rights=list(map(_with_same_order, column.lefts, column.rights, strict=True)))
        items = column.items()
        if isinstance(sample, (dict, set, frozenset)) and items.lefts != items.rights:
            orders = list(map(_in_order_of, column.lefts, column.rights, strict=False))
            stored, items = items.rights, items._replace(rights=list(chain.from_iterable(orders)))
            if isinstance(sample, dict) and stored != items.rights:
                kind = Kind.VALUE if isinstance(sample, OrderedDict) else Kind.ORDER
                text = f"decoding changes the order of {column.path}; sort its keys before a loop"
                yield Difference(kind, text, column)
                rights = [{key: right[key] for key in keys} for right, keys in zip(column.rights, orders, strict=True)]
                column = column._replace(rights=rights)
        self._pending.append(items)
        if isinstance(sample, dict):
            self._pending.append(column.items(operator.methodcaller("values"), 1))

    def _compare_attributes(self, column: Column, cls: type) -> None:
        declared = next((kind for kind in column.kinds if class_of(kind) is cls), cls)
        fields = {field.name: field for field in fields_of(declared)}
        instances = (one for one in chain(column.lefts, column.rights) if type(one) is cls)
        names = list(fields) if self._usage is None else attributes_of(cls, instances)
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
            part = owners.part(f".{name}", lambda value: getattr(value, name, dataclasses.MISSING), [])  # noqa: B023
            if name in fields:
                kinds = members(fields[name].annotation) if column.kinds else []
                part = part._replace(kinds=kinds, owners=(*column.owners, (column, fields[name])))
            else:  # so __post_init__ or a cached_property has to rebuild it
                if not may_use_all and self._is_cache_of_reads(part, name):
                    continue
                part = part._replace(advice=f"the attribute {name} would be lost; make it a field of {cls.__name__}")
            self._pending.append(part)

    def _is_cache_of_reads(self, column: Column, name: str) -> bool:
        """Return whether an attribute begins empty and gets nothing from commands, so that it has no data of theirs."""
        is_empty = all(type(value) in _CACHES and not value for value in column.rights)
        return is_empty and self._usage is not None and self._usage.is_filled_by_reads(name)

    def _compare_opaque(self, column: Column, cls: type) -> Iterator[Difference]:
        if cls.__module__.partition(".")[0] in _RESOURCES:
            return
        try:
            self._pending.append(column.part("", _content_of, []))
        except Exception:  # each library has its own error for what cannot be copied
            text = f"the {cls.__name__} in {column.path} is not stored; keep no data in it"
            yield Difference(Kind.UNKNOWN, text, column)


def _typed_parts(column: Column) -> list[Column]:
    """Split tuples by position, and a ``TypedDict`` by key, if their annotation gives each part its own type."""
    sample, kinds = column.rights[0], column.kinds
    if fields := [field for kind in kinds if isinstance(sample, _base_of_record(kind)) for field in fields_of(kind)]:
        keys = {field.key: field.name for field in fields}
    elif type(sample) is tuple and any(
        class_of(kind) is tuple and ... not in get_args(kind) and get_args(kind) for kind in kinds
    ):
        keys = dict.fromkeys(range(len(sample)), "")
    else:
        return []
    parts = []
    for key, name in keys.items():
        types = [kind for field in fields if field.key == key for kind in members(field.annotation)]
        types += item_kinds(kinds, key if isinstance(key, int) else 1)
        parts.append(column.part(f".{name}" if name else f"[{key}]", functools.partial(_item_of, key), types))
    return parts


def _base_of_record(kind: Any) -> tuple[type, ...]:
    return tuple(base for base in (dict, tuple) if is_record(class_of(kind)) and issubclass(class_of(kind), base))


def _item_of(key: Any, container: Any) -> Any:
    with contextlib.suppress(LookupError):
        return container.get(key, dataclasses.MISSING) if isinstance(container, dict) else container[key]
    return dataclasses.MISSING


def _with_same_order(left: list[Any], right: Any) -> Any:
    """Return the items of ``right`` in the order of their equals in ``left``, or else ``right`` itself."""
    unpaired, paired = list(right)[::-1], []
    for item in left:
        place = next((place for place in reversed(range(len(unpaired))) if is_equal(item, unpaired[place])), None)
        if place is None:
            return right
        paired.append(unpaired.pop(place))
    return paired


def _keeps_default(value: defaultdict[Any, Any], copy: Any) -> bool:
    factory, new_factory = value.default_factory, getattr(copy, "default_factory", value.default_factory)
    return factory is new_factory or factory is None or (new_factory is not None and is_equal(factory(), new_factory()))


def _ids(column: Column) -> list[tuple[int, int]]:
    return list(zip(map(id, column.lefts), map(id, column.rights), strict=True))


def _equals(left: Any, right: Any) -> bool:
    if isinstance(left, Decimal) and left.is_nan():  # comparing a signaling NaN raises
        return isinstance(right, Decimal) and right.is_nan()
    return bool(left == right or (left != left and right != right))


def _is_equal_or_nan(left: Any, right: Any) -> bool:
    with contextlib.suppress(TypeError, ValueError):  # an array of NumPy, for example, has no truth value
        return _equals(left, right)
    return False


def _is_conversion(original: Any, copy: Any) -> bool:
    """Return whether plain data has become the annotated type, as a str becomes a UUID, or a dict a dataclass."""
    if type(original) in SCALARS:
        return type(copy) not in SCALARS
    if isinstance(original, dict):
        return original.keys() <= {field.key for field in fields_of(type(copy))}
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


def _compare_values(column: Column) -> Iterator[Difference]:
    if is_exact(column.lefts, column.rights, {}):
        return
    if not all(map(_equals, column.lefts, column.rights, strict=False)):
        yield column.changed()
    elif isinstance(column.lefts[0], datetime):
        if not column.agrees_in(datetime.tzname):
            text = f"decoding changes the time zone of {column.path}; use UTC"
            yield Difference(Kind.VALUE, text, column, keeps_data=True)
        elif not column.agrees_in(lambda moment: moment.fold):
            yield Difference(Kind.TYPE, f"decoding drops the fold of {column.path}; use UTC", column)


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
    if is_record(cls) and not issubclass(cls, (dict, tuple)):
        return cls.__hash__ in (None, object.__hash__) or cls.__setattr__ is object.__setattr__
    return issubclass(cls, (dict, list, set, deque, bytearray))
