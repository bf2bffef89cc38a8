"""The simulated network: decides for each message between two nodes whether and when it arrives.

Messages are lost, delayed, duplicated and reordered, as the profile and the seed say. Each direction between two nodes
can be cut on its own. No message is altered on the way, because frames have checksums: a damaged message is a lost one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any, final

__all__ = ["Network"]


@final
class Network:
    """Draws the fate of each message from its own random generator, and schedules the deliveries.

    ``schedule(delay_us, deliver, message)`` belongs to the simulation.
    """

    __slots__ = (
        "_blocked",
        "_deliver",
        "_disturbed",
        "_latency_min",
        "_latency_span",
        "_random",
        "_schedule",
        "counts",
        "delays_us",
        "duplicate",
        "late",
        "late_us",
        "loss",
    )

    def __init__(self, seed: str, schedule: Callable[[int, Any, Any], None], deliver: Callable[[Any], None]) -> None:
        self._random = random.Random(seed).random
        self._schedule = schedule
        self._deliver = deliver
        self._blocked: set[tuple[int, int]] = set()
        self.delays_us: dict[int, int] = {}
        """What the link of a node adds to each message from it or to it."""
        self.counts = {"sent": 0, "lost": 0, "cut": 0, "doubled": 0, "late": 0}
        self.set(latency_us=(300, 3_000))

    def set(
        self,
        *,
        latency_us: tuple[int, int],
        loss: float = 0.0,
        duplicate: float = 0.0,
        late: float = 0.0,
        late_us: int = 300_000,
    ) -> None:
        """Set the range of the latency, and the shares of messages that are lost, duplicated, or late by ``late_us``
        at most.
        """
        self.loss, self.duplicate, self.late, self.late_us = loss, duplicate, late, late_us
        self._latency_min, self._latency_span = latency_us[0], latency_us[1] - latency_us[0]
        self._disturbed = loss + duplicate + late

    def send(self, source: int, target: int, message: Any) -> bool:
        """Send a message. Return False if it is lost, which a real sender would not always learn."""
        counts = self.counts
        counts["sent"] += 1
        if self._blocked and (source, target) in self._blocked:
            counts["cut"] += 1
            return False
        draw = self._random
        delay = self._latency_min + int(draw() * self._latency_span)
        if self.delays_us:
            delay += self.delays_us.get(source, 0) + self.delays_us.get(target, 0)
        if self._disturbed:
            fate = draw()
            if fate < self._disturbed:
                if fate < self.loss:
                    counts["lost"] += 1
                    return False
                if fate < self.loss + self.duplicate:
                    # A forwarded proposal arrives at most once. Real connections guarantee that, and the core relies on
                    # it: otherwise no refusal could prove that a forwarded proposal has no effect.
                    if message.type != "ForwardProposal":
                        counts["doubled"] += 1
                        second_delay = self._latency_min + int(draw() * (self._latency_span + self.late_us))
                        self._schedule(second_delay, self._deliver, message)
                else:
                    counts["late"] += 1
                    delay += int(draw() * self.late_us)
        self._schedule(delay, self._deliver, message)
        return True

    def cut(self, sources: Iterable[int], targets: Iterable[int], *, both: bool = True) -> None:
        """Cut the links from each source to each target, and with ``both`` also the links back."""
        targets = list(targets)
        for source in sources:
            for target in targets:
                if source != target:
                    self._blocked.add((source, target))
                    if both:
                        self._blocked.add((target, source))

    def mend(self) -> None:
        """Restore all links."""
        self._blocked.clear()

    def is_open(self, source: int, target: int) -> bool:
        """Return whether messages can pass from one node to another."""
        return (source, target) not in self._blocked
