"""The record of a component's indexes, which is the row ``live/indexes/<component>``, and the decisions about it.

An index is complete if each key has been visited since all workers began to write its rows. One scan of the keys builds
all new indexes of a component, and removes the rows of those that no worker declares.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.slots import Offer
from quorate.app.placement.table import INDEXES, Table
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import Unsupported

__all__ = [
    "Build",
    "Builds",
    "Misfit",
    "RecordWrite",
    "lacking",
    "plan",
    "read_all",
    "read_builds",
    "watched_builds",
    "write_builds",
    "write_each",
]

MISFITS_MAX: Final = 10


class Misfit(msgspec.Struct, frozen=True):
    """A key whose value makes an index's function fail. ``shown`` names it in messages."""

    key: bytes
    shown: str
    error: str


class Build(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of one index. It is waiting while only some workers declare it."""

    version: int
    state: Literal["waiting", "building", "complete", "removing"]
    id: str = ""
    """The id of the scan that builds or has built the index. It also serves as the seal."""
    misfits: tuple[Misfit, ...] = ()
    more_misfits: int = 0
    code: str = ""
    """The hash of the function that builds or has built the index, if it is known."""

    def is_for(self, version: int, code: str) -> bool:
        """Return whether the rows are those of a function with this version and this hash."""
        return self.version == version and self.code in ("", code)

    def with_misfits(self, misfits: Sequence[Misfit]) -> Build:
        """Return the build with these misfits added. It keeps the first few, and counts the rest."""
        both = (*self.misfits, *misfits)
        return replace(self, misfits=both[:MISFITS_MAX], more_misfits=self.more_misfits + len(both[MISFITS_MAX:]))


class Builds(msgspec.Struct, frozen=True, omit_defaults=True):
    """The indexes of a component that may have rows."""

    generation: int
    """The generation of the app's store. After an import or a migration, nothing is known about the rows."""
    indexes: dict[str, Build] = {}
    scan: str = ""
    next: bytes | None = None
    """The key at which the scan continues, or None if there is no scan."""
    keys: int = 0
    """How many keys the scan has visited."""

    def select(self, state: str) -> dict[str, Build]:
        """Return the indexes that are in a state."""
        return {name: build for name, build in self.indexes.items() if build.state == state}

    def without(self, names: Sequence[str]) -> Builds:
        """Return the record in which these indexes are neither complete nor being built."""
        broken = {name: Build(self.indexes[name].version, "waiting") for name in names}
        return replace(self, indexes=self.indexes | broken)


RecordWrite: TypeAlias = tuple[str, Builds, int]
"""A component, its new record, and the revision of the record that this replaces."""


def plan(builds: Builds, offers: Sequence[Offer], scan: str) -> Builds:
    """Return the record for the indexes that the workers offer. ``scan`` is the id of a new scan, if one is needed."""
    first, *others = (
        {name: (version, offer.index_codes.get(name, "")) for name, version in offer.indexes.items()}
        for offer in offers
    )
    common = {name: function for name, function in first.items() if all(one.get(name) == function for one in others)}
    indexes, needs_scan = dict(builds.indexes), False
    for name, (version, code) in common.items():
        build = indexes.get(name)
        if build is None or not build.is_for(version, code) or build.state in ("waiting", "removing"):
            build, needs_scan = Build(version, "building"), True
        indexes[name] = replace(build, code=code)
    for name, build in builds.indexes.items():
        if name in common:
            continue
        if any(name in offer.indexes for offer in offers):
            indexes[name] = Build(build.version, "waiting")
        elif build.state != "removing":
            indexes[name], needs_scan = Build(build.version, "removing"), True
    if not needs_scan:
        return replace(builds, indexes=indexes)
    for name, build in indexes.items():
        if build.state == "building":
            indexes[name] = Build(build.version, "building", scan, code=build.code)
    return Builds(builds.generation, indexes, scan, b"")


def lacking(table: Table, component: str, index: str, version: int) -> list[str]:
    """Return the workers of a component that do not declare this version of an index."""
    offers = {name: worker.offers.get(component) for name, worker in table.workers.items()}
    return sorted(name for name, offer in offers.items() if offer is not None and offer.indexes.get(index) != version)


def watched_builds(table: Table, component: str) -> Builds | None:
    """Return the record of a component as the table has it, which may be behind."""
    row = table.index_rows.get(component)
    return None if row is None else _decode(component, row[0])


async def read_builds(client: Client, component: str) -> tuple[Builds | None, int]:
    """Return the record of a component and its revision, or None and 0."""
    row = await client.get(INDEXES + component)
    return (None, 0) if row is None else (_decode(component, row.value), row.mod_revision)


async def read_all(client: Client) -> dict[str, tuple[Builds, int]]:
    """Return the records of all components with their revisions."""
    rows = {row.key.decode().removeprefix(INDEXES): row for row in await client.range(prefix=INDEXES)}
    return {component: (_decode(component, row.value), row.mod_revision) for component, row in rows.items()}


async def write_builds(client: Client, component: str, builds: Builds, revision: int) -> int:
    """Replace a record, or delete it if it is empty. Returns the new revision, or 0 if the record has changed."""
    return await _write_all(client, [(component, builds, revision)])


async def write_each(client: Client, writes: Sequence[RecordWrite]) -> list[int]:
    """Like :func:`write_builds`, for several components. They share a transaction unless a record has changed."""
    if len(writes) > 1 and (revision := await _write_all(client, writes)):
        return [revision] * len(writes)
    return [await _write_all(client, [write]) for write in writes]


async def _write_all(client: Client, writes: Sequence[RecordWrite]) -> int:
    transaction = client.transaction()
    for component, builds, revision in writes:
        key = INDEXES + component
        transaction.when(op.mod_revision(key) == revision)
        transaction.then(op.put(key, msgspec.json.encode(builds)) if builds.indexes else op.delete(key))
    committed = await commit_with_reserve(transaction)
    return committed.revision if committed else 0


def _decode(component: str, data: bytes) -> Builds:
    try:
        return msgspec.json.decode(data, type=Builds)
    except msgspec.DecodeError as error:
        raise Unsupported(
            f"the record of the indexes of {component} cannot be read: {error}; upgrade Quorate, or delete the app's "
            f"key {INDEXES}{component} to build them again"
        ) from None
