"""Deletes expired data: results, receipts, heads that hold nothing else, cleared maps and erased keys.

Many sweeps of a key run at a time, and their commits are merged as those of pipelined calls are. So a key cannot leave
rows behind faster than they are deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Hashable
from typing import Final, cast, final
from urllib.parse import unquote

import msgspec

from quorate.app.cleanup.compaction import ANY_MAP, compact
from quorate.app.cleanup.erasure import sweep_erased
from quorate.app.core._core import Changes
from quorate.app.core.records.head import Result
from quorate.app.core.records.rows import SWEEP_ERASED, SWEEP_HEAD
from quorate.app.delivery.fair_queue import QueuePolicy
from quorate.app.delivery.poison import TRIAL
from quorate.app.delivery.receipts import SWEEP_RECEIPT, release
from quorate.app.delivery.work import Done, Queue, QueueId, Verdict, WorkItem, WorkKind
from quorate.app.state.key import PAGE_ENTRIES, KeyState
from quorate.app.state.origins import may_repeat, next_look
from quorate.app.state.runs import HOLD_AGAIN_SECONDS, STEP_RESULT, hold_result, postpone_result, record_of
from quorate.app.state.store import Address, Entry, Kind
from quorate.client.keys import prefix_end

__all__ = ["Sweeps"]

SWEEPING: Final = QueuePolicy(512, 512)
"""As many sweeps start at a time as a key with ``pipeline=True`` can create during one commit."""
PAGES_MAX: Final = 8
"""The maximum number of commits that the sweep of one map has in the queue of its key."""
SIGNAL_KEY_SECONDS: Final = 30 * 86_400.0
"""For how long a run remembers the ``idempotency_key`` of a signal from before a ``restart()``."""


@final
class Sweeps(WorkKind):
    """Handles the due entries that no user code sees."""

    entry_kinds = ("result", "sweep", "bundle")

    def label(self, name: bytes, receiver: Hashable) -> str:
        """See :class:`WorkKind`."""
        return "sweep"

    def count_ahead(self, queue: Queue) -> int:
        """Return how many sweeps of the component wait."""
        return queue.fair_queue.size

    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """See :class:`WorkKind`."""
        return SWEEPING, item.owned.slot_id[0], item.key

    async def attempt(self, item: WorkItem) -> Verdict:
        """See :class:`WorkKind`."""
        with contextlib.closing(item.owned.open(item.key)) as state:
            due = await _sweep(state, cast(Kind, item.entry_kind), item.name)
            # The swept row may have been the key's last one. If so, compact() removes what is left of the key.
            if due is None and state.latest.incarnation and not state.latest.value:
                await compact(state)
            return Done(due=due)


async def _sweep(state: KeyState, kind: Kind, name: bytes) -> float | None:
    """Handle a due entry. Returns when it is due again, if at all."""
    if kind == "bundle":
        await state.unbundle()
        return None
    entry, now = await state.get(kind, name), state.slot.storage.clock.now()
    if entry is None or (entry.due or 0.0) > now:
        return None if entry is None else entry.due
    if kind == "result" and name.startswith(STEP_RESULT) and (due := await hold_result(state, name)):
        return due
    if kind == "result" and not name.startswith((STEP_RESULT, TRIAL)):
        result = msgspec.msgpack.decode(entry.value or b"", type=Result)
        if await _is_still_needed(state, result, now):
            return await postpone_result(state, name, max(next_look(result.expires, now), now + HOLD_AGAIN_SECONDS))
    if kind == "sweep" and name.startswith(SWEEP_RECEIPT):
        return await release(state, name.removeprefix(SWEEP_RECEIPT))
    if kind == "sweep" and name == SWEEP_ERASED:
        return None if await sweep_erased(state) else now
    if kind == "sweep" and name != SWEEP_HEAD:
        return None if await _sweep_map(state, name) else now
    await state.load()
    changes, head = Changes(Entry(kind, name, None)), state.latest
    if kind == "result":
        state.releases += 1
    else:
        changes.fields.update(
            results=tuple(result for result in head.results if result.expires > now),
            spilled_until=head.spilled_until if head.spilled_until > now else 0.0,
            has_sweep=False,
        )
    await state.submit(changes, merge=True).wait()
    return None


async def _is_still_needed(state: KeyState, result: Result, now: float) -> bool:
    """Return whether a result has to stay although it has expired."""
    if result.role == "signal" and (run := record_of(state.latest)).may_go_on:
        # A run that restarts may never end, so it cannot keep the keys of all its signals.
        is_recent = result.expires > max(run.started, run.restarted) or now < result.expires + SIGNAL_KEY_SECONDS
        if is_recent and result.incarnation == state.latest.incarnation:
            return True
    return result.origin is not None and await may_repeat(state.slot.storage, result.origin)


async def _sweep_map(state: KeyState, generation: bytes) -> bool:
    """Delete items of a cleared map, and return whether none is left. A page is read while the last one is deleted."""
    limit = min(state.slot.storage.store.entries_max - 1, PAGE_ENTRIES)
    commits: list[asyncio.Future[None]] = []
    start, failures, is_empty = generation, state.failures, False
    try:
        while not is_empty and len(commits) < PAGES_MAX:
            items = await state.scan("item", start, prefix_end(generation), limit)
            await state.load()
            if state.failures != failures:  # an earlier page may be left
                return False
            changes, is_empty = Changes(*(Entry("item", item.name, None) for item in items)), len(items) < limit
            if is_empty:
                changes.add(Entry("sweep", generation, None))
            else:
                start = items[-1].name + b"\0"
            commits.append(state.submit(changes, merge=True).wait())
    finally:
        outcomes = await asyncio.gather(*commits, return_exceptions=True)
    for outcome in outcomes:
        if outcome is not None:
            raise outcome
    if is_empty and isinstance(state.address.slot, int):  # daemons share their maps, but not their sweeps
        await _forget_map(state, generation.partition(b"/")[0] + b"/")
    return is_empty


async def _forget_map(state: KeyState, prefix: bytes) -> None:
    """Remove the generation of a map from the head if nothing is left of the map, because every commit carries it."""
    name, token = unquote(prefix[:-1].decode()), object()
    await state.load()
    unsaved = [batch.entries for batch in state.queue] + ([state.transaction.entries] if state.transaction else [])
    if any(entry_name.startswith(prefix) for entries in unsaved for _, entry_name in entries):
        return
    unused = state.unused_maps = state.unused_maps or {}
    unused[name], failures = token, state.failures
    try:
        for kind in ("item", "sweep"):
            if await state.scan(kind, prefix, prefix_end(prefix), 1):
                return
    finally:
        is_unused = unused.get(name) is token
        if is_unused:
            del unused[name]
    generations = dict(state.latest.generations or {})
    if is_unused and state.failures == failures and generations.pop(name, None) is not None:
        changes = Changes(generations=generations or {ANY_MAP: state.latest.incarnation})
        changes.may_use_reserve = True
        await state.submit(changes, merge=True).wait()
