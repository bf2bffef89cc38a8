"""Gives each invocation scopes of its own in Sentry, if the program uses Sentry.

Sentry keeps the user, tags and breadcrumbs in mutable objects. Copies of context variables share those objects, so what
one invocation sets would be reported with the errors of all later ones.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from typing import Any, Final, final

from quorate.app.model.extensions import CallInfo, Observer

__all__ = ["SentryScopes", "fork_sentry_scopes", "uses_sentry"]

_program_scopes: Final[ContextVar[tuple[Any, Any]]] = ContextVar("quorate.sentry")
"""The isolation scope and the current scope that the program had when its worker started."""


def uses_sentry() -> bool:
    """Return whether the program has initialized version 2 or later of Sentry's SDK."""
    return bool(getattr(sys.modules.get("sentry_sdk"), "is_initialized", bool)())


def fork_sentry_scopes() -> None:
    """Give the current context new copies of the program's scopes. Does nothing without Sentry."""
    if not uses_sentry():
        return
    scope_class = sys.modules["sentry_sdk"].Scope
    if (scopes := _program_scopes.get(None)) is None:
        _program_scopes.set(scopes := (scope_class.get_isolation_scope(), scope_class.get_current_scope()))
    scope_class.set_isolation_scope(scopes[0].fork())
    scope_class.set_current_scope(scopes[1].fork())


@final
class SentryScopes(Observer):
    """Calls :func:`fork_sentry_scopes` at the start of each invocation."""

    def invoke(self, call: CallInfo) -> None:
        """See :class:`Observer`."""
        fork_sentry_scopes()
