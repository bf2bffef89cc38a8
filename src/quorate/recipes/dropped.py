"""The warning for everything that ends because its handle was garbage-collected."""

from __future__ import annotations

import logging
import os
import weakref
from typing import Any, Final

from quorate.client.background import BackgroundLoop
from quorate.recipes.context import RecipeContext

__all__ = ["warn_dropped", "warn_when_collected"]

NAMES_MAX: Final = 10_000
"""Names that are remembered. A program that drops more gets its warnings again."""

_log = logging.getLogger("quorate.recipes")
_warned: Final[set[tuple[bytes, str]]] = set()


def warn_dropped(context: RecipeContext, subject: str) -> None:
    """Log once that ``subject`` has ended with its handle. Finalizers call this."""
    _warn(context.backend.background, context.prefix, subject, "its handle")


def warn_when_collected(context: RecipeContext, part: object, subject: str) -> weakref.finalize[Any, Any]:
    """Return a finalizer that warns when ``part`` is collected with its client. It keeps neither alive."""
    background, prefix, process = context.backend.background, context.prefix, os.getpid()

    def warn() -> None:
        if process == os.getpid():  # a forked child ends nothing of its parent
            _warn(background, prefix, subject, "its client")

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
