"""Converts stored values to and from JSON. The command line and the HTTP API both read JSON only here. No I/O.

MessagePack has types that JSON lacks. Their values become objects whose only key is a *tag* like ``$bytes``:

>>> data = msgspec.msgpack.encode({"photo": b"\\xff", "votes": {7: math.inf}})
>>> to_json(data)
{'photo': {'$bytes': '/w=='}, 'votes': {'$map': [[7, {'$float': 'inf'}]]}}
>>> from_json(to_json(data)) == data
True

:func:`read_value` and :func:`read_arguments` convert JSON to declared types, and never change a value silently:

>>> read_value(parse_json(b"[12.50]"), list[Decimal], Codec())
[Decimal('12.50')]
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Final, Literal, Protocol, TypeAlias, final, get_args

import msgspec

from quorate.app.common.entropy import random_id
from quorate.app.values.codec import Codec
from quorate.app.values.hidden import MASK, conceal, conceal_encoded, has_masked_secret
from quorate.errors import InvalidArgument
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field, class_of, fields_of, is_record, item_kinds, members
from quorate.values.constraints import Constrain, Violation, constraints_of

__all__ = [
    "InvalidField", "Number", "from_json", "key_fields", "key_of", "parse_json", "parse_word", "read_arguments",
    "read_value", "show", "timestamp", "to_json",
]  # fmt: skip

Position: TypeAlias = tuple[str | int, ...]
"""The path to a part of a value, as field names and list indexes."""

TEST_DECODES_MAX: Final = 100
"""The most extra decodes that ``_Reader`` spends on one value.

Each extra decode puts a test string into one field, to find out whether the type keeps what is in that field.
"""

_TAGS: Final = frozenset({"$bytes", "$time", "$float", "$map", "$msgpack"})
_TIMESTAMP_MAX: Final = 253_402_300_799  # the last second of the year 9999
_ERROR_PATH: Final = re.compile(r" - at `(?:key` in `)?\$(.*)`$")
_EXPECTS_TEXT: Final = re.compile(r"Expected `str[^`]*`, got `(int|float|bool|null)`|should be a valid string")


@final
class InvalidField(InvalidArgument):
    """A part of a JSON value that does not fit its type. ``field`` is its path, such as ``lines[2].price``."""

    field: str = ""


class Callee(Protocol):
    """The attributes of a method that :func:`read_arguments` needs. ``shown`` is its name in error messages."""

    @property
    def shown(self) -> str: ...
    @property
    def parameters(self) -> Sequence[Field]: ...
    @property
    def codec(self) -> Codec: ...


@final
class Number(float):
    """A JSON number with a fraction or an exponent, which remembers its digits.

    >>> Number("0.1").is_exact, Number("0.10000000000000001").is_exact, Number("1234567890123456789.01").is_exact
    (True, True, False)
    """

    def __init__(self, text: str) -> None:
        self.text: Final = text

    @property
    def is_in_range(self) -> bool:
        """Whether the float is finite and has not underflowed to zero."""
        return math.isfinite(self) and (bool(self) or not self.text.lower().partition("e")[0].strip("-0."))

    @property
    def is_exact(self) -> bool:
        """Whether the float has lost none of the digits in ``text``: printing it can reproduce them."""
        if not self.is_in_range or not self:
            return self.is_in_range
        written = Decimal(self.text)
        return written in (Decimal(repr(self)), Decimal(f"{self:.{len(written.as_tuple().digits)}g}"))

    @property
    def loss(self) -> str:
        """The error message for a number that would lose digits as a float."""
        return (
            f'the number {self.text} would become the float {self!r}; write "{self.text}" in double quotes for a '
            f'Decimal, or {{"$float": "{self.text}"}} to round it'
        )


def to_json(data: bytes | msgspec.Raw) -> Any:
    """Decode a stored value into data that ``json.dumps()`` accepts."""
    try:
        return _tagged(msgspec.msgpack.decode(data))
    except msgspec.DecodeError, TypeError, RecursionError:  # such as a dict whose keys are structs
        return {"$msgpack": _base64(bytes(data))}


def show(data: bytes | msgspec.Raw, *, has_encoded_values: bool = False) -> Any:
    """Like :func:`to_json`, but mask secrets and excluded fields, so that the value can be shown to an operator.

    Pass ``has_encoded_values`` for one of Quorate's own records, which hold the app's encoded values as bytes.
    """
    shown = conceal(data, shows_names=True)
    return to_json(conceal_encoded(shown) if has_encoded_values else shown)


def _tagged(value: Any) -> Any:
    match value:
        case list() | tuple():
            return [_tagged(item) for item in value]
        case dict() if all(isinstance(key, str) and key not in _TAGS for key in value):
            return {key: _tagged(item) for key, item in value.items()}
        case dict():
            return {"$map": _tagged(list(value.items()))}
        case bytes():
            return {"$bytes": _base64(value)}
        case datetime():
            return {"$time": value.isoformat()}
        case float() if not math.isfinite(value):
            return {"$float": str(value)}
        case msgspec.msgpack.Ext():
            return {"$msgpack": _base64(msgspec.msgpack.encode(value))}
    return value


def from_json(value: Any) -> bytes:
    """Encode parsed JSON as MessagePack, which undoes :func:`to_json`. Raises InvalidArgument."""
    try:
        return msgspec.msgpack.encode(_untagged(value))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidArgument(f"the value cannot be encoded: {error}") from None


def _untagged(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(_untagged, value))
    if isinstance(value, Number):
        if not value.is_exact:
            raise ValueError(value.loss)
        return float(value)
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        raise ValueError(f'the integer {value} needs more than 64 bits; write "{value}" in double quotes for a Decimal')
    if not isinstance(value, dict):
        return value
    match list(value.items()):
        case [("$bytes", text)]:
            return base64.b64decode(text, validate=True)
        case [("$time", text)]:
            return msgspec.convert(text, Annotated[datetime, msgspec.Meta(tz=True)])
        case [("$float", text)]:
            return float(text)
        case [("$map", pairs)]:
            return _dict_without_duplicates(_untagged(pairs))
        case [("$msgpack", text)]:
            return msgspec.msgpack.decode(base64.b64decode(text, validate=True), type=msgspec.Raw)
    return {key: _untagged(item) for key, item in value.items()}


def _dict_without_duplicates(pairs: Sequence[tuple[Any, Any]]) -> dict[Any, Any]:
    members = {}
    for key, item in pairs:
        if key in members:
            raise InvalidArgument(f"the key {key!r} occurs twice in one JSON object: remove one")
        members[key] = item
    return members


_decode_json: Final = json.JSONDecoder(parse_float=Number, object_pairs_hook=_dict_without_duplicates).decode


def parse_json(text: bytes, *, is_shell: bool = False) -> Any:
    """Parse JSON in any Unicode encoding, with or without a byte order mark. Raises InvalidArgument.

    A number that is not an integer becomes a :class:`Number`. With ``is_shell``, the example in an error is quoted for
    a shell.
    """
    try:
        return _decode_json(text.decode(json.detect_encoding(text), "surrogatepass"))
    except InvalidArgument:
        raise
    except UnicodeDecodeError as error:
        raise InvalidArgument(f"invalid JSON: {error}; save it as UTF-8") from None
    except (ValueError, RecursionError) as error:
        # Do not quote an object or an array, which may contain secrets. The parser's error gives the position.
        shown = "" if text.lstrip().startswith((b"{", b"[")) else f" {text[:60].decode(errors='replace')!r}"
        example = "'\"anna\"'" if is_shell else '"anna"'
        raise InvalidArgument(f"invalid JSON{shown}: {error}; text needs double quotes, as in {example}") from None


def parse_word(word: bytes) -> Any:
    """Parse a shell argument or URL query value: as text, unless it looks like JSON. Raises InvalidArgument.

    >>> parse_word(b"anna"), parse_word(b"10115"), parse_word(b'"10115"')
    ('anna', 10115, '10115')
    """
    try:
        return parse_json(word, is_shell=True)
    except InvalidArgument:
        if word.lstrip().startswith((b"{", b"[", b'"')):
            raise
        return word.decode(errors="surrogateescape")


def read_arguments(method: Callee, values: Any, *, is_shell: bool = False) -> tuple[Any, ...]:
    """Convert a parsed JSON object to all arguments of a method, in order. Raises InvalidField; see ``read_value``."""
    names = [parameter.name for parameter in method.parameters]
    if not isinstance(values, dict):
        raise _invalid("", f"{method.shown}: expected a JSON object of arguments; {_list_parameters(names)}")
    for name in values:
        if name not in names:
            raise _invalid(name, f"{method.shown}: unexpected argument {name!r}; {_list_parameters(names)}")
    for parameter in method.parameters:
        if parameter.name not in values and parameter.default is NO_DEFAULT:
            raise _invalid(parameter.name, f"{method.shown}: the argument {parameter.name!r} is missing")
    try:
        return tuple(
            read_value(
                values[parameter.name], parameter.annotation, method.codec, name=parameter.name, is_shell=is_shell
            )
            if parameter.name in values
            else parameter.default
            for parameter in method.parameters
        )
    except InvalidField as error:
        raise _invalid(error.field, f"{method.shown}: {error}") from None


def _list_parameters(names: list[str]) -> str:
    return f"the parameters are: {', '.join(names) or 'none'}"


def read_value(value: Any, annotation: Any, codec: Codec, *, name: str = "", is_shell: bool = False) -> Any:
    """Convert a result of :func:`parse_json` to a type. Raises InvalidField, whose ``field`` begins with ``name``.

    A ``Decimal`` gets the digits that were written. A field that the type would ignore is refused. A number that would
    be rounded is refused too, unless it is declared as a ``float``. Numeric keys of a dict may be written as strings.

    ``is_shell`` says that the value was typed on a command line, so the hints in errors are quoted for a shell.
    Without ``is_shell``, a string given for ``bytes`` is read as Base64, as in a JSON schema.
    """
    if _has_declared_type(value, annotation):
        return value
    result = _convert(value, annotation, codec, name, is_shell)
    if (constrain := constraints_of(annotation)) is not None:
        result = _constrained(constrain, result, name)
    if has_masked_secret(result, annotation):
        advice = "pass the secret itself" + ", which --reveal prints" * is_shell
        raise _invalid(name, f'{name or "the value"} has the mask "{MASK}" in place of a secret: {advice}')
    return result


def _constrained(constrain: Constrain, value: Any, name: str) -> Any:
    try:
        return constrain(value)
    except Violation as error:
        field = f"{name}{error.path}".removeprefix(".")
        raise _invalid(field, f"{field}: {error.problem}" if field else error.problem) from None


def _convert(value: Any, annotation: Any, codec: Codec, name: str, is_shell: bool) -> Any:
    try:
        if _fast_path_check(annotation)(value):
            return codec.decode(_encode_directly(value), annotation)
    except TypeError, ValueError, OverflowError, RecursionError, msgspec.DecodeError:
        pass  # fall back to _Reader, which names the invalid field, and supports unhashable annotations
    try:
        return _Reader(annotation, codec, name, is_shell).read(value)
    except RecursionError:
        raise _invalid(name, f"{name or 'the value'} is nested too deeply") from None


def _has_declared_type(value: Any, annotation: Any) -> bool:
    """Return whether a value already has its declared type, and needs no conversion."""
    return type(value) is annotation and (
        (annotation is str and value.isascii()) or (annotation is int and value.bit_length() < 64)
    )


_encode_directly: Final = msgspec.msgpack.Encoder(enc_hook=float).encode


@functools.lru_cache(maxsize=1024)
def _fast_path_check(annotation: Any) -> Callable[[Any], bool]:
    """Return a function that tests whether a value can be decoded directly, without ``_Reader``.

    Such a value has no ``$`` tag, no Base64, no unknown field, and no number whose digits must be kept.
    """
    types = [kind for kind in members(annotation) if kind is not type(None)]
    kind = types[0] if len(types) == 1 else Any
    cls, arguments = class_of(kind), get_args(kind)
    takes_text = not _are_all_subclasses(_with_root_types(types), (bytes, bytearray))
    is_root = getattr(kind, "__pydantic_root_model__", False)
    checks: dict[Any, Callable[[Any], bool]] = {}  # filled on first use, because a type may contain itself

    def check_field(name: str) -> Callable[[Any], bool]:
        fields = _declared_fields(kind) if isinstance(kind, type) and not is_root else {}
        return checks.setdefault(name, _fast_path_check(fields[name])) if name in fields else lambda _: False

    def check(value: Any) -> bool:
        if type(value) is str:
            return takes_text
        if type(value) is Number:
            return kind is float and value.is_in_range
        if type(value) is list:
            return cls in (list, set) and len(arguments) == 1 and all(map(_fast_path_check(arguments[0]), value))
        if type(value) is not dict:
            return True
        if not _TAGS.isdisjoint(value):
            return False
        if cls is dict and arguments[:1] == (str,):
            return all(map(_fast_path_check(arguments[1]), value.values()))
        for name, item in value.items():  # noqa: SIM110 - twice as fast as all()
            if not (checks.get(name) or check_field(name))(item):
                return False
        return True

    return check


@functools.lru_cache(maxsize=1024)
def _declared_fields(cls: type) -> dict[str | int, Any]:
    """Return the annotations of the fields that decoding sets, by key. The type never ignores these keys."""
    return {field.key: field.annotation for field in fields_of(cls) if field.is_settable}


def _invalid(field: str, message: str) -> InvalidField:
    error = InvalidField(message)
    error.field = field
    return error


@final
class _Reader:
    """Converts one JSON value to a type, and refuses it if the type would silently change it.

    Only the codec knows what a type does with a value, especially with pydantic and converters. So the reader decodes
    the value, encodes the result again, and compares that with the input. If a number comes back as a string, as for a
    ``Decimal``, the reader decodes again with the number's original digits as a string. If a field does not come back,
    the reader decodes the value again with a test string in that field, to find out whether the type ignores the field.
    """

    def __init__(self, annotation: Any, codec: Codec, name: str, is_shell: bool) -> None:
        self._annotation, self._codec, self._name, self._is_shell = annotation, codec, name, is_shell
        self._numbers: dict[Position, Number] = {}
        self._declaration_ids: dict[Position, object] = {}
        """For each number and field to check, an id of the annotation that declares it.

        Positions with the same id, such as the items of one list, need only one call of ``_does_text_survive``.
        """
        self._text_survives: dict[object, bool | None] = {}
        """The cached results of ``_does_text_survive``."""
        self._inner_types: dict[tuple[int, str | int], list[Any]] = {}
        self._pydantic_type_list_ids: set[int] = set()
        """The ``id()`` of each list in ``_inner_types`` whose types are inside a pydantic model, which decodes them.

        These types need no ``$bytes`` tag, because pydantic reads a string for ``bytes`` as plain text, not as Base64.
        """

    def read(self, written: Any) -> Any:
        value = self._prepare(written, _with_root_types(members(self._annotation)), ())
        try:
            result = self._decode(value)
        except InvalidField as error:
            raise _invalid(error.field, f"{error}{self._quoting_hint(written, str(error))}") from None
        if not self._declaration_ids:
            return result
        reencoded = self._reencode(result)
        self._check_fields(value, reencoded)
        digits = _digits_of_decimals(self._numbers, reencoded)
        value = _replaced(value, digits) if digits else value
        for position, number in self._numbers.items():
            if position in digits or number.is_exact:
                continue
            # A number may be rounded only if it is declared as a float, not as Any. To tell the two apart, put a string
            # in the number's place and decode again: Any keeps the string, and float does not.
            is_float = isinstance(reencoded.get(position), float) and not self._does_text_survive(
                value, position, number.text
            )
            if not (is_float and number.is_in_range):
                raise self._error(_format_position(position), number.loss)
        return self._decode(value) if digits else result

    def _prepare(self, value: Any, types: list[Any], position: Position) -> Any:
        """Record the numbers and fields to check. Add ``$`` tags where strings stand for bytes or numeric keys."""
        if isinstance(value, Number):
            if value.is_integer() and abs(value) <= 2**53 and _takes_only_integers(types) and value.is_exact:
                return int(value)  # in a JSON schema, 1.0 is an integer
            self._numbers[position] = value
            self._declaration_ids.setdefault(position, id(types) if types else _without_indexes(position))
            return float(value)
        if isinstance(value, str):
            is_base64 = (
                not self._is_shell
                and _are_all_subclasses(types, (bytes, bytearray))
                and id(types) not in self._pydantic_type_list_ids
            )
            return {"$bytes": value} if is_base64 else value
        if isinstance(value, list):
            return [
                self._prepare(item, self._types_inside(types, at), (*position, at)) for at, item in enumerate(value)
            ]
        if not isinstance(value, dict):
            return value
        is_tagged = len(value) == 1 and value.keys() <= _TAGS
        declared_fields = _declared_fields(types[0]) if len(types) == 1 and isinstance(types[0], type) else {}
        if not (is_tagged or declared_fields) and (pairs := _with_number_keys(value, types)):
            value, is_tagged = {"$map": pairs}, True
        prepared = {}
        for key, item in value.items():
            if key in declared_fields and _has_declared_type(item, declared_fields[key]):
                prepared[key] = item
                continue
            item_types, at = self._types_inside(types, key), (*position, key)
            if not (is_tagged or key in declared_fields):
                self._declaration_ids[at] = id(item_types) if item_types else _without_indexes(at)
            prepared[key] = self._prepare(item, item_types, at)
        return prepared

    def _types_inside(self, types: list[Any], element: str | int) -> list[Any]:
        """Return the possible types of one part of a value. ``element`` is its field name or index.

        ``types`` are the possible types of the whole value.

        The result is cached, so all items of a JSON array share one list of types. ``_declaration_ids`` relies on that,
        because it stores the list's ``id()``.
        """
        if not any(is_record(class_of(kind)) or class_of(kind) is tuple for kind in types) and element not in _TAGS:
            element = "" if isinstance(element, str) else 0
        if (inner := self._inner_types.get((id(types), element))) is None:
            if element == "$map":
                inner = [list[tuple[key, item]] for key in item_kinds(types, 0) for item in item_kinds(types, 1)]  # type: ignore[valid-type]
            else:
                fields = [field for kind in types for field in fields_of(kind) if field.key == element]
                inner = [kind for field in fields for kind in members(field.annotation)]
                inner += [] if element in _TAGS else item_kinds(types, 1 if isinstance(element, str) else element)
            inner = self._inner_types[id(types), element] = _with_root_types(inner)
            if id(types) in self._pydantic_type_list_ids or any(models.is_pydantic(class_of(kind)) for kind in types):
                self._pydantic_type_list_ids.add(id(inner))
        return inner

    def _decode(self, value: Any) -> Any:
        try:
            return self._codec.decode(from_json(value), self._annotation)
        except InvalidArgument as error:
            position = next((at for at, part in reversed(list(_parts(value))) if not _is_encodable(part)), ())
            raise self._error(_format_position(position), str(error)) from None
        except msgspec.DecodeError as error:
            at = _ERROR_PATH.search(text := str(error))
            problem, path = (text[: at.start()], at[1]) if at else (text, "")
            if not path and isinstance(self._annotation, type):
                problem = problem.replace("Expected `object`", f"Expected `{self._annotation.__name__}`")
            refusal = self._error(path, problem)
            refusal.field = f"{refusal.field}{_rest_of_error_path(error)}".removeprefix(".")
            raise refusal from None

    def _reencode(self, result: Any) -> dict[Position, Any]:
        try:
            return dict(_parts(to_json(self._codec.encode(result))))
        except (TypeError, ValueError, OverflowError) as error:
            raise self._error("", f"the value cannot be encoded: {error}") from None

    def _does_text_survive(self, value: Any, position: Position, text: str) -> bool | None:
        """Put ``text`` at ``position`` in a copy of ``value``, decode the copy, and return whether ``text`` is kept.

        Returns None if the declared type refuses the copy.
        """
        test_key = (self._declaration_ids[position], text.startswith("probe"))
        if test_key not in self._text_survives:
            if len(self._text_survives) == TEST_DECODES_MAX:
                raise self._error(_format_position(position), "too many fields cannot be checked: send a smaller value")
            self._text_survives[test_key] = None
            with contextlib.suppress(InvalidField):
                self._text_survives[test_key] = (
                    text in self._reencode(self._decode(_replaced(value, {position: text}))).values()
                )
        return self._text_survives[test_key]

    def _check_fields(self, value: Any, reencoded: Mapping[Position, Any]) -> None:
        """Raise InvalidField if ``value`` has a field that its type ignores.

        A field that is missing from ``reencoded`` is not always ignored: a type may also omit a field that has its
        default value. So decode the value again with a test string in that field, and see whether the string survives.
        """
        for position in self._declaration_ids:
            is_missing = position not in reencoded and isinstance(reencoded.get(position[:-1]), dict)
            if is_missing and self._does_text_survive(value, position, f"probe {random_id(8)}") is False:
                field = f"{self._name}{_format_position(position)}".removeprefix(".")
                advice = "check its spelling, and write the name of a field instead of its alias"
                raise _invalid(field, f"unknown field {field}: {advice}")

    def _quoting_hint(self, written: Any, error: str) -> str:
        """Return advice on quoting if a string was expected, but a value such as a postal code was written unquoted."""
        if self._is_shell and not isinstance(written, (str, list, dict)):
            text = written.text if isinstance(written, Number) else json.dumps(written)
            with contextlib.suppress(InvalidField):
                self._decode(text)
                return f"; to pass {text} as text, put double quotes inside single quotes: '\"{text}\"'"
        if _EXPECTS_TEXT.search(error):
            return '; in JSON, text needs double quotes even if it looks like a number: "10115"'
        return ""

    def _error(self, path: str, problem: str) -> InvalidField:
        field = f"{self._name}{path}".removeprefix(".")
        return _invalid(field, f"{field}: {problem}" if field else problem)


def _with_root_types(types: list[Any]) -> list[Any]:
    """Return ``types`` without ``NoneType``, and with the root type of each pydantic ``RootModel`` added."""
    roots = [kind for kind in types if getattr(kind, "__pydantic_root_model__", False)]
    inner = [kind for root in roots for kind in members(fields_of(root)[0].annotation)]
    return [kind for kind in (*types, *inner) if kind is not type(None)]


def _are_all_subclasses(types: list[Any], classes: tuple[type, ...]) -> bool:
    return bool(types) and all(isinstance(kind, type) and issubclass(kind, classes) for kind in types)


def _takes_only_integers(types: list[Any]) -> bool:
    """Return whether some of these types accept an integer, and none accepts any other number."""
    classes: set[Any] = set()
    for kind in types:
        if isinstance(cls := class_of(kind), type) and issubclass(cls, Enum):
            classes |= {type(member.value) for member in cls}
        else:
            classes |= set(map(type, get_args(kind))) if cls is Literal else {cls}
    return int in classes and classes.isdisjoint((float, Decimal, Any, object))


def _with_number_keys(value: dict[str, Any], types: list[Any]) -> list[list[Any]]:
    """If a dict's keys are declared as numbers, return its pairs with the keys parsed. Otherwise return ``[]``."""
    if any(is_record(class_of(kind)) for kind in types) or not _are_all_subclasses(item_kinds(types, 0), (int, float)):
        return []
    with contextlib.suppress(ValueError):
        return [[json.loads(key, parse_float=Number), item] for key, item in value.items()]
    return []


def _is_encodable(json_value: Any) -> bool:
    """Return whether parsed JSON can be encoded as MessagePack. Items of lists and plain objects are not checked."""
    if isinstance(json_value, list) or (isinstance(json_value, dict) and not json_value.keys() & _TAGS):
        return True
    with contextlib.suppress(InvalidArgument):
        return bool(from_json(json_value))
    return False


def _rest_of_error_path(error: msgspec.DecodeError) -> str:
    """Return the end of the path to an invalid field, which msgspec's error leaves out.

    msgspec's path stops at a pydantic model, and omits the name of a missing or unknown field.
    """
    if isinstance(error.__cause__, models.InvalidModel):
        return _format_position(error.__cause__.position)
    field_match = re.match(r"Object (?:missing required|contains unknown) field `(.*?)`", str(error))
    return f".{field_match[1]}" if field_match else ""


def _digits_of_decimals(numbers: Mapping[Position, Number], reencoded: Mapping[Position, Any]) -> dict[Position, str]:
    """Return the original digits of the numbers that became strings when decoded and encoded again, as Decimals do.

    List indexes are ignored when matching positions, because a set may come back in another order.
    """
    numeric_strings = set()
    for position, part in reencoded.items() if numbers else ():
        if isinstance(part, str):
            with contextlib.suppress(ValueError):
                numeric_strings.add((_without_indexes(position), float(part)))
    return {
        position: number.text
        for position, number in numbers.items()
        if (_without_indexes(position), float(number)) in numeric_strings
        and not isinstance(reencoded.get(position), (int, float))
    }


def _parts(value: Any, position: Position = ()) -> Iterator[tuple[Position, Any]]:
    """Yield the *parts* of parsed JSON with their positions: ``value`` itself, and every value nested in it."""
    yield position, value
    if isinstance(value, (dict, list)):
        for element, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _parts(item, (*position, element))


def _replaced(value: Any, replacements: Mapping[Position, Any], position: Position = ()) -> Any:
    if position in replacements:
        return replacements[position]
    if isinstance(value, dict):
        return {name: _replaced(item, replacements, (*position, name)) for name, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, replacements, (*position, index)) for index, item in enumerate(value)]
    return value


def _without_indexes(position: Position) -> Position:
    """Return a position with only its field names, so that all items of a list have the same position."""
    return tuple(element for element in position if isinstance(element, str))


def _format_position(position: Position) -> str:
    return "".join(f"[{element}]" if isinstance(element, int) else f".{element}" for element in position)


def key_fields(key: bytes, name: str = "key") -> dict[str, str]:
    """Return a key as a dict for JSON output: ``{name: text}``, or in Base64 if the key is not UTF-8.

    >>> key_fields(b"anna"), key_fields(b"\\xff")
    ({'key': 'anna'}, {'key_base64': '/w=='})
    """
    try:
        return {name: key.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": _base64(key)}


def key_of(document: dict[str, Any], name: str = "key") -> bytes:
    """Undo :func:`key_fields`."""
    return str(document[name]).encode() if name in document else base64.b64decode(document[f"{name}_base64"])


def timestamp(seconds: float) -> str:
    """Format a Unix time as ISO 8601 in UTC.

    >>> timestamp(1.5)
    '1970-01-01T00:00:01Z'
    """
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(min(seconds, _TIMESTAMP_MAX)))


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
