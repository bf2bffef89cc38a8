"""How far the expiry scan of each slot has come, so that the next owner of the slot does not read all its keys again.

The row ``scans/<component>`` is a hint. Without it, or if it cannot be read, a round begins at the first key.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from typing import Final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.slots import Slot
from quorate.app.model.definition import Definition
from quorate.app.placement.table import SCANS
from quorate.errors import QuorateError

__all__ = ["Progress", "read_progress", "write_progress"]

VERSION: Final = 1
ATTEMPTS: Final = 3
"""The workers of a component share the row, so a write may find it changed."""


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """A round in a slot: when it began, when one of the keys so far needs the next, and the key at which it goes on."""

    began: float
    due: float = math.inf
    next: bytes | None = b""
    """None if the round has ended."""


class _Row(msgspec.Struct):
    version: int
    expire: float | None
    rounds: list[tuple[Progress, list[Slot]]]


async def _read(client: Client, definition: Definition) -> tuple[dict[Slot, Progress], int]:
    stored = await client.get(SCANS + definition.name)
    if stored is None:
        return {}, 0
    with contextlib.suppress(msgspec.DecodeError):
        row = msgspec.msgpack.decode(stored.value, type=_Row)
        if (row.version, row.expire) == (VERSION, definition.expire):
            return {slot: progress for progress, slots in row.rounds for slot in slots}, stored.mod_revision
    return {}, stored.mod_revision


async def read_progress(client: Client, definition: Definition) -> dict[Slot, Progress]:
    """Return the last known round of each slot, if it had today's ``expire=``."""
    with contextlib.suppress(QuorateError):
        return (await _read(client, definition))[0]
    return {}


async def write_progress(client: Client, definition: Definition, changes: Mapping[Slot, Progress]) -> None:
    """Record the rounds of some slots. Those of one round share its earliest due time, which keeps the row small."""
    key = SCANS + definition.name
    with contextlib.suppress(QuorateError):
        for _ in range(ATTEMPTS):
            known, revision = await _read(client, definition)
            groups: dict[tuple[float, bytes | None], dict[Slot, float]] = {}
            for slot, progress in {**known, **changes}.items():
                groups.setdefault((progress.began, progress.next), {})[slot] = progress.due
            rounds = [(Progress(began, min(dues.values()), next), [*dues]) for (began, next), dues in groups.items()]
            write = op.put(key, msgspec.msgpack.encode(_Row(VERSION, definition.expire, rounds)))
            if await client.transaction().when(op.mod_revision(key) == revision).then(write).commit():
                return
