"""What a node knows about the other nodes: where they may be, and the last card from each address."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, final

from quorate.node.autopilot.documents import Card, Message
from quorate.node.autopilot.host import Host

__all__ = ["CALM_SECONDS", "CROWD", "EAGER_SECONDS", "Answer", "Discovery"]

EAGER_SECONDS: Final = 0.1
"""The shortest time between two reads of a card."""
CALM_SECONDS: Final = 5.0
"""How often the leader reads all cards while nothing happens."""
RESOLVE_SECONDS: Final = 0.5
"""The shortest time between two lookups."""
FORGET_SECONDS: Final = 20.0
"""An answer is forgotten at this age."""
CROWD: Final = 8
"""With more addresses than this, each is asked less often, so that the work of a node does not grow with them."""


class Answer(NamedTuple):
    """The outcome of reading a card."""

    card: Card | None
    error: str
    asked_at: float
    answered_at: float
    serial: int
    """That of this node's own card in the knock."""


@final
class Discovery:
    """The answers of other nodes. It has at most one question in flight for each address."""

    def __init__(self, host: Host, now: float) -> None:
        self.own_address = ""
        self.peers: Sequence[str] = ()
        """The addresses that ``peers`` yields."""
        self.unknown_names: Sequence[str] = ()
        """The names in ``peers`` that yield none."""
        self.resolved_at = -math.inf
        self.answers: dict[str, Answer] = {}
        self.knock = Message()
        self._host = host
        self._asking: dict[str, tuple[float, int]] = {}  # when, and with which serial
        self._is_resolving = False
        self._news_at = now

    def resolved(self, peers: Sequence[str], unknown_names: Sequence[str], own_address: str, now: float) -> None:
        """Take the result of a lookup. ``own_address`` is where the others reach this node, or empty if unknown."""
        if set(peers) != set(self.peers):
            self.note_news(now)
        self.peers, self.unknown_names, self.own_address = peers, unknown_names, own_address or self.own_address
        self.resolved_at, self._is_resolving = now, False
        self.answers = {
            address: answer for address, answer in self.answers.items() if now - answer.answered_at < FORGET_SECONDS
        }

    def answered(self, address: str, card: Card | None, error: str, now: float) -> None:
        """Take a card, or the reason why it could not be read."""
        if card != self.card_at(address):
            self.note_news(now)
        asked_at, serial = self._asking.pop(address)
        self.answers[address] = Answer(card, error, asked_at, now, serial)

    def note_news(self, now: float) -> None:
        """Something has changed, so more may follow soon."""
        self._news_at = now

    def pace(self, now: float) -> float:
        """Return the seconds between two attempts of a node that waits. They grow to one while nothing changes."""
        return min(max((now - self._news_at) / 4, EAGER_SECONDS), 1.0)

    def resolve(self, now: float, age_max: float) -> None:
        """Look up ``peers`` again, unless the last result is younger than this."""
        if not self._is_resolving and now - self.resolved_at >= max(age_max, RESOLVE_SECONDS):
            self._is_resolving = True
            self._host.resolve()

    def ask(self, addresses: Iterable[str], now: float, age_max: float) -> None:
        """Read the cards at these addresses, except those that are younger than ``age_max``."""
        others = [address for address in dict.fromkeys(addresses) if address and address != self.own_address]
        age_max = min(age_max * max(len(others) / CROWD, 1.0), FORGET_SECONDS / 2)
        due = [address for address in others if address not in self._asking and self.age(address, now) >= age_max]
        if age_max and len(others) > CROWD:
            # If a crowd asked each other at once, all answers would come too late. So each node asks a few at a time,
            # the oldest first, and begins with those that follow its own address.
            due.sort(key=lambda address: (-self.age(address, now), address < self.own_address, address))
            due = due[: max(CROWD - len(self._asking), 0)]
        for address in due:
            self._asking[address] = now, self.knock.serial
            self._host.ask(address, self.knock)

    def ask_leader(self, addresses: Iterable[str], members: int, now: float) -> None:
        """Read the leader's card while this node waits for it. The more nodes may do that, the less often each does."""
        self.ask(addresses, now, min(self.pace(now) * max(members / CROWD, len(self.peers) / CROWD, 1.0), 1.0))

    def age(self, address: str, now: float) -> float:
        """Return the seconds since the last attempt at an address ended."""
        answer = self.answers.get(address)
        return math.inf if answer is None else now - answer.answered_at

    def card_at(self, address: str) -> Card | None:
        """Return the card at an address, or None if the last attempt failed."""
        answer = self.answers.get(address)
        return None if answer is None else answer.card

    def cards(self, since: float = -math.inf) -> list[tuple[str, Card]]:
        """Return the addresses and cards that were read since a time, the newest last."""
        answers = sorted(self.answers.items(), key=lambda item: item[1].answered_at)
        return [(address, answer.card) for address, answer in answers if answer.card and answer.answered_at >= since]

    def other_peers(self) -> list[str]:
        """Return the addresses that ``peers`` yields, except the one that this node announces."""
        return [address for address in self.peers if address != self.own_address]

    def has_asked(self, addresses: Iterable[str], since: float = -math.inf) -> bool:
        """Return whether an attempt that began since a time has ended at each of these addresses."""
        return all(
            address in self.answers and self.answers[address].asked_at >= since
            for address in addresses
            if address and address != self.own_address
        )
