"""Schedules: the due times of an interval or a cron expression. Pure: the time is an argument."""

from __future__ import annotations

import bisect
import contextlib
import functools
import itertools
import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final, Protocol, final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from cronsim import CronSim, CronSimError

from quorate.app.common.durations import Duration
from quorate.app.core.records.slots import Timing
from quorate.errors import ConfigError

__all__ = ["CronRule", "IntervalRule", "Schedule", "schedule_of"]

NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
WEEKDAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
FIELDS: Final = (
    (range(60), ()), (range(60), ()), (range(24), ()), (range(1, 32), ()), (range(1, 13), MONTHS), (range(7), WEEKDAYS),
)  # fmt: skip
"""The values of the six fields, and their names."""
UNITS: Final = (("day", 86_400), ("hour", 3600), ("minute", 60))


class Schedule(Protocol):
    """Due times in seconds since 1970."""

    timing: Timing

    def describe(self) -> str:
        """Return the schedule in words."""

    def after(self, time: float) -> Iterator[float]:
        """Yield the due times after a moment, in order."""

    def latest(self, time: float) -> float | None:
        """Return the last due time up to and including a moment, or None."""


@final
class IntervalRule:
    """A fixed interval, counted from 1970, so that all workers agree on the due times.

    >>> list(zip(range(2), IntervalRule(10).after(25)))
    [(0, 30.0), (1, 40.0)]
    >>> IntervalRule(timedelta(hours=1.5)).describe()
    'Every 90 minutes'
    """

    def __init__(self, interval: Duration) -> None:
        seconds = interval.total_seconds() if isinstance(interval, timedelta) else interval
        if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not 0.01 <= seconds <= 1e9:
            raise ConfigError(f"invalid interval {interval!r}: expected seconds or a timedelta, from 0.01 s to 1e9 s")
        self.seconds: Final = float(seconds)
        self.timing = Timing(seconds=self.seconds)

    def describe(self) -> str:
        """See :class:`Schedule`."""
        unit, length = next((unit for unit in UNITS if self.seconds % unit[1] == 0), ("second", 1))
        return f"Every {unit}" if self.seconds == length else f"Every {self.seconds / length:.10g} {unit}s"

    def after(self, time: float) -> Iterator[float]:
        """See :class:`Schedule`."""
        return (number * self.seconds for number in itertools.count(self._count(time) + 1))

    def latest(self, time: float) -> float:
        """See :class:`Schedule`."""
        return self._count(time) * self.seconds

    def _count(self, time: float) -> int:
        number = round(time / self.seconds)  # the quotient of a due time may be just below a whole number
        return number if number * self.seconds <= time else number - 1

    def __repr__(self) -> str:
        return f"every {self.seconds:g} s"


@final
class CronRule:
    """A cron expression in a time zone. When the clocks change, it follows Debian's cron.

    >>> next(CronRule("0 3 * * *", "Europe/Berlin").after(0)) / 3600  # 3 o'clock there was 2 o'clock UTC
    2.0
    """

    def __init__(self, expression: str, tz: str | tzinfo) -> None:
        self._zone = _find_zone(tz)
        try:
            fields = _split(expression)
            self._parsed = CronSim(" ".join(fields), datetime(2000, 1, 1, tzinfo=UTC))
        except (CronSimError, AttributeError, TypeError) as error:
            raise ConfigError(
                f"invalid cron expression {expression!r}: {error}. Expected [second] minute hour day month weekday, as "
                f"in '0 3 * * *' for every day at 3, or one of {', '.join(NICKNAMES)}"
            ) from None
        self.expression: Final = expression
        self.tz: Final = self._zone.key
        self.timing = Timing(cron=expression, tz=self.tz)
        # cronsim applies the rules for summer time only to five fields, so this class adds the seconds.
        self._minutes, self._seconds = " ".join(fields[1:]), sorted(self._parsed.seconds)

    def describe(self) -> str:
        """See :class:`Schedule`."""
        return f"{self._parsed.explain()} ({self.tz})"

    def after(self, time: float) -> Iterator[float]:
        """See :class:`Schedule`."""
        for minute in CronSim(self._minutes, datetime.fromtimestamp(time - 60, self._zone)):
            for second in self._seconds:
                if (due := minute.timestamp() + second) > time:
                    yield (time := due)

    def latest(self, time: float) -> float | None:
        """See :class:`Schedule`."""

        # Iterating backward disagrees with after() when the clocks change, so search with after() itself.
        def is_due_within(seconds: int) -> bool:
            return next(self.after(time - seconds), math.inf) <= time

        span = next((4**power for power in range(17) if is_due_within(4**power)), None)
        if span is None:
            return None
        return next(self.after(time - bisect.bisect_left(range(span), True, key=is_due_within)))

    def __repr__(self) -> str:
        return f"cron {self.expression!r} in {self.tz}"


def schedule_of(timing: Timing) -> Schedule:
    """Return the schedule that a worker has announced."""
    return CronRule(timing.cron, timing.tz) if timing.cron else IntervalRule(timing.seconds)


def _find_zone(tz: object) -> ZoneInfo:
    """Return a time zone, given its name in any letter case, or an object that prints as its name."""
    name = (str(tz) if isinstance(tz, tzinfo) else tz if isinstance(tz, str) else "").strip()
    with contextlib.suppress(ZoneInfoNotFoundError, ValueError, OSError):
        return ZoneInfo(name)
    if known_name := _zone_names().get(name.lower().replace(" ", "_")):
        return ZoneInfo(known_name)
    raise ConfigError(
        f"unknown time zone {tz!r}: write a name such as 'Europe/Berlin', and install the package tzdata if "
        "the system has no time zones"
    )


@functools.cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


def _from_aws(fields: list[str]) -> list[str] | None:
    """Return the five usual fields of an expression in the dialect of AWS, or None if it is not one.

    AWS has no seconds, but a year at the end, and counts weekdays from 1 for Sunday. Its day or its weekday must be
    ``?``. In six fields that begin with seconds, that would be the hour or the month, where no dialect allows it.

    >>> _from_aws("0 7 ? * 2-6 *".split())
    ['0', '7', '?', '*', '1-5']
    """
    if len(fields) != 6 or "?" not in (fields[2], fields[4]):
        return None
    if re.match(r"\d{4}", fields[5]):
        raise CronSimError("A year is not supported: write * for it")
    weekdays = re.sub(r"(?<![/#\d])\d+", lambda number: str(int(number[0]) - 1), fields[4])
    usual = [*fields[:4], weekdays]
    try:
        CronSim(" ".join(_split(" ".join(usual))), datetime(2000, 1, 1))
    except CronSimError:
        return None
    return usual if fields[5] == "*" else None


def _split(expression: str) -> list[str]:
    """Return the six fields of an expression in the dialect of cronsim.

    >>> _split("0 3 ? * sat-sun")
    ['0', '0', '3', '*', '*', '6,0']
    """
    expression = expression.strip().lower()
    fields = NICKNAMES.get(expression, expression).split()
    fields = _from_aws(fields) or fields
    if len(fields) not in (5, 6):
        raise CronSimError("Wrong number of fields")
    return [
        "*" if field == "?" else ",".join(_unwrap(term, values, names) for term in field.split(","))
        for field, (values, names) in zip(["0", *fields][-6:], FIELDS, strict=True)
    ]


def _unwrap(term: str, values: range, names: tuple[str, ...]) -> str:
    """Turn a range that wraps around, such as 22-2, into a list. Other terms stay as they are."""
    numbers = {str(value): value for value in values} | dict(zip(names, values, strict=False))
    if names == WEEKDAYS:
        numbers["7"] = 7  # Sunday too
    match = re.fullmatch(r"0?(\w+)-0?(\w+)(?:/([1-9]\d*))?", term)
    if match is None or numbers.get(match[1], -1) <= numbers.get(match[2], math.inf):
        return term
    wrapped = [*range(numbers[match[1]], values.stop), *range(values.start, numbers[match[2]] + 1)]
    return ",".join(map(str, wrapped[:: int(match[3] or 1)]))
