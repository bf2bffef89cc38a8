"""A task has no slots."""

from __future__ import annotations

__all__ = ["follow_stored_slots"]


def follow_stored_slots(definitions: object, watcher: object, *, is_worker: bool) -> None:
    """Do nothing."""
