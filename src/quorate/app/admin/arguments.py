"""Converts the shell arguments of ``quorate app call`` to a method's types, never changing a value silently. Pure.

Only the codec knows what a type does with a value, for pydantic and converters too. So this module decodes the words,
encodes the result again, and compares that *echo* with what was typed. If the echo of a number is a string, as for a
``Decimal``, the number is passed as the digits that were typed. A field without an echo may be one that the type
ignores.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from quorate.app.model.methods import Method
from quorate.app.values.json import Number, from_json, parse_json, to_json
from quorate.errors import InvalidArgument, Unsupported

__all__ = ["parse_arguments"]

Position: TypeAlias = tuple[str | int, ...]
"""The name of a parameter, and the fields and indexes that lead into its value."""
Values: TypeAlias = dict[str, Any]
"""JSON values by the names of parameters."""

_EXPECTS_TEXT: Final = re.compile(r"Expected `str[^`]*`, got `(int|float|bool|null)`|should be a valid string")


def parse_arguments(method: Method, words: Sequence[bytes]) -> tuple[Any, ...]:
    """Return the arguments in the types that the method declares. Raises InvalidArgument."""
    typed = _by_name(method, words)
    values = {name: _parse_word(word) for name, word in typed.items()}
    numbers = {position: part for position, part in _parts(values) if isinstance(part, Number)}
    values = _replaced(values, {position: float(number) for position, number in numbers.items()})
    try:
        echo = _echo(method, values)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}{_quoting_hint(method, typed, values, str(error))}") from None
    _check_fields(method, values, echo)
    digits = _decimals(numbers, echo)
    values = _replaced(values, digits)
    for position, number in numbers.items():
        if position in digits or number.is_exact:
            continue
        # Only a declared float may round. Unlike Any, it does not accept a string.
        is_float = isinstance(echo.get(position), float) and not _keeps(method, values, position, number.text)
        if not (is_float and number.is_in_range):
            raise InvalidArgument(f"{method.shown}: {_shown(position)}: {number.loss}")
    return _decode(method, values)


def _parameters(method: Method) -> list[str]:
    names = list(inspect.signature(method.function).parameters)
    return names[1:] if names[:1] == ["self"] else names


def _by_name(method: Method, words: Sequence[bytes]) -> dict[str, bytes]:
    positional, named = [], {}
    for word in words:
        if not (match := re.fullmatch(rb"([A-Za-z_]\w*)=(.*)", word, re.DOTALL)):
            positional.append(word)
        elif (name := match[1].decode()) in named:
            raise InvalidArgument(f"{method.shown}: the argument {name!r} is given twice; remove one")
        else:
            named[name] = match[2]
    method.encode_arguments((None,) * len(positional), dict.fromkeys(named))  # checks their number and names
    return dict(zip(_parameters(method), positional, strict=False)) | named


def _parse_word(word: bytes) -> Any:
    try:
        return parse_json(word)
    except InvalidArgument:
        if word.lstrip().startswith((b"{", b"[", b'"')):
            raise
        return word.decode(errors="surrogateescape")


def _decode(method: Method, values: Values) -> tuple[Any, ...]:
    named = {name: msgspec.Raw(from_json(value)) for name, value in values.items()}
    try:
        return method.decode_arguments(method.encode_arguments((), named))
    except Unsupported as error:  # this is the caller's own version of the method, so waiting cannot help
        raise InvalidArgument(str(error)) from None


def _echo(method: Method, values: Values) -> dict[Position, Any]:
    """Return the values that the method would receive, by position."""
    arguments = zip(_parameters(method), _decode(method, values), strict=False)
    return dict(_parts({name: to_json(method.encode(argument)) for name, argument in arguments if name in values}))


def _keeps(method: Method, values: Values, position: Position, text: str) -> bool | None:
    """Return whether a string at this position would reach the method, or None if it would be rejected."""
    try:
        return text in _echo(method, _replaced(values, {position: text})).values()
    except InvalidArgument:
        return None


def _check_fields(method: Method, values: Values, echo: Mapping[Position, Any]) -> None:
    """Refuse a field that its type ignores. A type may also leave out a field because it has the default value."""
    missing = {
        _field(position): position
        for position, _ in _parts(values)
        if position not in echo and isinstance(echo.get(position[:-1]), dict) and str(position[-1])[:1] != "$"
    }
    for position in missing.values():
        if _keeps(method, values, position, f"probe {os.urandom(8).hex()}") is False:
            raise InvalidArgument(
                f"{method.shown}: unknown field {_shown(position)}: check its spelling, and write the name of a field "
                "instead of its alias"
            )


def _decimals(numbers: Mapping[Position, Number], echo: Mapping[Position, Any]) -> dict[Position, str]:
    """Return the digits of the numbers that have become text. Indexes are ignored, because a set has no order."""
    texts = set()
    for position, part in echo.items():
        if isinstance(part, str):
            with contextlib.suppress(ValueError):
                texts.add((_field(position), float(part)))
    return {
        position: number.text
        for position, number in numbers.items()
        if (_field(position), float(number)) in texts and not isinstance(echo.get(position), (int, float))
    }


def _quoting_hint(method: Method, typed: Mapping[str, bytes], values: Values, error: str) -> str:
    """Return advice if a string, such as a postal code, was parsed as another JSON type."""
    for name, value in values.items():
        if not isinstance(value, (str, list, dict)):
            text = typed[name].decode(errors="replace")
            try:
                _decode(method, values | {name: text})
            except InvalidArgument as other:
                if f": {name}" in str(other) or f": {name}" not in error:
                    continue
            return f"; to pass {text} as text, put double quotes inside single quotes: '\"{text}\"'"
    is_nested = any(isinstance(value, (list, dict)) for value in values.values())
    expects_text = is_nested and _EXPECTS_TEXT.search(error)
    return '; in JSON, text needs double quotes even if it looks like a number: "10115"' if expects_text else ""


def _parts(value: Any, position: Position = ()) -> Iterator[tuple[Position, Any]]:
    yield position, value
    if isinstance(value, (dict, list)):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _parts(item, (*position, step))


def _replaced(value: Any, parts: Mapping[Position, Any], position: Position = ()) -> Any:
    if position in parts:
        return parts[position]
    if isinstance(value, dict):
        return {name: _replaced(item, parts, (*position, name)) for name, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, parts, (*position, index)) for index, item in enumerate(value)]
    return value


def _field(position: Position) -> Position:
    """Return a position without its indexes."""
    return tuple(step for step in position if isinstance(step, str))


def _shown(position: Position) -> str:
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in position)[1:]
