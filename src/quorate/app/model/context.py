"""The context of running user code: its app, and what it shares with the calls that it makes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any, Final

from quorate.app.core._core import Context, current
from quorate.app.model.clock import Clock
from quorate.app.model.extensions import Extensions

__all__ = ["MAYBE", "Context", "Runtime", "current"]

MAYBE: Final = "?"
"""Marks a component in a call chain that might not be waiting for the call, because a separate task made the call."""


@dataclass(frozen=True, slots=True)
class Runtime:
    """The parts of the running app that user code needs."""

    extensions: Extensions
    loop: asyncio.AbstractEventLoop
    threads: Executor
    clock: Clock
    reference: Callable[..., Any]
    """Creates the references that ``at()`` returns."""
    search: Callable[[Any, Any], Awaitable[Any]]
    """Sends a request of ``model/search.py`` to a worker, and returns the answer as the given type."""
