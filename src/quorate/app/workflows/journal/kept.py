"""The outcomes that a repair has taken out of their positions, but that must not be produced again. Pure.

A start of a child is kept under its key. Any other step is saved under its name and arguments, because its key counts
the steps of that name, and a repair may have forgotten some before it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from quorate.app.core._core import Step
from quorate.app.core.records.runs import JournalEntry

__all__ = ["KEPT", "SAVED", "find_kept", "find_unused", "reuse", "save_outcome"]

KEPT: Final = "kept/"
"""The prefix for a forgotten call that has asked a child for its outcome. If the entry has no value, the call is made
again, and outcomes for subscriptions below its ``generation`` are dropped."""
SAVED: Final = "saved/"


def save_outcome(outcome: JournalEntry, target: str, digest: bytes, generation: int) -> tuple[str, JournalEntry]:
    """Return the name and the entry that save an outcome. A replay ignores the kind "child" without a position."""
    saved = JournalEntry(
        "child", target, outcome.started, digest=digest, value=outcome.value, error=outcome.error,
        attempts=outcome.attempts, failures=outcome.failures,
    )  # fmt: skip
    return f"{SAVED}{generation:05}/{outcome.position:05}", saved


def find_unused(entries: Mapping[str, JournalEntry]) -> list[str]:
    """Return the names of the saved outcomes that no step has taken, oldest first."""
    saved = {name for name in entries if name.startswith(SAVED)}
    return sorted(saved - {entry.saved_as for entry in entries.values()}) if saved else []


def find_kept(entries: Mapping[str, JournalEntry]) -> dict[Any, list[JournalEntry]]:
    """Return the outcomes for :func:`reuse`: by key, or by target and digest with the oldest one last."""
    kept: dict[Any, list[JournalEntry]] = {
        name[len(KEPT) :]: [entry] for name, entry in entries.items() if name.startswith(KEPT) and entry.value
    }
    for name in reversed(find_unused(entries)):
        entry = entries[name]
        kept.setdefault((entry.name, entry.digest), []).append(msgspec.structs.replace(entry, saved_as=name))
    return kept


def reuse(kept: dict[Any, list[JournalEntry]], step: Step, entry: JournalEntry) -> None:
    """Move a kept outcome into the ``entry`` of a step that is about to be attempted, if there is one for it."""
    if entry.attempts or entry.prevented or entry.error or entry.value:
        return
    is_for_child = step.kind == "call" and step.key in kept and step.reference.definition.is_workflow
    name = step.key if is_for_child else (step.target, entry.digest)
    if name not in kept:
        return
    outcome = kept[name].pop()
    if not kept[name]:
        del kept[name]
    if outcome.digest == entry.digest:
        entry.value, entry.error, entry.saved_as = outcome.value, outcome.error, outcome.saved_as
        entry.attempts, entry.failures = outcome.attempts, outcome.failures
