"""Keeps a client from being garbage-collected while the program may believe that it holds something through it.

A program need not keep the handle of a session, a membership or an item, nor the client. The client's background loop
is never collected while it runs, so a timer in it refers to them. Closing the client ends that timer.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Final, final

from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundTask
from quorate.errors import QuorateError
from quorate.recipes.context import RecipeContext

__all__ = ["KeepAlive", "keep_session"]

CHECK_SECONDS: Final = 5.0
"""How long the references may outlive their need."""


@final
class KeepAlive:
    """Refers to a client and to ``is_needed``, until that returns false or :meth:`end` is called."""

    def __init__(self, context: RecipeContext, is_needed: Callable[[], bool]) -> None:
        self._context = context
        self._is_needed = is_needed
        self._has_ended = False
        self._timer: BackgroundTask | None = None
        self._check()

    def _check(self) -> None:
        if not self._has_ended and self._is_needed():
            with contextlib.suppress(QuorateError):  # the client is closed
                self._timer = self._context.backend.background.at(time.monotonic() + CHECK_SECONDS, self._check)

    def end(self) -> None:
        """Let go at once. Never blocks."""
        self._has_ended = True
        if self._timer is not None:
            self._timer.cancel()


def keep_session(context: RecipeContext, client_session: ClientSession) -> KeepAlive:
    """Keep a session and its client until the session has ended."""
    return KeepAlive(context, lambda: client_session.state in ("opening", "open"))
