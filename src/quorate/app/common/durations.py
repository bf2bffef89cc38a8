"""Durations as programs pass them: a number of seconds, or a ``timedelta``. Pure."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Final, TypeAlias, final

from quorate._switches import refuse_boolean
from quorate.errors import InvalidArgument

__all__ = ["CALL_TIMEOUT", "FOREVER_SECONDS", "DefaultTimeout", "Duration", "to_seconds"]


Duration: TypeAlias = float | timedelta
"""A number of seconds, or a ``timedelta``."""
FOREVER_SECONDS: Final = 1e9
"""More than thirty years. Unlike infinity, it can be stored and subtracted."""


@final
class DefaultTimeout(float):
    """The timeout of a call for which the user has set none. It is extended while the key waits for a new owner."""

    __slots__ = ()


CALL_TIMEOUT: Final = DefaultTimeout(5.0)


def to_seconds(duration: Duration, name: str, *, may_be_infinite: bool = False) -> float:
    """Return the seconds of the argument ``name``. Raises InvalidArgument if it is not a duration.

    >>> to_seconds(timedelta(minutes=2), "after")
    120.0
    """
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, (int, float)) or not 0 <= seconds < math.inf:
        if may_be_infinite and seconds == math.inf:
            return FOREVER_SECONDS
        endless = ", or math.inf for no limit" if may_be_infinite else ""
        raise InvalidArgument(
            f"invalid {name}={duration!r}: expected a number of seconds or a timedelta, at least 0{endless}"
        )
    refuse_boolean(name, seconds)
    return float(seconds)
