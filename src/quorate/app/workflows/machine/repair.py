"""Plans a *repair*: the changes that ``resume()`` makes to a run's journal, so that steps run again.

``resume()`` only notes the repair in the record, because a journal may be too long for one commit. The plan then
*forgets* outcomes, that is, removes them from the journal. The newest outcome goes first, so after a crash at any
point, the next owner can plan again from what is left. ``repairing.py`` turns the plan into commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import msgspec

from quorate.app.core.records.runs import END, INPUT, JournalEntry, RunRecord
from quorate.app.values.shapes import has_varying
from quorate.app.workflows.journal.kept import KEPT, SAVED, find_unused_outcomes, save_outcome
from quorate.app.workflows.journal.records import (
    CHILD,
    KINDS_WITH_ATTEMPTS,
    Rejoin,
    find_canceled_children,
    is_child_failure,
    is_subscription,
    shorten,
    to_datetime,
)
from quorate.app.workflows.replay.steps import is_workflow
from quorate.app.workflows.replay.trial import Retries, TrialReplay, find_retries
from quorate.errors import InvalidArgument

__all__ = [
    "RepairBatch", "RepairPlan", "check_deadline", "find_journal_changes", "find_repair_position",
    "find_repeated_starts", "must_begin_again", "plan_repair",
]  # fmt: skip

Entries: TypeAlias = Mapping[str, JournalEntry]


@dataclass
class RepairBatch:
    """One of the commits with which ``resume()`` changes a journal."""

    entries: dict[str, JournalEntry | None] = field(default_factory=dict)
    """The entries to write, by name. None deletes the entry."""
    unread: list[JournalEntry] = field(default_factory=list)
    """The removed outcomes of waits for signals, newest first. Each signal goes back to the front of its queue."""
    rejoins: list[Rejoin] = field(default_factory=list)
    """The requests that ask children to send their current outcomes again."""
    record_changes: dict[str, Any] = field(default_factory=dict)
    """The new values of fields of the run's record, by field name."""


class RepairPlan(NamedTuple):
    """The writes of a ``resume()``: ``batches`` in order, then the retraction of output items, then a final commit."""

    batches: list[RepairBatch]
    items_from: int
    """The output items that ``run()`` itself emitted are retracted from this position on."""
    steps_keeping_items: frozenset[str]
    """The keys of the steps whose output items stay. The items of all other steps are retracted."""
    last_key: str
    """The key of the last outcome that stays in the journal, or of the input if there is none."""


def check_deadline(run_name: str, record: RunRecord, now: float) -> None:
    """Raise InvalidArgument if an ended run's deadline has passed. Resuming would cancel it at once and for good."""
    if record.ended is not None and record.deadline is not None and record.deadline <= now:
        raise InvalidArgument(
            f"the deadline of {run_name} has passed at {to_datetime(record.deadline):%Y-%m-%d %H:%M:%S} UTC, so it "
            "would be canceled: resume it with a new deadline= (--deadline)"
        )


def must_begin_again(entries: Entries) -> bool:
    """Return whether a canceled run has nothing to continue from: it has been undone, or has never begun."""
    return any(entry.is_compensation for entry in entries.values()) or not _outcomes_in_order(entries)


def find_repair_position(run_name: str, entries: Entries, from_step: int | None, *, is_canceled: bool = False) -> int:
    """Return the position from which ``resume()`` removes outcomes from the journal.

    Without ``from_step``, this is the position of the failure that ended the run, or of the cancel if ``is_canceled``.
    :func:`plan_repair` may move it to an earlier failure. Raises InvalidArgument if the run cannot be resumed so.
    """
    outcomes = _outcomes_in_order(entries)
    next_position = max((entry.position for _, entry in outcomes), default=0) + 1
    if from_step != 1 and any(entry.is_compensation for entry in entries.values()):
        raise InvalidArgument(
            f"{run_name} has run a compensation, so it can only begin again: resume it with from_step=1 (--from-step 1)"
        )
    if from_step is not None:
        if not 1 <= from_step <= next_position:
            raise InvalidArgument(
                f"invalid from_step={from_step} for {run_name}: expected a position from 1 to {next_position}"
            )
        return from_step
    if is_canceled:
        return entries["cancel"].position if "cancel" in entries else next_position
    error = entries[END].error
    assert error is not None, "the run has failed"
    failure_positions = [
        entry.position
        for key, entry in outcomes
        if entry.error and entry.error.kind == error.kind
        and (is_child_failure(key, entry) or error.kind == "StepFailed")
        and (entry.position == error.position or (not error.position and shorten(entry.error.message) == error.message))
    ]  # fmt: skip
    if not failure_positions:
        raise InvalidArgument(
            f"{run_name} has failed with {error.type if error.kind == 'declared' else error.kind}, and not because a "
            "step ran out of attempts: choose where it continues with from_step= (--from-step)"
        )
    if error.kind != "StepFailed":
        return failure_positions[-1]
    # A stored error may lack its position, so several steps may match it. Matching steps with no success
    # between them count as having failed together, and the repair begins at the first of them.
    last_success = max(
        (entry.position for _, entry in outcomes if not entry.error and entry.position < failure_positions[-1]),
        default=0,
    )
    return next(position for position in failure_positions if position > last_success)


def find_journal_changes(
    entries: Entries, from_step: int | None, position: int, create_trial: Callable[[], TrialReplay], cancel: str
) -> Retries:
    """Return what ``resume()`` does with a journal's entries.

    The result names the entries to attempt again, to remove, and to reuse at another position. It also names the
    children to ask again for their outcomes. ``cancel`` is that field of the run's record.
    """
    if from_step is not None:
        forgotten = {
            key
            for key, entry in entries.items()
            if entry.position >= position or (entry.kind in KINDS_WITH_ATTEMPTS and not entry.position)
        }
        return Retries(set(), forgotten | set(find_unused_outcomes(entries)), {}, set())
    is_cancel_withdrawn = "cancel" in entries and cancel != "raised"
    if (retries := find_retries(entries, position, create_trial, cancel)) is not None:
        return retries
    # The workflow's code does not match the journal. So fall back to the change that repeats no successful step:
    # attempt only the failed and canceled steps again. The run may then become stuck.
    reopened = {
        key
        for key, entry in entries.items()
        if entry.position >= position and entry.kind in KINDS_WITH_ATTEMPTS
        and entry.error and entry.error.kind in ("StepFailed", "Canceled")
    }  # fmt: skip
    return Retries(reopened, {"cancel"} if is_cancel_withdrawn else set(), {}, set())


def find_repeated_starts(entries: Entries, forgotten: set[str], from_step: int | None) -> list[str]:
    """Return the journal keys of the calls that start children, and that the run makes again after ``resume()``."""
    starts = [key for key in sorted(forgotten) if is_subscription(entries[key]) and ".start@" in key]
    # Add the starts whose results an earlier resume() stored for reuse, and that run() has not reached since then.
    if from_step is not None:
        kept_keys = (name[len(KEPT) :] for name, entry in entries.items() if name.startswith(KEPT) and entry.value)
        starts += [key for key in kept_keys if ".start@" in key and key not in entries]
    return starts


def plan_repair(
    record: RunRecord, entries: Entries, create_trial: Callable[[], TrialReplay], *,
    entries_max: int, value_max: int,
) -> RepairPlan:  # fmt: skip
    """Return the writes for a run's latest ``resume()``. The run must have no attempt under way.

    ``entries_max`` and ``value_max`` limit the size of each commit.
    """
    repair = record.repairs[-1]
    retries = find_journal_changes(entries, repair.from_step, repair.position, create_trial, record.cancel)
    changed_keys = retries.reopened | retries.forgotten | retries.displaced.keys()
    starts = find_repeated_starts(entries, retries.forgotten, repair.from_step)
    first_batch = RepairBatch(record_changes={"renewals": record.renewals + 1} if starts else {})
    position = min([repair.position, *(entries[key].position for key in changed_keys if entries[key].position)])
    if position < repair.position:
        first_batch.record_changes["repairs"] = (
            *record.repairs[:-1],
            msgspec.structs.replace(repair, position=position),
        )
        first_batch.record_changes["patch_marks"] = {
            name: anchor for name, anchor in record.patch_marks.items() if anchor.position < position
        }
    if repair.from_step is None:
        children = resumed = retries.children
    else:
        # A failed child may have been resumed meanwhile. So ask again for the outcome of each child, except for the
        # children that this run starts again.
        children = {name[len(CHILD) :] for name in entries if name.startswith(CHILD)} - set(starts)
        resumed = set() if record.cancel else find_canceled_children(entries, retries.forgotten)
    renewals = first_batch.record_changes.get("renewals", record.renewals)
    parts = [
        first_batch,
        # An earlier resume() may have saved an outcome that a step has since reused. Only the step's entry records that
        # reuse. Delete the saved outcome first: without the step's entry, it would look unused and be reused again.
        *(RepairBatch({name: None}) for name in sorted(_find_used_saved_outcomes(entries))),
        *_plan_rejoins(entries, children, resumed),
        *(_forget_start(key, entries, renewals) for key in starts if key not in entries),
        *(
            _forget_start(key, entries, renewals)
            if key in starts
            else _plan_entry_change(key, entries[key], retries, record)
            for key in sorted(changed_keys, key=lambda key: (-(entries[key].position or len(entries) << 20), key))
        ),
    ]
    remaining_keys = [key for key, _ in _outcomes_in_order(entries) if key not in changed_keys]
    last = remaining_keys[-1] if remaining_keys else INPUT
    # An earlier resume() may have left a gap in the positions, between the last remaining outcome and `position`.
    # So retract the output items of run() from the start of that gap, and not only from `position` on.
    items_from = min(position, entries[last].position + 1)
    return RepairPlan(
        _merge_batches(parts, entries_max, value_max),
        items_from,
        frozenset((*remaining_keys, *retries.displaced)),
        last,
    )


def _outcomes_in_order(entries: Entries) -> list[tuple[str, JournalEntry]]:
    return sorted((item for item in entries.items() if item[1].position), key=lambda item: item[1].position)


def _find_used_saved_outcomes(entries: Entries) -> set[str]:
    """Return the names of the outcomes that an earlier ``resume()`` saved for reuse, and that a step has reused."""
    return {name for name in entries if name.startswith(SAVED)} - set(find_unused_outcomes(entries))


def _plan_rejoins(entries: Entries, children: set[str], resumed: set[str]) -> Iterator[RepairBatch]:
    """Replace each child's stored failure with a request for its current outcome, or to resume it first."""
    for source in sorted(children):
        outcome, call = entries.get(CHILD + source), entries.get(source) or entries.get(KEPT + source)
        if outcome is not None and outcome.error is not None and call is not None:
            rejoin = Rejoin.of(source, call, outcome, resumes=source in resumed)
            yield RepairBatch({CHILD + source: None}, rejoins=[rejoin])


def _forget_start(key: str, entries: Entries, renewals: int) -> RepairBatch:
    """Remove a child's ``start()`` call and the child's outcome from the journal.

    An outcome of that child may still be on its way. So leave a placeholder entry that holds ``renewals``, the number
    of the next subscription. The run drops any outcome that the child sends for a lower number.
    """
    call = entries.get(key) or entries[KEPT + key]
    placeholder = JournalEntry("child", call.name, call.started, generation=renewals)
    return RepairBatch({key: None, CHILD + key: None, KEPT + key: placeholder})


def _plan_entry_change(key: str, entry: JournalEntry, retries: Retries, record: RunRecord) -> RepairBatch:
    """Return the writes that remove one outcome from the journal, and save it for reuse if that is needed."""
    batch, step = RepairBatch({key: None}), retries.displaced.get(key)
    if key in retries.reopened:
        # A step keeps its entry, without the outcome, and so keeps its q.step_id(). A call loses its entry and gets a
        # new id: when the run gave up the call, it told the receiver never to execute the old id.
        if entry.kind == "step":
            batch.entries[key] = JournalEntry(
                entry.kind, entry.name, entry.started, entry.line, entry.digest, entry.arguments,
                failures=entry.failures, shape=entry.shape, generation=entry.generation, traceback=entry.traceback,
            )  # fmt: skip
    elif is_subscription(entry) and entry.value and (step is None or is_workflow(step.reference)):
        # This call started a child or subscribed to its outcome, and the child may have been erased since. So do not
        # send the call again, but store its result for reuse. The child's outcome is in the journal under CHILD + key,
        # or will arrive there.
        kept_entry = JournalEntry("child", entry.name, entry.started, digest=entry.digest, value=entry.value)
        kept_entry.shape = entry.shape if has_varying(entry.shape) else b""
        batch.entries[KEPT + key] = kept_entry
    elif step is not None:
        batch.entries.update([save_outcome(entry, step, record.generation)])
    elif entry.kind == "cancel" and record.cancel == "raised":  # otherwise it has been withdrawn
        batch.record_changes["cancel"] = "requested"
    elif entry.kind == "signal" and entry.error is None:
        batch.unread.append(entry)
    return batch


def _merge_batches(parts: list[RepairBatch], entries_max: int, value_max: int) -> list[RepairBatch]:
    """Merge the parts, in order, into as few commits as the limits allow."""
    batches, rows, size = [RepairBatch()], 0, 0
    for part in parts:
        written = [*filter(None, part.entries.values()), *part.unread, *(rejoin.outcome for rejoin in part.rejoins)]
        part_rows, part_size = len(part.entries) + 1, sum(entry.size for entry in written)
        if rows and (rows + part_rows > entries_max or size + part_size > value_max):
            batches.append(RepairBatch())
            rows = size = 0
        batch, rows, size = batches[-1], rows + part_rows, size + part_size
        batch.entries |= part.entries
        batch.unread += part.unread
        batch.rejoins += part.rejoins
        batch.record_changes |= part.record_changes
    return batches
