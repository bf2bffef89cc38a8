"""How a task appears among the components of an app. It has no slots, because any worker serves all its runs."""

from __future__ import annotations

from typing import Final

from quorate.app.core.records.slots import Declaration

__all__ = ["RANDOM_ID_SLOT", "TASK"]

TASK: Final = Declaration("task", 0)
"""The declaration of every task. With this number, ``slot_of()`` returns 0 for each key."""
RANDOM_ID_SLOT: Final = 1
"""The ``slot`` of a call to a task whose id was drawn at random, so that nobody relies on it to prevent a duplicate."""
