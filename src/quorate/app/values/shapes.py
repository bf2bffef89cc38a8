"""Compares arguments with earlier ones whose types had other fields. Pure.

A digest of all arguments changes when a class gains or loses a field. A *shape* has a digest for each *column* instead:
a field such as ``order.items.price``, with all its values and their places. Two shapes match if their common columns
are equal, and if each column that only the newer one has contains nothing but defaults. A column that only the older
one has belongs to a field that has been removed. The size of a shape depends on the types, not on the number of items.

A value whose bytes *vary*, because its converter encrypts it, has no digest that could be compared. Its column has only
its place, and the shape keeps its bytes, which are decoded for a comparison.

Shapes are stored, so the names and the digests of columns must never change.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import pickle
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, Literal, NamedTuple, TypeAlias, final, get_args

import msgspec

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.values.annotations import NO_DEFAULT, Field, class_of, fields_of, is_record, members, parts
from quorate.app.values.codec import Codec
from quorate.app.values.fidelity import SCALARS, contents, has_untyped_parts, is_equal, item_kinds
from quorate.app.values.generated import is_generated, may_be_generated
from quorate.app.values.signatures import constant_default
from quorate.mapping import models

__all__ = ["OldDigestTest", "Shapes", "has_default", "has_varying", "is_stored_by_name"]

COLUMNS_MAX: Final = 200
"""With more columns, a shape has only one digest: it still ignores an added field, but not a removed one."""
GENERATED_MAX: Final = 16
VARYING_BYTES_MAX: Final = 4096
"""The most that a shape keeps of values whose bytes vary. Further ones are not compared."""
GUESSES_MAX: Final = 256
"""How many earlier versions of the types are tried against a digest that was stored without a shape."""
GUESSES_MIN: Final = 16
GUESSED_BYTES: Final = 1 << 20
"""Large arguments get fewer guesses, because each one hashes all of them."""
_KEY_BYTES: Final = 4
_DIGEST_BYTES: Final = 6
_ABSENT: Final = msgspec.msgpack.Ext(0, b"")
"""Stands for a value that was not given, or was generated."""
_SETS: Final = (set, frozenset)
_SEQUENCES: Final = (list, tuple, deque)

OldDigestTest: TypeAlias = Callable[[models.Omit, models.Omit], bool]
"""Returns whether a stored digest matches, given the fields that were generated and those that the types lacked."""
_Location: TypeAlias = tuple[int | bytes, ...]
"""The positions in lists and the keys in dicts that lead to a value."""

_encode: Final = msgspec.msgpack.encode
_is_record: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(is_record)


class _Varying(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A value whose bytes vary. With a ``field``, ``data`` is the model whose serializer encodes that field."""

    column: bytes
    location: bytes
    cls: str
    field: str
    data: bytes


class _Shape(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """``given`` and ``defaults`` are the keys and digests of columns. Those in ``defaults`` have no other values."""

    digest: bytes
    """The digest of the columns in ``given``, which is all that is left if there are too many."""
    given: bytes = b""
    defaults: bytes = b""
    generated: tuple[bytes, ...] = ()
    """Identifies the fields of models that had generated values."""


class _FullShape(_Shape, frozen=True, gc=False):
    """Only a shape with varying values is stored in this form. Earlier releases ignore the last field."""

    varying: tuple[_Varying, ...] | None = None


_decode: Final = msgspec.msgpack.Decoder(_FullShape).decode


def is_stored_by_name(annotation: Any) -> bool:
    """Return whether a stored value of a type can be compared without a shape, whichever fields its classes lose."""
    for kinds, is_pydantic in parts(annotation):
        for cls in filter(is_record, map(class_of, kinds)):
            config = getattr(cls, "__struct_config__", None)
            if (
                is_pydantic
                or issubclass(cls, tuple)
                or (config and (config.array_like or config.forbid_unknown_fields))
            ):
                return False
    return not has_untyped_parts(annotation)


def _hash(data: bytes, size: int = _DIGEST_BYTES) -> bytes:
    return blake2b(data, digest_size=size).digest()


@functools.lru_cache(maxsize=4096)
def _key(name: str) -> bytes:
    return _hash(name.encode(errors="surrogatepass"), _KEY_BYTES)


def _field_key(record: Any, name: str) -> bytes:
    return _key(f"{type(record).__name__}.{name}")


def _split(columns: bytes) -> dict[bytes, bytes]:
    size = _KEY_BYTES + _DIGEST_BYTES
    return {columns[at : at + _KEY_BYTES]: columns[at + _KEY_BYTES : at + size] for at in range(0, len(columns), size)}


def _different_columns(old: _Shape, new: _Shape) -> set[bytes] | None:
    """Return the keys of the columns that differ, as far as they are known, or None if the shapes match."""
    if not ((old.given or old.defaults) and (new.given or new.defaults)):
        return None if old.digest == new.digest else set()
    stored = _split(old.given + old.defaults)
    keys = {key for key, digest in _split(new.given).items() if stored.get(key) != digest}
    return keys | {key for key, digest in _split(new.defaults).items() if stored.get(key, digest) != digest} or None


def has_varying(shape: bytes) -> bool:
    """Return whether the arguments of a shape, which may be empty, have another digest each time."""
    return bool(shape) and _decode(shape).varying is not None


def _varying_of(shape: _Shape) -> tuple[_Varying, ...] | None:
    return shape.varying if isinstance(shape, _FullShape) else None


def _by_place(values: Sequence[_Varying]) -> dict[tuple[bytes, bytes], list[_Varying]]:
    """Group values by column and location. The items of a set share both."""
    groups: dict[tuple[bytes, bytes], list[_Varying]] = {}
    for value in values:
        groups.setdefault((value.column, value.location), []).append(value)
    return groups


def _is_same(one: Any, other: Any) -> bool:
    """Compare two decoded values, also if their class has no ``__eq__``."""
    with contextlib.suppress(Exception):  # not everything can be pickled
        has_own_equality = any("__eq__" in vars(cls) for cls in type(one).__mro__[:-1])
        return is_equal(one, other) or (not has_own_equality and pickle.dumps(one) == pickle.dumps(other))
    return True


def _plain_number(value: Any) -> Any:
    """Return 5 for 5.0, because an ``int`` that is passed for a ``float`` is converted when it is decoded."""
    return int(value) if type(value) is float and value.is_integer() and abs(value) < 2**53 else value


def _is_default(value: Any, default: Any) -> bool:
    if default is NO_DEFAULT:
        return False
    is_nan = type(value) is type(default) is float and value != value and default != default
    return value is default or is_nan or is_equal(value, default)


def has_default(record: Any, name: str) -> bool:
    """Return whether a field has its default, so that other versions of its class may lack it."""
    fields = [field for field in fields_of(type(record)) if field.name == name]
    return bool(fields) and _is_default(getattr(record, name, NO_DEFAULT), constant_default(fields[0]))


class _Member(NamedTuple):
    """A field of a record. ``suffix`` extends the name of the record's column."""

    field: Field
    suffix: str
    default: Any
    place: _Place


@final
class _Place:
    """What the annotations say about one place in the arguments. Its parts are made on first use."""

    def __init__(self, kinds: list[Any]) -> None:
        self._kinds = kinds
        self._records = [kind for kind in kinds if is_record(class_of(kind))]
        typed_dicts = [kind for kind in self._records if issubclass(class_of(kind), dict)]
        classes = [cls for kind in kinds if kind not in self._records and isinstance(cls := class_of(kind), type)]
        is_mapping = any(issubclass(cls, Mapping) for cls in classes)
        self.records_of_dicts: Final = [] if is_mapping else typed_dicts or self._records
        """The records that a dict at this place may stand for."""
        self._width = max([1, *(len(get_args(kind)) for kind in kinds)])
        self.is_tuple: Final = any(
            class_of(kind) is tuple and ... not in get_args(kind) and get_args(kind) for kind in kinds
        )
        """Whether each position has a type of its own."""
        self._items: dict[int, _Place] = {}
        self._layouts: dict[Any, tuple[str, list[_Member]]] = {}

    def item(self, position: int) -> _Place:
        """Return the place of an item. The keys of a dict have the position 0, and its values 1."""
        position = min(position, self._width - 1)
        if position not in self._items:
            self._items[position] = _Place(item_kinds(self._kinds, position))
        return self._items[position]

    def layout(self, cls: Any) -> tuple[str, list[_Member]]:
        """Return the text that tells a class from the others in its union, and its fields."""
        if cls not in self._layouts:
            fields = fields_of(next((kind for kind in self._records if class_of(kind) is cls), cls))
            variant = self._variant(cls, fields)
            self._layouts[cls] = variant, [_member(field, variant) for field in fields]
        return self._layouts[cls]

    def _variant(self, cls: Any, fields: Sequence[Field]) -> str:
        if issubclass(cls, msgspec.Struct) and cls.__struct_config__.tag is not None:
            return f"<{cls.__struct_config__.tag}>"
        if len(self._records) < 2:
            return ""
        return f"<{next((values[0] for _, values in _literals(fields) if len(values) == 1), cls.__name__)}>"

    def record_of(self, value: dict[Any, Any]) -> Any:
        """Return the class that fits a dict best."""

        def misfits(kind: Any) -> tuple[int, int]:
            fields = fields_of(kind)
            wrong = sum(value.get(field.key, values[0]) not in values for field, values in _literals(fields))
            return wrong, len(value.keys() ^ {field.key for field in fields})

        kinds = self.records_of_dicts
        return class_of(kinds[0] if len(kinds) == 1 else min(kinds, key=misfits))


def _member(field: Field, variant: str) -> _Member:
    name = field.key if isinstance(field.key, str) else field.name  # a position changes when a field is removed
    return _Member(field, f"{variant}.{name}", constant_default(field), _Place(members(field.annotation)))


def _literals(fields: Sequence[Field]) -> Iterator[tuple[Field, tuple[Any, ...]]]:
    for field in fields:
        kind, *others = members(field.annotation)
        if class_of(kind) is Literal and not others:
            yield field, get_args(kind)


class _Column(NamedTuple):
    """``label`` is for messages: it has the names that the code uses, and never a key of a dict."""

    name: str
    label: str


@final
class _Columns:
    """The columns of some arguments, while they are collected."""

    def __init__(self, codec: Codec, is_generated: models.Omit, keeps_generated: bool) -> None:
        self._codec = codec
        self._keeps_generated = keeps_generated
        self._is_generated = is_generated
        self._cells: list[tuple[str, bytes]] = []
        """The name of a column, with one encoded value and its location."""
        self._given: set[str] = set()
        self._set_items: dict[str, list[slice]] = {}
        self._generated: set[bytes] = set()
        self.labels: dict[str, str] = {}
        self.has_records = False
        self._varying: list[_Varying] = []

    def _put(self, value: Any, column: _Column, at: _Location, is_default: bool) -> None:
        name = column.name
        self._cells.append((name, _encode((at, value))))
        self.labels[name] = column.label
        if not is_default:
            self._given.add(name)

    def add(self, value: Any, place: _Place, column: _Column, at: _Location, is_default: bool) -> None:
        """Add a value and its parts. ``is_default`` says that it is a default, or lies inside of one."""
        cls = type(value)
        if cls in SCALARS or value is _ABSENT:
            self._put(_plain_number(value) if cls is float else value, column, at, is_default)
        elif _is_record(cls):
            self._add_record(value, cls, place, column, at, is_default)
        elif isinstance(value, dict) and place.records_of_dicts:
            self._add_record(value, place.record_of(value), place, column, at, is_default)
        elif isinstance(value, dict) and not SCALARS.issuperset(map(type, itertools.chain(value, value.values()))):
            self._add_dict(value, place, column, at, is_default)
        elif isinstance(value, _SEQUENCES) and SCALARS.issuperset(map(type, value)):
            self._put(("items", list(map(_plain_number, value))), column, at, is_default)
        elif isinstance(value, _SEQUENCES):
            self._put(("list", len(value)), column, at, is_default)
            for position, item in enumerate(value):
                item_column = _Column(f"{column.name}[{position if place.is_tuple else ''}]", column.label)
                self.add(item, place.item(position), item_column, (*at, position), is_default)
        elif isinstance(value, _SETS) and not SCALARS.issuperset(map(type, value)):
            self._add_set([(item,) for item in value], place, column, at, is_default)
        else:
            digest = self._digest(value)  # the codec finds out meanwhile whether it varies
            if cls in self._codec.varying:
                self._put_varying(value, "", column, at, is_default)
            else:
                self._put(("digest", digest), column, at, is_default)

    def _put_varying(self, value: Any, field: str, column: _Column, at: _Location, is_default: bool) -> None:
        cls, data = self._codec.name_class(type(value)), self._codec.encode(value)
        self._varying.append(_Varying(_key(column.name), _hash(_encode(at)), cls, field, data))
        self._put(("varies",), column, at, is_default)

    def _digest(self, value: Any) -> bytes:
        try:
            return self._codec.digest(value)
        except ENCODING_ERRORS:  # such as a path in a model
            return self._codec.digest(models.dump(value))

    def _add_dict(self, value: dict[Any, Any], place: _Place, column: _Column, at: _Location, is_default: bool) -> None:
        keys = contents(list(value), into_records=False)
        if any(_is_record(type(part)) or type(part) in self._codec.varying for part in keys):
            self._add_set(list(value.items()), place, column, at, is_default)
            return
        self._put(("dict", len(value)), column, at, is_default)
        item_column = _Column(f"{column.name}[]", column.label)
        for key, item in value.items():
            self.add(item, place.item(1), item_column, (*at, self._digest(key)), is_default)

    def _add_set(
        self, items: list[tuple[Any, ...]], place: _Place, column: _Column, at: _Location, is_default: bool
    ) -> None:
        """Add items that have no location of their own, because their order would depend on their fields."""
        self._put(("set", len(items)), column, at, is_default)
        for item in items:
            first = len(self._cells)
            for position, part in enumerate(item):
                self.add(
                    part, place.item(position), _Column(f"{column.name}{{{position}}}", column.label), at, is_default
                )
            self._set_items.setdefault(column.name, []).append(slice(first, len(self._cells)))

    def _add_record(
        self, record: Any, cls: Any, place: _Place, column: _Column, at: _Location, is_default: bool
    ) -> None:
        self.has_records = True
        variant, fields = place.layout(cls)
        self._put(("record", variant), column, at, is_default)
        for field, suffix, default, inner in fields:
            value = self._value_of(record, field, default)
            is_unchanged = value is _ABSENT or _is_default(value, default)
            if field.factory and not is_unchanged and self._is_generated(record, field.name):
                self._generated.add(_field_key(record, field.name))
                value, is_unchanged = value if self._keeps_generated else _ABSENT, True
            is_unchanged |= is_default
            field_column, first = _Column(column.name + suffix, f"{column.label}.{field.name}"), len(self._cells)
            try:
                self.add(value, inner, field_column, at, is_unchanged)
            except Exception:  # pydantic has its own classes of errors
                if not models.is_model(type(record)):
                    raise
                del self._cells[first:]  # only the model's serializers can encode this field
                if (digest := self._digest_in_model(record, field.name)) == self._digest_in_model(record, field.name):
                    self._put(("digest", digest), field_column, at, is_unchanged)
                else:
                    self._put_varying(record, field.name, field_column, at, is_unchanged)
        if (extras := getattr(record, "__pydantic_extra__", None)) is not None:
            self.add(
                extras, _Place([]), _Column(f"{column.name}{variant}+", column.label), at, is_default or not extras
            )

    def _digest_in_model(self, model: Any, name: str) -> bytes:
        dumped = models.dump(model)
        return self._digest(dumped.get(name, dumped) if isinstance(dumped, dict) else dumped)

    @property
    def is_needed(self) -> bool:
        """Whether a digest of all arguments may differ although they match."""
        return self.has_records or bool(self._varying)

    def _value_of(self, record: Any, field: Field, default: Any) -> Any:
        if isinstance(record, dict):
            return record.get(field.key, _ABSENT)
        value = getattr(record, field.name, msgspec.UNSET)
        if value is msgspec.UNSET:
            return _ABSENT
        if value is default is None:  # a model knows whether None was given, and its receiver can see that
            return None if field.name in getattr(record, "model_fields_set", (field.name,)) else _ABSENT
        return value

    def shape(self, *, is_bounded: bool = True) -> _Shape:
        """Return the shape of all that has been added."""
        columns: dict[str, list[bytes]] = {}
        for name, cell in self._cells:
            columns.setdefault(name, []).append(cell)
        for name, items in self._set_items.items():
            # Columns do not say which values belong to the same item of a set. A further one does. Its name has the
            # columns that it covers, so it is compared only if none of them has been removed.
            rows = [sorted(cell for cell in self._cells[item] if cell[0] in self._given) for item in items]
            joint = " ".join([name, "of", *sorted({inner for row in rows for inner, _ in row})])
            columns[joint], self.labels[joint] = list(map(_encode, rows)), self.labels[name]
        given, defaults = list[bytes](), list[bytes]()
        for name, cells in columns.items():
            (given if name in self._given else defaults).append(_key(name) + _hash(b"".join(sorted(cells))))
        joined = b"".join(sorted(given))
        digest, generated = _hash(joined, 8), tuple(sorted(self._generated)[:GENERATED_MAX])
        listed = (b"", b"") if is_bounded and len(columns) > COLUMNS_MAX else (joined, b"".join(sorted(defaults)))
        if not self._varying:
            return _Shape(digest, *listed, generated)
        kept, size = list[_Varying](), 0
        for group in _by_place(self._varying).values():
            if (needed := len(_encode(group))) + size <= VARYING_BYTES_MAX or not is_bounded:
                kept += group
                size += needed
        return _FullShape(digest, *listed, generated, tuple(kept))


@final
class Shapes:
    """Makes and compares the shapes of the arguments for some parameters."""

    def __init__(self, codec: Codec, parameters: Sequence[Field]) -> None:
        self._codec = codec
        self._parameters = [
            (_Place(members(one.annotation)), _Column(str(one.key), one.name), one.default) for one in parameters
        ]

    def _columns(
        self, values: Sequence[Any], is_generated: models.Omit = is_generated, keeps_generated: bool = False
    ) -> _Columns:
        columns = _Columns(self._codec, is_generated, keeps_generated)
        for value, (place, column, default) in zip(values, self._parameters, strict=True):
            is_default = _is_default(value, default)
            # The default of a parameter may change, as it may for the digest of a step.
            columns.add(_ABSENT if is_default and type(value) in SCALARS else value, place, column, (), is_default)
        return columns

    def of(self, values: Sequence[Any], *, keeps_generated: bool = False) -> bytes:
        """Return the shape of arguments that can be encoded, or empty bytes if their digest is enough.

        With ``keeps_generated``, a value that a model has generated must be equal if both versions have that field.
        """
        if not SCALARS.issuperset(map(type, values)):
            with contextlib.suppress(*ENCODING_ERRORS):  # too deep for a shape, so the digests have to be equal
                if (columns := self._columns(values, is_generated, keeps_generated)).is_needed:
                    return _encode(columns.shape())
        return b""

    @staticmethod
    def match(old: bytes, new: bytes) -> bool:
        """Return whether there are two shapes, and they match without decoding any value."""
        if not (old and new) or (stored := _decode(old)).varying:
            return False
        return _different_columns(stored, _decode(new)) is None

    def match_varying(self, old: bytes, new: bytes) -> bool:
        """Return whether two shapes have values whose bytes vary, and match."""
        with contextlib.suppress(*ENCODING_ERRORS, msgspec.DecodeError):
            return has_varying(old) and has_varying(new) and self._differences(_decode(old), _decode(new)) is None
        return False

    def _differences(self, old: _Shape, new: _Shape) -> set[bytes] | None:
        """Like :func:`_different_columns`, and also compare the decoded values of those whose bytes vary."""
        if (different := _different_columns(old, new)) is not None or not _varying_of(old):
            return different
        classes = self._codec.named_classes

        def decode(value: _Varying) -> Any:
            decoded = self._codec.decode(value.data, classes[value.cls])
            return getattr(decoded, value.field) if value.field else decoded

        stored, keys = _by_place(_varying_of(old) or ()), set[bytes]()
        for place, group in _by_place(_varying_of(new) or ()).items():
            both = stored.get(place, []) + group
            if place in stored and all(value.cls in classes for value in both):  # a model may be in undecoded bytes
                earlier = list(map(decode, stored[place]))
                if not all(any(_is_same(value, one) for one in earlier) for value in map(decode, group)):
                    keys.add(place[0])
        return keys or None

    def difference(
        self, values: Sequence[Any], shape: bytes, old_values: Sequence[Any] | None, old_shape: bytes,
        has_old_digest: OldDigestTest,
    ) -> str | None:  # fmt: skip
        """Return which field differs from earlier arguments, or None if they match. The text may be empty.

        ``values`` and ``old_values`` have been decoded with today's types. ``shape`` is the one that their sender made,
        if it is known: only the sender knows which fields it has generated.
        """
        try:
            columns = self._columns(values)
            new, keys = columns.shape(), set[bytes]()
            new = _decode(shape) if shape else new
            if old_shape:
                if (different := self._differences(_decode(old_shape), new)) is None:
                    return None
                keys = different
            if old_values is not None:
                omit = _generated_in(new) if not old_shape else lambda record, name: False
                before, now = (self._columns(one, omit).shape(is_bounded=False) for one in (old_values, values))
                if (different := self._differences(before, now)) is None:
                    return None
                keys = different
            if not old_shape and _varying_of(new) is None and self.had_digest(values, shape, has_old_digest):
                return None
        except (*ENCODING_ERRORS, msgspec.DecodeError):
            return ""
        return next((f"{label} differs" for name, label in columns.labels.items() if _key(name) in keys), "")

    def had_digest(self, values: Sequence[Any], shape: bytes, has_digest: OldDigestTest) -> bool:
        """Return whether arguments had a digest before their classes gained some last fields, if any, with defaults."""
        if has_varying(shape):
            return True  # their digest cannot be made again, so their shape has to do
        generated = _generated_in(_decode(shape)) if shape else is_generated
        guesses = min(max(GUESSED_BYTES // len(self._codec.encode(values)), GUESSES_MIN), GUESSES_MAX)
        versions = _earlier_versions(_last_defaults(values, generated))
        return any(has_digest(generated, lacks) for lacks in itertools.islice(versions, guesses))


def _generated_in(shape: _Shape) -> models.Omit:
    """Return the test for the fields that the sender of a shape has generated. Decoding has marked them as given."""

    def was_generated(record: Any, name: str) -> bool:
        is_named = _field_key(record, name) in shape.generated and may_be_generated(record, name)
        return is_named or is_generated(record, name)

    return was_generated


def _last_defaults(values: Sequence[Any], is_generated: models.Omit) -> dict[type, list[str]]:
    """Return for each class its last fields that have their defaults in all instances, starting with the very last."""
    last: dict[type, list[tuple[str, Any]]] = {}
    for record in contents(list(values), into_records=True):
        if _is_record(cls := type(record)):
            if cls not in last:
                last[cls] = [(field.name, constant_default(field)) for field in reversed(fields_of(cls))]
            for count, (name, default) in enumerate(last[cls]):
                if not (_is_default(getattr(record, name, default), default) or is_generated(record, name)):
                    del last[cls][count:]
                    break
    return {cls: [name for name, _ in fields] for cls, fields in last.items() if fields}


def _earlier_versions(last: dict[type, list[str]]) -> Iterator[models.Omit]:
    """Yield the tests for the fields that earlier versions of some classes lacked, with the fewest fields first."""
    classes = sorted(last, key=lambda cls: cls.__qualname__)
    pending = deque([((0,) * len(classes), 0)])
    while pending:
        counts, first = pending.popleft()
        lacking = {cls: last[cls][:count] for cls, count in zip(classes, counts, strict=True)}
        yield functools.partial(_lacks, lacking)
        for at in range(first, len(classes)):  # in one order only, so that no version comes twice
            if counts[at] < len(last[classes[at]]):
                pending.append(((*counts[:at], counts[at] + 1, *counts[at + 1 :]), at))


def _lacks(lacking: dict[type, list[str]], record: Any, name: str) -> bool:
    return name in lacking.get(type(record), ())
