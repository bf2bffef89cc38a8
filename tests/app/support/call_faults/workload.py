"""Generates the plot of a story from a seed: the options of its component and its invocations, without faults."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

KEYS = "abc"
ROOTS = ("call", "idempotent", "idempotent", "idempotent", "keyed", "limited", "thread", "cast", "read", "stream")
ATOMIC = {"idempotent", "keyed", "limited", "message"}
"""Kinds that are one commit. ``keyed`` has an idempotency key, and ``limited`` has its own time limit."""
DEPTH_MAX = 2


@dataclass
class Step:
    """One action of an invocation. After it, the invocation appends ``token`` to the log that is its key's state."""

    token: str
    action: str
    child: Invocation | None = None


@dataclass
class Invocation:
    id: int
    kind: str
    key: str
    steps: list[Step] = field(default_factory=list)

    def tokens(self):
        """Yield the tokens of this invocation and of all that it causes."""
        for step in self.steps:
            yield step.token
            if step.child:
                yield from step.child.tokens()

    def called_keys(self):
        """Return the key of this invocation, and those of the nested calls that it waits for."""
        return {self.key}.union(*(step.child.called_keys() for step in self.steps if step.action == "call"))

    def __str__(self):
        steps = (f"{step.action} {step.child.id}" if step.child else step.action for step in self.steps)
        return f"{self.id}: {self.kind} of {self.key} ({', '.join(steps)})"


class Plot:
    """Three callers, each of which makes its calls one after the other."""

    def __init__(self, seed):
        self.seed = seed
        self._random = rng = random.Random(seed)
        self.options = {"pipeline": seed % 2 == 1, "passivate": rng.choice([0.001, 600, 600])}
        self.hooks_write = rng.random() < 0.3
        self.erases = seed % 3 == 0
        """Whether a key is erased. Its log is written again in the same commit."""
        self.short_seconds = 0.1
        """The limit of calls while a timeout is yet to be injected. A story without faults fits it to the machine."""
        self.invocations = []
        self.callers = [[self._add(rng.choice(ROOTS), rng.choice("aaabc"), 0) for _ in range(3)] for _ in range(3)]
        self.steps = {step.token: step for invocation in self.invocations for step in invocation.steps}

    def _add(self, kind, key, depth):
        invocation = Invocation(len(self.invocations), kind, key)
        self.invocations.append(invocation)
        actions = ["put"]
        if kind in ATOMIC:
            actions += ["item", "item", "clear", "schedule"]
            if self.erases and key == KEYS[0]:  # no nested call goes there, which would fail without its result
                actions += ["erase"] * 3
        if kind not in ("thread", "timer", "reminder") and depth < DEPTH_MAX:
            actions += ["send", "send", "remind", "every"] + ["call", "call"] * (key != KEYS[-1])
        for number in range(0 if kind in ("read", "stream") else self._random.randint(1, max(3 - depth, 1))):
            action = self._random.choice(actions)
            invocation.steps.append(Step(f"{invocation.id}.{number}", action, self._child(invocation, action, depth)))
        return invocation

    def _child(self, parent, action, depth):
        choose = self._random.choice
        if action == "call":  # only of later keys, so that no two calls wait for each other
            kinds = ["idempotent", "idempotent", "read"] + ["call", "thread"] * (parent.kind not in ATOMIC)
            return self._add(choose(kinds), choose(KEYS.partition(parent.key)[2]), depth + 1)
        if action == "send":
            return self._add("message", choose("abbbc"), depth + 1)
        if action in ("remind", "every"):
            return self._add("reminder" if action == "remind" else "timer", parent.key, DEPTH_MAX)
        return None

    def expected_items(self, log):
        """Return the names in the map of a key with this log."""
        items = []
        for step in filter(None, map(self.steps.get, log)):
            if step.action in ("clear", "erase"):
                items.clear()
            elif step.action == "item":
                items.append(step.token)
        return sorted(items)

    def __str__(self):
        return "\n".join([f"{self.options}, hooks write: {self.hooks_write}", *map(str, self.invocations)])
