"""``StateStore``: the interface between a worker and the storage of its state.

A store keeps two things for each key. The *head* is one opaque value with a version. *Entries* are further rows of the
key, such as its reminders and the items of its maps. A store interprets neither: it commits them together, and refuses
the commits of a former owner.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Sequence
from typing import Final, Literal, Protocol, TypeAlias, runtime_checkable

import msgspec

from quorate.app.core.records.rows import TIMED, Address, Commit, Entry, Kind
from quorate.app.core.records.slots import Slot, SlotId

__all__ = [
    "TIMED", "Address", "BulkStore", "Commit", "Due", "Entry", "IndexRange", "IndexStore", "Kind", "Listed", "Match",
    "Row", "StateStore",
]  # fmt: skip

PAGE_ENTRIES: Final = 256
MEASURED_PAGE_ENTRIES: Final = 4096
"""The most entries in a page that the store itself limits to a few megabytes."""

Listed: TypeAlias = Literal["reminder", "message", "failed"]
"""The kinds that operators list across keys."""


class Due(msgspec.Struct, frozen=True, gc=False):
    """A timed entry of a slot, without its value."""

    key: bytes
    kind: Kind
    name: bytes
    due: float


class StateStore(Protocol):
    """The place where the components of one app keep their state. It belongs to one event loop.

    Every method ends in finite time and raises only a :class:`~quorate.QuorateError`. Reads see all commits that have
    returned, and they raise if they cannot: a store never reports missing state because it is unavailable.

    A store may have a text attribute ``identity`` without credentials. The app records it, and refuses any other.
    It may also have a coroutine method ``check_writable()``, which the health probe calls, and which raises if commits
    cannot succeed now. With a coroutine method ``scan_back()``, which is like ``scan()`` but returns the last entries
    in descending order, maps can be read in reverse without reading all items. Indexes need an :class:`IndexStore`.
    """

    entries_max: int
    """The maximum number of entries in one commit."""
    value_max: int
    """The size in bytes up to which a head or an entry certainly fits."""

    async def take(self, slot_id: SlotId, epoch: int) -> None:
        """Take the slot ``slot_id`` at ``epoch``. When this returns, no commit of a lower epoch takes effect.

        May be repeated, and may raise Moved if the slot was taken at a higher epoch.
        """

    def load(self, address: Address) -> Awaitable[tuple[int, bytes]]:
        """Return the version and the head of the key at ``address``. The head is empty if there is none."""

    async def get(self, address: Address, kind: Kind, name: bytes) -> Entry | None:
        """Return the entry with this ``kind`` and ``name`` of the key at ``address``, or None."""

    async def scan(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """Return the first ``limit`` entries of one ``kind`` that the key at ``address`` has, by name.

        The names are from ``start`` up to but not including ``end``. Reminders are never scanned.
        """

    def commit(self, commit: Commit) -> Awaitable[int]:
        """Store a key's ``commit`` durably, and return its version. Writing a head gives it a new version.

        Raises Moved if the slot has another epoch or the key another version, LimitExceeded if the changes do not fit,
        and Indeterminate if the outcome is unknown. After any error but the last, nothing was stored. Commits of one
        key are serializable, so after a head was written, no commit with the former version takes effect.
        """

    def due(self, slot_id: SlotId, until: float) -> AsyncIterator[Due]:
        """Yield the entries of ``slot_id`` that are due by ``until``, in any order, and then the earliest later one.

        The caller may pause between entries, and commit meanwhile.
        """

    async def keys(self, component: str, start: bytes, limit: int) -> list[bytes]:
        """Return the first ``limit`` keys of a ``component`` from ``start`` on that have a head, by their bytes."""

    async def entries(
        self, component: str, kind: Listed, of: Address | None, after: Row | None, limit: int
    ) -> list[Row]:
        """Return the next ``limit`` entries of a ``kind`` in a ``component``, in a stable order.

        * ``of``: only the entries of this key, unless it is None.
        * ``after``: a row of the previous page. It may lack its value, and may have been deleted since.
        """


class IndexRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries of the kind "index" in a component whose positions satisfy ``start <= position < end``.

    The position of an entry is its name followed by its key. ``index`` only selects the seal.
    """

    component: str
    index: str
    start: bytes
    end: bytes


class Match(msgspec.Struct, frozen=True, gc=False):
    """An entry of the kind "index", with the head of its key. The head may be of a later commit, and may be empty."""

    name: bytes
    key: bytes
    head: bytes


@runtime_checkable
class IndexStore(Protocol):
    """The optional methods that a :class:`StateStore` needs to support indexes.

    Commits write the rows of indexes as entries of the kind "index" with empty values. These are never read by key, and
    no name is a prefix of another. An index also has a *seal*: a few bytes that are set while it is complete. The seal
    is read after the entries, or in the same snapshot.
    """

    async def search(self, range: IndexRange, limit: int, reverse: bool) -> tuple[list[Match], bytes]:
        """Return the first ``limit`` entries of a ``range`` by position, and the seal.

        With ``reverse``, return the last ones in descending order.
        """

    async def count(self, range: IndexRange) -> tuple[int, bytes]:
        """Return the number of entries in a ``range``, and the seal."""

    async def seal(self, component: str, index: str, seal: bytes) -> None:
        """Store the ``seal`` of an ``index`` of a ``component`` durably.

        An empty seal is deleted, and a missing one is read as empty.
        """


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A head or an entry in the form that all stores share. Only timed entries have a ``slot``."""

    component: str
    key: bytes
    kind: Kind | Literal["head"]
    slot: Slot | None
    name: bytes
    value: bytes | None
    due: float | None = None


class BulkStore(Protocol):
    """The methods of a store that export, import and migrate need. They are used only while the app is stopped."""

    def dump(self) -> AsyncIterator[list[Row]]:
        """Yield all rows in pages of bounded size, in any order. The caller may change rows that it has received."""

    async def restore(self, rows: Sequence[Row]) -> None:
        """Write rows regardless of epochs and versions, and delete those whose value is None.

        No row occurs twice. After an error, the first rows may have been changed.
        """
