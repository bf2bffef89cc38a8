"""When a key of a component with ``expire=`` was last written. Pure; ``cleanup/expiry.py`` erases the key.

The head stores an upper bound on the time of the last write. It lies a little in the future, so that most writes of map
items leave the head alone. A worker whose code lacks the option removes the time when it writes, and the expiry period
restarts when a worker with the option finds the key.
"""

from __future__ import annotations

from typing import Final

from quorate.app.core._core import Changes
from quorate.app.core.records.head import Head

__all__ = ["lateness", "note_write"]

LATENESS_SECONDS_MIN: Final = 1.0
LATENESS_SECONDS_MAX: Final = 6 * 3600.0


def lateness(expire: float) -> float:
    """Return by how much the time in a head may lie ahead, which is also the pause between two rounds of expiry.

    >>> lateness(80.0), lateness(90 * 86_400.0) / 3600
    (10.0, 6.0)
    """
    return min(max(expire / 8, LATENESS_SECONDS_MIN), LATENESS_SECONDS_MAX)


def note_write(changes: Changes, head: Head, expire: float | None, now: float) -> None:
    """Add the time of a write to its changes."""
    if not (changes.is_write or changes.messages or "value" in changes.fields):
        return
    fields = changes.fields
    has_contents = fields.get("value", head.value) or changes.generations or fields.get("generations", head.generations)
    if expire is None or not has_contents:
        if head.written_by:
            fields["written_by"] = 0.0
    elif head.written_by < now:
        fields["written_by"] = now + lateness(expire)
