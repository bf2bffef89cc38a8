"""Preserves the outcomes of steps that must not run again, although ``resume()`` rewinds the run past them. No I/O.

When the resumed code reaches such a step, it reuses the stored outcome. An outcome is stored in one of two ways. The
start of a child is *kept*: it is stored under the key of its call. Any other outcome is *saved*: it is found by the
step's name and arguments. The step's key would not find it reliably: a key such as ``charge#2`` counts the steps of one
name, so the number shifts if the resumed run omits an earlier step of that name.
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
    "find_preserved_outcomes",
    "find_saved_key",
    "find_unused_outcomes",
    "has_same_arguments",
    "reuse",
    "save_outcome",
]

KEPT: Final = "kept/"
"""The prefix of a journal entry that stands for a call to start a child, or to subscribe to a child's outcome.

``resume()`` writes this entry when it removes the call's own entry. If this entry has a value, that value is reused as
the call's result. Otherwise the call is made again, and subscribes under a higher number (``RunRecord.renewals``). The
entry's ``generation`` holds that number. If the child sends its outcome for a lower number, that outcome is dropped.
"""
SAVED: Final = "saved/"
"""The prefix of a journal entry that preserves the outcome of a step across ``resume()``, for the step to reuse."""


def has_same_arguments(step: Step, other: Step | JournalEntry) -> bool:
    """Return whether two steps have the same arguments, even if encryption gives them different digests."""
    return step.digest == other.digest or bool(
        step.shape and step.method.digests.match_varying(other.shape, step.shape)
    )


def find_saved_key(step: Step, saved: Mapping[Any, list[Any]], source_of: Callable[[Any], Step | JournalEntry]) -> Any:
    """Return the key of ``saved`` under which to look for a reusable outcome of ``step``.

    The key is (target, digest of the arguments), where the target names the method that the step calls. Arguments that
    encode differently each time, such as encrypted ones, have no stable digest, so they are compared one by one. For
    that, ``source_of`` turns an item of ``saved`` into the step or entry that describes its arguments.
    """
    if has_varying(step.shape):
        for key in reversed(list(saved)):  # ``saved`` is ordered newest first; try the oldest first
            if saved[key] and key[0] == step.target and has_same_arguments(step, source_of(saved[key][-1])):
                return key
    return step.target, step.digest


def save_outcome(outcome: JournalEntry, step: Step, generation: int) -> tuple[str, JournalEntry]:
    """Return the name and the journal entry that preserve an outcome across ``resume()``, for its step to reuse.

    A replay must skip the entry. So the entry always has the kind "child" and no position, which replays ignore.
    """
    saved_entry = JournalEntry(
        "child", step.target, outcome.started, digest=step.digest, value=outcome.value, error=outcome.error,
        attempts=outcome.attempts, failures=outcome.failures, shape=step.shape if has_varying(step.shape) else b"",
    )  # fmt: skip
    return f"{SAVED}{generation:05}/{outcome.position:05}", saved_entry


def find_unused_outcomes(entries: Mapping[str, JournalEntry]) -> list[str]:
    """Return the names of the entries from :func:`save_outcome` that no step has reused yet, oldest first."""
    saved_names = {name for name in entries if name.startswith(SAVED)}
    return sorted(saved_names - {entry.saved_as for entry in entries.values()}) if saved_names else []


def find_preserved_outcomes(entries: Mapping[str, JournalEntry]) -> dict[Any, list[JournalEntry]]:
    """Return the outcomes that ``resume()`` has preserved in a journal, in the form that :func:`reuse` takes.

    A call that started or subscribed to a child is listed under its key. Other outcomes are listed under (target,
    digest of the arguments), with the oldest last.
    """
    preserved: dict[Any, list[JournalEntry]] = {
        name[len(KEPT) :]: [entry] for name, entry in entries.items() if name.startswith(KEPT) and entry.value
    }
    for name in reversed(find_unused_outcomes(entries)):
        entry = entries[name]
        preserved.setdefault((entry.name, entry.digest), []).append(msgspec.structs.replace(entry, saved_as=name))
    return preserved


def reuse(kept: dict[Any, list[JournalEntry]], step: Step, entry: JournalEntry) -> None:
    """If ``resume()`` has preserved an outcome for ``step``, move it into ``entry``, so that the step is not run.

    Call this before the step's first attempt. ``kept`` is the result of :func:`find_preserved_outcomes`.
    """
    if entry.attempts or entry.prevented or entry.error or entry.value:
        return
    is_for_child = step.kind == "call" and step.key in kept and step.reference.definition.is_workflow
    name = step.key if is_for_child else find_saved_key(step, kept, lambda outcome: outcome)
    if name not in kept:
        return
    outcome = kept[name].pop()
    if not kept[name]:
        del kept[name]
    if has_same_arguments(step, outcome):
        entry.value, entry.error, entry.saved_as = outcome.value, outcome.error, outcome.saved_as
        entry.attempts, entry.failures = outcome.attempts, outcome.failures
