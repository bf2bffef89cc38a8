"""Picks an instance for a request, locally: by round robin, by load, or by the hash of a key."""

from __future__ import annotations

import contextlib
import heapq
import threading
from collections.abc import Sequence
from random import Random
from typing import Final

from quorate.client.keys import Key
from quorate.errors import LimitExceeded
from quorate.ring import Placement, Rendezvous, Ring
from quorate.ring._member import stored_member
from quorate.services.instance import Instance

__all__ = ["Picker"]

WAIT_SECONDS: Final = 0.25
"""Longest wait for another pick, which a signal handler or a finalizer may have interrupted."""
RING_WEIGHT_MAX: Final = 1024
"""The largest weight that gets a ring, in which it costs every caller 2 MB."""
SHARE_MIN: Final = 1e-18
"""The least weight relative to the largest one. A smaller quotient could become 0, which is not a weight."""


class _Rotation:
    """A heap with the next turn of each instance, and the lock that guards it."""

    def __init__(self, instances: Sequence[Instance]) -> None:
        self.lock: Final = threading.Lock()
        # The turn of an instance recurs every 1/weight. First turns are random, so that clients that learn of a change
        # at the same time do not all start with the same instance.
        generator = Random()  # the global generator belongs to the program, which may seed it
        self.turns: Final = [
            (generator.random() / instance.weight, number, instance) for number, instance in enumerate(instances)
        ]
        heapq.heapify(self.turns)


class Picker:
    """Picks from a nonempty list of instances. Any thread may call any method."""

    def __init__(self, instances: Sequence[Instance]) -> None:
        self._instances = instances
        self._rotation = _Rotation(instances)
        self._placement: Placement | None = None
        self._by_name: dict[str, Instance] = {}

    def next(self) -> Instance:
        """Return the next instance by weighted round robin."""
        while not (rotation := self._rotation).lock.acquire(timeout=WAIT_SECONDS):
            self._rotation = _Rotation(self._instances)  # the interrupted pick keeps the old one
        try:
            turn, number, instance = rotation.turns[0]
            heapq.heapreplace(rotation.turns, (turn + 1.0 / instance.weight, number, instance))
        finally:
            rotation.lock.release()
        return instance

    def least_outstanding(self) -> Instance:
        """Return the instance with the fewest outstanding requests for its weight. Round robin breaks ties."""
        first = self.next()
        best = min(self._instances, key=lambda instance: (instance.outstanding + 1) / instance.weight)
        return first if (first.outstanding + 1) / first.weight <= (best.outstanding + 1) / best.weight else best

    def owner(self, key: Key) -> Instance:
        """Return the owner of a key by consistent hashing. Clients that know the same instances agree on it."""
        if self._placement is None:
            self._by_name = {str(instance): instance for instance in self._instances}
            self._placement = _placement_of({name: instance.weight for name, instance in self._by_name.items()})
        return self._by_name[self._placement[key]]


def _placement_of(weights: dict[str, float]) -> Placement:
    """Return a ring, or for large weights a placement whose size does not depend on them.

    The largest weight decides, and not the sum, so that instances that come and go move only their own keys.
    """
    largest = max(weights.values())
    if largest <= RING_WEIGHT_MAX:
        with contextlib.suppress(LimitExceeded):
            return Ring([stored_member(name, weight) for name, weight in weights.items()])
    return Rendezvous([stored_member(name, max(weight / largest, SHARE_MIN)) for name, weight in weights.items()])
