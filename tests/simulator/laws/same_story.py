"""A run asks for the same steps and ends in the same way as the reference model with the same order of outcomes."""

import collections
import math

from simulator.laws.judge import Violation
from simulator.world import EPOCH

LAW = "same story"


def check(judge):
    for chapter in judge.chapters():
        if (model := judge.model(chapter)) is None:
            continue
        if (difference := judge.difference(model)) is not None:
            text = f"{chapter.life.name}: {difference}"
            yield Violation(LAW, "the run follows the model", text)
            continue
        yield from _check_patches(judge, model)
        yield from _check_signals_win(judge, model)
        yield from _check_repair(judge, model)
        yield from _check_log(judge, model)
    yield from _check_calls(judge)
    yield from _check_attributes(judge)


def _check_patches(judge, model):
    life = model.chapter.life
    versions = {one.process.version for one in judge.witness.executions if one.life is life}
    oldest = min(versions | {write.process.version for write in life.writes})
    for name in model.patches if "end" in model.chapter.entries and not judge.was_cut_short(model.chapter) else ():
        if name not in model.chapter.record.patches and oldest >= judge.program.patches[name]:
            text = f"{life.name} has taken the old branch of {name}, although only new code has run it"
            yield Violation(LAW, "patched() is true for a new run", text)


def _check_signals_win(judge, model):
    """That holds if the signal was there before the run began to wait, and before an outer timeout passed."""
    chapter = model.chapter
    outcomes = {entry.position: entry for entry in chapter.outcomes()}
    for ask in model.asks:
        end = ask.entry or outcomes.get(ask.abandoned_at)
        if ask.kind != "signal" or end is None or end.position < ask.position or end.until is None:
            continue
        if end.kind not in ("sleep", "signal") or end.stored_at < chapter.since:
            continue
        began = judge.began_at(model, ask)
        rests = (write.at for write in chapter.writes if write.at >= began and write.record.passed >= ask.position)
        reached = min(next(rests, math.inf), end.stored_at)
        for value in end.write.unread.get(ask.name, ()):
            stored = chapter.life.signals[value]
            is_in_time = min(ask.since, stored + EPOCH + judge.stage.clock_spread) < end.until
            if stored < reached and is_in_time:
                text = f"{chapter.life.name}: {ask} has timed out, although {value!r} was stored before"
                yield Violation(LAW, "a stored signal wins over a timeout", text)


def _check_repair(judge, model):
    """A resumed run does not fail again with a failure from before, and keeps those that it has handled."""
    chapter, end = model.chapter, model.chapter.entries.get("end")
    later = next((one for one in chapter.life.chapters if one.since == chapter.until), None)
    if later and later.repair and "from_step" not in later.repair and not later.record.is_repairing:
        for ask in model.handled_failures():
            if ask.entry.position != getattr(later.entries.get(ask.entry.key), "position", 0):
                yield Violation(LAW, "a handled failure stays", f"resume() of {chapter.life.name} has repeated {ask}")
    if chapter.repair and "from_step" not in chapter.repair and end and end.error and end.error.get("position"):
        for entry in chapter.outcomes():
            if entry.position == end.error["position"] and entry.stored_at < chapter.since and entry.kind != "child":
                text = f"{chapter.life.name} was resumed, and has failed again with outcome {entry.position}"
                yield Violation(LAW, "one resume() is enough", text)


def _check_log(judge, model):
    """A replay is silent. Only a crash, a move or a resume repeats the lines since the last outcome."""
    chapter, stage = model.chapter, judge.stage
    until = chapter.entries["end"].stored_at + 1.0 if "end" in chapter.entries else chapter.until
    name, executions = chapter.life.name, [one for one in judge.witness.executions if one.life is chapter.life]
    lines = [line for line in judge.witness.lines if line[2] == name and chapter.since <= line[0] < chapter.until]
    if any(process is stage.caller for _, process, _, _ in lines):
        yield Violation(LAW, "a replay is silent", f"a check of {name} has written to the log")
    if stage.had_trouble(chapter.since, until) or "stuck" in chapter.life.statuses(chapter.since, until):
        return
    counts, expected = (
        collections.Counter(text.partition(": ")[2] for *_, text in lines),
        collections.Counter(text for _, text in model.logged),
    )
    for text in sorted(counts.keys() - expected.keys()) if chapter.repair else ():
        yield Violation(LAW, "a replay is silent", f"the repair of {name} has logged {text!r}")
    owners = len({one.process for one in executions})
    for position, text in model.logged:
        is_old = any(entry.position > position and entry.stored_at < chapter.since for entry in chapter.outcomes())
        if counts[text] > (
            0 if is_old else expected[text] * (1 if owners == 1 and not stage.had_moves(chapter.since, until) else 9)
        ):
            yield Violation(LAW, "a replay is silent", f"{name} has logged {text!r} {counts[text]} times")
        is_over = "end" in chapter.entries and not judge.was_cut_short(chapter) and chapter.repair is None
        if is_over and not counts[text] and not chapter.has_restarted:
            yield Violation(LAW, "a line of the log is not lost", f"{name} has not logged {text!r}")


def _check_calls(judge):
    """A call has no attempt that a witness sees, but its effect has a mark that begins with the name of its run."""
    for effect in judge.ledger.effects:
        chapters = [one for life in judge.ledger.lives_of(effect.mark.split()[0]) for one in life.chapters]
        models = list(map(judge.model, chapters))
        is_known = models and all(model and judge.difference(model) is None for model in models)
        if is_known and not any(ask.arguments == (effect.mark,) for model in models for ask in model.asks):
            yield Violation(LAW, "a run makes only the calls of the model", f"{effect.key} has got {effect.mark!r}")


def _check_attributes(judge):
    for attempt in judge.witness.attempts:
        has_ended = any(one.life is attempt.life and one.ended <= attempt.ended for one in judge.witness.executions)
        if attempt.lost_tenant and not has_ended:
            text = f"the {attempt} has seen an attribute that run() resets only at its end"
            yield Violation(LAW, "the engine changes nothing under an attempt", text)
