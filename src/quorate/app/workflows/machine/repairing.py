"""The commits of a repair, which ``resume()`` has only noted in the record.

The run first ends the attempts that go on elsewhere. It then forgets outcomes from the last to the first, so that the
next owner can start over after a crash at any point. ``repair.py`` says which ones.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Mapping

import msgspec

from quorate.app.core.records.runs import INPUT, JournalEntry
from quorate.app.workflows.journal.commit import SIGNALS
from quorate.app.workflows.journal.records import KEPT
from quorate.app.workflows.machine.commits import enqueue, store_results
from quorate.app.workflows.machine.decision import ReadJournal, RetractItems
from quorate.app.workflows.machine.repair import _ATTEMPTED, _outcomes, _plan_retries
from quorate.app.workflows.machine.run import ASK_FOR_TURN, NO_PROBLEMS, Run

__all__ = ["commit_next", "go_on", "plan"]


def go_on(run: Run) -> None:
    """Take the next step of the repair."""
    if run.steps.finished:
        store_results(run)
    elif run.steps.running:
        pass
    elif run.repair is None:
        run.wait_for(ReadJournal())
    elif not run.repair:
        run.load()
    elif isinstance(run.repair[0], RetractItems):
        run.wait_for(run.repair.popleft())
    else:
        run.wait_for(ASK_FOR_TURN)


def commit_next(run: Run) -> None:
    """Make the next commit of the plan, in the key's turn."""
    assert run.repair, "the run has asked for the turn"
    run.repair.popleft()(run)


def plan(run: Run, entries: Mapping[str, JournalEntry]) -> None:
    """Cancel the attempts in other workers, or, if there is none, plan the commits."""
    steps, repair = run.steps, run.record.repairs[-1]
    run.position = max(entry.position for entry in entries.values())
    for key, entry in entries.items():
        if entry.runner is not None and key not in steps.paused:
            run.actions.append(steps.collect(key, None, entry, True))
    if steps.running:
        return
    left_at = run.record.left_limit_at
    if left_at is not None and left_at >= repair.position - (repair.from_step is not None):
        run.repair = deque([_queue_again])
        return
    if repair.from_step is None:
        changes = _plan_retries(entries, repair.position, lambda: run.world.new_code(run.program, run.id, run.record))
    else:
        open_steps = [key for key, entry in entries.items() if entry.kind in _ATTEMPTED and not entry.position]
        outcomes = [key for key, entry in reversed(_outcomes(entries)) if entry.position >= repair.position]
        changes = dict.fromkeys(open_steps + outcomes)
    run.repair = deque()
    batch: dict[str, JournalEntry | None] = {}
    size = 0
    for key, replacement in changes.items():
        if batch and (2 * len(batch) + 2 > run.entries_max or size + entries[key].size > run.value_max):
            run.repair.append(functools.partial(_rewrite, entries, batch))
            batch, size = {}, 0
        batch[key], size = replacement, size + entries[key].size
    run.repair.append(functools.partial(_rewrite, entries, batch))
    last = next((key for key, _ in reversed(_outcomes(entries)) if key not in changes), INPUT)
    if run.program.outputs:
        position = min(repair.position, entries[last].position + 1)
        run.repair.append(RetractItems(position, {key for key, _ in _outcomes(entries)} - changes.keys()))
    run.repair.append(functools.partial(_finish, last, entries[last]))


def _queue_again(run: Run) -> None:
    """The repair forgets ``leave_limit()``. It is planned again when the run has been admitted."""
    run.change(left_limit_at=None)
    run.repair = None
    if run.program.limit is not None and run.record.cancel != "requested":
        enqueue(run, run.now)


def _rewrite(entries, changes, run: Run) -> None:
    for key, replacement in changes.items():
        entry = entries[key]
        run.write().replaced += ((key, replacement),)
        if entry.kind == "cancel":
            run.change(cancel="requested")
        elif entry.kind == "signal" and entry.error is None:
            _unread_signal(run, entry)
        elif entry.kind == "call" and entry.value and entry.name.endswith((".start", ".follow")):
            kept = JournalEntry("child", entry.name, entry.started, digest=entry.digest, value=entry.value)
            run.write().entries.append((KEPT + key, kept, False))


def _unread_signal(run: Run, outcome: JournalEntry) -> None:
    """Put the signal that a wait has consumed in front of the unread ones."""
    name, signals = outcome.name.partition(" ")[2], run.record.signals
    first, last = signals.get(name, (0, 0))
    signal = JournalEntry("signal", name, outcome.ended or outcome.started, value=outcome.value)
    run.change(signals={**signals, name: (first - 1, last)}).rows += ((SIGNALS, f"{name}/{first - 1}", signal),)


def _finish(last: str, entry: JournalEntry, run: Run) -> None:
    """Forget the patches behind the forgotten outcomes. ``last`` is the name of the last entry that stays."""
    record, repair = run.record, run.record.repairs[-1]
    marks, seen = record.patch_marks, repair.position - 1
    if repair.from_step is not None:
        marks = {name: mark for name, mark in marks.items() if mark.position < seen}
        # A wait that has timed out must not do so again at once, and time in the queue of a limit does not count.
        has_queued = bool(record.limit) and record.queued_at >= repair.at
        resumed = run.now if has_queued else repair.at
        run.write().replaced += ((last, msgspec.structs.replace(entry, resumed=resumed)),)
    run.change(
        is_repairing=False, steps=entry.position, passed=min(record.passed, seen - 1), patch_marks=marks,
        patches=tuple(name for name in record.patches if name in marks or name not in record.patch_marks),
        known_patches=record.known_patches if repair.from_step is None else run.program.patches,
    )  # fmt: skip
    run.problems = NO_PROBLEMS
