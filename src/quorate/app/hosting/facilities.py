"""The shared services with which a worker runs user code."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from quorate.app.core._core import Deadlines
from quorate.app.hosting.capacity import Capacity
from quorate.app.hosting.problems import Problems
from quorate.app.hosting.tasks import Tasks
from quorate.app.model.context import Runtime

__all__ = ["Facilities"]


@dataclass(frozen=True, slots=True)
class Facilities:
    """The parts of a worker that all its keys share."""

    runtime: Runtime
    tasks: Tasks
    deadlines: Deadlines
    problems: Problems
    capacity: Capacity = field(default_factory=Capacity)
    used: dict[Any, None] | None = None
    """In a test, the instances that were created or invoked. Only these can be busy, so the test skips the rest."""
