"""Checks and previews a ``resume()`` of a run and its children. Nothing here writes to the store.

This happens before the run's state machine gets the request. The names here call a ``resume()`` a *repair*.

A parent *subscribes* to a child's outcome with a ``start`` call. If it calls ``result()`` without starting the child,
it subscribes with a ``follow`` call. The child sends its outcome under the name of that call.

A resumed parent either makes that call again, or *rejoins* the child: it asks for the child's current outcome. The
request includes the outcome that the parent received before, which is sent back if the child is gone.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.core.transient import is_transient
from quorate.app.runtime.invocation import Refused
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.records import CHILD, Parent, find_child, identity_of
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine.repair import (
    check_deadline,
    find_forgotten,
    find_repair_position,
    find_repeated_starts,
)
from quorate.app.workflows.machine.requests import check_parents_notified
from quorate.app.workflows.operations.driver import Driver
from quorate.app.workflows.replay.trial import Retries
from quorate.errors import InvalidArgument, QuorateError, Unreachable

__all__ = ["RepairPreview", "check_child", "check_repair", "is_same_run", "preview_repair"]

T = TypeVar("T")

CONCURRENT_REQUESTS_MAX: Final = 16
"""How many children a run queries at a time."""
REQUEST_SECONDS: Final = 5.0


class RepairPreview(msgspec.Struct, frozen=True):
    """What ``resume()`` would do if it were called now."""

    repeated: list[int] = msgspec.field(default_factory=list)
    """The positions of the steps and calls whose outcomes would be forgotten, so that they would take effect again."""
    resumed: list[str] = msgspec.field(default_factory=list)
    """The children whose failure the parent would forget. Each would be resumed too if its status is still "failed"."""
    begun_again: list[str] = msgspec.field(default_factory=list)
    """The children that would begin again as new runs."""


# Checks that run in the child


def is_same_run(stored: StoredRun, outcome: JournalEntry) -> bool:
    """Return whether this run sent ``outcome``. A later run with the same id would have started after that outcome."""
    return stored.record is not None and stored.record.started <= outcome.started


def _is_own_child(record: RunRecord, parent: Parent, *, was_new: bool) -> bool:
    """Return whether ``parent`` created this run. If the record has no ``creator``, trust the parent's ``was_new``."""
    return was_new if record.creator is None else identity_of(record.creator[0]) == identity_of(parent.incarnation)


async def check_child(driver: Driver, engine: Engine, parent: Parent, outcome: JournalEntry, was_new: bool) -> str:
    """Return why this child keeps its parent from being resumed, or an empty string."""
    stored, shown = driver.stored, driver.run.shown
    if not is_same_run(stored, outcome):
        return f"{shown} has been erased"
    if not _is_own_child(stored.record, parent, was_new=was_new):
        return f"{shown} was not started by this run"
    if stored.record.status == "canceled":
        return f"{shown} was canceled"
    try:
        if stored.record.status == "failed":
            await check_repair(driver, engine, None, has_deadline=False)
    except InvalidArgument as refusal:
        return str(refusal)
    return ""


# Checks that run in the parent


async def check_repair(driver: Driver, engine: Engine, from_step: int | None, *, has_deadline: bool) -> int:
    """Check that the run can be resumed, and return the position from which ``resume()`` would forget outcomes.

    If the run failed because of children, they are checked too. Changes nothing. Raises InvalidArgument, Unsupported,
    Overloaded, or the error of a failed request to a child.
    """
    stored, run, shown = driver.stored, driver.run, driver.run.shown
    entries = await (await stored.reader()).read()
    position = find_repair_position(shown, entries, from_step, has_newest_forms=engine.has_newest_forms)
    if not has_deadline:
        check_deadline(shown, stored.record, engine.clock.now())
    await stored.state.key.slot.storage.formats.require_finalized("resuming a failed run or from a step")
    check_parents_notified(run)
    if from_step is not None or not any(name.startswith(CHILD) and entry.error for name, entry in entries.items()):
        return position
    children = _find_forgotten(driver, engine, entries, None, position).children
    if not children and any(entry.position == position and entry.kind == "child" for entry in entries.values()):
        raise InvalidArgument(
            f"{shown} has failed because of a child, and the code does not match its journal: deploy code that does, "
            "or choose where it continues with from_step= (--from-step)"
        )

    async def ask_child(call_key: str) -> str:
        call, outcome = entries[call_key], entries.get(CHILD + call_key)
        if outcome is None or outcome.error is None:
            return ""
        parent = Parent.of(run.program.name, run.id, stored.record, call_key)
        was_new = ".start@" in call_key and msgspec.msgpack.decode(call.value) is True
        refusal: str = await _ask(engine, call, "check_child", parent, outcome.summary(), was_new)
        return refusal

    if refusal := next(filter(None, await _ask_all(ask_child, sorted(children))), ""):
        raise InvalidArgument(
            f"{shown} has failed because of its child, and nothing was changed: {refusal}. Resume this run with "
            "from_step= (--from-step), after you have repaired that child if it can be"
        )
    return position


async def preview_repair(driver: Driver, engine: Engine, from_step: int | None) -> RepairPreview:
    """Return what ``resume()`` would do. The preview is empty if it would forget nothing, or would be refused."""
    stored, run = driver.stored, driver.run
    if from_step is None and stored.record.status != "failed":
        return RepairPreview()
    entries, has_newest_forms = await (await stored.reader()).read(), engine.has_newest_forms
    try:
        position = find_repair_position("", entries, from_step, has_newest_forms=has_newest_forms)
    except InvalidArgument:
        return RepairPreview()
    retries = _find_forgotten(driver, engine, entries, from_step, position)
    starts = [
        key
        for key in find_repeated_starts(entries, retries.forgotten, from_step)
        if has_newest_forms and key in entries
    ]
    renewed = msgspec.structs.replace(stored.record, renewals=stored.record.renewals + 1)

    async def begins_again(key: str) -> bool:
        definition = engine.definitions.get(key.rpartition(".start@")[0])
        if definition is None or not definition.is_workflow:  # the call went to a component's method named start
            return False
        parent = Parent.of(run.program.name, run.id, renewed, key)
        return bool(entries[key].value) and await _ask(engine, entries[key], "begins_again", parent)

    def child_name(key: str) -> str:
        return entries[key].name.rpartition(".")[0]

    forgotten = (entries[key] for key in retries.forgotten)
    return RepairPreview(
        sorted(entry.position for entry in forgotten if entry.position and entry.kind in ("step", "call")),
        sorted({child_name(key) for key in retries.children}),
        sorted(
            {
                child_name(key)
                for key, is_new in zip(starts, await _ask_all(begins_again, starts), strict=True)
                if is_new
            }
        ),
    )


def _find_forgotten(
    driver: Driver, engine: Engine, entries: Mapping[str, JournalEntry], from_step: int | None,
    position: int,
) -> Retries:  # fmt: skip
    run = driver.run
    create_trial = functools.partial(engine.new_trial_replay, run.program, run.id, run.record)
    return find_forgotten(entries, from_step, position, create_trial, has_newest_forms=engine.has_newest_forms)


async def _ask(engine: Engine, call: JournalEntry, method: str, *arguments: Any) -> Any:
    """Call ``method`` of a child. ``call`` is the journal entry of the parent's ``start`` or ``follow`` of that
    child."""
    workflow, key = find_child(call)
    if (definition := engine.definitions.get(workflow)) is None:
        raise InvalidArgument(
            f"the child {call.name.rpartition('.')[0]} has no workflow in this code: declare it again"
        )
    reference = engine.caller.reference(definition, key, definition.slot_of(key), REQUEST_SECONDS)
    try:
        return await engine.caller.call(reference, definition.methods[method], arguments, {})
    except QuorateError as error:
        if not is_transient(error):
            raise
        raise Refused(
            Unreachable(f"the child {reference!r} could not be asked, so nothing was changed: {error}")
        ) from None


async def _ask_all(ask: Callable[[str], Awaitable[T]], keys: Sequence[str]) -> list[T]:
    answers: list[T] = []
    for start in range(0, len(keys), CONCURRENT_REQUESTS_MAX):
        answers += await asyncio.gather(*map(ask, keys[start : start + CONCURRENT_REQUESTS_MAX]))
    return answers
