"""The shared services with which a worker runs user code."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from quorate.app.core._core import Capacity, Deadlines
from quorate.app.model.context import Runtime
from quorate.app.placement.clock_offsets import ClockOffsets
from quorate.app.runtime.tasks import Tasks
from quorate.app.stats.problems import Problems

__all__ = ["Environment"]


@dataclass(frozen=True, slots=True)
class Environment:
    """The parts of a worker that all its keys share."""

    runtime: Runtime
    tasks: Tasks
    deadlines: Deadlines
    problems: Problems
    capacity: Capacity = field(default_factory=Capacity)
    clock_offsets: ClockOffsets = field(default_factory=ClockOffsets)
    epoch_offset: int = 0
    """See :class:`StoreRecord`."""
    used: dict[Any, None] | None = None
    """In a test, the instances that were created or invoked. Only these can be busy, so the test skips the rest."""
