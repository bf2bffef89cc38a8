"""Carries attempts across an unexpected unloading of their run, as by a failed commit or a lost session.

Before an owner begins attempts, the record names it as their *holder*. If the run is aborted, that process keeps the
attempts, and the results that may not be stored. The next load asks it for them, and stores their tokens. Only then
does the record get a new holder. From there on, all is as after a planned move.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from quorate.app.core.records.runs import JournalEntry
from quorate.app.workflows.machine.decision import FindKeptAttempts
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.machine.run import RunState
from quorate.app.workflows.machine.steps import time_limit_of
from quorate.app.workflows.replay.replay import Replay

__all__ = ["adopt_attempts", "ask_holder", "store_tokens", "unstored_results"]


def unstored_results(run: RunState) -> list[AttemptResult]:
    """Return the results of this worker's attempts at steps that the run has read, but may not have stored."""
    results = {}
    for open_step in (*run.storing, *run.steps.finished):
        step, has_token = open_step.step, open_step.runner is not None or open_step.entry.runner is not None
        if step is not None and step.kind == "step" and not has_token:
            entry = msgspec.structs.replace(open_step.entry, position=0, shares_commit=False, digest=step.digest)
            results[open_step.key] = AttemptResult(open_step.key, entry, has_result=True)
    return list((results | {result.key: result for result in run.steps.faults}).values())


def ask_holder(run: RunState, replay: Replay, entries: Mapping[str, JournalEntry]) -> None:
    """Hold back a run that was just loaded, if its former holder may have an attempt that the journal does not show."""
    steps = [open_step.step for open_step in run.steps.in_state("due", "paused") if open_step.kind == "step"]
    if replay.fault is not None:  # the holder's code may have gone further
        steps.append(None)
    if steps and run.record.holder is not None:
        run.wait_for(FindKeptAttempts(run.record.holder, max(map(time_limit_of, steps)), entries))


def adopt_attempts(run: RunState, journal: Mapping[str, JournalEntry], kept: Mapping[str, JournalEntry]) -> None:
    """Wait for the kept attempts that the run still needs. Their process finds out by itself about the others."""
    replay, steps, adopted = run.replay, run.steps, {}
    assert replay is not None, "the run is loaded"
    for key, entry in kept.items():
        stored = journal.get(key)
        is_known = stored is not None and (stored.position or stored.runner is not None)
        if not is_known and (key in replay.steps or replay.fault is not None):
            adopted[key] = _entry_with_token(stored, entry, run.now)
            steps.paused.pop(key, None)
            run.actions.append(steps.track_remote_attempt(key, replay.steps.get(key), adopted[key], False))
    steps.due = [open_step for open_step in steps.due if open_step.key not in adopted]
    steps.unstored_tokens = tuple(adopted.items())


def _entry_with_token(stored: JournalEntry | None, kept: JournalEntry, now: float) -> JournalEntry:
    """Return the entry of an adopted attempt. Its result may still be lost, so it counts no more than the journal."""
    if stored is None:
        return msgspec.structs.replace(kept, attempts=0, prevented=0, failures=(), traceback="")
    until = stored.until if stored.until is not None and stored.until > now else None
    return msgspec.structs.replace(stored, started=kept.started, runner=kept.runner, is_alone=False, until=until)


def store_tokens(run: RunState) -> None:
    """Commit the entries of as many adopted attempts as fit."""
    entries, size = run.write().entries, 0
    for key, entry in run.steps.unstored_tokens[: run.entries_max]:
        size += entry.size
        if entries and size > run.value_max:
            break
        entries.append((key, entry, False))
    run.steps.unstored_tokens = run.steps.unstored_tokens[len(entries) :]
