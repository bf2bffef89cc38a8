"""Gives each invocation scopes of its own in Sentry, and reports errors of runs, if the program uses Sentry.

Sentry keeps the user, tags and breadcrumbs in mutable objects. Copies of context variables share those objects, so what
one invocation sets would be reported with the errors of all later ones.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final, final

import msgspec

from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.model.extensions import CallInfo, Observer
from quorate.client.reporting.sentry import protect_sentry_events

__all__ = [
    "SentryScopes", "add_to_sentry_scope", "ensuring_sentry_event", "export_sentry_scope", "fork_sentry_scopes",
    "uses_sentry",
]  # fmt: skip

EXPORTED_BYTES_MAX: Final = 200_000
_SCOPE_PARTS: Final = ("user", "tags", "contexts", "extra")

_program_scopes: Final[ContextVar[tuple[Any, Any]]] = ContextVar("quorate.sentry")
"""The isolation scope and the current scope that the program had when its worker started."""


def uses_sentry() -> bool:
    """Return whether the program has initialized version 2 or later of Sentry's SDK."""
    return bool(getattr(sys.modules.get("sentry_sdk"), "is_initialized", bool)())


def _has_sdk() -> bool:
    return hasattr(sys.modules.get("sentry_sdk"), "is_initialized")


def fork_sentry_scopes(*, is_child: bool = False) -> None:
    """Give the current context new copies of the program's scopes. Does nothing without Sentry.

    A child process need not have initialized the SDK, because its worker reports its errors.
    """
    if not (_has_sdk() if is_child else uses_sentry()):
        return
    scope_class = sys.modules["sentry_sdk"].Scope
    if (scopes := _program_scopes.get(None)) is None:
        protect_sentry_events()
        _program_scopes.set(scopes := (scope_class.get_isolation_scope(), scope_class.get_current_scope()))
    scope_class.set_isolation_scope(scopes[0].fork())
    scope_class.set_current_scope(scopes[1].fork())


def export_sentry_scope() -> bytes:
    """Return what the current context would add to an event, for :func:`add_to_sentry_scope` in another process."""
    if not _has_sdk():
        return b""
    sdk, event = sys.modules["sentry_sdk"], dict[str, Any]()
    for scope in (sdk.Scope.get_isolation_scope(), sdk.Scope.get_current_scope()):
        event = scope.apply_to_event(event, {}) or event
    event.get("contexts", {}).pop("trace", None)  # the worker has the trace of the attempt
    try:
        data = msgspec.msgpack.encode({part: event.get(part) or {} for part in _SCOPE_PARTS}, enc_hook=repr)
    except ENCODING_ERRORS:
        return b""
    return data if len(data) <= EXPORTED_BYTES_MAX else b""


def add_to_sentry_scope(data: bytes) -> None:
    """Add the user, tags, contexts and extra values of :func:`export_sentry_scope` to the current context's scope."""
    if not (data and uses_sentry()):
        return
    scope = sys.modules["sentry_sdk"].Scope.get_isolation_scope()
    with contextlib.suppress(msgspec.DecodeError, TypeError):  # for example, a dict whose keys are records
        parts = msgspec.msgpack.decode(data)
        if parts["user"]:
            scope.set_user(parts["user"])
        for part, set_value in (("tags", scope.set_tag), ("contexts", scope.set_context), ("extra", scope.set_extra)):
            for name, value in parts[part].items():
                set_value(name, value)


@contextlib.contextmanager
def ensuring_sentry_event(
    error: BaseException | None, template: str, arguments: tuple[str, ...], extra: dict[str, str]
) -> Iterator[None]:
    """Send an event for the error that the block logs, unless Sentry has made one from the log record.

    Version 2 of the SDK does that by default, and version 3 only if it is told to.
    """
    sdk: Any = sys.modules.get("sentry_sdk")
    if not (uses_sentry() and hasattr(sdk, "last_event_id")):  # 2.2 has added that function
        yield
        return
    earlier_id = sdk.last_event_id()
    yield
    if sdk.last_event_id() == earlier_id:
        message = {"message": template, "params": arguments, "formatted": template % arguments}
        with sdk.new_scope() as scope:
            scope.add_event_processor(lambda event, _: event | {"logentry": message})
            if error is None:
                sdk.capture_event({"level": "error"}, extras=extra)
            else:
                sdk.capture_exception(error, extras=extra)
    if error is not None:
        # Version 3 of the SDK reports each exception object only once. But many runs may raise the same object, if they
        # await a shared future.
        vars(error).pop("_handled_by_sentry", None)


@final
class SentryScopes(Observer):
    """Calls :func:`fork_sentry_scopes` at the start of each invocation."""

    def invoke(self, call: CallInfo) -> None:
        """See :class:`Observer`."""
        fork_sentry_scopes()
