"""How often, and how soon, failed work is tried again. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from quorate.app.core.durations import Duration, to_seconds
from quorate.errors import InvalidArgument

__all__ = ["Retry", "backoff"]


def backoff(failures: int, first: float, longest: float) -> float:
    """Return the pause after some failures in a row.

    >>> [backoff(failures, 1.0, 6.0) for failures in (1, 2, 3, 4, 5000)]
    [1.0, 2.0, 4.0, 6.0, 6.0]
    """
    return min(first * 2.0 ** min(failures - 1, 64), longest)


@final
@dataclass(frozen=True, init=False)
class Retry:
    """What happens to a message whose method fails: ``@q.call(idempotent=True, retry=q.Retry(attempts=3))``.

    * ``attempts``: after this many failures the message is set aside, and the next one follows. With None it is never
      set aside, so no later message from the same sender overtakes it.
    * ``pause``: the pause after the first failure. It doubles with each further one, up to ``pause_max``.

    Raises InvalidArgument.
    """

    attempts: int | None
    pause: float
    pause_max: float

    def __init__(self, *, attempts: int | None = 10, pause: Duration = 1.0, pause_max: Duration | None = None) -> None:
        if attempts is not None and (type(attempts) is not int or attempts < 1):
            raise InvalidArgument(
                f"invalid attempts={attempts!r}: expected a whole number of at least 1, or None for no limit"
            )
        first = to_seconds(pause, "pause")
        longest = max(first, 60.0) if pause_max is None else to_seconds(pause_max, "pause_max")
        if attempts is None and not min(first, longest):
            raise InvalidArgument(
                "invalid pause=0 with attempts=None: the message would be retried in a busy loop; set a pause"
            )
        object.__setattr__(self, "attempts", attempts)
        object.__setattr__(self, "pause", first)
        object.__setattr__(self, "pause_max", longest)
