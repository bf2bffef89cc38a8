"""What a node knows about the other nodes: where they may be, and the last card from each address.

One answer of DNS is not the list of peers, because some servers return only a few addresses, and resolvers cache
them. So a node knows an address at *first hand* for a while after DNS has returned it, or after a node with the same
setting ``peers`` has answered or knocked there. Empty nodes show these addresses on their cards. Nobody passes on
what it has only read there, so a dead address is soon forgotten everywhere.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, final

from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot.documents import Card, Message
from quorate.node.autopilot.host import Host, View

__all__ = [
    "CALM_SECONDS",
    "CROWD",
    "EAGER_SECONDS",
    "FORGET_SECONDS",
    "LOOK_SECONDS",
    "Answer",
    "Discovery",
    "all_addresses",
    "has_asked_all",
]

EAGER_SECONDS: Final = 0.1
"""The shortest time between two reads of a card."""
CALM_SECONDS: Final = 5.0
"""How often the leader reads all cards while nothing happens."""
RESOLVE_SECONDS: Final = 0.5
"""The shortest time between two lookups."""
FORGET_SECONDS: Final = 20.0
"""An answer is forgotten at this age, and so is an address that nothing has renewed."""
LOOK_SECONDS: Final = 1.0
"""How often a member calls each address at which an empty node may appear."""
ADDRESSES_MAX: Final = 4 * MEMBERS_MAX
"""How many addresses a card lists, and how many a node learns from knocks and cards."""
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
    since: float
    """When this run of the other node first answered here."""


@final
class Discovery:
    """The answers of other nodes. It has at most one question in flight for each address."""

    def __init__(self, host: Host, now: float, peers_hash: str = "") -> None:
        self.own_address = ""
        self.peers: Sequence[str] = ()
        """The addresses that this node knows at first hand, and those that the cards there list."""
        self.stored: Sequence[str] = ()
        """The addresses of the members in this node's log. They help to find its own address if DNS fails."""
        self.listen_advice = ""
        """Why the peers cannot reach the address on which this node listens, or nothing."""
        self.unknown_names: Sequence[str] = ()
        """The names in ``peers`` that do not resolve."""
        self.resolved_at = -math.inf
        self.answers: dict[str, Answer] = {}
        self.knock = Message()
        self._host, self._peers_hash = host, peers_hash
        self._first_hand: dict[str, float] = {}  # when each address was last renewed
        self._asking: dict[str, tuple[float, int]] = {}  # when, and with which serial
        self._is_resolving = False
        self._news_at = now

    def resolved(self, peers: Sequence[str], unknown_names: Sequence[str], own_address: str, now: float) -> None:
        """Take the result of a lookup. ``own_address`` is where the others reach this node, or empty if unknown."""
        self.unknown_names, self.own_address = unknown_names, own_address or self.own_address
        self.resolved_at, self._is_resolving = now, False
        self._first_hand = {address: at for address, at in self._first_hand.items() if now - at < FORGET_SECONDS}
        self._first_hand |= dict.fromkeys(peers, now)
        self.answers = {
            address: answer for address, answer in self.answers.items() if now - answer.answered_at < FORGET_SECONDS
        }
        self._list_peers(now)

    def answered(self, address: str, card: Card | None, error: str, now: float) -> None:
        """Take a card, or the reason why it could not be read."""
        before = self.card_at(address)
        since = self.answers[address].since if card and before and card.run == before.run else now
        asked_at, serial = self._asking.pop(address)
        self.answers[address] = Answer(card, error, asked_at, now, serial, since)
        if card is not None and self.has_same_peers(card):
            self.remember(address, now)
        if card != before:
            self.note_news(now)
            if (card.known if card else ()) != (before.known if before else ()):
                self._list_peers(now)

    def has_same_peers(self, other: Card | Message) -> bool:
        """Return whether a card or a knock comes from a node with this node's setting ``peers``."""
        return other.peers_hash == self._peers_hash != ""

    def remember(self, address: str, now: float) -> None:
        """Count an address as that of a peer, until it has not been renewed for a while."""
        if address in self._first_hand:
            self._first_hand[address] = now
        elif len(self._first_hand) < ADDRESSES_MAX:
            self._first_hand[address] = now
            self._list_peers(now)

    def first_hand(self) -> tuple[str, ...]:
        """Return the addresses for this node's card.

        DNS may return an address that works only from this host. So for a node that answers, this is the address that
        the node announces.
        """
        announced = (card.address if (card := self.card_at(address)) else address for address in self._first_hand)
        return tuple(sorted(set(announced) - {""})[:ADDRESSES_MAX])

    def _list_peers(self, now: float) -> None:
        cards = filter(None, map(self.card_at, self._first_hand))
        heard = {address for card in cards for address in card.known}.difference(self._first_hand)
        peers = sorted([*self._first_hand, *sorted(heard)[:ADDRESSES_MAX]])
        if peers != self.peers:
            self.peers = peers
            self.note_news(now)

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

    @property
    def is_crowded(self) -> bool:
        """Whether there are so many peers that each must not ask all others."""
        return len(self.peers) > 2 * CROWD

    @property
    def is_busy(self) -> bool:
        """Whether as many questions are in flight as a node in a crowd should have."""
        return len(self._asking) >= CROWD

    def ask_leader(self, addresses: Iterable[str], members: int, now: float) -> None:
        """Read the leader's card while this node waits for it. The more nodes may do that, the less often each does."""
        self.ask(addresses, now, min(self.pace(now) * max(members / CROWD, len(self.peers) / CROWD, 1.0), 1.0))

    def look(self, addresses: Iterable[str], now: float) -> None:
        """Call these addresses once for each `LOOK_SECONDS`, counted from the beginning of the last attempt."""
        others = set(addresses) - {"", self.own_address}
        # Half, so that a step that comes a little early does not double the gap.
        period = min(LOOK_SECONDS / 2 * max(len(others) / CROWD, 1.0), FORGET_SECONDS / 2)
        self.ask(sorted(at for at in others if not self.has_asked([at], now - period)), now, 0.0)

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
        """Return the addresses of the peers, except the one that this node announces."""
        return [address for address in self.peers if address != self.own_address]

    def has_asked(self, addresses: Iterable[str], since: float = -math.inf) -> bool:
        """Return whether an attempt that began since a time has ended at each of these addresses."""
        return all(
            address in self.answers and self.answers[address].asked_at >= since
            for address in addresses
            if address and address != self.own_address
        )


def all_addresses(discovery: Discovery, view: View) -> list[str]:
    """Return the addresses of the peers, and the recorded ones of the members."""
    return [*discovery.peers, *(member.address for member in view.membership.members)]


def has_asked_all(discovery: Discovery, view: View) -> bool:
    """Return whether ``peers`` has been looked up, and an attempt has ended at each of `all_addresses`."""
    return discovery.resolved_at > -math.inf and discovery.has_asked(all_addresses(discovery, view))
