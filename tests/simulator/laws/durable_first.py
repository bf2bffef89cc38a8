"""No reply, item, later step, call or line of the log follows from anything that is not yet durable."""

import math

from simulator.laws.judge import Violation
from simulator.ledger import TOKEN

LAW = "durable first"


def check(judge):
    for time, place, text in judge.witness.shown:
        for token in TOKEN.findall(text):
            if judge.ledger.durable.get(token, math.inf) > time and not (token[1] == "c" and judge.may_hide_effects):
                yield Violation(LAW, "what leaves a worker is durable", f"{place} shows {token} before it is durable")
    for model in judge.matching_models():
        begins = {
            (operation.name, operation.arguments[0]): judge.began_at(model, operation)
            for operation in model.operations
            if operation.kind == "step"
        }
        for attempt in judge.attempts_in(model.segment):
            if attempt.began < begins[attempt.step, attempt.at]:
                text = f"the {attempt} has begun before the outcome that leads to it was durable"
                yield Violation(LAW, "a step follows durable outcomes", text)
