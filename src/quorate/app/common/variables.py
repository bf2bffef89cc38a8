"""The context variables of running user code. ``model/context.py`` offers ``current`` with its type."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final, NamedTuple

__all__ = ["DirectCall", "current", "current_headers", "direct_call"]


class DirectCall(NamedTuple):
    """What ``q.run_id()`` and ``q.step_id()`` return in a task that no worker runs."""

    run_id: str
    step_id: str


current: Final[ContextVar[Any]] = ContextVar("quorate.app", default=None)
current_headers: Final[ContextVar[dict[str, str] | None]] = ContextVar("quorate.app headers", default=None)
direct_call: Final[ContextVar[DirectCall | None]] = ContextVar("quorate.app direct call", default=None)
"""The ids of the current task, if it was called directly inside ``run_inline()``, outside of any step."""
