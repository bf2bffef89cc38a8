"""The context variables of running user code. ``model/context.py`` offers ``current`` with its type."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

__all__ = ["current", "current_headers", "direct_call_id"]

current: Final[ContextVar[Any]] = ContextVar("quorate.app", default=None)
current_headers: Final[ContextVar[dict[str, str] | None]] = ContextVar("quorate.app headers", default=None)
direct_call_id: Final[ContextVar[str | None]] = ContextVar("quorate.app direct call", default=None)
"""What ``q.step_id()`` returns in a task that is called inside ``run_inline()``, outside of any step."""
