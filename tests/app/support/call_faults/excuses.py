"""Decides which faults of a story can have hit an invocation. A fault excuses nothing once a key has recovered from it.

A key has recovered when it has answered a write that was sent after the fault had ended.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field

from app.support.call_faults.workload import KEYS

MOVING = {"move", "crash", "expire"}
"""These faults end only when all slots have come to rest."""
EARLY_SECONDS = 0.01
"""How much rounding can shorten a time limit."""


@dataclass(eq=False)
class Injection:
    fault: str
    has_ended: bool = False
    keys: set[str] = field(default_factory=lambda: set(KEYS))
    """The keys that have not recovered from it."""


class Excuses:
    def __init__(self, plot, planned):
        self.injections = []
        self._short_seconds = plot.short_seconds - EARLY_SECONDS if "timeout" in planned else math.inf
        """A planned timeout shortens the time limits. On a slow machine, they can also pass without the fault."""
        self._parents = {step.child.id: one.id for one in plot.invocations for step in one.steps if step.child}
        self._begun_at, self._left_at = {}, {}
        self._survived = {}
        """For each invocation, the injections from which all of its keys had recovered when it began."""

    def inject(self, fault):
        self.injections.append(Injection(fault))
        return self.injections[-1]

    def list_ended(self, is_at_rest):
        return [one for one in self.injections if one.has_ended and (is_at_rest or one.fault not in MOVING)]

    def begin(self, invocation):
        """Note that an invocation is sent, or that its code starts. Only the first time counts."""
        keys = invocation.called_keys()
        self._begun_at.setdefault(invocation.id, time.monotonic())
        self._survived.setdefault(invocation.id, [one for one in self.injections if one.keys.isdisjoint(keys)])

    def leave(self, id):
        """Note that the code of an invocation has ended, or that its caller has got an error."""
        self._left_at[id] = time.monotonic()

    def answered(self, invocation, ended):
        """Note an answer. ``ended`` is what ``list_ended`` returned when the invocation was sent."""
        for injection in ended if invocation.steps else ():
            injection.keys.discard(invocation.key)

    def faults_for(self, invocation):
        """Return the faults that can have hit an invocation so far."""
        survived = self._survived.get(invocation.id, ())
        faults = {one.fault for one in self.injections if one not in survived}
        return faults | {"timeout"} if self._can_be_overdue(invocation.id) else faults

    def _can_be_overdue(self, id):
        """Return whether a short limit had passed when an invocation ended. It may have inherited that limit."""
        first = id
        while first in self._parents:
            first = self._parents[first]
        return id in self._left_at and self._left_at[id] - self._begun_at[first] >= self._short_seconds
