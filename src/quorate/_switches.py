"""Validates boolean options, and warns of booleans in other options. Imports only ``errors``."""

from __future__ import annotations

import sys
import warnings
from typing import Final, TypeVar

from quorate.errors import InvalidArgument, QuorateError

__all__ = ["check_switch", "default_if_boolean", "warn_caller", "warn_if_boolean"]

T = TypeVar("T")

_WORDS_FOR_FALSE: Final = frozenset({"false", "f", "no", "n", "off", "0", "none", "null", "disable", "disabled"})


def check_switch(name: str, value: object, error: type[QuorateError] = InvalidArgument) -> None:
    """Raise ``error`` for text such as ``"false"``, which would turn the option on.

    Such text usually comes from an environment variable. Values such as 1, None and ``"true"`` are accepted, because
    their truth value is the intended one and existing programs pass them. An amount, as in ``full_lease=30``, also
    counts as True, with a warning.
    """
    if isinstance(value, str) and value.strip().lower() in _WORDS_FOR_FALSE:
        raise error(f"invalid {name}={value!r}: expected True or False, because this text would count as True")
    if value is not True and _is_amount(value):
        advice = ", and the seconds as lease=, or as a session's ttl=" if name == "full_lease" else ""
        warn_caller(f"{name}={value!r} counts as True, and its amount is ignored: pass True{advice}")


def _is_amount(value: object) -> bool:
    if isinstance(value, str):
        return value[:1].isdigit() and value.strip() != "1"
    return (isinstance(value, (int, float)) or hasattr(value, "total_seconds")) and bool(value) and value != 1


def warn_if_boolean(name: str, value: object) -> None:
    """Warn if a numeric option is True or False. It keeps that value, because existing programs may rely on it."""
    if isinstance(value, bool):
        warn_caller(f"{name}={value} counts as {value:d}, and turns nothing on or off: pass a number")


def default_if_boolean(name: str, value: T, default: T) -> T:
    """Return the value of an option that says when data is erased. For True or False, warn and return ``default``."""
    if not isinstance(value, bool):
        return value
    warn_caller(
        f"{name}={value} is ignored, because it would erase data after {value:d} s: pass a number of seconds or a "
        "timedelta"
    )
    return default


def warn_caller(message: str) -> None:
    """Issue a RuntimeWarning that names the innermost line outside of Quorate and the standard library."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "quorate" and package not in sys.stdlib_module_names:
            break
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
