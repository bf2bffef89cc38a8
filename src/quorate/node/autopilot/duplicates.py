"""Two running nodes with one id, which have started from copies of one directory.

Each could cast the member's vote, and so help to elect another leader. A node that has restarted at a new address also
has two cards for a moment. So the proof is that each of the two answers again after the other has.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from quorate.node.autopilot.discovery import Answer, Discovery
from quorate.node.autopilot.documents import Card
from quorate.node.cluster.membership import Membership

__all__ = ["ADVICE", "choose_unused", "describe_duplicates", "find_duplicates", "find_idle", "find_suspects"]

ADVICE: Final = "stop it, and start it again with an empty directory and a name of its own"


def find_suspects(own: Card, discovery: Discovery) -> list[str]:
    """Return the addresses at which several runs have shown one id. They have to be asked again."""
    return [address for runs in _runs_of_one_id(own, discovery) for address, _, _ in runs]


def find_duplicates(own: Card, discovery: Discovery) -> list[Card]:
    """Return the cards of the nodes that are proven to run beside another one with their id."""
    proven = {
        (card.id, card.run): card
        for runs in _runs_of_one_id(own, discovery)
        for (_, card, answer), (_, other_card, other) in itertools.permutations(runs, 2)
        if card.run != other_card.run and answer.asked_at > other.since and other.asked_at > answer.since
    }
    return [proven[key] for key in sorted(proven)]


def find_idle(leader: Card, duplicates: Sequence[Card]) -> list[Card]:
    """Return the duplicates that the leader does not use, while it uses another one with their id.

    It uses itself, and otherwise the one that hears it. Only that one has the entries that the member has acknowledged.
    Two may both say so for a moment after the leader has connected again, and then neither is idle.
    """
    followers = [card for card in duplicates if card.leader == leader.id != card.id and not card.withdrawal]
    used = {(card.id, card.run) for card in (leader, *followers)}
    return [card for card in duplicates if card.id in dict(used) and (card.id, card.run) not in used]


def choose_unused(leader: Card, duplicates: Sequence[Card], membership: Membership) -> tuple[tuple[int, int], ...]:
    """Return the id and the run of each duplicate that has to withdraw.

    An idle one does so only when the address of the used one is recorded, because the next leader looks there first.
    """
    idle = find_idle(leader, duplicates)
    recorded = {member.id: member.address for member in membership.members}
    settled = {card.id for card in duplicates if card not in idle and recorded.get(card.id) == card.address}
    return tuple((card.id, card.run) for card in idle if card.id in (leader.id, *settled))


def describe_duplicates(duplicates: Sequence[Card]) -> str:
    """Say which nodes share an id, and what to do.

    >>> describe_duplicates([Card(7, "c", "h3:7400"), Card(7, "c", "h4:7400", withdrawal="copy")])
    'c runs at h3:7400 and h4:7400, from copies of one data directory. The node at h4:7400 takes no part in Raft; ...'
    """
    sentences = []
    for _, group in itertools.groupby(duplicates, key=lambda card: card.id):
        cards = sorted(group, key=lambda card: card.address)
        addresses = " and ".join(card.address for card in cards)
        unused = " and ".join(card.address for card in cards if card.withdrawal)
        verdict = f"The node at {unused} takes no part in Raft" if unused else "Choose one that the leader does not use"
        sentences.append(f"{cards[0].name} runs at {addresses}, from copies of one data directory. {verdict}; {ADVICE}")
    return ". ".join(sentences)


def _runs_of_one_id(own: Card, discovery: Discovery) -> list[list[tuple[str, Card, Answer]]]:
    """Return the answers for each id of this cluster that more than one run has shown."""
    # This node has run since before it first asked, and still runs.
    by_id = defaultdict(list, {own.id: [("", own, Answer(own, "", math.inf, math.inf, 0, -math.inf))]})
    for address, answer in discovery.answers.items():
        if (card := answer.card) and card.run and card.cluster == own.cluster:
            by_id[card.id].append((address, card, answer))
    return [runs for runs in by_id.values() if len(runs) > 1 and len({card.run for _, card, _ in runs}) > 1]
