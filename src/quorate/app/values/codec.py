"""The codec of an app: arguments, results, state and broadcasts as MessagePack.

msgspec encodes the types that it supports natively, so an app cannot change their encoding. For other types it calls
this module's hooks, which handle pydantic models and classes with a *converter*: the two functions given to
``app.codec()``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import uuid
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, final, get_args, get_origin

import msgspec

from quorate.app.values.hidden import mark_dump
from quorate.app.values.names import align, holds_arguments
from quorate.app.values.nodes import PydanticStandIn
from quorate.app.values.notes import (
    HIDDEN_CLASSES,
    encode_hidden,
    note_unset,
    restoring,
    without_class,
)
from quorate.app.values.unknown import UnknownFields, unknown_fields_of
from quorate.errors import ConfigError
from quorate.values import models
from quorate.values.annotations import class_of, members
from quorate.values.fidelity import SCALARS, find_changes, is_equal

__all__ = ["Codec", "Decoder", "custom_classes", "with_base_classes"]

_DICT_SUBCLASSES: Final = (Counter, OrderedDict, defaultdict)
_ENCODED_WITH_SUBCLASSES: Final = (list, tuple, dict, set, frozenset, uuid.UUID)
"""msgspec encodes a subclass of these classes by itself, but needs ``Codec.from_plain()`` to decode it."""
_TO_BASE_CLASS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "datetime.datetime": lambda base, value: base.combine(base.date(value), base.timetz(value)),
    "datetime.date": lambda base, value: base.fromordinal(base.toordinal(value)),
    "datetime.time": lambda base, value: base(
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
    ),
    "datetime.timedelta": lambda base, value: base.__pos__(value),
    "decimal.Decimal": lambda base, value: base(value),
}
"""Functions that convert an instance of a subclass to the named base class, because msgspec cannot encode subclasses.

The keys are names instead of classes, because freezegun replaces the classes in ``datetime`` with fakes.
"""
CONVERTER_SAMPLES: Final = 8
"""How many values of a class with a converter are encoded twice, to find out whether their bytes vary."""


class _Converter(NamedTuple):
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


class Decoder(NamedTuple):
    """Decodes the values of one type that were stored, or come from another version of the program."""

    decode: Callable[[Any], Any]
    """Raises DecodeError, also if a field seems to have been renamed."""
    decode_unchecked: Callable[[Any], Any]
    unknown: UnknownFields | None


@final
class Codec:
    """Encodes values, and decodes them into their annotated types."""

    def __init__(self) -> None:
        self._converters: dict[type, _Converter] = {}
        self._sample_counts: Counter[type] = Counter()
        self.unstable_classes: Final[set[type]] = set()
        """The classes whose converter has returned different data for the same value, as an encrypting one does."""
        self.named_classes: Final[dict[str, type]] = {}
        """Classes by name, for decoding stored arguments that are encoded differently each time, as with encryption.

        The bytes of such arguments cannot be compared, so ``shapes.py`` decodes them and compares the values.
        """
        self.encode: Final = msgspec.msgpack.Encoder(enc_hook=self._to_plain_with_flags).encode
        self.encode_validated: Final = msgspec.msgpack.Encoder(enc_hook=self._to_valid_plain).encode
        """Like ``encode``, but also validates models.

        Otherwise a pydantic model that was modified in place could be encoded, and then fail to decode.
        """
        self._cached_decoder = functools.lru_cache(maxsize=1024)(self._build_decoder)
        self._cached_check = functools.lru_cache(maxsize=1024)(self._check)
        self._cached_custom_classes = functools.lru_cache(maxsize=1024)(self._custom_classes)

    def register(self, cls: type, encode: Callable[[Any], Any], decode: Callable[[Any], Any]) -> None:
        """Add the converter of a class and its subclasses. Raises ConfigError."""
        if not (isinstance(cls, type) and callable(encode) and callable(decode)):
            raise ConfigError(f"invalid codec for {cls!r}: expected a class and two functions")
        if cls in self._converters or not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType):
            raise ConfigError(f"{cls.__name__} has an encoding already: remove this call of app.codec()")
        if issubclass(cls, _ENCODED_WITH_SUBCLASSES):
            base = next(base.__name__ for base in _ENCODED_WITH_SUBCLASSES if issubclass(cls, base))
            raise ConfigError(
                f"{cls.__name__} is always encoded as its base class {base}, so app.codec() cannot convert it: "
                f"annotate such values as {base}, or wrap them in another class"
            )
        self._converters[cls] = _Converter(encode, decode)
        self.register_class_name(cls)

    def check(self, annotation: Any) -> None:
        """Raise TypeError if values of a type cannot be sent."""
        try:
            self._cached_check(annotation)  # only a success is cached, and a later converter cannot undo that
        except TypeError:  # perhaps only Annotated with unhashable metadata
            self._check(annotation)

    def is_complete(self, annotation: Any) -> bool:
        """Return whether a type can be checked already. A pydantic model may refer to a class that is defined later."""
        try:
            classes = self._cached_custom_classes(annotation)
        except TypeError:  # Annotated with unhashable metadata
            return False
        return all(
            not isinstance(cls, PydanticStandIn) and getattr(cls, "__pydantic_complete__", True) for cls in classes
        )

    def _custom_classes(self, annotation: Any) -> list[Any]:
        return list(custom_classes(self.adapt(annotation)))

    def _check(self, annotation: Any) -> None:
        for cls in self._custom_classes(annotation):
            if self._converter(cls) is not None or cls in _DICT_SUBCLASSES or models.is_bare_secret(cls):
                continue
            if not (isinstance(cls, PydanticStandIn) or models.is_pydantic(cls)):
                raise TypeError(
                    f"{cls.__name__} cannot be encoded without a codec, and none is declared so far: use a dataclass, "
                    f"a msgspec.Struct or a pydantic 2 model, or declare app.codec({cls.__name__}, encode=..., "
                    "decode=...) before the functions that use it"
                )
            for opaque in models.opaque_parts(cls.annotation if isinstance(cls, PydanticStandIn) else cls):
                raise TypeError(
                    f"{cls.__name__} contains {opaque}, which pydantic cannot encode: annotate the field with "
                    "a PlainSerializer and a PlainValidator"
                )

    # Encoding

    def _converter(self, cls: type) -> _Converter | None:
        for base in getattr(cls, "__mro__", ()) if self._converters else ():
            if base in self._converters:
                return self._converters[base]
        return None

    def has_converter(self, cls: type) -> bool:
        """Return whether ``app.codec()`` was called for a class, or for one of its bases."""
        return self._converter(cls) is not None

    def is_custom(self, cls: type) -> bool:
        """Return whether a converter or pydantic encodes a class."""
        return self.has_converter(cls) or models.is_pydantic(cls)

    def _check_converter_stability(self, value: Any, converter: _Converter) -> None:
        self._sample_counts[type(value)] += 1
        if self.digest(converter.encode(value)) != self.digest(converter.encode(value)):
            self.unstable_classes.add(type(value))
            self._sample_counts[type(value)] = CONVERTER_SAMPLES

    def register_class_name(self, cls: type) -> str:
        """Add a class to ``named_classes``, and return the name under which it was added.

        If the class inherits its converter from a base class, that base class is added instead.
        """
        cls = next((base for base in cls.__mro__ if base in self._converters), cls)
        self.named_classes[cls.__qualname__] = cls
        return cls.__qualname__

    def _to_plain_with_flags(self, value: Any) -> Any:
        """msgspec's ``enc_hook``: like :meth:`_to_plain`, but also flag a model's hidden parts and unset fields."""
        if type(value) in HIDDEN_CLASSES:
            return encode_hidden(value)
        plain = self._to_plain(value)
        if not hasattr(value, "__get_pydantic_core_schema__"):
            return plain
        return msgspec.Raw(note_unset(self.encode(mark_dump(value, plain, self.encode)), value))

    def _to_plain(self, value: Any, omit: models.Omit | None = None) -> Any:
        """Convert a value that msgspec cannot encode to data that it can, such as dicts, lists and strings.

        ``omit`` is passed only for a digest, and selects the fields to leave out.
        """
        converter = self._converter(type(value))
        if converter is None and not models.is_pydantic(type(value)):
            return _convert_to_base_class(value)
        with _as_value_error():
            if converter is not None:
                if self._sample_counts[type(value)] < CONVERTER_SAMPLES:
                    self._check_converter_stability(value, converter)
                return converter.encode(value)
            if omit is not None:
                with contextlib.suppress(Exception):  # fails if a field can be encoded only by its serializer
                    return models.dump_bare(value, omit)
            return self._dump_losslessly(value) if models.has_two_dumps(value.__class__) else models.dump(value)

    def _dump_losslessly(self, value: Any) -> Any:
        """Dump a pydantic model that has excluded fields, choosing a form that decodes back to the same value.

        The ``full`` dump runs all custom serializers. The ``bare`` dump skips some, such as those of excluded fields.
        Neither always works: one field may be encodable only by its serializer, while the serializer of another field
        masks its value. The bare form, which stored digests rely on, is preferred if it is read back unchanged.
        """
        full = None
        with contextlib.suppress(Exception):  # serializers and validators may raise anything
            full = models.dump(value)
        with contextlib.suppress(Exception):
            if is_equal(bare := models.dump_bare(value), full):
                return full
            copy = models.validate(value.__class__, msgspec.msgpack.decode(self.encode(bare)))
            if value == copy or (models.dump_bare(copy) == bare and (full is None or models.dump(copy) == full)):
                return bare
        return models.dump(value) if full is None else full

    def _to_valid_plain(self, value: Any) -> msgspec.Raw:
        """The hook of ``encode_validated``: encode a value, and raise an error if it cannot be read back."""
        data = self.encode(value)
        if models.is_bare_secret(type(value)) or type(value) in HIDDEN_CLASSES:
            return msgspec.Raw(data)
        decoded = self.from_plain(type(value), msgspec.msgpack.decode(data))
        if self._converter(type(value)) is None:
            for change in find_changes(value, decoded, type(value)):
                raise ValueError(change)
        return msgspec.Raw(data)

    # Decoding

    def adapt(self, annotation: Any) -> Any:
        """Return the annotation to pass to msgspec: the same one, or a placeholder if pydantic has to decode it."""
        if (type(annotation) is type and annotation in SCALARS) or models.is_model(annotation):  # the usual cases
            return annotation
        pydantic_types = [cls for cls in _classes_in(annotation) if models.is_pydantic(cls)]
        if not pydantic_types:
            return annotation
        with contextlib.suppress(TypeError):  # msgspec refuses a union of classes that it does not know
            unknown = [cls for cls in custom_classes(annotation) if cls in pydantic_types and not self._converter(cls)]
            if all(map(models.is_model, unknown)):
                return annotation
        return PydanticStandIn(str(annotation), (), {"annotation": annotation})

    def from_plain(self, annotation: Any, data: Any) -> Any:
        """msgspec's ``dec_hook``: build a value of a type that msgspec does not know. msgspec then checks its type."""
        cls = get_origin(annotation) or annotation
        with _as_value_error():
            if isinstance(cls, PydanticStandIn):
                return models.validate(cls.annotation, data)
            if (converter := self._converter(cls)) is not None:
                return data if isinstance(data, cls) else converter.decode(data)
            if cls in _DICT_SUBCLASSES:
                return self._build_dict(cls, get_args(annotation), data)
            if models.is_pydantic(cls):
                return models.validate(annotation, data)
            return data if (base := _real_class_behind(cls)) is None else msgspec.convert(data, base)

    def _build_dict(self, cls: Any, arguments: tuple[Any, ...], data: Any) -> Any:
        key, item = (*arguments, Any, Any)[:2]
        items = self.decode(self.encode(data), dict[key, item])  # type: ignore[valid-type]
        return defaultdict(_default_factory_for(item), items) if cls is defaultdict else cls(items)

    def decoder(self, type: Any) -> Callable[[Any], Any]:
        """Return the function that decodes the values of a type, without any check for another version."""
        return restoring(msgspec.msgpack.Decoder(self.adapt(type), dec_hook=self.from_plain).decode, type)

    def decode(self, data: msgspec.Raw | bytes, type: Any = Any) -> Any:
        """Decode one value."""
        return self.decoder_for(type).decode_unchecked(data)

    def decoder_for(self, type: Any) -> Decoder:
        """Return the cached decoder for a type."""
        try:
            return self._cached_decoder(type)
        except TypeError:  # Annotated with unhashable metadata
            return self._build_decoder(type)

    def _build_decoder(self, type: Any) -> Decoder:
        decode, unknown = self.decoder(type), unknown_fields_of(type)
        if holds_arguments(type):
            decode = functools.partial(_decode_arguments, decode, type)
        if unknown is None or not unknown.may_be_renamed:
            return Decoder(decode, decode, unknown)

        def decode_checked(data: Any) -> Any:
            unknown.refuse_renamed(data, value := decode(data), self.convert)
            return value

        return Decoder(decode_checked, decode, unknown)

    def convert(self, value: Any, type: Any) -> Any:
        """Convert plain lists, dicts and numbers into a type."""
        return msgspec.convert(value, self.adapt(type), dec_hook=self.from_plain)

    # Comparing

    def digest(self, value: Any, omit: models.Omit = models.is_excluded, lacks: models.Omit | None = None) -> bytes:
        """Return a short digest of a value. It is the same in every process, even if the value contains sets.

        Digests are stored, so a value's digest must never change. ``omit`` and ``lacks`` are predicates that take an
        object and a field name. ``omit`` selects fields of pydantic models to leave out. ``lacks`` selects fields that
        an earlier version of a class did not have, to compute the digest that the value had in that version.
        """
        canonical = value if type(value) in SCALARS else self._canonical(value, omit, lacks)
        return hashlib.blake2b(self.encode(canonical), digest_size=8).digest()

    def _canonical(self, value: Any, omit: models.Omit, lacks: models.Omit | None) -> Any:
        """Sort a value's sets and dicts by encoded bytes. msgspec sorts with ``<``, which cannot order all values."""
        if type(value) in SCALARS:
            return value
        if type(value) in HIDDEN_CLASSES:
            return without_class(value)
        if isinstance(value, (list, tuple)):
            if lacks and (names := getattr(value, "_fields", None)):
                value = [item for name, item in zip(names, value, strict=True) if not lacks(value, name)]
            return [self._canonical(item, omit, lacks) for item in value]
        if type(value) is dict and SCALARS.issuperset(map(type, (*value, *value.values()))):
            return sorted(map(self.encode, value.items()))
        if isinstance(value, (dict, set, frozenset)):
            items = value.items() if isinstance(value, dict) else value
            return sorted(self.encode(self._canonical(item, omit, lacks)) for item in items)
        if (fields := _fields_of(value)) is not None:
            if lacks:
                fields = {name: item for name, item in fields.items() if not lacks(value, name)}
            return self._canonical(fields, omit, lacks)
        if self.is_custom(type(value)):
            plain = self._to_plain(value, (lambda *field: omit(*field) or lacks(*field)) if lacks else omit)
            return value if plain is value else self._canonical(plain, omit, lacks)
        return value


def _decode_arguments(decode: Callable[[Any], Any], cls: type, data: Any) -> Any:
    """Decode the input of a task, which another version of the task may have encoded."""
    try:
        return decode(data)
    except msgspec.ValidationError:
        aligned = align(bytes(data), cls)
    return decode(aligned)


def custom_classes(annotation: Any) -> Iterator[type]:
    """Yield the classes in an annotation, at any depth, that msgspec cannot decode by itself."""
    if type(annotation) is type and annotation in SCALARS:
        return
    nodes: list[Any] = [root := msgspec.inspect.type_info(annotation)]
    seen = {id(root)}  # types may be recursive
    while nodes:
        node = nodes.pop()
        if isinstance(node, msgspec.inspect.CustomType):
            cls = get_origin(node.cls) or node.cls
            if isinstance(cls, type) and not _accepts_plain_data(cls) and _real_class_behind(cls) is None:
                yield cls
        elif isinstance(node, (tuple, msgspec.inspect.Type, msgspec.inspect.Field)):
            parts = node if isinstance(node, tuple) else msgspec.structs.astuple(node)
            nodes += [part for part in parts if id(part) not in seen]
            seen.update(map(id, parts))


def _encodable_base_class(cls: Any) -> Any:
    return next((base for base in getattr(cls, "__mro__", ()) if _full_name(base) in _TO_BASE_CLASS), None)


def _full_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__name__}"


def _convert_to_base_class(value: Any) -> Any:
    """Convert an instance of a subclass of ``datetime`` or the like to that base class, or else raise TypeError."""
    name, base = type(value).__name__, _encodable_base_class(type(value))
    if base is None:
        raise TypeError(f"objects of type {name} have no encoding; see app.codec()")
    # If the converted value differs, the subclass holds data that the base class would lose, such as nanoseconds.
    if (plain := _TO_BASE_CLASS[_full_name(base)](base, value)) != value and value == value:
        raise TypeError(f"this {name} would change as a {base.__name__}: convert it, or declare app.codec({name}, ...)")
    return plain


def with_base_classes(key: Any) -> Any:
    """If a component's key is an instance of a subclass of ``datetime`` or the like, convert it to that base class.

    If the key is a tuple, convert each of its items.
    """
    if type(key) is tuple:
        return tuple(map(with_base_classes, key))
    return key if _encodable_base_class(type(key)) is None else _convert_to_base_class(key)


def _real_class_behind(cls: Any) -> Any:
    """If a class stands in for ``datetime`` or the like, as freezegun's do, return the real class, and else None."""
    base = _encodable_base_class(cls)
    return base if base is not None and issubclass(base, cls) else None


def _default_factory_for(annotation: Any) -> Callable[[], Any] | None:
    """Derive the factory of a ``defaultdict`` from the type of its values, because a function cannot be stored."""
    kind, *others = members(annotation)
    cls = class_of(kind)
    if others or cls is Any or not isinstance(cls, type):
        return None
    return functools.partial(cls, _default_factory_for((Any, *get_args(kind))[-1])) if cls is defaultdict else cls


def _accepts_plain_data(cls: type) -> bool:
    """Return whether ``cls`` is a base of some built-in scalar, list or dict, as ``object`` and ``Iterable`` are."""
    try:
        return any(issubclass(plain, cls) for plain in (*SCALARS, list, dict))
    except TypeError:  # issubclass() refuses a Protocol
        return False


def _classes_in(annotation: Any, aliases: tuple[object, ...] = ()) -> Iterator[Any]:
    """Yield the classes in an annotation, expanding aliases made with ``type X = ...``.

    ``aliases`` has the aliases that are being expanded, so that a recursive alias does not loop.
    """
    yield (origin := get_origin(annotation) or annotation)
    # Compare the class name, because typing_extensions has its own TypeAliasType.
    if type(origin).__name__ == "TypeAliasType" and origin not in aliases:
        yield from _classes_in(origin.__value__, (*aliases, origin))
    for argument in get_args(annotation):
        yield from _classes_in(argument, aliases)


def _fields_of(value: Any) -> dict[Any, Any] | None:
    """Return the fields of a struct, a dataclass or an attrs class."""
    tag = {}
    if isinstance(value, msgspec.Struct):
        names, config = list(value.__struct_fields__), value.__struct_config__
        tag = {config.tag_field: config.tag} if config.tag_field else {}
    elif dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    elif hasattr(value, "__attrs_attrs__"):
        names = [field.name for field in value.__attrs_attrs__]
    else:
        return None
    return tag | {name: item for name in names if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET}


@contextlib.contextmanager
def _as_value_error() -> Iterator[None]:
    """Turn the errors of converters and validators into ValueError, to which msgspec adds the field's path."""
    try:
        yield
    except TypeError, ValueError:
        raise
    except Exception as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error
