"""Bounds the messages that a relay has stored but not yet delivered. Pure; ``relay.py`` keeps the counts current."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import Final, final

__all__ = ["InFlight"]

RECEIVERS_MAX: Final = 2000
"""How many receivers of one component may have messages that are relayed and not yet delivered."""
RECEIVER_MESSAGES_MAX: Final = 128
"""How many relayed and undelivered messages one receiver may have."""
COMPONENT_MESSAGES_MAX: Final = 4000
"""Once a component has this many undelivered messages, a row is relayed only if its receiver has no such message."""


@final
class InFlight:
    """Counts the messages that the relay has stored but not yet delivered, by component and receiver."""

    def __init__(self) -> None:
        self.receivers: dict[str, Counter[bytes]] = {}
        self.totals = Counter[str]()
        self.starting: Container[tuple[str, bytes]] = ()
        """The pairs of component and receiver that have an unanswered start. Their other rows wait for the answer."""
        self.saturated: Container[str] = ()
        """The components that have too many unanswered starts."""

    def add(self, component: str, receiver: bytes, count: int) -> None:
        """Add ``count`` new messages, or subtract delivered ones if ``count`` is negative."""
        receivers = self.receivers.get(component) or self.receivers.setdefault(component, Counter())
        count = max(count, -receivers[receiver])
        receivers[receiver] += count
        self.totals[component] += count
        if not receivers[receiver]:
            del receivers[receiver]

    def copy(self) -> InFlight:
        """Return a copy, which another thread may use."""
        copy = InFlight()
        copy.receivers = {component: receivers.copy() for component, receivers in self.receivers.items()}
        copy.totals = self.totals.copy()
        return copy

    def is_full(self, component: str) -> bool:
        """Return whether a component has reached its limit of receivers with messages, or of unanswered starts."""
        return len(self.receivers.get(component, ())) >= RECEIVERS_MAX or component in self.saturated

    def has_room(self, component: str, receiver: bytes) -> bool:
        """Return whether a receiver may get another message."""
        if (component, receiver) in self.starting:
            return False
        count = self.receivers[component][receiver] if component in self.receivers else 0
        return (
            count < RECEIVER_MESSAGES_MAX and self.totals[component] < COMPONENT_MESSAGES_MAX
            if count
            else not self.is_full(component)
        )
