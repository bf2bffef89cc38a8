"""Waits without a limit: ``timeout=math.inf`` in calls that wait for another process.

Infinity never reaches a request. Such a wait is a very long finite one, which begins again whenever an outage or a lost
session ends it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from quorate.backends.service import NoSpace
from quorate.client.flow import Flow, Pause, seconds
from quorate.errors import (
    AccessDenied,
    Indeterminate,
    InvalidArgument,
    NotHappened,
    QuorateError,
    Rejected,
    SessionLost,
    Unsupported,
)

__all__ = ["LONG_SECONDS", "is_endless", "is_temporary", "outlast", "wait_limit", "watch_limit", "within"]


LONG_SECONDS: Final = 999_999_999.0
"""The timeout of one attempt: more than thirty years, and the most that a request accepts."""
RETRY_SECONDS: Final = 0.1
"""The pause between two attempts."""
WATCH_SECONDS_MIN: Final = 0.01
"""The shortest wait of a watch. A query whose timeout is shorter than its round trip could never return a change."""


def is_endless(timeout: object) -> bool:
    """Return whether the timeout of a wait means no limit.

    Raises InvalidArgument for a negative one, by which users of `threading.Lock` ask for that.

    >>> is_endless(math.inf), is_endless(10**9), is_endless(3600), is_endless(None)
    (True, True, False, False)
    """
    if not isinstance(timeout, (int, float)):
        return False
    if timeout < 0:
        raise InvalidArgument(
            f"invalid timeout {timeout!r}: expected a finite number of seconds, at least 0, or math.inf for no limit"
        )
    return timeout > LONG_SECONDS


def wait_limit(timeout: float) -> float:
    """Check the timeout of a wait for another process, and return seconds or infinity. Raises InvalidArgument."""
    return math.inf if is_endless(timeout) else seconds(timeout)


def watch_limit(timeout: float) -> float:
    """Like :func:`wait_limit`, for the next change of a watch."""
    return max(wait_limit(timeout), WATCH_SECONDS_MIN)


def is_temporary(error: BaseException) -> bool:
    """Return whether an error comes from an outage or a lost session, and not from a mistake or a closed client."""
    if isinstance(error, (Rejected, AccessDenied, Unsupported)):
        return isinstance(error, NoSpace)
    return isinstance(error, (NotHappened, Indeterminate, SessionLost))


def outlast[T](attempt: Callable[[float], Flow[T]]) -> Flow[T]:
    """Repeat ``attempt(timeout)`` after each temporary error. An attempt that fails must leave nothing behind."""
    while True:
        try:
            return (yield from attempt(LONG_SECONDS))
        except QuorateError as error:
            if not is_temporary(error):
                raise
        yield Pause(RETRY_SECONDS)


def within[T](limit: float, attempt: Callable[[float], Flow[T]]) -> Flow[T]:
    """Return ``attempt(limit)``, or a flow that outlasts outages if the limit is infinite."""
    return outlast(attempt) if limit == math.inf else attempt(limit)
