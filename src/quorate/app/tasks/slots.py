"""The number of slots of a task that has no ``slots=``. It keeps the number with which it was first stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorate.aio import Client
from quorate.app.core.records.slots import Declaration
from quorate.app.model.definition import Definition
from quorate.app.placement.capacity import measure_session_share
from quorate.app.placement.watcher import TableWatcher

__all__ = ["SLOTS_WITHOUT_QUEUE", "SLOTS_WITH_QUEUE", "follow_stored_slots"]

SLOTS_WITH_QUEUE: Final = 8
SLOTS_WITHOUT_QUEUE: Final = 64
"""A caller of Quorate 0.5 can declare a task without ``queue=``, and assumes this number."""
CROWDED_SHARE: Final = 0.9
"""If the default numbers would fill this share of a session, all new tasks get few slots. The rest is room for them."""


def follow_stored_slots(definitions: Mapping[str, Definition], watcher: TableWatcher, *, is_worker: bool) -> None:
    """Give tasks their stored numbers of slots. A caller may connect before any worker, so it keeps following."""
    known_count = -1
    new = Declaration("sharded", SLOTS_WITH_QUEUE) if _is_crowded(definitions, watcher.client) else None

    def follow() -> None:
        nonlocal known_count
        if known_count != len(stored := watcher.table.declarations):
            known_count = len(stored)
            for name, definition in definitions.items():
                definition.follow_slots(stored.get(name, new))

    follow()
    if not is_worker:
        watcher.listen(follow)


def _is_crowded(definitions: Mapping[str, Definition], client: Client) -> bool:
    """Decide by the code alone, so that workers agree although one has already stored a part of the tasks."""
    defaults = {
        name: Declaration(definition.declaration.kind, definition.default_slots or definition.declaration.slots)
        for name, definition in definitions.items()
    }
    return measure_session_share(client, defaults) > CROWDED_SHARE
