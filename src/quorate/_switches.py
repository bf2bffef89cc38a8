"""Validates boolean options, and refuses booleans in other options. Imports only ``errors``."""

from __future__ import annotations

from typing import Final

from quorate.errors import InvalidArgument, QuorateError

__all__ = ["check_switch", "warn_if_boolean"]

_WORDS_FOR_FALSE: Final = frozenset({"false", "f", "no", "n", "off", "0", "none", "null", "disable", "disabled"})


def check_switch(name: str, value: object, error: type[QuorateError] = InvalidArgument) -> None:
    """Raise ``error`` for text such as ``"false"``, which would turn the option on.

    Such text usually comes from an environment variable. Values such as 1, None and ``"true"`` are accepted, because
    their truth value is the intended one and existing programs pass them. An amount, as in ``full_lease=30``, is
    refused too, because it would be ignored.
    """
    if isinstance(value, str) and value.strip().lower() in _WORDS_FOR_FALSE:
        raise error(f"invalid {name}={value!r}: expected True or False, because this text would count as True")
    if value is not True and _is_amount(value):
        advice = "; pass the seconds as lease=, or as a session's ttl=" if name == "full_lease" else ""
        raise error(f"invalid {name}={value!r}: expected True or False{advice}")


def _is_amount(value: object) -> bool:
    if isinstance(value, str):
        return value[:1].isdigit() and value.strip() != "1"
    return (isinstance(value, (int, float)) or hasattr(value, "total_seconds")) and bool(value) and value != 1


def warn_if_boolean(name: str, value: object) -> None:
    """Raise InvalidArgument if a numeric option is True or False. ``retention=True`` would keep data for one second."""
    if isinstance(value, bool):
        raise InvalidArgument(f"invalid {name}={value}: expected a number, because this option turns nothing on or off")
