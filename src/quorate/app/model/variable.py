"""The context variable of running user code, for the modules that the compiled core imports.

All other modules import it from ``context.py``, where it has a type.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

__all__ = ["current"]

current: Final[ContextVar[Any]] = ContextVar("quorate.app", default=None)
