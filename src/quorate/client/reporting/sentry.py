"""Removes Quorate's variables and SQL parameters from all events of Sentry, whichever code captures them.

Quorate never imports the SDK. This module does nothing unless the program has imported version 2 or later.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from quorate.client.reporting.frames import is_own_frame

__all__ = ["protect_sentry_events"]

_SQL_PREFIX: Final = "quorate_"
"""The names of Quorate's tables and SQL functions begin with this."""


def protect_sentry_events() -> None:
    """Install the filter for Sentry's events, at most once. This works even before the SDK is initialized."""
    if hasattr(sdk := sys.modules.get("sentry_sdk"), "is_initialized"):
        _add_processor(sdk)


@functools.cache
def _add_processor(sdk: Any) -> None:
    def process(event: dict[str, Any], hint: object) -> dict[str, Any]:
        options = sdk.get_client().options
        if options.get("attach_stacktrace") and not isinstance(options["before_send"], _BeforeSend):
            options["before_send"] = _BeforeSend(options["before_send"])
        return _filter_event(event)

    sdk.Scope.get_global_scope().add_event_processor(process)


class _BeforeSend(NamedTuple):
    """Filters an event again, because the SDK adds the stack of ``attach_stacktrace`` after all processors."""

    program_hook: Callable[[dict[str, Any], object], object] | None

    def __call__(self, event: dict[str, Any], hint: object) -> object:
        event = _filter_event(event)
        return event if self.program_hook is None else self.program_hook(event, hint)


def _filter_event(event: dict[str, Any]) -> dict[str, Any]:
    _remove_own_variables(_items_of(event.get("exception"))[::-1])
    for stack in (event, *_items_of(event.get("threads"))):
        _remove_own_variables([stack])
    for item in (*_items_of(event.get("breadcrumbs")), *_items_of(event.get("spans"))):
        statement, data = item.get("message") or item.get("description"), item.get("data")
        if isinstance(data, dict) and _SQL_PREFIX in str(statement):
            data.pop("db.params", None)
    return event


def _items_of(part: Any, key: str = "values") -> list[dict[str, Any]]:
    """Return the items in a part of an event. A program may send any shape, and an error here would lose the event."""
    items = part.get(key) if isinstance(part, dict) else part
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []


def _remove_own_variables(chain: list[dict[str, Any]]) -> None:
    """Like :func:`hide_own_locals`, for an event. ``chain`` is an error followed by its causes, or a single stack."""
    is_own = False
    for item in chain:
        for frame in _items_of(item.get("stacktrace"), "frames"):
            if is_own := is_own_frame(frame.get("module"), is_own):
                frame.pop("vars", None)
