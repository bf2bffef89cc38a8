"""Reminders: stored timers of keys, which survive their activations and workers.

The entry of a reminder is deleted after ``on_reminder`` has returned, so a reminder is delivered at least once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final

from quorate.app.hosting.invocation import Work
from quorate.app.model.clock import Duration, to_seconds
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition
from quorate.app.model.functions import resolve
from quorate.app.state.view import StateView
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["deliver", "due_time", "encode_name", "has_reminders"]

NAME_MAX: Final = 100
"""The longest name, in characters."""
LIMIT_SECONDS: Final = 30.0


def has_reminders(definition: Definition) -> bool:
    """Return whether a component handles reminders."""
    return definition.cls.on_reminder is not Component.on_reminder


def due_time(definition: Definition, now: float, after: Duration | None, at: datetime | None) -> float:
    """Return the time of a new reminder in seconds since 1970."""
    if not has_reminders(definition):
        raise ConfigError(f"{definition.name} cannot be reminded: define `async def on_reminder(self, name)`")
    if (after is None) is (at is None):
        raise InvalidArgument("remind() takes one time: write after=SECONDS or at=DATETIME")
    if after is not None:
        return now + to_seconds(after, "after")
    if not isinstance(at, datetime) or at.tzinfo is None:
        raise InvalidArgument(f"invalid at={at!r}: expected a datetime with a time zone")
    return at.timestamp()


def encode_name(name: str) -> bytes:
    """Return the name of a reminder's entry."""
    if isinstance(name, str) and 1 <= len(name) <= NAME_MAX:
        with contextlib.suppress(UnicodeError):
            return name.encode()
    raise InvalidArgument(f"invalid name of a reminder {name!r}: expected text of 1 to {NAME_MAX} characters")


async def deliver(name: bytes, invoke: Callable[[Work], None]) -> float | None:
    """Deliver a reminder in its key's turn. Returns its time instead if it has been replaced by a later one."""
    later: float | None = None

    async def run(work: Work, component: Component[Any], state: StateView) -> None:
        nonlocal later
        await state.key.load()
        if state.key.latest.has_bundle:
            await state.key.unbundle()
        entry, now = await state.key.get("reminder", name), work.runtime.clock.now()
        if entry is None or entry.due is None:
            return
        if entry.due > now:
            later = entry.due
            return
        work.runtime.extensions.late("reminder", state.definition.name, now - entry.due)
        state.reminding = name
        await work.around(lambda: resolve(component.on_reminder(name.decode())))
        if state.reminding == name:
            await state.set_reminder(name, None)

    work = Work("reminder", "on_reminder", LIMIT_SECONDS, run)
    invoke(work)
    error = await work.outcome
    if error is not None:
        raise error
    return later
