"""All readers see the same items, and those that are not retracted are the ones that count."""

import collections
import math

from quorate.errors import CallFailed, Compacted, Indeterminate, NotHappened, RequestTimeout
from simulator.laws.judge import Violation

LAW = "readers"


def check(judge):
    for request in judge.requests:
        if request.action == "read":
            yield from _check_reader(judge, request)
        has_failed = isinstance(request.error, (Indeterminate, NotHappened)) or type(request.error) is CallFailed
        if request.action in ("read", "result") and has_failed:
            is_over = request.ended - request.began >= (request.options.get("timeout") or math.inf) - 0.05
            # Only a reader gives up in an outage.
            is_planned = request.action == "result" or not judge.stage.had_trouble(request.began, request.ended)
            has_stopped = getattr(request.process, "stop_began", math.inf) <= request.ended
            if is_planned and not has_stopped and not (is_over or isinstance(request.error, RequestTimeout)):
                yield Violation(LAW, "a planned move fails no reader", f"{request} has raised {request.error!r}")
    for model in judge.fitting_models():
        chapter = model.chapter
        if chapter is chapter.life.chapters[-1] and "end" in chapter.entries and not judge.was_cut_short(chapter):
            yield from _check_items(judge, model)


def _items_of(life):
    return {number: item for chapter in reversed(life.chapters) for number, item in chapter.items.items()}


def _check_reader(judge, request):
    numbers = [number for _, number, _ in request.items]
    first = numbers[0] if request.options.get("after") is None and numbers else (request.options.get("after") or 0) + 1
    if numbers != list(range(first, first + len(numbers))):
        yield Violation(LAW, "a reader gets each item once, in order", f"{request} has got {numbers}")
    lives = judge.ledger.lives_of(request.run, request.began, request.ended)
    seen = {number: item for _, number, item in request.items}
    fitting = [life for life in lives if seen.items() <= _items_of(life).items()]
    if seen and not fitting:
        yield Violation(LAW, "readers see the stored items", f"{request} has got {seen}")
    elif isinstance(request.error, Compacted):
        if not any(chapter.has_restarted for life in lives for chapter in life.chapters):
            yield Violation(LAW, "only a restart drops items", f"{request} has raised Compacted")
    elif request.result and not any(_has_read_all(request, life, numbers) for life in fitting):
        yield Violation(LAW, "a reader ends with the run", f"{request} has ended after {numbers}")


def _has_read_all(request, life, numbers):
    last = max(numbers, default=request.options.get("after") or 0)
    return any(
        "end" in chapter.entries and chapter.entries["end"].stored_at <= request.ended
        and chapter.until >= request.began and last >= max(chapter.items, default=0)
        for chapter in life.chapters
    )  # fmt: skip


def _check_items(judge, model):
    life, items = model.chapter.life, dict(model.chapter.items)
    for retried in [item for item in items.values() if isinstance(item, tuple)]:
        for number in retried:
            items.pop(number, None)
    valid = collections.Counter(item for item in items.values() if not isinstance(item, tuple))
    needed, allowed = collections.Counter(model.emitted), collections.Counter()
    for ask in (ask for ask in model.asks if ask.kind == "step" and ask.entry is not None):
        attempts = [
            one
            for one in judge.witness.attempts
            if one.life is life and (one.step, one.at) == (ask.name, ask.arguments[0])
        ]
        for attempt in attempts:
            is_disturbed = judge.stage.had_trouble(attempt.began, ask.entry.stored_at)
            if attempt.token in f"{ask.entry.value}{ask.entry.error}" and attempt.how != "canceled":
                needed.update(attempt.items)
            elif ask.entry.error is not None and (ask.is_abandoned or attempt is attempts[-1] or is_disturbed):
                allowed.update(attempt.items)
    if missing := needed - valid:
        yield Violation(LAW, "no item is lost", f"{life.name} lacks {sorted(missing)}")
    if extra := valid - needed - allowed:
        yield Violation(LAW, "void items are retracted", f"{life.name} has kept {sorted(extra)}")
