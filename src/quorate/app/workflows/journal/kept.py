"""Outcomes that a repair has removed from their positions, but whose steps must not run again. No I/O.

The start of a child is *kept* under its key. Any other outcome is *saved* under the step's name and arguments. Its key
would not do: a key numbers the steps of one name, and the repair may have forgotten some earlier ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from quorate.app.core._core import Step
from quorate.app.core.records.runs import JournalEntry
from quorate.app.values.shapes import has_varying

__all__ = [
    "KEPT",
    "SAVED",
    "find_kept",
    "find_saved",
    "find_unused_outcomes",
    "has_same_arguments",
    "reuse",
    "save_outcome",
]

KEPT: Final = "kept/"
"""The prefix of the entry for a forgotten call that subscribed to a child's outcome. If the entry has no value, the
call is made again. Outcomes for subscriptions with fewer renewals than its ``generation`` are then dropped."""
SAVED: Final = "saved/"
"""The prefix of the entries that :func:`save_outcome` returns."""


def has_same_arguments(step: Step, other: Step | JournalEntry) -> bool:
    """Return whether two steps have the same arguments, also if encryption gives them different digests."""
    return step.digest == other.digest or bool(step.shape and step.method.match_varying(other.shape, step.shape))


def find_saved(step: Step, saved: Mapping[Any, list[Any]], source_of: Callable[[Any], Step | JournalEntry]) -> Any:
    """Return the key in ``saved``, a target and a digest, under which to look for the outcomes of a step."""
    if has_varying(step.shape):
        for name in reversed(list(saved)):  # ``saved`` has the oldest last, so this tries the oldest first
            if saved[name] and name[0] == step.target and has_same_arguments(step, source_of(saved[name][-1])):
                return name
    return step.target, step.digest


def save_outcome(outcome: JournalEntry, step: Step, generation: int) -> tuple[str, JournalEntry]:
    """Return the name and the entry under which an outcome is saved.

    The entry has the kind "child" and no position, because a replay ignores such entries.
    """
    saved = JournalEntry(
        "child", step.target, outcome.started, digest=step.digest, value=outcome.value, error=outcome.error,
        attempts=outcome.attempts, failures=outcome.failures, shape=step.shape if has_varying(step.shape) else b"",
    )  # fmt: skip
    return f"{SAVED}{generation:05}/{outcome.position:05}", saved


def find_unused_outcomes(entries: Mapping[str, JournalEntry]) -> list[str]:
    """Return the names of the saved outcomes that no step has reused yet, oldest first."""
    saved = {name for name in entries if name.startswith(SAVED)}
    return sorted(saved - {entry.saved_as for entry in entries.values()}) if saved else []


def find_kept(entries: Mapping[str, JournalEntry]) -> dict[Any, list[JournalEntry]]:
    """Return the outcomes for :func:`reuse`: kept ones by key, and saved ones by target and digest, oldest last."""
    kept: dict[Any, list[JournalEntry]] = {
        name[len(KEPT) :]: [entry] for name, entry in entries.items() if name.startswith(KEPT) and entry.value
    }
    for name in reversed(find_unused_outcomes(entries)):
        entry = entries[name]
        kept.setdefault((entry.name, entry.digest), []).append(msgspec.structs.replace(entry, saved_as=name))
    return kept


def reuse(kept: dict[Any, list[JournalEntry]], step: Step, entry: JournalEntry) -> None:
    """Move a kept outcome into the ``entry`` of a step that is about to be attempted, if there is one for it."""
    if entry.attempts or entry.prevented or entry.error or entry.value:
        return
    is_for_child = step.kind == "call" and step.key in kept and step.reference.definition.is_workflow
    name = step.key if is_for_child else find_saved(step, kept, lambda outcome: outcome)
    if name not in kept:
        return
    outcome = kept[name].pop()
    if not kept[name]:
        del kept[name]
    if has_same_arguments(step, outcome):
        entry.value, entry.error, entry.saved_as = outcome.value, outcome.error, outcome.saved_as
        entry.attempts, entry.failures = outcome.attempts, outcome.failures
