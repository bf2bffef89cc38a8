"""Checks that a run asks for the same steps, and ends in the same way, as the reference model of ``model.py``.

The model receives the outcomes in the order of the run's journal.
"""

import collections
import math

from simulator.laws.judge import Violation
from simulator.machines.world import EPOCH

LAW = "same story"


def check(judge):
    for segment in judge.journal_segments():
        if (model := judge.model(segment)) is None:
            continue
        if (difference := judge.find_difference(model)) is not None:
            text = f"{segment.history.name}: {difference}"
            yield Violation(LAW, "the run follows the model", text)
            continue
        yield from _check_patches(judge, model)
        yield from _check_signal_beats_timeout(judge, model)
        yield from _check_failures_after_resume(judge, model)
        yield from _check_log_lines(judge, model)
    yield from _check_calls(judge)
    yield from _check_attributes(judge)


def _check_patches(judge, model):
    """Check that ``patched(name)`` is true in a run if every version that executed the run has that patch."""
    history = model.segment.history
    versions = {execution.process.version for execution in judge.witness.executions if execution.history is history}
    oldest_version = min(versions | {write.process.version for write in history.writes})
    for name in (
        model.patches if "end" in model.segment.entries and not judge.was_ended_without_code(model.segment) else ()
    ):
        if name not in model.segment.record.patches and oldest_version >= judge.program.patches[name]:
            text = f"{history.name} has taken the old branch of {name}, although only new code has run it"
            yield Violation(LAW, "patched() is true for a new run", text)


def _check_signal_beats_timeout(judge, model):
    """Check that a wait receives a signal that was stored in time, instead of timing out.

    A signal is in time if it was stored before the wait began, and before any enclosing timeout passed.
    """
    segment = model.segment
    outcomes = {entry.position: entry for entry in segment.outcomes()}
    for operation in model.operations:
        end = operation.entry or outcomes.get(operation.abandoned_at)
        if operation.kind != "signal" or end is None or end.position < operation.position or end.until is None:
            continue
        if end.kind not in ("sleep", "signal") or end.stored_at < segment.since:
            continue
        began = judge.earliest_begin(model, operation)
        wait_stored_times = (
            write.at for write in segment.writes if write.at >= began and write.record.passed >= operation.position
        )
        wait_reached_at = min(next(wait_stored_times, math.inf), end.stored_at)
        for value in end.write.unread.get(operation.name, ()):
            signal_stored_at = segment.history.signals[value]
            spread = judge.stage.clocks.spread(min(began, signal_stored_at), end.stored_at)
            is_in_time = min(operation.since, signal_stored_at + EPOCH + spread) < end.until
            if signal_stored_at < wait_reached_at and is_in_time:
                text = f"{segment.history.name}: {operation} has timed out, although {value!r} was stored before"
                yield Violation(LAW, "a stored signal wins over a timeout", text)


def _check_failures_after_resume(judge, model):
    """Check that ``resume()`` retries the step that failed the run, but no step whose error the code had handled."""
    segment, end = model.segment, model.segment.entries.get("end")
    successor = next((other for other in segment.history.segments if other.since == segment.until), None)
    if successor and successor.repair and "from_step" not in successor.repair and not successor.record.is_repairing:
        for operation in model.handled_failures():
            if operation.entry.position != getattr(successor.entries.get(operation.entry.key), "position", 0):
                yield Violation(
                    LAW, "a handled failure stays", f"resume() of {segment.history.name} has repeated {operation}"
                )
    if segment.repair and "from_step" not in segment.repair and end and end.error and end.error.get("position"):
        for entry in segment.outcomes():
            if entry.position == end.error["position"] and entry.stored_at < segment.since and entry.kind != "child":
                text = f"{segment.history.name} was resumed, and has failed again with outcome {entry.position}"
                yield Violation(LAW, "one resume() is enough", text)


def _check_log_lines(judge, model):
    """Check that a replay logs nothing, and that no log line is lost.

    One exception: after a crash, a move to another worker or a ``resume()``, the run may repeat what it logged since
    its last outcome.
    """
    segment, stage = model.segment, judge.stage
    until = segment.entries["end"].stored_at + 1.0 if "end" in segment.entries else segment.until
    name = segment.history.name
    lines = [line for line in judge.witness.log_lines if line[2] == name and segment.since <= line[0] < segment.until]
    if any(process is stage.caller for _, process, _, _ in lines):
        yield Violation(LAW, "a replay is silent", f"a check of {name} has written to the log")
    counts, expected = (
        collections.Counter(text.partition(": ")[2] for *_, text in lines),
        collections.Counter(text for _, text in model.logged),
    )
    for text in (
        sorted(counts.keys() - expected.keys())
        if segment.repair and _is_calm(judge, segment, segment.since, until)
        else ()
    ):
        yield Violation(LAW, "a replay is silent", f"the repair of {name} has logged {text!r}")
    for position, text in model.logged:
        # Only what happens between the outcomes around a line can repeat or lose it.
        positions = [at for at, other in model.logged if other == text]
        begin = max([segment.since, *(one.stored_at for one in segment.outcomes() if one.position <= min(positions))])
        end = min([until, *(one.stored_at + 1.0 for one in segment.outcomes() if one.position > max(positions))])
        if not _is_calm(judge, segment, begin, end := max(begin, end)):
            continue
        is_replayed = any(entry.position > position and entry.stored_at < segment.since for entry in segment.outcomes())
        if counts[text] > (0 if is_replayed else expected[text] * (9 if stage.had_slot_moves(begin, end) else 1)):
            yield Violation(LAW, "a replay is silent", f"{name} has logged {text!r} {counts[text]} times")
        has_ended_by_itself = (
            "end" in segment.entries and not judge.was_ended_without_code(segment) and segment.repair is None
        )
        if has_ended_by_itself and not counts[text] and not segment.has_restarted:
            yield Violation(LAW, "a line of the log is not lost", f"{name} has not logged {text!r}")


def _is_calm(judge, segment, begin, end):
    return not (judge.stage.had_fault(begin, end) or "stuck" in segment.history.statuses(begin, end))


def _check_calls(judge):
    """Check that a run makes only the calls that the model makes.

    Each call stores a label, ``effect.label``, that begins with the name of the calling run.
    """
    for effect in judge.store_history.effects:
        segments = [
            segment
            for history in judge.store_history.histories_of(effect.label.split()[0])
            for segment in history.segments
        ]
        models = list(map(judge.model, segments))
        all_models_match = models and all(model and judge.find_difference(model) is None for model in models)
        if all_models_match and not any(
            operation.arguments == (effect.label,) for model in models for operation in model.operations
        ):
            yield Violation(LAW, "a run makes only the calls of the model", f"{effect.key} has got {effect.label!r}")


def _check_attributes(judge):
    """Check that a step can still read ``self.tenant``, which ``run()`` sets, as long as ``run()`` has not ended."""
    for attempt in judge.witness.attempts:
        has_ended = any(
            execution.history is attempt.history and execution.ended <= attempt.ended
            for execution in judge.witness.executions
        )
        if attempt.saw_tenant_reset and not has_ended:
            text = f"the {attempt} has seen an attribute that run() resets only at its end"
            yield Violation(LAW, "the engine changes nothing under an attempt", text)
