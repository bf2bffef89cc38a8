"""Validates boolean options. Imports only ``errors``."""

from __future__ import annotations

from typing import Final

from quorate.errors import InvalidArgument, QuorateError

__all__ = ["check_switch"]

_WORDS_FOR_FALSE: Final = frozenset({"false", "f", "no", "n", "off", "0", "none", "null", "disable", "disabled"})


def check_switch(name: str, value: object, error: type[QuorateError] = InvalidArgument) -> None:
    """Raise ``error`` for text such as ``"false"``, which would turn the option on.

    Such text usually comes from an environment variable. Values such as 1, None and ``"true"`` are accepted, because
    their truth value is the intended one and existing programs pass them.
    """
    if isinstance(value, str) and value.strip().lower() in _WORDS_FOR_FALSE:
        raise error(f"invalid {name}={value!r}: expected True or False, because this text would count as True")
