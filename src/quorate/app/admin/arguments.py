"""Assigns the words of ``quorate app call`` to the parameters of a method. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from quorate.app.model.methods import Method
from quorate.app.values.json import parse_word, read_arguments
from quorate.errors import InvalidArgument

__all__ = ["parse_arguments"]


def parse_arguments(method: Method, words: Sequence[bytes]) -> tuple[Any, ...]:
    """Return the arguments in the types that the method declares. Raises InvalidArgument."""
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
    return read_arguments(method, {name: parse_word(word) for name, word in named.items()}, is_shell=True)
