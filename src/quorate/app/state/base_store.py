"""``BaseStore``: all that a worker asks of a store beyond :class:`StateStore`, with defaults that suit any store.

The built-in stores override what they can do faster. A user's store gets the defaults through :func:`with_defaults`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final, get_protocol_members

from quorate.app.core.records.slots import SlotId
from quorate.app.state.store import PAGE_ENTRIES, Address, Due, Entry, IndexStore, Kind, StateStore

__all__ = ["BaseStore", "with_defaults"]

_USERS_MEMBERS: Final = (*get_protocol_members(StateStore), "identity", "check_writable", "scan_back")
"""The members that the manual lets a user's store have, besides those for indexes."""


class BaseStore(StateStore):
    """The base class of the stores that a worker uses."""

    identity = ""
    """Tells a user's store from others. The app records it."""
    keeps_tombstones = False
    """Whether :meth:`purge` has to be called although nothing expires."""

    async def check_writable(self) -> None:
        """Raise if commits cannot succeed now."""

    async def scan_back(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """Return the last ``limit`` entries with ``start <= name < end``, in descending order."""
        entries: list[Entry] = []
        while True:
            page = await self.scan(address, kind, start, end, PAGE_ENTRIES)
            entries = (page[::-1] + entries)[:limit]
            if len(page) < PAGE_ENTRIES:
                return entries
            start = page[-1].name + b"\0"

    async def scan_page(self, address: Address, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]:
        """Return a few megabytes of a key's items, and whether more may follow.

        ``limit`` is a guess at how many items that is, for a store that cannot measure them before it sends them.
        """
        entries = await self.scan(address, "item", start, end, limit)
        return entries, len(entries) == limit

    async def take_many(self, epochs: Mapping[SlotId, int]) -> set[SlotId]:
        """Take those of the slots that can be taken together, and return them. The others need :meth:`take`."""
        return set()

    async def first_due(self, slot_ids: Sequence[SlotId]) -> dict[SlotId, float]:
        """Return, for those of the slots for which that is cheap, a time before which no entry is due."""
        return {}

    def due_erasures(self, slot_id: SlotId, until: float) -> AsyncIterator[Due]:
        """Like :meth:`due`, but may leave out all entries except the reminders that erase runs."""
        return self.due(slot_id, until)

    async def forget_slot(self, slot_id: SlotId, epoch: int) -> None:
        """Delete what the store knows of an abandoned slot, unless the slot was taken again after ``epoch``."""

    async def purge(self, now: float) -> None:
        """Delete the tombstones that are no longer needed at ``now``."""


class _CustomStore(BaseStore):
    """A user's store, with defaults for the members that it lacks."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        if isinstance(store, IndexStore):
            vars(self).update(search=store.search, count=store.count, seal=store.seal)

    def __getattribute__(self, name: str) -> Any:
        # Pass on no other method of BaseStore. A store that wraps a built-in one may pass unknown names on to it, and
        # yet has to see each call of its own scan() and due().
        if name in _USERS_MEMBERS and hasattr(self._store, name):
            return getattr(self._store, name)
        return super().__getattribute__(name)


def with_defaults(store: StateStore) -> BaseStore:
    """Return the object through which a worker uses a store."""
    return store if isinstance(store, BaseStore) else _CustomStore(store)  # type: ignore[abstract]
