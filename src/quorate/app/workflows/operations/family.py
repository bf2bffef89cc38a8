"""Checks and previews a ``resume()`` of a run and its children. Nothing here writes to the store.

The checks run before the state machine gets the request. A *repair* is a ``resume()`` of a stuck or failed run.

A parent *subscribes* to a child's outcome with a ``start`` call. If it calls ``result()`` without starting the child,
it subscribes with a ``follow`` call. The child sends its outcome with the journal key of the subscribing call.

A resumed parent either repeats the subscribing call, or *rejoins* the child: it asks for the child's current outcome.
That request includes the outcome that the parent received before, which is sent back if the child has been erased.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from quorate.app.common.transient import is_transient
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.runtime.invocation import Refused
from quorate.app.workflows.attempts.engine import Engine
from quorate.app.workflows.journal.records import CHILD, Parent, find_child, identity_of
from quorate.app.workflows.journal.stored import StoredRun
from quorate.app.workflows.machine.events import Resume
from quorate.app.workflows.machine.repair import (
    check_deadline,
    find_journal_changes,
    find_repair_position,
    find_repeated_starts,
    must_begin_again,
)
from quorate.app.workflows.machine.requests import check_parents_notified
from quorate.app.workflows.operations.driver import Driver
from quorate.app.workflows.replay.trial import Retries
from quorate.errors import InvalidArgument, QuorateError, Unreachable

__all__ = [
    "RepairPreview", "check_child", "check_repair", "is_own_child", "is_same_run", "plan_resume", "preview_repair",
]  # fmt: skip

T = TypeVar("T")

CONCURRENT_REQUESTS_MAX: Final = 16
"""How many children a run queries at a time."""
REQUEST_SECONDS: Final = 5.0
"""The timeout of each request to a child."""


class RepairPreview(msgspec.Struct, frozen=True):
    """What ``resume()`` would do if it were called now."""

    repeated: list[int] = msgspec.field(default_factory=list)
    """The positions of the steps and calls that would lose their stored outcomes, and so would take effect again."""
    resumed: list[str] = msgspec.field(default_factory=list)
    """The children whose failure the parent would remove from its journal.

    Each would be resumed too, unless its status is no longer "failed", as when someone has resumed it already.
    """
    begun_again: list[str] = msgspec.field(default_factory=list)
    """The children that the parent would start again as new runs, under the same ids."""


# Checks that run in the child


def is_same_run(stored: StoredRun, outcome: JournalEntry) -> bool:
    """Return whether ``outcome`` came from the stored run, and not from an earlier, erased run with the same id."""
    return stored.record is not None and stored.record.started <= outcome.started


def is_own_child(record: RunRecord, incarnation: str, *, was_new: bool = False) -> bool:
    """Return whether the parent with this ``incarnation`` created this run.

    If the record names no ``creator``, return ``was_new``: whether the parent believes that its start created the run.
    """
    return was_new if record.creator is None else identity_of(record.creator[0]) == identity_of(incarnation)


async def check_child(driver: Driver, engine: Engine, parent: Parent, outcome: JournalEntry, was_new: bool) -> str:
    """Return why this child keeps its parent from being resumed, or an empty string."""
    stored, shown = driver.stored, driver.run.shown
    if not is_same_run(stored, outcome):
        return f"{shown} has been erased"
    if not is_own_child(stored.record, parent.incarnation, was_new=was_new):
        return f"{shown} was not started by this run"
    if stored.record.status == "canceled" and not stored.record.is_cancel_by_parent:
        return f"{shown} was canceled"
    try:
        if stored.record.status in ("failed", "canceled"):
            withdraws_cancel = stored.record.is_cancel_by_parent
            await check_repair(driver, engine, None, has_deadline=False, withdraws_cancel=withdraws_cancel)
    except InvalidArgument as refusal:
        return str(refusal)
    return ""


async def plan_resume(driver: Driver, engine: Engine, parent: Parent) -> Resume | None:
    """Return the request that resumes this child together with its parent, or None if there is none.

    Raises the errors of :func:`check_repair`.
    """
    record, from_step = driver.stored.record, None
    withdraws_cancel = record.is_cancel_by_parent and is_own_child(record, parent.incarnation)
    if record.status == "canceled" and withdraws_cancel:
        from_step = 1 if must_begin_again(await (await driver.stored.reader()).read()) else None
    elif record.status != "failed":
        return None
    position = await check_repair(driver, engine, from_step, has_deadline=False, withdraws_cancel=withdraws_cancel)
    return Resume(from_step, position, None, withdraws_cancel)


# Checks that run in the parent


async def check_repair(
    driver: Driver, engine: Engine, from_step: int | None, *, has_deadline: bool, withdraws_cancel: bool = False
) -> int:
    """Check that the run can be resumed, and return the position of the first outcome to remove from its journal.

    If the run failed because of children, they are checked too. Changes nothing. Raises InvalidArgument, Overloaded,
    or the error of a failed request to a child.
    """
    stored, run, shown = driver.stored, driver.run, driver.run.shown
    entries = await (await stored.reader()).read()
    position = find_repair_position(shown, entries, from_step, is_canceled=stored.record.status == "canceled")
    if not has_deadline:
        check_deadline(shown, stored.record, engine.clock.now())
    check_parents_notified(run)
    if from_step is not None or not any(name.startswith(CHILD) and entry.error for name, entry in entries.items()):
        return position
    cancel = "" if withdraws_cancel else run.record.cancel
    children = _plan_journal_changes(driver, engine, entries, None, position, cancel).children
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
        refusal: str = await _call_child(engine, call, "check_child", parent, outcome.summary(), was_new)
        return refusal

    if refusal := next(filter(None, await _gather_in_batches(ask_child, sorted(children))), ""):
        raise InvalidArgument(
            f"{shown} has failed because of its child, and nothing was changed: {refusal}. Resume this run with "
            "from_step= (--from-step), after you have repaired that child if it can be"
        )
    return position


async def preview_repair(driver: Driver, engine: Engine, from_step: int | None) -> RepairPreview:
    """Return what ``resume()`` would do. The preview is empty if ``resume()`` would remove nothing or be refused."""
    stored, run = driver.stored, driver.run
    if from_step is None and stored.record.status != "failed":
        return RepairPreview()
    entries = await (await stored.reader()).read()
    try:
        position = find_repair_position("", entries, from_step)
    except InvalidArgument:
        return RepairPreview()
    changes = _plan_journal_changes(driver, engine, entries, from_step, position, run.record.cancel)
    start_keys = [key for key in find_repeated_starts(entries, changes.forgotten, from_step) if key in entries]
    record_after_resume = msgspec.structs.replace(stored.record, renewals=stored.record.renewals + 1)

    async def begins_again(key: str) -> bool:
        definition = engine.definitions.get(key.rpartition(".start@")[0])
        if definition is None or not definition.is_workflow:  # the call went to a component's method named start
            return False
        parent = Parent.of(run.program.name, run.id, record_after_resume, key)
        return bool(entries[key].value) and await _call_child(engine, entries[key], "begins_again", parent)

    def child_name(key: str) -> str:
        return entries[key].name.rpartition(".")[0]

    removed_entries = (entries[key] for key in changes.forgotten)
    return RepairPreview(
        sorted(entry.position for entry in removed_entries if entry.position and entry.kind in ("step", "call")),
        sorted({child_name(key) for key in changes.children}),
        sorted(
            {
                child_name(key)
                for key, is_new in zip(start_keys, await _gather_in_batches(begins_again, start_keys), strict=True)
                if is_new
            }
        ),
    )


def _plan_journal_changes(
    driver: Driver, engine: Engine, entries: Mapping[str, JournalEntry], from_step: int | None,
    position: int, cancel: str,
) -> Retries:  # fmt: skip
    run = driver.run
    create_trial = functools.partial(engine.new_trial_replay, run.program, run.id, run.record)
    return find_journal_changes(entries, from_step, position, create_trial, cancel)


async def _call_child(engine: Engine, call: JournalEntry, method: str, *arguments: Any) -> Any:
    """Call ``method`` of a child run. ``call`` is the entry of the parent's ``start`` or ``follow`` call."""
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


async def _gather_in_batches(ask: Callable[[str], Awaitable[T]], keys: Sequence[str]) -> list[T]:
    answers: list[T] = []
    for start in range(0, len(keys), CONCURRENT_REQUESTS_MAX):
        answers += await asyncio.gather(*map(ask, keys[start : start + CONCURRENT_REQUESTS_MAX]))
    return answers
