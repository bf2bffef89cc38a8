"""Decides which faults of a story can have hit an invocation. A fault excuses nothing once a key has recovered from it.

A key has recovered when it has answered a write that was sent after the fault had ended.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from app.support.call_faults.workload import KEYS

MOVING = {"move", "crash", "expire"}
"""These faults end only when all slots have come to rest."""


@dataclass(eq=False)
class Injection:
    fault: str
    has_ended: bool = False
    keys: set[str] = field(default_factory=lambda: set(KEYS))
    """The keys that have not recovered from it."""


class Excuses:
    def __init__(self, planned):
        self.injections = []
        self._lasting = {"timeout"} & set(planned)
        """A planned timeout shortens the declared time limits for the whole story."""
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
        self._survived.setdefault(invocation.id, [one for one in self.injections if one.keys.isdisjoint(keys)])

    def answered(self, invocation, ended):
        """Note an answer. ``ended`` is what ``list_ended`` returned when the invocation was sent."""
        for injection in ended if invocation.steps else ():
            injection.keys.discard(invocation.key)

    def faults_for(self, invocation):
        """Return the faults that can have hit an invocation so far."""
        survived = self._survived.get(invocation.id, ())
        return self._lasting | {one.fault for one in self.injections if one not in survived}
