"""What a run and its children tell each other. Each function that writes is a part of its caller's transaction.

A parent *subscribes* to the outcome of a child with a ``start``, or with the ``follow`` of a lone ``result()``. The
child sends the outcome under the name of that call. A repair of the parent either makes the call again, or *rejoins*
the child: it asks for the present outcome, and gets its own copy back if the child is gone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from quorate.app.core.records.runs import JOURNAL, JournalEntry, RunRecord
from quorate.app.runtime.invocation import Refused
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.earlier import clear_earlier
from quorate.app.workflows.journal.kept import KEPT
from quorate.app.workflows.journal.reading import has_rows
from quorate.app.workflows.journal.records import CHILD, Parent, find_child, identity_of, split_subscription
from quorate.app.workflows.journal.stored import DEADLINE, PARENTS_MAX, StoredRun
from quorate.app.workflows.machine import admission
from quorate.app.workflows.machine.repair import check_deadline, find_forgotten, find_position, find_starts
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.trial import Retries, TrialReplay
from quorate.errors import Indeterminate, InvalidArgument, Moved, NoQuorum, Overloaded, Unreachable

__all__ = [
    "RepairPreview", "accept_outcome", "begin_repair", "check_child", "make_room", "move_deadline", "preview_repair",
    "rejoin", "subscribe", "would_begin_again",
]  # fmt: skip

T = TypeVar("T")

ASKS_MAX: Final = 16
"""How many children a run asks at a time."""
ASK_SECONDS: Final = 5.0


class RepairPreview(msgspec.Struct, frozen=True):
    """What a repair would do now."""

    repeated: list[int] = msgspec.field(default_factory=list)
    """The positions of the steps and calls that would be forgotten, and so take effect again."""
    resumed: list[str] = msgspec.field(default_factory=list)
    """The children whose failure would be forgotten. Those that are still failed are resumed."""
    begun_again: list[str] = msgspec.field(default_factory=list)
    """The children that would begin again as new runs."""


def _has_newest_forms(stored: StoredRun) -> bool:
    return stored.state.key.slot.storage.formats.has_newest_forms


# The child


def _creator_of(parent: Parent) -> tuple[str, int, int]:
    key, renewals = split_subscription(parent.step)
    return parent.incarnation, int(key.rpartition("#")[2]), renewals


def would_begin_again(record: RunRecord, parent: Parent) -> bool:
    """Return whether a start replaces a run. It does if a repair has forgotten the start that has created the run."""
    if record.creator is None or record.status not in ("failed", "canceled"):
        return False
    (incarnation, number, renewals), (first_incarnation, first_number, first_renewals) = (
        _creator_of(parent), record.creator
    )  # fmt: skip
    return incarnation == first_incarnation and number <= first_number and renewals > first_renewals


async def make_room(stored: StoredRun, parent: Parent) -> bool:
    """Drop the run if this start replaces it, and return whether it has. Raises Overloaded."""
    if not (stored.exists and would_begin_again(stored.record, parent)):
        return False
    _check_parents(stored)
    await stored.prepare()
    if has_rows(stored.state.key.latest, stored.record):
        await stored.state.map(JOURNAL, JournalEntry).clear()
    await stored.state.map("signals", JournalEntry).clear()
    await clear_earlier(stored.state, stored.record.earlier)
    stored.state.edit().fields["journal"], stored._last_line = (), ""
    if stored.outputs is not None:
        await stored.outputs.restart()
    stored.exists, stored.last_entry = False, None
    return True


def _check_parents(stored: StoredRun) -> None:
    if stored.record.ended is not None and stored.record.parents:
        shown = stored.state.key.shown
        raise Overloaded(f"{shown} is still sending its failure to the runs that wait for it: try again")


async def subscribe(stored: StoredRun, parent: Parent, *, is_new: bool, has_replaced: bool) -> bool | None:
    """Subscribe a parent that has just started or found the run.

    Returns True if it has created the run, None if it has found it, and False if it has to ask for the outcome later.
    """
    if is_new and _has_newest_forms(stored):
        await stored.save(creator=_creator_of(parent), has_replaced=has_replaced)
    if not is_new and stored.record.ended is None and stored.record.parents >= PARENTS_MAX // 2:
        return False  # many runs start one that never ends, and must not crowd out those that wait for it
    await stored.add_parent(msgspec.structs.replace(parent, options=None))
    return is_new or None


def _is_same_run(stored: StoredRun, outcome: JournalEntry) -> bool:
    """Return whether the run is the one that has sent an outcome. A later one has started after that."""
    return stored.exists and stored.record.started <= outcome.started


def _is_own_child(record: RunRecord, parent: Parent, *, was_new: bool) -> bool:
    """Return whether a parent has created a run. ``was_new`` is its own word, for a run without a ``creator``."""
    return was_new if record.creator is None else identity_of(record.creator[0]) == identity_of(parent.incarnation)


async def rejoin(
    stored: StoredRun, program: Program, engine: Engine, parent: Parent, outcome: JournalEntry, *, resumes: bool
) -> bool:
    """Subscribe a parent to the run that has sent it ``outcome``. If that run is gone, send the outcome back.

    Returns whether it has resumed the run. If that has become impossible, the parent gets the failure again.
    """
    if not _is_same_run(stored, outcome):
        await stored.send_outcome(parent, outcome)
        return False
    is_resumed = False
    if resumes and stored.record.status == "failed":
        with contextlib.suppress(InvalidArgument):
            await begin_repair(stored, program, engine, None, None)
            is_resumed = True
    await stored.add_parent(parent)
    return is_resumed


async def check_child(
    stored: StoredRun, program: Program, engine: Engine, parent: Parent, outcome: JournalEntry, was_new: bool
) -> str:
    """Return why the repair of a parent cannot go on with this run, or an empty text."""
    shown = stored.state.key.shown
    if not _is_same_run(stored, outcome):
        return f"{shown} has been erased"
    if not _is_own_child(stored.record, parent, was_new=was_new):
        return f"{shown} was not started by this run"
    if stored.record.status == "canceled":
        return f"{shown} was canceled"
    try:
        if stored.record.status == "failed":
            await _check_repair(stored, program, engine, None, has_deadline=False)
    except InvalidArgument as refusal:
        return str(refusal)
    return ""


# The parent


async def accept_outcome(stored: StoredRun, subscription: str) -> str:
    """Return the key of the call that an outcome is for, or an empty text if a repair has forgotten that call."""
    key, renewals = split_subscription(subscription)
    if renewals < stored.record.renewals:
        mark = await stored.entry(KEPT + key)
        if mark is not None and renewals < mark.generation:
            return ""
    return key


async def begin_repair(
    stored: StoredRun, program: Program, engine: Engine, from_step: int | None, deadline: float | None
) -> None:
    """Check and store the repair of a stuck or failed run. The caller then wakes the run."""
    position = await _check_repair(stored, program, engine, from_step, has_deadline=deadline is not None)
    has_ended, now = stored.record.ended is not None, engine.clock.now()
    await move_deadline(stored, deadline, now)
    await stored.begin_repair(from_step, position)
    if has_ended:
        await admission.queue_again(stored, program, now)


async def move_deadline(stored: StoredRun, seconds: float | None, now: float) -> None:
    """Set a new deadline, if there is one. An open run keeps a deadline that has passed, and so gets its cancel."""
    record = stored.record
    if seconds is not None and (record.ended is not None or record.deadline is None or now < record.deadline):
        await stored.save(deadline=now + seconds)
        await stored.state.set_reminder(DEADLINE, now + seconds)


async def _check_repair(
    stored: StoredRun, program: Program, engine: Engine, from_step: int | None, *, has_deadline: bool
) -> int:
    """Return the position of a repair if the run, and each child that it needs, can go on. It changes nothing.

    Raises InvalidArgument, Unsupported, Overloaded, or the error with which a child could not be asked.
    """
    shown, entries = stored.state.key.shown, await (await stored.reader()).read()
    position = find_position(shown, entries, from_step, has_newest_forms=_has_newest_forms(stored))
    if not has_deadline:
        check_deadline(shown, stored.record, engine.clock.now())
    await stored.state.key.slot.storage.formats.require_finalized("resuming a failed run or from a step")
    _check_parents(stored)
    if from_step is not None or not any(name.startswith(CHILD) and entry.error for name, entry in entries.items()):
        return position
    children = _find_forgotten(stored, program, engine, entries, None, position).children
    if not children and any(entry.position == position and entry.kind == "child" for entry in entries.values()):
        raise InvalidArgument(
            f"{shown} has failed because of a child, and the code does not match its journal: deploy code that does, "
            "or choose where it continues with from_step= (--from-step)"
        )

    async def check(source: str) -> str:
        call, outcome = entries[source], entries.get(CHILD + source)
        if outcome is None or outcome.error is None:
            return ""
        parent = Parent.of(stored.state.key.address, stored.record, source)
        was_new = ".start@" in source and msgspec.msgpack.decode(call.value) is True
        refusal: str = await _ask(engine, call, "check_child", parent, outcome.summary(), was_new)
        return refusal

    if refusal := next(filter(None, await _ask_all(check, sorted(children))), ""):
        raise InvalidArgument(
            f"{shown} has failed because of its child, and nothing was changed: {refusal}. Repair the child first, or "
            "resume this run with from_step= (--from-step)"
        )
    return position


async def preview_repair(stored: StoredRun, program: Program, engine: Engine, from_step: int | None) -> RepairPreview:
    """Return what a repair would do. It is empty for a repair that forgets nothing, or that the run would refuse."""
    if from_step is None and stored.record.status != "failed":
        return RepairPreview()
    entries, is_newest = await (await stored.reader()).read(), _has_newest_forms(stored)
    try:
        position = find_position("", entries, from_step, has_newest_forms=is_newest)
    except InvalidArgument:
        return RepairPreview()
    retries = _find_forgotten(stored, program, engine, entries, from_step, position)
    starts = [key for key in find_starts(entries, retries.forgotten, from_step) if is_newest and key in entries]
    renewed = msgspec.structs.replace(stored.record, renewals=stored.record.renewals + 1)

    async def begins_again(key: str) -> bool:
        definition = engine._definitions.get(key.rpartition(".start@")[0])
        if definition is None or not definition.is_workflow:  # a component has a method of that name
            return False
        parent = Parent.of(stored.state.key.address, renewed, key)
        return bool(entries[key].value) and await _ask(engine, entries[key], "begins_again", parent)

    def show(key: str) -> str:
        return entries[key].name.rpartition(".")[0]

    forgotten = (entries[key] for key in retries.forgotten)
    return RepairPreview(
        sorted(entry.position for entry in forgotten if entry.position and entry.kind in ("step", "call")),
        sorted({show(key) for key in retries.children}),
        sorted({show(key) for key, is_new in zip(starts, await _ask_all(begins_again, starts), strict=True) if is_new}),
    )


def _find_forgotten(
    stored: StoredRun, program: Program, engine: Engine, entries: Mapping[str, JournalEntry], from_step: int | None,
    position: int,
) -> Retries:  # fmt: skip
    def create_trial() -> TrialReplay:
        id = stored.state.key.address.key.decode()
        return TrialReplay(program, id, stored.record, engine.runtime, engine.resources[program])

    return find_forgotten(entries, from_step, position, create_trial, has_newest_forms=_has_newest_forms(stored))


async def _ask(engine: Engine, call: JournalEntry, method: str, *arguments: Any) -> Any:
    """Call a method of the child to which a call has subscribed."""
    workflow, key = find_child(call)
    if (definition := engine._definitions.get(workflow)) is None:
        raise InvalidArgument(
            f"the child {call.name.rpartition('.')[0]} has no workflow in this code: declare it again"
        )
    reference = engine.caller.reference(definition, key, definition.slot_of(key), ASK_SECONDS)
    try:
        return await engine.caller.call(reference, definition.methods[method], arguments, {})
    except (Indeterminate, Moved, NoQuorum, Unreachable) as error:
        raise Refused(
            Unreachable(f"the child {reference!r} could not be asked, so nothing was changed: {error}")
        ) from None


async def _ask_all(ask: Callable[[str], Awaitable[T]], keys: Sequence[str]) -> list[T]:
    answers: list[T] = []
    for start in range(0, len(keys), ASKS_MAX):
        answers += await asyncio.gather(*map(ask, keys[start : start + ASKS_MAX]))
    return answers
