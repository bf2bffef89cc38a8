"""Finds the lanes and counts the rows of many tasks with few reads, none of which grows with the number of rows."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, cast

from quorate.api.core import Core
from quorate.app.tasks.row import State, TaskLane
from quorate.app.tasks.stores.interface import RECENT_SECONDS, Counts, Survey
from quorate.app.tasks.stores.keys_layout import (
    DUE,
    LISTED,
    NUMBER_BYTES,
    PLAIN,
    TIME_BYTES,
    decode_time,
    encode_time,
    layout_of,
    task_folder,
    task_of,
)
from quorate.app.tasks.stores.keys_reads import get_keys, list_keys, read_mark
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = ["count_rows", "survey_lanes"]

PAGE_KEYS: Final = 128
"""A page of this many keys costs about as much as another request."""

_HISTORY: Final = LISTED["completed"] + LISTED["canceled"]
_OPEN: Final = LISTED["queued"] + LISTED["running"]
_COUNTED: Final[dict[bytes, State]] = {
    DUE["delayed"]: "delayed", DUE["retrying"]: "retrying", LISTED["stuck"][0]: "stuck", LISTED["failed"][0]: "failed",
    LISTED["completed"][0]: "completed", LISTED["canceled"][0]: "canceled",
}  # fmt: skip


def survey_lanes(core: Core, tasks: Collection[str], start: tuple[int, str] | None, limit: int) -> Flow[Survey]:
    """See :meth:`TaskStore.survey`. A page serves all tasks that it covers, so few lanes take one read."""
    layout, mark = layout_of(core.prefix), (yield from read_mark(core))
    folders = sorted((layout.lanes + task_folder(task), task) for task in tasks)
    markers: list[bytes] = []
    page, covered_end = list[bytes](), b""
    for folder, task in folders:
        first, end = folder if start is None else layout.marker(*start, task), prefix_end(folder)
        if covered_end < end:
            last_end = prefix_end(folders[-1][0])
            page, has_more, revision = yield from list_keys(core, first, last_end, max(limit + 1, PAGE_KEYS))
            covered_end, mark = page[-1] if has_more else last_end, mark or revision
        markers += [key for key in page if first <= key < end][: limit + 1]
    lanes = sorted(map(layout.lane_of, markers), key=_order_of)
    turns: dict[str, bytes] = {}
    if start is not None or len(lanes) > limit or len({lane.group for lane in lanes}) > 1:
        keys = {layout.turns + lane.task.encode(): lane.task for lane in lanes[:limit]}
        turns = {keys[key]: entry.value for key, entry in (yield from get_keys(core, list(keys))).items()}
    mark = mark or (yield from core.backend.barrier(core.timeout))
    return Survey(lanes[:limit], len(lanes) <= limit, turns, mark)


def _order_of(lane: TaskLane) -> tuple[int, str, str]:
    return -lane.priority, lane.group, lane.task


def _count_keys(core: Core, prefix: bytes) -> Flow[int]:
    """Count the keys with a complete prefix."""
    return core.backend.count(prefix, prefix_end(prefix), False, core.timeout)


def count_rows(core: Core, now: float, with_ended: bool) -> Flow[dict[str, Counts]]:
    """See :meth:`TaskStore.count`. The figures are not those of one moment."""
    layout = layout_of(core.prefix)
    executing = defaultdict[bytes, set[bytes]](set)
    for key in (yield from list_keys(core, layout.claims, prefix_end(layout.claims), 0)).keys:
        task, _, rest = key[len(layout.claims) :].split(b"/", 2)
        executing[task].add(rest[TIME_BYTES + NUMBER_BYTES :])
    counts, dues = defaultdict[bytes, Counter[State]](Counter), defaultdict[bytes, list[float]](list)
    waiting_tasks, recent = set(), Counter[bytes]()
    # The first row that is not executing is among the first keys of its kind.
    page_keys = PAGE_KEYS + max(map(len, executing.values()), default=0)
    is_consul = core.backend.capabilities.service == "consul"
    reading = _read_index_of_consul(core, with_ended) if is_consul else _read_index_heads(core, page_keys)
    for folder, entries, is_whole in (yield from reading):
        task, _, kind = folder[len(layout.index) :].partition(b"/")
        state = _COUNTED.get(kind)
        if kind in _OPEN:
            start = prefix_end(encode_time(now - RECENT_SECONDS))
            if is_whole:
                recent[task] += sum(entry >= start for entry in entries)
            else:
                recent[task] += yield from core.backend.count(folder + start, prefix_end(folder), False, core.timeout)
        if kind in (PLAIN, DUE["waiting"]):
            waiting_tasks.add(task)
            dues[task] += [decode_time(entry) for entry in entries if entry[TIME_BYTES:] not in executing[task]][:1]
        elif state is not None and (with_ended or kind not in _HISTORY):
            counts[task][state] = len(entries) if is_whole else (yield from _count_keys(core, folder))
            if state in DUE and (due := decode_time(entries[0])) <= now:
                end = prefix_end(encode_time(now))
                ripe = sum(entry < end for entry in entries)
                if ripe == len(entries) and not is_whole:
                    ripe = yield from core.backend.count(folder, folder + end, False, core.timeout)
                counts[task].update({state: -ripe, "waiting": ripe})
                dues[task].append(due)
    for task in waiting_tasks:
        counts[task]["waiting"] += yield from _count_keys(core, b"%b%b/" % (layout.waiting, task))
        counts[task]["executing"] = len(executing[task])
    return {
        task_of(task): Counts(dict(+states), min(dues[task], default=None), recent[task])
        for task, states in counts.items()
    }


def _read_index_of_consul(core: Core, with_ended: bool) -> Flow[list[tuple[bytes, list[bytes], bool]]]:
    """Like :func:`_read_index_heads`. Consul would list the whole index for each page; this lists each folder once."""
    backend, folders = cast("ServiceBackend", core.backend), []
    for task in (yield from backend.list_keys(layout_of(core.prefix).index, b"/", core.timeout)).keys:
        for folder in (yield from backend.list_keys(task, b"/", core.timeout)).keys:
            if with_ended or folder[len(task) :] not in _HISTORY:
                keys = (yield from backend.list_keys(folder, b"", core.timeout)).keys
                folders.append((folder, [key[len(folder) :] for key in keys], True))
    return [folder for folder in folders if folder[1]]


def _read_index_heads(core: Core, limit: int) -> Flow[list[tuple[bytes, list[bytes], bool]]]:
    """Return each folder of a task and kind, the rest of its first ``limit`` keys, and whether those are all."""
    index = start = layout_of(core.prefix).index
    heads: list[tuple[bytes, list[bytes], bool]] = []

    def folder_of(key: bytes) -> bytes:
        return key[: key.index(b"/", len(index)) + 1 + len(PLAIN)]

    while True:
        page = yield from list_keys(core, start, prefix_end(index), limit)
        groups = itertools.groupby(page.keys, folder_of)
        folders = [(folder, [key[len(folder) :] for key in keys], True) for folder, keys in groups]
        if not page.has_more:
            return heads + folders
        start, entries, _ = folders.pop()
        if not folders:
            folders, start = [(start, entries, False)], prefix_end(start)
        heads += folders
