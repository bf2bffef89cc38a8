"""Hides Quorate's variables where an error leaves Quorate: in a public function, or in a log record."""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from typing import Any, cast

from quorate.client.reporting.frames import hide_own_locals
from quorate.client.reporting.sentry import protect_sentry_events

__all__ = ["hide_locals_in_record", "hides_locals"]


def hide_locals_in_record(record: logging.LogRecord) -> bool:
    """Hide Quorate's variables in a log record's exception. As a logging filter, this accepts all records."""
    protect_sentry_events()
    if record.exc_info and (error := record.exc_info[1]) is not None:
        hide_own_locals(error)
        record.exc_info = (type(error), error, error.__traceback__)
    return True


def hides_locals[F: Callable[..., Any]](function: F) -> F:
    """Decorate a function, sync or async, so that its errors show neither its variables nor those of its helpers.

    This costs a few calls, so it suits functions that wait for a server anyway.
    """

    def call(*arguments: Any, **named: Any) -> Any:
        protect_sentry_events()
        try:
            return function(*arguments, **named)
        except BaseException as error:
            del arguments, named  # this frame is still running, so it cannot be cleared
            hide_own_locals(error)
            raise

    async def call_async(*arguments: Any, **named: Any) -> Any:
        protect_sentry_events()
        try:
            return await function(*arguments, **named)
        except BaseException as error:
            del arguments, named
            hide_own_locals(error)
            raise

    return cast(F, functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))
