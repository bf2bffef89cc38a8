"""Reads the words for yes and no, validates boolean options, and refuses booleans in other options."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from quorate._process.fork_delay import lazy_import
from quorate.errors import InvalidArgument, QuorateError

__all__ = ["check_switch", "parse_boolean", "refuse_boolean"]


def parse_boolean(text: str) -> bool | None:
    """Return the meaning of ``true``, ``yes``, ``on``, ``1`` and their opposites, or None for other text.

    >>> parse_boolean("Yes"), parse_boolean("0"), parse_boolean("maybe")
    (True, False, None)
    """
    return _boolean_words().get(text.strip().lower())


@cache
def _boolean_words() -> Mapping[str, bool]:
    with lazy_import():
        from configparser import ConfigParser
    return ConfigParser.BOOLEAN_STATES


def check_switch(name: str, value: object, error: type[QuorateError] = InvalidArgument) -> None:
    """Raise ``error`` for text such as ``"false"``, which would turn the option on.

    Such text usually comes from an environment variable. Values such as 1, None and ``"true"`` are accepted, because
    their truth value is the intended one. An amount, as in ``full_lease=30``, is refused, because it would be ignored.
    """
    if value is True or not value:
        return
    advice = "; pass the seconds as lease=, or as a session's ttl=" if name == "full_lease" else ""
    if isinstance(value, str) and not parse_boolean(value):
        raise error(f"invalid {name}={value!r}: expected True or False, because this text would count as True{advice}")
    if (isinstance(value, (int, float)) or hasattr(value, "total_seconds")) and value != 1:
        raise error(f"invalid {name}={value!r}: expected True or False{advice}")


def refuse_boolean(name: str, value: object) -> None:
    """Raise InvalidArgument if a numeric option is True or False. ``retention=True`` would keep data for one second."""
    if isinstance(value, bool):
        raise InvalidArgument(f"invalid {name}={value}: expected a number, because this option turns nothing on or off")
