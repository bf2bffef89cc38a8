"""Names the step whose code makes a request; see ``state/origins.py``."""

from __future__ import annotations

import math

from quorate.app.core._core import Context, StepContext
from quorate.app.core.records.call_id import CallOrigin

__all__ = ["origin_of"]


def origin_of(context: Context | None) -> CallOrigin | None:
    """Return the running step. One without a time limit may run forever, so nothing is kept for it."""
    if type(context) is not StepContext or context.deadline == math.inf:
        return None
    incarnation, key, _ = context.step
    return CallOrigin(context.program.name, 0, context.run_id.encode(), key, incarnation)
