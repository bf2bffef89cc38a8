"""Checks that all readers of a run's output see the same items.

It also checks that ``q.Retried`` retracts only the items of step attempts whose outcome was discarded.
"""

import collections
import itertools
import math
import operator

from quorate.errors import CallFailed, Compacted, Indeterminate, NotHappened, RequestTimeout, StepFailed
from simulator.laws.judge import Violation

LAW = "readers"


def check(judge):
    for request in judge.requests:
        if request.action == "read":
            yield from _check_reader(judge, request)
        has_failed = isinstance(request.error, (Indeterminate, NotHappened)) or (
            isinstance(request.error, CallFailed) and not isinstance(request.error, StepFailed)
        )
        if request.action in ("read", "result") and has_failed:
            has_timed_out = request.ended - request.began >= (request.options.get("timeout") or math.inf) - 0.05
            # Reading a run's output may fail during a fault, but result() has to keep waiting.
            must_not_fail = request.action == "result" or not judge.stage.had_fault(request.last_try, request.ended)
            has_stopped = getattr(request.process, "stop_began", math.inf) <= request.ended
            if must_not_fail and not has_stopped and not (has_timed_out or isinstance(request.error, RequestTimeout)):
                yield Violation(LAW, "a planned move fails no reader", f"{request} has raised {request.error!r}")
    for model in judge.matching_models():
        segment = model.segment
        if (
            segment is segment.history.segments[-1]
            and "end" in segment.entries
            and not judge.was_ended_without_code(segment)
        ):
            yield from _check_stored_items(judge, model)


def _stored_items(history):
    return {number: item for segment in reversed(history.segments) for number, item in segment.items.items()}


def _check_reader(judge, request):
    numbers = [number for _, number, _ in request.items]
    first = numbers[0] if request.options.get("after") is None and numbers else (request.options.get("after") or 0) + 1
    if numbers != list(range(first, first + len(numbers))):
        yield Violation(LAW, "a reader gets each item once, in order", f"{request} has got {numbers}")
    histories = judge.store_history.histories_of(request.run, request.began, request.ended)
    received_items = {number: item for _, number, item in request.items}
    matching_histories = [history for history in histories if received_items.items() <= _stored_items(history).items()]
    if received_items and not matching_histories:
        yield Violation(LAW, "readers see the stored items", f"{request} has got {received_items}")
    elif isinstance(request.error, Compacted):
        segments = (segment for history in histories for segment in history.segments)
        if not any(segment.has_restarted and segment.until <= request.ended for segment in segments):
            yield Violation(LAW, "only a restart drops items", f"{request} has raised Compacted")
    elif request.result and not any(_has_read_to_end(request, history, numbers) for history in matching_histories):
        yield Violation(LAW, "a reader ends with the run", f"{request} has ended after {numbers}")


def _has_read_to_end(request, history, numbers):
    last = max(numbers, default=request.options.get("after") or 0)
    return any(
        "end" in segment.entries and segment.entries["end"].stored_at <= request.ended
        and segment.until >= request.began and last >= max(segment.items, default=0)
        for segment in history.segments
    )  # fmt: skip


def _items_of_run(judge, model):
    """Return the items of ``run()`` itself that must be stored, and those that may be.

    One version may cancel a run at a bug, and a version without that bug may end it. If a deployment adds or removes
    an ``emit``, "an open run may repeat or skip an item at that point in the code" (docs/reference/workflows.md).
    """
    items = earlier_items = model.emitted
    if (cancel := model.segment.entries.get("cancel")) is not None and cancel.value:
        earlier_items = judge.model_for_version(model.segment, cancel.write.process.version).emitted
    common = len(list(itertools.takewhile(bool, map(operator.eq, items, earlier_items, strict=False))))
    return collections.Counter(items[:common]), collections.Counter(items[common:] + earlier_items[common:])


def _check_stored_items(judge, model):
    history, items = model.segment.history, dict(model.segment.items)
    for retracted_numbers in [item for item in items.values() if isinstance(item, tuple)]:
        for number in retracted_numbers:
            items.pop(number, None)
    kept_items = collections.Counter(item for item in items.values() if not isinstance(item, tuple))
    required_items, optional_items = _items_of_run(judge, model)
    for operation in (
        operation for operation in model.operations if operation.kind == "step" and operation.entry is not None
    ):
        attempts = [
            attempt
            for attempt in judge.witness.attempts
            if attempt.history is history and (attempt.step, attempt.at) == (operation.name, operation.arguments[0])
        ]
        outcome = f"{operation.entry.value}{operation.entry.error}"
        has_author = any(attempt.token in outcome for attempt in attempts)
        for attempt in attempts:
            # After a fault, an error that names no attempt may be that of an earlier one than the last.
            had_fault = judge.stage.had_fault(attempt.began, operation.entry.stored_at)
            may_be_author = not has_author and (attempt is attempts[-1] or had_fault)
            if attempt.token in outcome and attempt.how_ended != "canceled":
                required_items.update(attempt.items)
            elif operation.entry.error is not None and (operation.is_abandoned or may_be_author):
                optional_items.update(attempt.items)
    if missing := required_items - kept_items:
        yield Violation(LAW, "no item is lost", f"{history.name} lacks {sorted(missing)}")
    if extra := kept_items - required_items - optional_items:
        yield Violation(
            LAW, "the items of discarded attempts are retracted", f"{history.name} has kept {sorted(extra)}"
        )
