"""Checks that no reply, output item, later step, call or log line depends on a value that is not yet durable."""

import math

from simulator.laws.judge import Violation
from simulator.recording.store_history import TOKEN

LAW = "durable first"


def check(judge):
    for time, description, text in judge.witness.exposed_values:
        for token in TOKEN.findall(text):
            if judge.store_history.token_stored_at.get(token, math.inf) > time and not _is_never_stored(judge, token):
                yield Violation(
                    LAW, "what leaves a worker is durable", f"{description} shows {token} before it is durable"
                )
    for model in judge.matching_models():
        earliest_begins = {
            (operation.name, operation.arguments[0]): judge.earliest_begin(model, operation)
            for operation in model.operations
            if operation.kind == "step"
        }
        for attempt in judge.attempts_in(model.segment):
            if attempt.began < earliest_begins[attempt.step, attempt.at]:
                text = f"the {attempt} has begun before the outcome that leads to it was durable"
                yield Violation(LAW, "a step follows durable outcomes", text)


def _is_never_stored(judge, token):
    """A token that begins with "[c" comes from a write to an account, which the same commit may close."""
    return token[1] == "c" and judge.may_miss_write(token)
