"""How often, and how soon, failed work is tried again."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, final

from quorate._switches import check_switch
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.common.entropy import random_fraction
from quorate.app.model.clock import Clock
from quorate.app.values.exceptions import members_of
from quorate.errors import InvalidArgument

__all__ = ["GiveUp", "Interrupted", "Retry", "RetryAfter", "backoff", "draw_jitter", "mark_retried"]


JITTER: Final = 0.2
_IS_RETRIED: Final = "__quorate_is_retried__"


def backoff(failures: int, first: float, longest: float) -> float:
    """Return the pause after some failures in a row.

    >>> [backoff(failures, 1.0, 6.0) for failures in (1, 2, 3, 4, 5000)]
    [1.0, 2.0, 4.0, 6.0, 6.0]
    """
    return min(first * 2.0 ** min(failures - 1, 64), longest)


def draw_jitter(clock: Clock) -> float:
    """Return the factor that shortens a pause at random. It is 1 under a test's clock."""
    return 1.0 if clock.is_manual else 1 - JITTER * random_fraction()


def mark_retried[E: BaseException](error: E, is_retried: bool) -> E:
    """Say whether a step that raises this error may be retried, regardless of ``Retry.on``. Returns the error."""
    vars(error)[_IS_RETRIED] = is_retried
    return error


@final
@dataclass(frozen=True, init=False)
class Retry:
    """What happens when a step or the method of a message fails: ``retry=q.Retry(attempts=3)``.

    * ``attempts``: after this many failures a step has failed, and a message is set aside for an operator. With None
      there is no limit.
    * ``pause``: the pause after the first failure. It doubles with each further one, up to ``pause_max``.
    * ``pause_max``: by default 60 seconds, or ``pause`` if that is longer. So a ``pause`` of a minute or more never
      doubles unless you pass this too.
    * ``on``: an exception class, or several. A step or a task is then retried only after these errors and their
      subclasses, and any other error acts as :class:`GiveUp` does. A timeout is a ``TimeoutError``. The death of a
      child process or a worker is always retried. Messages cannot have this option.
    * ``keep_order``: whether the later messages from the same sender to the same key wait for a message that is set
      aside. Pass False if they do not depend on it.

    Each pause is shortened at random by up to a fifth, so that work that failed together does not return together.

    Raises InvalidArgument.
    """

    attempts: int | None
    pause: float
    pause_max: float
    on: tuple[type[BaseException], ...] | None
    keep_order: bool

    def __init__(
        self, *, attempts: int | None = 10, pause: Duration = 1.0, pause_max: Duration | None = None,
        on: type[BaseException] | Iterable[type[BaseException]] | None = None, keep_order: bool = True,
    ) -> None:  # fmt: skip
        check_switch("keep_order", keep_order)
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
        object.__setattr__(self, "on", None if on is None else _to_classes(on))
        object.__setattr__(self, "keep_order", keep_order)

    def covers(self, error: BaseException) -> bool:
        """Return whether a step that has raised ``error`` may be retried. A group is covered if all its members are.

        :meta private:
        """
        if (is_retried := vars(error).get(_IS_RETRIED)) is not None:
            return bool(is_retried)
        if isinstance(error, GiveUp):
            return False
        if self.on is None or isinstance(error, self.on):
            return True
        return bool(members := members_of(error)) and all(map(self.covers, members))

    def pause_after(self, failures: int, clock: Clock) -> float:
        """Return the seconds until the next attempt.

        * ``failures``: how many attempts have failed in a row, at least 1.
        * ``clock``: the clock of the app. Under a test's clock the pause is not shortened at random.

        :meta private:
        """
        return backoff(failures, self.pause, self.pause_max) * draw_jitter(clock)


def _to_classes(on: object) -> tuple[type[BaseException], ...]:
    classes = tuple(on) if isinstance(on, Iterable) and not isinstance(on, (str, bytes, type)) else (on,)
    for cls in classes:
        if not (isinstance(cls, type) and issubclass(cls, BaseException)):
            raise InvalidArgument(f"invalid {cls!r} in on=: expected an exception class, as in on=(OSError, KeyError)")
    return classes


class RetryAfter(Exception):
    """Raise this in a step to repeat it later, as a ``Retry-After`` header asks. No attempt is counted.

    ``duration`` is the pause, in seconds or as a timedelta. Raises InvalidArgument if it is neither.
    """

    def __init__(self, duration: Duration) -> None:
        super().__init__(duration)
        self.seconds: Final = to_seconds(duration, "duration")


class GiveUp(Exception):
    """Raise this in a step, with the reason, to make this attempt its last. A compensation makes its run stuck."""


class Interrupted(BaseException):
    """Raised in a task with ``process=True`` at its timeout or its cancel, so that its ``finally`` blocks run."""
