"""The warning for everything that ends because its handle was garbage-collected."""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable
from typing import Any, Final

from quorate.client import full_leases
from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundLoop
from quorate.recipes.context import RecipeContext

__all__ = ["warn_dropped", "warn_when_collected", "warn_when_session_dropped"]

NAMES_MAX: Final = 10_000
"""Names that are remembered. A program that drops more gets its warnings again."""

_log = logging.getLogger("quorate.recipes")
_warned: Final[set[tuple[bytes, str]]] = set()


def warn_dropped(context: RecipeContext, subject: str) -> None:
    """Log once that ``subject`` has ended with its handle. Finalizers call this."""
    _warn(context.backend.background, context.prefix, subject, "its handle")


def warn_when_collected(context: RecipeContext, part: object, subject: str) -> weakref.finalize[Any, Any]:
    """Return a finalizer that warns when ``part`` is collected with its client. It keeps neither alive."""
    return _finalizer(context, part, subject, "its client", lambda: True)


def warn_when_session_dropped(
    context: RecipeContext, handle: object, client_session: ClientSession, label: str
) -> weakref.finalize[Any, Any]:
    """Return a finalizer that warns when a session ends with its ``handle``.

    It keeps neither the session nor the client alive, because their callbacks may refer to the handle.
    """
    reference = weakref.ref(client_session)

    def ends() -> bool:
        session = reference()  # None if it is collected in a cycle with the handle
        return session is None or (session.held() and not full_leases.has(session))

    return _finalizer(context, handle, f"the session {label!r}" if label else "a session", "its handle", ends)


def _finalizer(
    context: RecipeContext, part: object, subject: str, handle: str, ends: Callable[[], bool]
) -> weakref.finalize[Any, Any]:
    background, prefix, process = context.backend.background, context.prefix, os.getpid()

    def warn() -> None:
        if process == os.getpid() and ends():  # a forked child ends nothing of its parent
            _warn(background, prefix, subject, handle)

    finalizer = weakref.finalize(part, warn)
    finalizer.atexit = False
    return finalizer


def _warn(background: BackgroundLoop, prefix: bytes, subject: str, handle: str) -> None:
    name = prefix, subject
    if name in _warned or background.ends:  # a closed client has released everything
        return
    if len(_warned) >= NAMES_MAX:
        _warned.clear()
    _warned.add(name)
    _log.warning(
        "%s was released because %s was garbage-collected; keep it in a variable, or use `with`", subject, handle
    )
