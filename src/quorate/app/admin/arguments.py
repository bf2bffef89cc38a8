"""Converts the words of ``quorate app call`` and ``quorate app runs signal`` to their declared types. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from quorate.app.model.definition import Definition
from quorate.app.model.methods import Method
from quorate.app.values.json import parse_word, read_arguments, read_value
from quorate.errors import InvalidArgument

__all__ = ["parse_arguments", "parse_signal"]


def parse_arguments(
    method: Method, words: Sequence[bytes], read_file: Callable[[bytes], bytes] = bytes
) -> tuple[Any, ...]:
    """Return the arguments in the types that the method declares. Raises InvalidArgument.

    ``read_file`` returns the JSON for ``@FILE`` or ``-``. Such a word stays text if its parameter takes that text.
    """
    positional, named = [], {}
    for word in words:
        if not (match := re.fullmatch(rb"([A-Za-z_]\w*)=(.*)", word, re.DOTALL)):
            positional.append(word)
        elif (name := match[1].decode()) in named:
            raise InvalidArgument(f"{method.shown}: the argument {name!r} is given twice; remove one")
        else:
            named[name] = match[2]
    method.encode_arguments((None,) * len(positional), dict.fromkeys(named))  # checks their number and names
    named |= zip((parameter.name for parameter in method.parameters), positional, strict=False)
    for parameter in method.parameters:
        if (word := named.get(parameter.name, b"")) == b"-" or word.startswith(b"@"):
            try:
                read_value(parse_word(word), parameter.annotation, method.codec, is_shell=True)
            except InvalidArgument:
                named[parameter.name] = read_file(word)
    return read_arguments(method, {name: parse_word(word) for name, word in named.items()}, is_shell=True)


def parse_signal(definition: Definition, name: str, word: bytes) -> bytes:
    """Return the stored form of a signal's value. Raises InvalidArgument."""
    program = getattr(definition.cls, "__quorate_program__", None)
    if program is None:
        raise InvalidArgument(f"{definition.name} is not a workflow, so it has no signals: use `quorate app call`")
    if name not in program.signals:
        raise InvalidArgument(f"unknown signal {name!r}: {definition.name} has {', '.join(program.signals) or 'none'}")
    value = read_value(parse_word(word), program.signals[name], definition.extensions.codec, name=name, is_shell=True)
    return bytes(program.encode(value, program.signals[name], f"the signal {name}"))
