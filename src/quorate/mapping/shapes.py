"""Decodes the keys of a mapping into a plain dictionary, a type that msgspec supports, or a pydantic model.

A shape decodes each value separately, so that an error names its key, and then builds the settings object. The key
``db/port`` is the field ``port`` of the field ``db``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import re
import types
import typing
from collections.abc import Callable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Final, Protocol, Union

from quorate._process.fork_delay import lazy_import
from quorate._switches import parse_boolean
from quorate.errors import ConfigError, InvalidArgument
from quorate.mapping.notation import advice, construct, rewritten
from quorate.mapping.text import plain, text_of
from quorate.mapping.versions import DELETED, Versions, apply, is_same
from quorate.values import models

__all__ = ["Plain", "Shape", "shape_of"]

_UNKNOWN: Final = object()
"""The type of a key that matches no field."""
_SPARE_KEYS: Final = 256
_FORMS: Final = {
    "array": '; write JSON, as ["a", "b"]',
    "object": '; write JSON, as {"a": 1}',
}


class Shape(Protocol):
    """How values are decoded. ``key`` is relative to the mapping's prefix, ``prefix`` is for errors."""

    def decode(self, prefix: str, key: str, value: bytes) -> Any:
        """Decode one value. Raises ConfigError that names the key and the cause."""

    def change(self, prefix: str, changes: Mapping[str, Any]) -> Any:
        """Apply decoded values and DELETED, and return the settings object: a new one if it differs from the last.

        After an exception, such as ConfigError, nothing has changed.
        """


class Plain:
    """A dictionary of plain values by key."""

    def __init__(self) -> None:
        self._versions = Versions()

    def decode(self, prefix: str, key: str, value: bytes) -> Any:
        text = text_of(value, prefix + key)
        try:
            return plain(text)
        except ValueError as error:
            raise _invalid_setting(prefix + key, text, str(error)) from None

    def change(self, prefix: str, changes: Mapping[str, Any]) -> dict[str, Any]:
        return self._versions.change(changes)


def shape_of(type: Any) -> Shape:
    """Return the shape for ``client.mapping(type=...)``. Raises ConfigError if msgspec is missing."""
    if type is None or type is dict:
        return Plain()
    try:
        with lazy_import():
            import msgspec
    except ImportError:
        raise ConfigError("mapping(type=...) needs msgspec: pip install msgspec") from None
    from_plain = None
    if typing.get_origin(type) is Annotated:  # app.settings() adds the codec of an app in this way
        type, *_, codec = typing.get_args(type)
        from_plain = getattr(codec, "from_plain", None)
    if _fields(type) is None and typing.get_origin(type) is not dict:
        raise InvalidArgument(
            f"invalid type {type!r}: expected a msgspec.Struct, a dataclass, a TypedDict, a pydantic model, or "
            "dict[str, ...]"
        )
    return (_Dictionary if typing.get_origin(type) is dict else _Object)(type, msgspec, from_plain)


class _Typed:
    """Settings of one type, converted by msgspec."""

    def __init__(self, type: Any, msgspec: Any, from_plain: Callable[[Any, Any], Any] | None) -> None:
        self._from_plain = from_plain
        self._type = type
        self._msgspec = msgspec
        self._field_cache: dict[str, tuple[tuple[str, ...], Any]] = {}

    def _field_of(self, key: str) -> tuple[tuple[str, ...], Any]:
        if key not in self._field_cache:
            self._field_cache[key] = _field_of(self._type, key) or ((key,), _UNKNOWN)
        return self._field_cache[key]

    def decode(self, prefix: str, key: str, value: bytes) -> Any:
        _, field_type = self._field_of(key)
        if field_type is _UNKNOWN:
            return None
        text = text_of(value, prefix + key)
        try:
            return self._convert_field(text, field_type) if self._is_in_model(key) else self._convert(text, field_type)
        except (ValueError, OverflowError, RecursionError) as error:
            if self._is_hidden(key):  # the cause may quote the text too
                raise ConfigError(
                    f"the setting {prefix}{key} does not fit its type: correct its value, which is hidden here"
                ) from None
            raise _invalid_setting(prefix + key, text, _advice(text, field_type, str(error))) from None

    def _parents(self, key: str) -> list[Any]:
        path = self._field_of(key)[0]
        inner = (self._field_of("/".join(path[:depth]))[1] for depth in range(1, len(path)))
        return list(map(_bare, (self._type, *inner)))

    def _is_in_model(self, key: str) -> bool:
        return any(map(models.is_model, self._parents(key)))

    def _is_hidden(self, key: str) -> bool:
        """Return whether a setting is or contains a secret or an excluded field."""
        path, field_type = self._field_of(key)
        for parent, name in zip(self._parents(key), path, strict=True):
            if isinstance(parent, type) and name in models.exclusions(parent):
                return True
        seen = [field_type]
        for kind in seen:
            fields = (isinstance(kind, type) and _fields(kind)) or {}
            if models.is_secret(typing.get_origin(kind) or kind) or (fields and models.exclusions(kind)):
                return True
            seen += [inner for inner in (*typing.get_args(kind), *fields.values()) if inner not in seen]
        return False

    def _convert_field(self, text: str, field_type: Any) -> Any:
        """Convert the field of a model as far as possible. Its validators may accept more than its annotation."""
        with contextlib.suppress(ValueError, TypeError):
            return self._convert(text, field_type)
        with contextlib.suppress(ValueError):
            return self._msgspec.json.decode(text) if text[:1] in ("[", "{") else text
        return text

    def _construct(self, kind: Any, value: Any) -> Any:
        if models.is_pydantic(kind):
            return models.validate(kind, value, by_alias=True)
        return construct(kind, value if self._from_plain is None else self._from_plain(kind, value))

    def _convert(self, text: str, field_type: Any) -> Any:
        convert = functools.partial(self._msgspec.convert, dec_hook=self._construct)
        if field_type is Any:
            return plain(text)
        kinds = _kinds(field_type)
        if text == "null" and types.NoneType in kinds:
            return None
        if text[:1] in ('"', "[", "{"):
            try:
                data = self._msgspec.json.Decoder(float_hook=Decimal).decode(text)  # a float would lose digits
                return convert(_rewritten_json(data, field_type), field_type, strict=False)
            except ValueError:
                with contextlib.suppress(ValueError):
                    return convert(text, field_type)  # text that only begins like JSON
                raise
        try:
            return convert(rewritten(text, kinds), field_type, strict=False)
        except ValueError:
            if (truth := parse_boolean(text)) is not None:
                with contextlib.suppress(ValueError):
                    return convert(str(truth).lower(), field_type, strict=False)
            raise

    def _limit_cache(self, count: int) -> None:
        if len(self._field_cache) > 2 * count + _SPARE_KEYS:
            self._field_cache.clear()  # most of its keys were deleted

    def _tree_of(self, prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
        tree: dict[str, Any] = {}
        for key in sorted(values):
            (*parents, name), field_type = self._field_of(key)
            if field_type is _UNKNOWN and models.is_model(self._type):
                continue
            branch = tree
            for depth, parent in enumerate(parents, 1):
                branch = branch.setdefault(parent, {})
                if not isinstance(branch, dict):
                    parent_key = prefix + "/".join(parents[:depth])
                    raise ConfigError(f"{parent_key} and {prefix}{key} are both set; delete one of them")
            value = values[key]
            branch[name] = dict(value) if type(value) is dict else value  # keys below this one are added to it
        return tree

    def _build(self, prefix: str, tree: dict[str, Any]) -> Any:
        try:
            return self._msgspec.convert(tree, self._type, strict=False, dec_hook=self._construct)
        except ValueError as error:
            raise ConfigError(_with_keys(prefix, str(error))) from None


class _Dictionary(_Typed):
    """A ``dict[...]``. Its entries do not depend on each other, so a change converts only its own."""

    def __init__(self, type: Any, msgspec: Any, from_plain: Callable[[Any, Any], Any] | None) -> None:
        super().__init__(type, msgspec, from_plain)
        self._versions = Versions()
        self._entries: dict[str, tuple[Any, dict[str, Any]]] = {}  # by name: the converted name, and decoded values
        self._count = 0  # of the values of all entries

    def change(self, prefix: str, changes: Mapping[str, Any]) -> Any:
        self._limit_cache(self._count)
        touched: dict[str, dict[str, Any]] = {}
        for key in sorted(changes):
            name = self._field_of(key)[0][0]
            if name not in touched:
                touched[name] = dict(self._entries[name][1]) if name in self._entries else {}
            apply(touched[name], {key: changes[key]})
        built = {name: self._build(prefix, self._tree_of(prefix, values)) for name, values in touched.items()}
        converted: dict[Any, Any] = {}
        for name, values in touched.items():
            if (old := self._entries.pop(name, None)) is not None:
                self._count -= len(old[1])
                converted.setdefault(old[0], DELETED)
            for converted_name, value in built[name].items():
                self._entries[name] = (converted_name, values)
                self._count += len(values)
                converted[converted_name] = value
        return self._versions.change(converted)


class _Object(_Typed):
    """An object with fields. Its class may check them together, so each change converts all of them."""

    def __init__(self, type: Any, msgspec: Any, from_plain: Callable[[Any, Any], Any] | None) -> None:
        super().__init__(type, msgspec, from_plain)
        self._values: dict[str, Any] = {}
        self._tree: dict[str, Any] | None = None  # of those values; None after a failure
        self._object: Any = None

    def change(self, prefix: str, changes: Mapping[str, Any]) -> Any:
        self._limit_cache(len(self._values))
        tree, self._tree = self._tree, None
        if tree is None or not all(self._change_in_place(tree, *change) for change in changes.items()):
            apply(values := dict(self._values), changes)
            tree = self._tree_of(prefix, values)
        built = self._build(prefix, tree)
        apply(self._values, changes)
        self._tree = tree
        if not is_same(self._object, built):
            self._object = built
        return self._object

    def _change_in_place(self, tree: dict[str, Any], key: str, value: Any) -> bool:
        """Change an entry of a dictionary field that has other entries too. Return False for any other change."""
        (*parents, name), _ = self._field_of(key)
        branch: Any = tree
        for depth, parent in enumerate(parents, 1):
            if (branch := branch.get(parent)) is None or "/".join(parents[:depth]) in self._values:
                return False
        if not parents or len(branch) < 2 or typing.get_origin(self._parents(key)[-1]) is not dict:
            return False
        if isinstance(branch.get(name), dict) or isinstance(value, dict):  # other keys may lie below it
            return False
        apply(branch, {name: value})
        return True


def _kinds(type: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without Annotated and NewType."""
    if typing.get_origin(type) is Annotated:
        return _kinds(typing.get_args(type)[0])
    if typing.get_origin(type) in (Union, types.UnionType):
        return [kind for member in typing.get_args(type) for kind in _kinds(member)]
    return _kinds(type.__supertype__) if isinstance(type, typing.NewType) else [type]


def _bare(type: Any) -> Any:
    """Return a type without Annotated and without "or None"."""
    others = [kind for kind in _kinds(type) if kind is not types.NoneType]
    return others[0] if len(others) == 1 else type


def _rewritten_json(value: Any, type: Any) -> Any:
    """Apply the notation of single values to those inside decoded JSON."""
    bare = _bare(type)
    inner = [argument for argument in typing.get_args(bare) if argument is not ...]
    if isinstance(value, str) or (bare is datetime and isinstance(value, int)):
        return rewritten(str(value), _kinds(type))
    if isinstance(value, Decimal):
        return value if Decimal in _kinds(type) and float not in _kinds(type) else _finite(value)
    if isinstance(value, list) and typing.get_origin(bare) is tuple and len(inner) == len(value):
        return list(map(_rewritten_json, value, inner, strict=False))
    if isinstance(value, list):
        return [_rewritten_json(item, inner[0] if len(inner) == 1 else Any) for item in value]
    if isinstance(value, dict):
        fields = _fields(bare) or {}
        default = inner[1] if typing.get_origin(bare) is dict and inner else Any
        return {name: _rewritten_json(item, fields.get(name, default)) for name, item in value.items()}
    return value


def _finite(number: Decimal) -> float:
    if math.isinf(rounded := float(number)):
        raise ValueError("the number is out of range")
    return rounded


def _fields(type: Any) -> dict[str, Any] | None:
    """Return the fields of a class by their serialized names, or None if it has no fields."""
    if hasattr(type, "__struct_fields__"):
        import msgspec

        return {field.encode_name: field.type for field in msgspec.structs.fields(type)}
    if models.is_model(type):
        return {
            key: field.annotation
            for name, field in type.model_fields.items()
            for key in (name, *getattr(field.validation_alias, "choices", [field.validation_alias]))
            if isinstance(key, str)
        }
    if dataclasses.is_dataclass(type) or typing.is_typeddict(type):
        return typing.get_type_hints(type, include_extras=True)
    return None


def _field_of(type: Any, key: str) -> tuple[tuple[str, ...], Any] | None:
    """Return the path of a key's field in this type, and the field's type. Return None if no field matches."""
    type = _bare(type)
    name, slash, rest = key.partition("/")
    if (fields := _fields(type)) is not None:
        inner = fields.get(name, _UNKNOWN)
        if inner is _UNKNOWN:
            return None
    elif typing.get_origin(type) is dict:
        inner = typing.get_args(type)[1]
        if _fields(_bare(inner)) is None and typing.get_origin(_bare(inner)) is not dict:
            return (key,), inner
    else:
        return None
    if not slash:
        return (name,), inner
    below = _field_of(inner, rest)
    return None if below is None else ((name, *below[0]), below[1])


def _invalid_setting(key: str, text: str, cause: str) -> ConfigError:
    shown = text if len(text) <= 60 else f"{text[:57]}..."
    return ConfigError(f"the setting {key} is {shown!r}: {cause}")


def _advice(text: str, type: Any, message: str) -> str:
    """Rewrite an error of msgspec so that it says what to write."""
    if match := re.search(r"Expected `(.+?)`, got `str`( - at .*)?$", message):
        field_type = match[1].replace(" | null", "")
        message = f"expected {field_type}{_FORMS.get(field_type, '')}"
    elif re.match(r"Expected `[^`]+` ", message):
        return _uncapitalized(message)  # a constraint such as >= 1; the notation is right
    form = advice(text, _bare(type))
    if form is None:
        return _uncapitalized(message)
    return f"{_uncapitalized(message)}; {form}{', or null' if types.NoneType in _kinds(type) else ''}"


def _with_keys(prefix: str, message: str) -> str:
    """Rewrite an error of msgspec about the settings object so that it names keys."""
    problem, _, path = message.partition(" - at `$")
    inside = path.rstrip("`").strip(".").replace(".", "/")
    inside = f"{inside}/" if inside else ""
    if missing := re.fullmatch(r"Object missing required field `(.+)`", problem):
        key = f"{prefix}{inside}{missing[1]}"
        return f"the setting {key} is missing; set it with `quorate put {key} VALUE`"
    return f"the settings {prefix}{inside} cannot be used: {_uncapitalized(problem)}"


def _uncapitalized(sentence: str) -> str:
    """Lowercase the first letter, unless it begins an acronym such as "JSON"."""
    return sentence if sentence[1:2].isupper() else sentence[:1].lower() + sentence[1:]
