"""Claims rows by reading them first, where the store cannot move the first keys of a range by itself.

Workers that read the same rows get in each other's way. After a lost claim, a worker therefore reads further ahead, and
takes a random part of those rows. It returns to the front when a few claims have succeeded.
"""

from __future__ import annotations

import heapq
import math
from dataclasses import dataclass
from typing import Final

from quorate.api.core import Core
from quorate.app.common.entropy import random_bits
from quorate.app.tasks.row import TaskLane
from quorate.app.tasks.stores.interface import Claimed, StoredRow, Want
from quorate.app.tasks.stores.keys_layout import layout_of
from quorate.app.tasks.stores.keys_reads import Entry, get_keys, list_earliest, list_keys, load_rows
from quorate.app.tasks.stores.keys_writes import commit, has_succeeded, operation_budget
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import having_done
from quorate.store.commands import compare, do_delete, do_put

__all__ = ["Contention", "claim_by_reading", "load_claimed", "read_front"]

ATTEMPTS: Final = 6
SPREAD: Final = 12
"""Beside other workers, a claim chooses from this many times the rows that it wants."""
WARY_CLAIMS: Final = 4
"""How many claims do so after a lost one."""


@dataclass(slots=True)
class Contention:
    """What a worker remembers of its lost claims."""

    wary_claims: int = 0


def claim_by_reading(core: Core, want: Want, stamp: bytes, contention: Contention) -> Flow[Claimed]:
    """Claim as many of the wanted rows as fit into one transaction."""
    layout, service = layout_of(core.prefix), core.backend.capabilities
    operations_max, deletion_extra = operation_budget(service)
    count = min(want.count, operations_max // (2 + deletion_extra))
    if count <= 0:
        return Claimed([], True)
    for _ in range(ATTEMPTS):
        keys, has_more = yield from _list_first(core, want, count * SPREAD if contention.wary_claims else count)
        if not keys:
            contention.wary_claims = 0
            return Claimed([], has_more)
        first = count * (random_bits(32) % math.ceil(len(keys) / count))
        chosen = keys[first : first + count]
        existing = yield from get_keys(core, chosen)
        conditions, operations, values, size = [], list[bytes](), dict[bytes, bytes](), 0
        for home in (existing[key] for key in chosen if key in existing):
            key, value = layout.claims + home.key[len(layout.waiting) :], stamp + home.value
            if (size := size + len(value)) > service.value_max // 2 and values:
                break
            conditions.append(compare(home.key, "mod_revision", "==", home.mod_revision))
            operations += do_delete(home.key), do_put(key, value)
            values[key] = value
        if values and has_succeeded(result := (yield from commit(core, conditions, operations))):
            contention.wary_claims = max(contention.wary_claims - 1, 0)
            homes = [(key, value, result.revision) for key, value in values.items()]
            return Claimed((yield from load_claimed(core, homes)), has_more or len(homes) < len(keys))
        contention.wary_claims = WARY_CLAIMS
    return Claimed([], True)


def load_claimed(core: Core, homes: list[Entry]) -> Flow[list[StoredRow]]:
    """Like :func:`load_rows`, with an error that does not deny the claim."""
    with having_done("the tasks are claimed"):
        return (yield from load_rows(core, homes))


def _list_first(core: Core, want: Want, limit: int) -> Flow[tuple[list[bytes], bool]]:
    """Return the first waiting keys of the wanted lanes, and whether more follow."""
    lanes, has_more = [], False
    for task in want.tasks:
        front, is_longer = yield from read_front(core, TaskLane(want.priority, want.group, task), limit)
        lanes.append(front)
        has_more |= is_longer
    keys = [key for _, key in heapq.merge(*lanes)]
    return keys[:limit], has_more or len(keys) > limit


def read_front(core: Core, lane: TaskLane, limit: int) -> Flow[tuple[list[tuple[bytes, bytes]], bool]]:
    """Return the first keys of a lane, each after its name in the lane, and whether more follow.

    An empty lane loses its marker.
    """
    layout = layout_of(core.prefix)
    folder = layout.waiting + layout.lane_folder(*lane)
    keys, has_more, _ = yield from list_earliest(core, folder, limit)
    if not keys and not has_more:
        has_more = not (yield from _remove_marker(core, layout.marker(*lane), folder))
    return [(key[len(folder) :], key) for key in keys], has_more


def _remove_marker(core: Core, key: bytes, folder: bytes) -> Flow[bool]:
    """Remove the marker of a lane that seems to be empty, and return whether it is. Each new row writes the marker."""
    if (marker := (yield from core.backend.get(key, False, core.timeout))) is None:
        return True
    if (yield from list_keys(core, folder, prefix_end(folder), 1)).keys:
        return False
    is_unchanged = compare(key, "mod_revision", "==", marker.mod_revision)
    yield from commit(core, [is_unchanged], [do_delete(key)])
    return True
