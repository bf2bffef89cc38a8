"""Reads and pauses the limits of a running app for operators. It does not need the app's code."""

from __future__ import annotations

import asyncio
import functools
from typing import Any, NoReturn

from quorate.app.admin.connection import Admin, listed
from quorate.app.common.durations import FOREVER_SECONDS, to_seconds
from quorate.app.limits.limit import define_server
from quorate.app.limits.records import PREFIX, Bounds, LimitStatus
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.errors import InvalidArgument

__all__ = ["describe_limit", "pause_limit", "read_limit", "read_limits"]


def _limit_names(admin: Admin) -> list[str]:
    return sorted(name.removeprefix(PREFIX) for name in admin.table.declarations if name.startswith(PREFIX))


def _server_reference(admin: Admin, name: str) -> Any:
    if name not in (known := _limit_names(admin)):
        raise InvalidArgument(f"the app {admin.name} has no limit {name!r}: expected one of {listed(known)}")
    return admin.caller().reference(_definition(admin.name, name), b"", 0, admin.timeout)


@functools.lru_cache(maxsize=256)
def _definition(app: str, name: str) -> Definition:
    def no_runtime() -> NoReturn:
        raise AssertionError("references to limits are made by their caller")

    return define_server(Declarer(app, Extensions(), no_runtime), name)


async def read_limit(admin: Admin, name: str) -> LimitStatus:
    """Return the status of a limit. Raises InvalidArgument, and the errors of a call."""
    status: LimitStatus = await _server_reference(admin, name).look()
    return status


async def read_limits(admin: Admin) -> list[LimitStatus]:
    """Return all limits, except those that no worker declares and no run holds any more."""
    statuses = await asyncio.gather(*(read_limit(admin, name) for name in _limit_names(admin)))
    return [one for one in statuses if one.bounds != Bounds() or one.holders or one.lanes or one.missing_workers]


async def pause_limit(admin: Admin, name: str, seconds: float | None) -> None:
    """Hold back the new starts of a limit for some seconds, which may be infinite, or end its pause for None."""
    await admin.check_may_write()
    await _server_reference(admin, name).pause(
        None if seconds is None else to_seconds(seconds, "duration", may_be_infinite=True)
    )


def describe_limit(status: LimitStatus) -> str:
    """Return why a limit is withholding permits even if some are free, or an empty string if it is not."""
    if status.missing_workers:
        return f"waits to hear from {', '.join(status.missing_workers)}"
    if status.paused_seconds > FOREVER_SECONDS / 2:
        return "paused until it is resumed"
    return f"paused for {status.paused_seconds:,.0f} s more" if status.paused_seconds else ""
