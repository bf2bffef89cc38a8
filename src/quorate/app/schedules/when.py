"""``q.Cron`` and ``q.Every``: when a schedule starts its runs, and with which options. This module does no I/O."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from datetime import tzinfo
from typing import Final, final

from quorate.app.common.durations import Duration
from quorate.app.core.records.slots import Timing
from quorate.app.jobs.record import JobPolicy, Missed, Overlap, create_policy
from quorate.app.jobs.schedule import CronRule, IntervalRule, Schedule, schedule_of
from quorate.app.limits.records import check_group, check_priority
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["Cron", "Every", "rule_of"]

rule_of: Final = functools.lru_cache(maxsize=1024)(schedule_of)
"""Converts a stored ``Timing`` to the rule that computes its due times. Cached, as many schedules have the same one."""


@dataclass(frozen=True, kw_only=True)
class _ScheduleOptions:
    """The options that :class:`Cron` and :class:`Every` share."""

    missed: Missed = "once"
    overlap: Overlap = "skip"
    jitter: Duration = 0.0
    group: str | None = None
    priority: int = 0
    _timing: Timing = field(init=False, repr=False, compare=False)
    _policy: JobPolicy = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        check_group(self.group)
        check_priority(self.priority)
        try:
            timing = self._rule().timing
            policy = create_policy(self.missed, self.overlap, 0, self.jitter, "schedule")
        except ConfigError as error:
            # These values may come from the program's users at run time, so a bad one is not a configuration error.
            raise InvalidArgument(str(error)) from None
        vars(self).update(_timing=timing, _policy=policy, jitter=policy.jitter)

    def _rule(self) -> Schedule:
        raise NotImplementedError

    def __str__(self) -> str:
        return rule_of(self._timing).describe()


@final
@dataclass(frozen=True)
class Cron(_ScheduleOptions):
    """Due times by a cron expression: ``q.Cron("0 7 * * *", tz="Europe/Berlin")``. ``str()`` describes them.

    ``expression``, ``tz``, ``missed``, ``overlap`` and ``jitter`` are as in :meth:`App.cron`. Each run is started with
    ``group`` and ``priority``. Raises InvalidArgument.
    """

    expression: str
    tz: str | tzinfo = field(default="UTC", kw_only=True)

    def _rule(self) -> Schedule:
        rule = CronRule(self.expression, self.tz)
        vars(self)["tz"] = rule.tz
        return rule


@final
@dataclass(frozen=True)
class Every(_ScheduleOptions):
    """Due times at an interval of ``seconds``, counted from 1970: ``q.Every(timedelta(hours=1))`` is due on the hour.

    ``missed``, ``overlap``, ``jitter``, ``group`` and ``priority`` are as in :class:`Cron`. Raises InvalidArgument.
    """

    seconds: Duration

    def _rule(self) -> Schedule:
        rule = IntervalRule(self.seconds)
        vars(self)["seconds"] = rule.seconds
        return rule
