"""The number of slots of a task that has no ``slots=``. It keeps the number with which it was first stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorate.app.model.definition import Definition
from quorate.app.placement.watcher import TableWatcher

__all__ = ["SLOTS_WITHOUT_QUEUE", "SLOTS_WITH_QUEUE", "follow_stored_slots"]

SLOTS_WITH_QUEUE: Final = 8
SLOTS_WITHOUT_QUEUE: Final = 64


def follow_stored_slots(definitions: Mapping[str, Definition], watcher: TableWatcher, *, is_worker: bool) -> None:
    """Give tasks their stored numbers of slots. A caller may connect before any worker, so it keeps following."""
    known_count = -1

    def follow() -> None:
        nonlocal known_count
        if known_count != len(stored := watcher.table.declarations):
            known_count = len(stored)
            for name, definition in definitions.items():
                definition.follow_slots(stored.get(name))

    follow()
    if not is_worker:
        watcher.listen(follow)
