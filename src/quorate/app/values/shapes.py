"""Compares the arguments of a call with those of an earlier call, even if their classes have changed. No I/O.

A digest of all arguments changes when a class gains or loses a field. So a *shape* has one digest for each *column*
instead. A column is a field such as ``order.items.price``, with its value in every list item or dict entry, and the
index or key of each. Two shapes match if their common columns are equal, and if each column that is only in the newer
shape holds only default values. A column that is only in the older shape is ignored, because its field has been
removed. The size of a shape depends on the types, not on the number of items.

A value is *varying* if it is encoded differently each time, as by a converter that encrypts it. Its digest cannot be
compared. So its column records only its location, and the shape keeps its bytes, which are decoded for a comparison.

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
from quorate.app.values.codec import Codec
from quorate.app.values.generated import may_be_generated
from quorate.app.values.names import holds_arguments
from quorate.app.values.notes import HIDDEN_CLASSES, without_class
from quorate.app.values.signatures import constant_default
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field, class_of, fields_of, is_record, members, parts
from quorate.values.fidelity import SCALARS, contents, has_untyped_parts, is_equal, item_kinds

__all__ = ["OldDigestTest", "Shapes", "has_default", "has_varying", "is_comparable_without_shape"]

COLUMNS_MAX: Final = 200
"""The most columns (fields of the arguments) for which a shape stores separate digests.

With more columns, the shape stores only one overall digest. Such a shape still matches after a field is added, but not
after one is removed.
"""
GENERATED_FIELDS_MAX: Final = 16
"""The most fields that a shape lists as filled by a model's ``default_factory``."""
VARYING_BYTES_MAX: Final = 4096
"""The most bytes that a shape stores of values that are encoded differently each time, such as encrypted ones.

Values beyond this limit are not compared.
"""
GUESSES_MAX: Final = 256
"""The maximum number of guesses when arguments are compared with a digest that was stored without a shape.

The argument types may have gained fields since then. Each *guess* leaves out some fields, and computes the digest.
"""
GUESSES_MIN: Final = 16
GUESS_BUDGET_BYTES: Final = 1 << 20
"""The bytes to hash for all guesses together. Each guess hashes all arguments, so large ones get fewer guesses."""
_KEY_BYTES: Final = 4
_DIGEST_BYTES: Final = 6
_ABSENT: Final = msgspec.msgpack.Ext(0, b"")
"""Stands for a value that the caller did not set, or that a model's ``default_factory`` generated."""
_SETS: Final = (set, frozenset)
_SEQUENCES: Final = (list, tuple, deque)

OldDigestTest: TypeAlias = Callable[[models.Omit, models.Omit], bool]
"""A function that returns whether the arguments match a stored digest.

It takes two predicates, each called as ``predicate(record, field_name)``. The first says whether a ``default_factory``
filled the field, and the second whether the earlier version of the class lacked the field.
"""
type _Location = tuple[int | bytes, ...]
"""The positions in lists and the keys in dicts that lead to a value."""

_SCALARS: Final = SCALARS | HIDDEN_CLASSES
"""A shape must not depend on whether a value that arrived without an annotation was a secret."""

_encode: Final = msgspec.msgpack.Encoder(enc_hook=without_class).encode
_is_record: Final[Callable[[Any], bool]] = functools.lru_cache(maxsize=4096)(is_record)


class _Varying(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A value that is encoded differently each time, as with encryption. It is stored whole, not as a digest.

    If ``field`` is set, ``data`` is the whole pydantic model, because only the model can serialize that field.
    """

    column: bytes
    location: bytes
    cls: str
    field: str
    data: bytes


class _Shape(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The stored form of a shape.

    A *column* is one field of the arguments. ``defaults`` concatenates the key (a hash of the name) and the digest of
    each column that contains only default values. ``given`` does the same for all other columns.
    """

    digest: bytes
    """The digest of all columns in ``given``. With more than ``COLUMNS_MAX`` columns, only this digest is stored."""
    given: bytes = b""
    defaults: bytes = b""
    generated: tuple[bytes, ...] = ()
    """Hashes of the names of the model fields that a ``default_factory`` has filled."""


class _ShapeWithVarying(_Shape, frozen=True, gc=False):
    """A shape that also stores the values that are encoded differently each time, such as encrypted ones.

    Only a shape with such values is stored in this form.
    """

    varying: tuple[_Varying, ...] | None = None


_decode: Final = msgspec.msgpack.Decoder(_ShapeWithVarying).decode


def is_comparable_without_shape(annotation: Any) -> bool:
    """Return whether stored values of a type can still be decoded and compared after its classes lose fields.

    If so, no shape (a digest for each field) needs to be stored with them.
    """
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
def _column_key(name: str) -> bytes:
    return _hash(name.encode(errors="surrogatepass"), _KEY_BYTES)


def _field_key(record: Any, name: str) -> bytes:
    return _column_key(f"{type(record).__name__}.{name}")


def _digests_by_column(columns: bytes) -> dict[bytes, bytes]:
    size = _KEY_BYTES + _DIGEST_BYTES
    return {
        columns[start : start + _KEY_BYTES]: columns[start + _KEY_BYTES : start + size]
        for start in range(0, len(columns), size)
    }


def _different_columns(old: _Shape, new: _Shape) -> set[bytes] | None:
    """Return the keys of the columns in which two shapes differ, or None if the shapes match.

    The set is empty if the shapes differ, but one of them has only an overall digest.
    """
    if not ((old.given or old.defaults) and (new.given or new.defaults)):
        return None if old.digest == new.digest else set()
    stored = _digests_by_column(old.given + old.defaults)
    keys = {key for key, digest in _digests_by_column(new.given).items() if stored.get(key) != digest}
    return (
        keys | {key for key, digest in _digests_by_column(new.defaults).items() if stored.get(key, digest) != digest}
        or None
    )


def has_varying(shape: bytes) -> bool:
    """Return whether a shape has values that are encoded differently each time, such as encrypted ones.

    The arguments then have no stable digest. Returns False for empty bytes.
    """
    return bool(shape) and _decode(shape).varying is not None


def _varying_of(shape: _Shape) -> tuple[_Varying, ...] | None:
    return shape.varying if isinstance(shape, _ShapeWithVarying) else None


def _group_by_location(values: Sequence[_Varying]) -> dict[tuple[bytes, bytes], list[_Varying]]:
    """Group values by column and location. All items of a set are in one group."""
    groups: dict[tuple[bytes, bytes], list[_Varying]] = {}
    for value in values:
        groups.setdefault((value.column, value.location), []).append(value)
    return groups


def _is_same(one: Any, other: Any) -> bool:
    """Compare two decoded values, even if their class has no ``__eq__``. Returns True if they cannot be compared."""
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
    """Return whether a field has its default value, so that a version of the class without it would lose nothing."""
    fields = [field for field in fields_of(type(record)) if field.name == name]
    return bool(fields) and _is_default(getattr(record, name, NO_DEFAULT), constant_default(fields[0]))


class _FieldLayout(NamedTuple):
    """A field of a record. The name of the field's column is the name of the record's column plus ``suffix``."""

    field: Field
    suffix: str
    default: Any
    node: _TypeNode


@final
class _TypeNode:
    """The types that are declared for one position in the arguments, as a node of a tree.

    The child nodes, for fields and items, are created on first use.
    """

    def __init__(self, kinds: list[Any]) -> None:
        self._kinds = kinds
        self._records = [kind for kind in kinds if is_record(class_of(kind))]
        typed_dicts = [kind for kind in self._records if issubclass(class_of(kind), dict)]
        classes = [cls for kind in kinds if kind not in self._records and isinstance(cls := class_of(kind), type)]
        is_mapping = any(issubclass(cls, Mapping) for cls in classes)
        self.record_types_for_dict: Final = [] if is_mapping else typed_dicts or self._records
        """The record types that a dict passed at this position may be decoded as."""
        self._item_type_count = max([1, *(len(get_args(kind)) for kind in kinds)])
        self.is_tuple: Final = any(
            class_of(kind) is tuple and ... not in get_args(kind) and get_args(kind) for kind in kinds
        )
        """Whether this is a tuple of fixed length, in which each position has its own type."""
        self._items: dict[int, _TypeNode] = {}
        self._layouts: dict[Any, tuple[str, list[_FieldLayout]]] = {}

    def item(self, position: int) -> _TypeNode:
        """Return the node of a container's item. For a dict, position 0 stands for the keys, and 1 for the values."""
        position = min(position, self._item_type_count - 1)
        if position not in self._items:
            self._items[position] = _TypeNode(item_kinds(self._kinds, position))
        return self._items[position]

    def layout(self, cls: Any) -> tuple[str, list[_FieldLayout]]:
        """Return a tag that distinguishes a class from the others in its union, and the fields of the class."""
        if cls not in self._layouts:
            fields = fields_of(next((kind for kind in self._records if class_of(kind) is cls), cls))
            variant = self._variant_tag(cls, fields)
            self._layouts[cls] = variant, [_layout_of_field(cls, field, variant) for field in fields]
        return self._layouts[cls]

    def _variant_tag(self, cls: Any, fields: Sequence[Field]) -> str:
        if issubclass(cls, msgspec.Struct) and cls.__struct_config__.tag is not None:
            return f"<{cls.__struct_config__.tag}>"
        if len(self._records) < 2:
            return ""
        return f"<{next((values[0] for _, values in _literal_fields(fields) if len(values) == 1), cls.__name__)}>"

    def record_of(self, value: dict[Any, Any]) -> Any:
        """Return the declared record class that best fits a dict, by its ``Literal`` fields and then its keys."""

        def count_mismatches(kind: Any) -> tuple[int, int]:
            fields = fields_of(kind)
            wrong = sum(value.get(field.key, values[0]) not in values for field, values in _literal_fields(fields))
            return wrong, len(value.keys() ^ {field.key for field in fields})

        kinds = self.record_types_for_dict
        return class_of(kinds[0] if len(kinds) == 1 else min(kinds, key=count_mismatches))


def _layout_of_field(cls: Any, field: Field, variant: str) -> _FieldLayout:
    # Identify the column by the field's name, not its position, because positions shift when a field is removed.
    name = field.key if isinstance(field.key, str) and not holds_arguments(cls) else field.name
    return _FieldLayout(field, f"{variant}.{name}", constant_default(field), _TypeNode(members(field.annotation)))


def _literal_fields(fields: Sequence[Field]) -> Iterator[tuple[Field, tuple[Any, ...]]]:
    for field in fields:
        kind, *others = members(field.annotation)
        if class_of(kind) is Literal and not others:
            yield field, get_args(kind)


class _Column(NamedTuple):
    """A column's name, and its ``label`` for error messages, such as ``order.id``. Labels leave out dict keys."""

    name: str
    label: str


@final
class _Columns:
    """Collects the values of some arguments by column, and builds their shape."""

    def __init__(self, codec: Codec, is_generated: models.Omit, keeps_generated: bool) -> None:
        self._codec = codec
        self._keeps_generated = keeps_generated
        self._is_generated = is_generated
        self._encoded_values: list[tuple[str, bytes]] = []
        """One pair for each value: the name of its column, and the encoded location and value."""
        self._non_default_columns: set[str] = set()
        self._set_item_ranges: dict[str, list[slice]] = {}
        """For each column that holds sets, the slices of ``_encoded_values`` that the sets' items added, one each."""
        self._generated: set[bytes] = set()
        self.labels: dict[str, str] = {}
        self.has_records = False
        self._varying: list[_Varying] = []

    def _add_encoded(self, value: Any, column: _Column, location: _Location, is_default: bool) -> None:
        name = column.name
        self._encoded_values.append((name, _encode((location, value))))
        self.labels[name] = column.label
        if not is_default:
            self._non_default_columns.add(name)

    def add(self, value: Any, node: _TypeNode, column: _Column, location: _Location, is_default: bool) -> None:
        """Add a value and its parts. ``is_default`` says that the value is a default, or is a part of one."""
        cls = type(value)
        if cls in _SCALARS or value is _ABSENT:
            self._add_encoded(_plain_number(value) if cls is float else value, column, location, is_default)
        elif _is_record(cls):
            self._add_record(value, cls, node, column, location, is_default)
        elif isinstance(value, dict) and node.record_types_for_dict:
            self._add_record(value, node.record_of(value), node, column, location, is_default)
        elif isinstance(value, dict) and not _SCALARS.issuperset(map(type, itertools.chain(value, value.values()))):
            self._add_dict(value, node, column, location, is_default)
        elif isinstance(value, _SEQUENCES) and _SCALARS.issuperset(map(type, value)):
            self._add_encoded(("items", list(map(_plain_number, value))), column, location, is_default)
        elif isinstance(value, _SEQUENCES):
            self._add_encoded(("list", len(value)), column, location, is_default)
            for position, item in enumerate(value):
                item_column = _Column(f"{column.name}[{position if node.is_tuple else ''}]", column.label)
                self.add(item, node.item(position), item_column, (*location, position), is_default)
        elif isinstance(value, _SETS) and not _SCALARS.issuperset(map(type, value)):
            self._add_set([(item,) for item in value], node, column, location, is_default)
        else:
            # Computing the digest also lets the codec detect a converter whose output differs each time.
            digest = self._digest(value)
            if cls in self._codec.unstable_classes:
                self._add_varying(value, "", column, location, is_default)
            else:
                self._add_encoded(("digest", digest), column, location, is_default)

    def _add_varying(self, value: Any, field: str, column: _Column, location: _Location, is_default: bool) -> None:
        cls, data = self._codec.register_class_name(type(value)), self._codec.encode(value)
        self._varying.append(_Varying(_column_key(column.name), _hash(_encode(location)), cls, field, data))
        self._add_encoded(("varies",), column, location, is_default)

    def _digest(self, value: Any) -> bytes:
        try:
            return self._codec.digest(value)
        except ENCODING_ERRORS:  # a type that only pydantic can encode, such as a Path inside a model
            return self._codec.digest(models.dump(value))

    def _add_dict(
        self, value: dict[Any, Any], node: _TypeNode, column: _Column, location: _Location, is_default: bool
    ) -> None:
        keys = contents(list(value), into_records=False)
        if any(_is_record(type(part)) or type(part) in self._codec.unstable_classes for part in keys):
            self._add_set(list(value.items()), node, column, location, is_default)
            return
        self._add_encoded(("dict", len(value)), column, location, is_default)
        item_column = _Column(f"{column.name}[]", column.label)
        for key, item in value.items():
            self.add(item, node.item(1), item_column, (*location, self._digest(key)), is_default)

    def _add_set(
        self, items: list[tuple[Any, ...]], node: _TypeNode, column: _Column, location: _Location, is_default: bool
    ) -> None:
        """Add the items of a set, all at the set's own location.

        They get no positions, because their sort order could change when their class gains or loses a field.
        """
        self._add_encoded(("set", len(items)), column, location, is_default)
        for item in items:
            first = len(self._encoded_values)
            for position, part in enumerate(item):
                self.add(
                    part,
                    node.item(position),
                    _Column(f"{column.name}{{{position}}}", column.label),
                    location,
                    is_default,
                )
            self._set_item_ranges.setdefault(column.name, []).append(slice(first, len(self._encoded_values)))

    def _add_record(
        self, record: Any, cls: Any, node: _TypeNode, column: _Column, location: _Location, is_default: bool
    ) -> None:
        self.has_records = True
        variant, fields = node.layout(cls)
        self._add_encoded(("record", variant), column, location, is_default)
        for field, suffix, default, field_node in fields:
            value = self._field_value(record, field, default)
            counts_as_default = value is _ABSENT or _is_default(value, default)
            if field.factory and not counts_as_default and self._is_generated(record, field.name):
                self._generated.add(_field_key(record, field.name))
                value, counts_as_default = value if self._keeps_generated else _ABSENT, True
            counts_as_default |= is_default
            field_column, first = (
                _Column(column.name + suffix, f"{column.label}.{field.name}"),
                len(self._encoded_values),
            )
            try:
                self.add(value, field_node, field_column, location, counts_as_default)
            except Exception:  # pydantic raises its own exception classes
                if not models.is_model(type(record)):
                    raise
                del self._encoded_values[first:]  # only the model's serializers can encode this field
                if (digest := self._digest_in_model(record, field.name)) == self._digest_in_model(record, field.name):
                    self._add_encoded(("digest", digest), field_column, location, counts_as_default)
                else:
                    self._add_varying(record, field.name, field_column, location, counts_as_default)
        if (extras := getattr(record, "__pydantic_extra__", None)) is not None:
            self.add(
                extras,
                _TypeNode([]),
                _Column(f"{column.name}{variant}+", column.label),
                location,
                is_default or not extras,
            )

    def _digest_in_model(self, model: Any, name: str) -> bytes:
        dumped = models.dump(model)
        return self._digest(dumped.get(name, dumped) if isinstance(dumped, dict) else dumped)

    @property
    def needs_shape(self) -> bool:
        """Whether one digest is not enough: classes may change their fields, or encodings may differ each time."""
        return self.has_records or bool(self._varying)

    def _field_value(self, record: Any, field: Field, default: Any) -> Any:
        if isinstance(record, dict):
            return record.get(field.key, _ABSENT)
        value = getattr(record, field.name, msgspec.UNSET)
        if value is msgspec.UNSET:
            return _ABSENT
        if value is default is None:  # for a model, an explicit None differs from an unset field
            return None if field.name in getattr(record, "model_fields_set", (field.name,)) else _ABSENT
        return value

    def shape(self, *, is_bounded: bool = True) -> _Shape:
        """Return the shape of all that has been added."""
        columns: dict[str, list[bytes]] = {}
        for name, encoded in self._encoded_values:
            columns.setdefault(name, []).append(encoded)
        for name, items in self._set_item_ranges.items():
            # With one column for each field, the sets {(1, 2), (3, 4)} and {(1, 4), (3, 2)} would look the same. So add
            # a joint column that keeps each item's fields together. The joint column's name lists those fields, so
            # removing one renames the column, which is then not compared.
            rows = [
                sorted(encoded for encoded in self._encoded_values[item] if encoded[0] in self._non_default_columns)
                for item in items
            ]
            joint_column = " ".join([name, "of", *sorted({inner for row in rows for inner, _ in row})])
            columns[joint_column], self.labels[joint_column] = list(map(_encode, rows)), self.labels[name]
        non_defaults, defaults = list[bytes](), list[bytes]()
        for name, values in columns.items():
            (non_defaults if name in self._non_default_columns else defaults).append(
                _column_key(name) + _hash(b"".join(sorted(values)))
            )
        joined = b"".join(sorted(non_defaults))
        digest, generated = _hash(joined, 8), tuple(sorted(self._generated)[:GENERATED_FIELDS_MAX])
        digests = (b"", b"") if is_bounded and len(columns) > COLUMNS_MAX else (joined, b"".join(sorted(defaults)))
        if not self._varying:
            return _Shape(digest, *digests, generated)
        stored_values, size = list[_Varying](), 0
        for group in _group_by_location(self._varying).values():
            if (group_size := len(_encode(group))) + size <= VARYING_BYTES_MAX or not is_bounded:
                stored_values += group
                size += group_size
        return _ShapeWithVarying(digest, *digests, generated, tuple(stored_values))


@final
class Shapes:
    """Makes and compares the shapes of one method's arguments. A shape has a separate digest for each field."""

    def __init__(self, codec: Codec, parameters: Sequence[Field]) -> None:
        self._codec = codec
        self._parameters = [
            (_TypeNode(members(parameter.annotation)), _Column(str(parameter.key), parameter.name), parameter.default)
            for parameter in parameters
        ]

    def _columns(
        self, values: Sequence[Any], is_generated: models.Omit = models.is_generated, keeps_generated: bool = False
    ) -> _Columns:
        columns = _Columns(self._codec, is_generated, keeps_generated)
        for value, (node, column, default) in zip(values, self._parameters, strict=True):
            is_default = _is_default(value, default)
            # Leave out a scalar that equals its default, so that the shape stays the same if the default is changed in
            # the code. The digest of a step's arguments does the same.
            columns.add(_ABSENT if is_default and type(value) in _SCALARS else value, node, column, (), is_default)
        return columns

    def of(self, values: Sequence[Any], *, keeps_generated: bool = False) -> bytes:
        """Return the encoded shape of the arguments, or empty bytes if one digest is enough. They must be encodable.

        Normally the shape leaves out values that a model's ``default_factory`` has generated. With ``keeps_generated``,
        the shape includes those values, so a generated field is compared if both versions of the class have it.
        """
        if not _SCALARS.issuperset(map(type, values)):
            with contextlib.suppress(*ENCODING_ERRORS):  # too deep for a shape, so fall back to comparing digests
                if (columns := self._columns(values, keeps_generated=keeps_generated)).needs_shape:
                    return _encode(columns.shape())
        return b""

    @staticmethod
    def match(old: bytes, new: bytes) -> bool:
        """Return whether both shapes are present and match.

        Returns False if ``old`` has values that are encoded differently each time, such as encrypted ones. Those must
        be decoded to be compared, which :meth:`match_varying` does.
        """
        if not (old and new) or (stored := _decode(old)).varying:
            return False
        return _different_columns(stored, _decode(new)) is None

    def match_varying(self, old: bytes, new: bytes) -> bool:
        """Return whether two shapes match and both have values that are encoded differently each time."""
        with contextlib.suppress(*ENCODING_ERRORS, msgspec.DecodeError):
            return has_varying(old) and has_varying(new) and self._differences(_decode(old), _decode(new)) is None
        return False

    def _differences(self, old: _Shape, new: _Shape) -> set[bytes] | None:
        """Like :func:`_different_columns`, but also decode and compare the values that have no stable encoding."""
        if (different_keys := _different_columns(old, new)) is not None or not _varying_of(old):
            return different_keys
        classes = self._codec.named_classes

        def decode(value: _Varying) -> Any:
            decoded = self._codec.decode(value.data, classes[value.cls])
            return getattr(decoded, value.field) if value.field else decoded

        old_groups, keys = _group_by_location(_varying_of(old) or ()), set[bytes]()
        for group_key, group in _group_by_location(_varying_of(new) or ()).items():
            old_and_new = old_groups.get(group_key, []) + group
            # A value cannot be decoded if its class is not in named_classes, so skip it. A model's class is missing
            # there if this process has so far only passed on the model's encoded bytes.
            if group_key in old_groups and all(value.cls in classes for value in old_and_new):
                old_values_here = list(map(decode, old_groups[group_key]))
                if not all(
                    any(_is_same(value, old_value) for old_value in old_values_here) for value in map(decode, group)
                ):
                    keys.add(group_key[0])
        return keys or None

    def difference(
        self, values: Sequence[Any], shape: bytes, old_values: Sequence[Any] | None, old_shape: bytes,
        has_old_digest: OldDigestTest,
    ) -> str | None:  # fmt: skip
        """Compare arguments with earlier ones. Returns None if they match, and else a text such as "order.id differs".

        The text is empty if the arguments differ, but it is not known in which field.

        ``values`` and ``old_values`` have been decoded with the current types. ``shape`` is the shape that the sender
        of ``values`` made, or empty. If present, ``shape`` is used instead of a shape computed here, because only the
        sender knows which fields a ``default_factory`` has filled.
        """
        try:
            columns = self._columns(values)
            new, keys = columns.shape(), set[bytes]()
            new = _decode(shape) if shape else new
            if old_shape:
                if (different_keys := self._differences(_decode(old_shape), new)) is None:
                    return None
                keys = different_keys
            if old_values is not None:
                omit = _generated_field_test(new) if not old_shape else lambda record, name: False
                recomputed_old, recomputed_new = (
                    self._columns(arguments, omit).shape(is_bounded=False) for arguments in (old_values, values)
                )
                if (different_keys := self._differences(recomputed_old, recomputed_new)) is None:
                    return None
                keys = different_keys
            if not old_shape and _varying_of(new) is None and self.matches_old_digest(values, shape, has_old_digest):
                return None
        except (*ENCODING_ERRORS, msgspec.DecodeError):
            return ""
        return next((f"{label} differs" for name, label in columns.labels.items() if _column_key(name) in keys), "")

    def matches_old_digest(self, values: Sequence[Any], shape: bytes, has_digest: OldDigestTest) -> bool:
        """Return whether a stored digest matches these arguments, under the current or an earlier version of the types.

        Earlier versions are guessed by leaving out trailing fields that have their default values.
        """
        if has_varying(shape):
            return True  # values such as encrypted ones have no stable digest, so rely on the shape alone
        generated = _generated_field_test(_decode(shape)) if shape else models.is_generated
        guesses = min(max(GUESS_BUDGET_BYTES // len(self._codec.encode(values)), GUESSES_MIN), GUESSES_MAX)
        versions = _earlier_versions(_trailing_default_fields(values, generated))
        return any(has_digest(generated, lacks) for lacks in itertools.islice(versions, guesses))


def _generated_field_test(shape: _Shape) -> models.Omit:
    """Return a predicate for the fields that a ``default_factory`` filled in the process that made ``shape``.

    After decoding, these fields look as if the caller had set them.
    """

    def was_generated(record: Any, name: str) -> bool:
        is_listed_in_shape = _field_key(record, name) in shape.generated and may_be_generated(record, name)
        return is_listed_in_shape or models.is_generated(record, name)

    return was_generated


def _trailing_default_fields(values: Sequence[Any], is_generated: models.Omit) -> dict[type, list[str]]:
    """Return for each class the trailing fields that have their defaults in all instances, last field first."""
    trailing_fields: dict[type, list[tuple[str, Any]]] = {}
    for record in contents(list(values), into_records=True):
        if _is_record(cls := type(record)):
            if cls not in trailing_fields:
                trailing_fields[cls] = [(field.name, constant_default(field)) for field in reversed(fields_of(cls))]
            for count, (name, default) in enumerate(trailing_fields[cls]):
                if not (_is_default(getattr(record, name, default), default) or is_generated(record, name)):
                    del trailing_fields[cls][count:]
                    break
    return {cls: [name for name, _ in fields] for cls, fields in trailing_fields.items() if fields}


def _earlier_versions(trailing_fields: dict[type, list[str]]) -> Iterator[models.Omit]:
    """Yield a predicate ``lacks(record, name)`` for each possible earlier version of the given classes.

    The predicate says whether that version lacked the field. Versions that lack fewer fields come first.
    """
    classes = sorted(trailing_fields, key=lambda cls: cls.__qualname__)
    pending = deque([((0,) * len(classes), 0)])
    while pending:
        counts, first = pending.popleft()
        lacking_fields = {cls: trailing_fields[cls][:count] for cls, count in zip(classes, counts, strict=True)}
        yield functools.partial(_lacks, lacking_fields)
        for index in range(first, len(classes)):  # start at `first`, so that no version is yielded twice
            if counts[index] < len(trailing_fields[classes[index]]):
                pending.append(((*counts[:index], counts[index] + 1, *counts[index + 1 :]), index))


def _lacks(lacking: dict[type, list[str]], record: Any, name: str) -> bool:
    return name in lacking.get(type(record), ())
