"""Changes the journal of a run that an operator or a program has resumed.

``resume()`` only notes the repair in the record, because a journal may be too long for one commit. The driver then
forgets outcomes from the last to the first, so that the next owner can start over after a crash at any point.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import Final, NamedTuple, TypeAlias

import msgspec

from quorate.app.core.records.runs import END, INPUT, JournalEntry, RunRecord
from quorate.app.workflows.journal.records import KEPT, shorten
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.replay.replay import Replay
from quorate.errors import InvalidArgument

__all__ = ["Batch", "RepairPlan", "apply_repair", "find_position", "plan_repair"]

Entries: TypeAlias = Mapping[str, JournalEntry]

CLEAN_UP_STEPS_MAX: Final = 20
"""How many steps a failed run forgets that it has reached only because of the failure, as in a ``finally`` block."""
_ATTEMPTED: Final = ("step", "call", "read")


class Batch(NamedTuple):
    """One commit of a repair."""

    entries: dict[str, JournalEntry | None]
    """The entries to write, or None to delete one."""
    unread: list[JournalEntry]
    """The outcomes of waits, the last one first. The signal of each goes in front of the unread ones."""
    is_cancel_pending: bool


class RepairPlan(NamedTuple):
    """The writes of a repair: its ``batches`` in order, then the retraction of items, and then its end."""

    batches: list[Batch]
    items_from: int
    kept: frozenset[str]
    """The items that ``run`` has emitted from that position on are retracted, and those of all steps but these."""
    last: str
    """The key of the last outcome that stays, or of the input."""


class _Result(NamedTuple):
    """How a trial replay has ended. ``mismatch`` is the key of the outcome at which it has a fault, if it has one."""

    mismatch: str | None
    is_ending: bool


def find_position(shown: str, entries: Entries, from_step: int | None) -> int:
    """Return the position from which a repair forgets outcomes. Raises InvalidArgument if it is not possible."""
    outcomes = _outcomes(entries)
    if from_step != 1 and any(entry.is_compensation for entry in entries.values()):
        raise InvalidArgument(
            f"{shown} has run a compensation, so it can only begin again: resume it with from_step=1 (--from-step 1)"
        )
    if from_step is not None:
        if not 1 <= from_step <= (last := max((entry.position for _, entry in outcomes), default=0) + 1):
            raise InvalidArgument(f"invalid from_step={from_step} for {shown}: expected a position from 1 to {last}")
        return from_step
    error = entries[END].error
    assert error is not None, "the run has failed"
    failures = [
        entry.position
        for _, entry in outcomes
        if entry.kind in _ATTEMPTED and entry.error and error.kind == entry.error.kind == "StepFailed"
        and (entry.position == error.position or (not error.position and shorten(entry.error.message) == error.message))
    ]  # fmt: skip
    if not failures:
        raise InvalidArgument(
            f"{shown} has failed with {error.type if error.kind == 'declared' else error.kind}, and not because a step "
            "ran out of attempts: choose where it continues with from_step= (--from-step)"
        )
    # An error of Quorate 0.3 does not name its step. Equal ones without a success in between have failed together.
    succeeded = max(
        (entry.position for _, entry in outcomes if not entry.error and entry.position < failures[-1]), default=0
    )
    return next(position for position in failures if position > succeeded)


def plan_repair(
    record: RunRecord, entries: Entries, create_replay: Callable[[], Replay], entries_max: int, value_max: int
) -> RepairPlan:
    """Return the writes for the last repair of a run that has no attempt under way. The bounds are a commit's."""
    repair = record.repairs[-1]
    if repair.from_step is None:
        changes = _plan_retries(entries, repair.position, create_replay)
    else:
        open_steps = [key for key, entry in entries.items() if entry.kind in _ATTEMPTED and not entry.position]
        outcomes = [key for key, entry in reversed(_outcomes(entries)) if entry.position >= repair.position]
        changes = dict.fromkeys(open_steps + outcomes)
    batches, size = [Batch({}, [], False)], 0
    for key, replacement in changes.items():
        entry, batch = entries[key], batches[-1]
        rows = 2 * len(batch.entries)
        if rows and (rows + 2 > entries_max or size + entry.size > value_max):
            batches.append(batch := Batch({}, [], False))
            size = 0
        batch.entries[key], size = replacement, size + entry.size
        if entry.kind == "cancel":
            batches[-1] = batch._replace(is_cancel_pending=True)
        elif entry.kind == "signal" and entry.error is None:
            batch.unread.append(entry)
        elif entry.kind == "call" and entry.value and entry.name.endswith((".start", ".follow")):
            # The child may have been erased since. Its outcome is in the journal under this key, or will arrive there.
            kept = JournalEntry("child", entry.name, entry.started, digest=entry.digest, value=entry.value)
            batch.entries[KEPT + key] = kept
    kept_keys = [key for key, _ in _outcomes(entries) if key not in changes]
    last = kept_keys[-1] if kept_keys else INPUT
    items_from = min(repair.position, entries[last].position + 1)  # an earlier repair may have left a gap
    return RepairPlan(batches, items_from, frozenset(kept_keys), last)


async def apply_repair(
    stored: StoredRun,
    entries: Entries,
    create_replay: Callable[[], Replay],
    in_turn: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]],
) -> None:
    """Write the plan for the last repair of a run. ``in_turn`` commits a function's writes."""
    repair = stored.record.repairs[-1]
    plan = plan_repair(stored.record, entries, create_replay, stored.entries_max, stored.value_max)
    for batch in plan.batches:
        await in_turn(functools.partial(_rewrite, stored, batch))
    if stored.outputs is not None:
        await stored.outputs.repair(plan.items_from, plan.kept)

    async def finish() -> None:
        if repair.from_step is not None:  # or a wait that has timed out would do so again at once
            # A run that has failed has queued for its limit since, and that time must not count toward a wait.
            has_queued = repair.status == "failed" and stored.record.limit
            resumed = stored.state.key.slot.storage.clock.now() if has_queued else repair.at
            await stored.replace(plan.last, msgspec.structs.replace(entries[plan.last], resumed=resumed))
        await stored.end_repair(entries[plan.last].position)

    await in_turn(finish)


def _outcomes(entries: Entries) -> list[tuple[str, JournalEntry]]:
    return sorted((item for item in entries.items() if item[1].position), key=lambda item: item[1].position)


def _plan_retries(
    entries: Entries, position: int, create_replay: Callable[[], Replay]
) -> dict[str, JournalEntry | None]:
    """Return the open entries that replace the failure at a position and what it has canceled, or None to delete."""
    reopened = {
        key: _reopen(entry)
        for key, entry in reversed(_outcomes(entries))
        if entry.position >= position and entry.kind in _ATTEMPTED
        and entry.error and entry.error.kind in ("StepFailed", "Canceled")
    }  # fmt: skip

    def replay_without(forgotten: Container[str]) -> _Result:
        replay, kept = create_replay(), {key: entry for key, entry in entries.items() if key not in forgotten}
        for _ in replay.replay(entries[INPUT], kept, seen=sys.maxsize):
            pass
        is_ending = replay.is_ending
        replay.unload()
        mismatch = next((key for key in kept if kept[key].position == replay.position), "")
        return _Result(None if replay.fault is None else mismatch, is_ending)

    # If the code has changed, the run is left to become stuck, because it cannot be told which steps were a clean-up.
    if replay_without(()).mismatch is not None or replay_without(reopened).mismatch is None:
        return reopened
    # A later failure that does not end the run was handled, and the steps that it has led to must not be repeated.
    later = [key for key in reopened if entries[key].position > position and _has_failed(entries[key])]
    for key in later[:CLEAN_UP_STEPS_MAX]:
        if not replay_without(reopened.keys() - {key}).is_ending:
            del reopened[key]
    # Without the failure, the code no longer reaches the steps of its clean-up.
    unreached: dict[str, JournalEntry | None] = {}
    while (step := replay_without(reopened | unreached).mismatch) is not None:
        if not step or entries[step].position < position or len(unreached) == CLEAN_UP_STEPS_MAX:
            return reopened
        unreached[step] = None
    return dict(reversed(unreached.items())) | reopened


def _has_failed(entry: JournalEntry) -> bool:
    return entry.error is not None and entry.error.kind == "StepFailed"


def _reopen(entry: JournalEntry) -> JournalEntry | None:
    """A step keeps its id. A call gets a new one, because its receiver has recorded that the old one is skipped."""
    if entry.kind != "step":
        return None
    return JournalEntry(
        entry.kind, entry.name, entry.started, entry.line, entry.digest, entry.arguments, failures=entry.failures,
        shape=entry.shape, generation=entry.generation,
    )  # fmt: skip


async def _rewrite(stored: StoredRun, batch: Batch) -> None:
    for key, entry in batch.entries.items():
        await stored.replace(key, entry)
    for outcome in batch.unread:
        await stored.unread_signal(outcome)
    if batch.is_cancel_pending:
        await stored.save(cancel="requested")
