"""When a survivor may begin a new cluster, and which cluster a node follows if it finds several."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.node.autopilot.documents import TOPIC, Card, from_json
from quorate.node.cluster.bulletin import Topics
from quorate.node.cluster.membership import Membership

__all__ = [
    "advise",
    "disown_copies",
    "find_better_survivor",
    "find_competitors",
    "find_copies",
    "find_objection",
    "is_replaced",
    "is_replaced_in_bulletins",
    "living_clusters",
    "missing_majority",
    "recover_command",
]


def missing_majority(own: Card, cards: Sequence[Card], membership: Membership) -> list[str]:
    """Return the names of the silent voters if the others may be too few for a majority, and otherwise none."""
    # A founder shows no cluster until it has opened its log.
    running = {card.id for card in (own, *cards) if card.cluster in ("", own.cluster) and not card.withdrawal}
    voters = [member for member in membership.members if member.role != "learner"]
    silent = [voter.name for voter in voters if voter.id not in running]
    return sorted(silent) if 2 * len(silent) >= len(voters) or membership.joint else []


def recover_command(own: Card) -> str:
    """Return the command that recovers this node."""
    url = own.address if own.address.startswith("unix:") else f"quorate://{own.address or 'ADDRESS'}"
    return f"`quorate recover --url {url} --force-new-cluster`"


def advise(own: Card, cards: Sequence[Card], membership: Membership) -> str:
    """Return what a node without a leader waits for, if that may need a person. It has asked all of its peers."""
    ours = [card for card in (own, *cards) if card.cluster == own.cluster]
    is_member = membership.find(own.id) is not None
    silent = missing_majority(own, cards, membership) if is_member else []
    if silent:
        return (
            f"a majority of the voters, but finds no running node with the data of {', '.join(silent)}; start them "
            "again, and the cluster continues; a recovery can lose writes, so only if they are gone for good, run "
            f"{recover_command(own)}"
        )
    # A founder has no data until the first election, and it advises a recovery itself if that cannot happen.
    founders = {founder.id for card in ours if card.accepted for founder in card.accepted.founders}
    if is_member or any(card.has_data or card.id in founders for card in ours):
        return ""
    return (
        "a node with the data of its cluster, but no node that answers has any; start one that has, or look for a "
        "folder left-… or before-… in the nodes' directories; if the data is gone for good, "
        f"begin again with an empty store: {recover_command(own)}"
    )


def find_objection(own: Card, cards: Sequence[Card]) -> str:
    """Return why this node must not begin a new cluster, or nothing. The cards were read after the order came."""
    if not own.cluster:
        return f"{own.name} belongs to no cluster yet; choose a node with data, or restore a backup"
    if own.claims or own.withdrawal == "yielded":
        return f"the directory of {own.name} has been recovered already, and that node waits for {own.waits_for}"
    for card in disown_copies([own, *cards]):
        if own.cluster in card.predecessors and card.has_data:
            return f"{card.name} has recovered the cluster already, and the other nodes follow it by themselves"
    survivors = [card for card in cards if card.cluster == own.cluster and card.id != own.id]
    for card in (own, *survivors):
        if card.leader:
            return f"{card.name} knows a leader, so a majority is running; start empty nodes in place of the lost ones"
    for card in sorted(survivors, key=lambda card: card.last_entry, reverse=True):
        if not card.size:
            return f"{card.name} runs without the setting `peers`, so its log cannot be compared; restart it with it"
        if card.last_entry > own.last_entry:
            return f"{card.name} has a newer log; recover that node, at {card.address}"
        # Each node shows its order before it reads the other cards, so at least one of two sees the other's.
        if card.recovery and not card.objection:
            return f"{card.name} is being recovered too; wait for that, and try again if it fails"
    return ""


def find_competitors(own: Card, cards: Sequence[Card]) -> list[Card]:
    """Return the other recovered directories that are about to replace the same cluster as this one."""
    others = [card for card in cards if card.claims and card.cluster != own.cluster]
    return [card for card in others if own.claims[-1] in card.claims or card.claims[-1] in own.claims]


def find_better_survivor(own: Card, cards: Sequence[Card]) -> str:
    """Return why a recovered directory must leave its claims to another survivor, or nothing."""

    def rank(card: Card) -> tuple[tuple[int, int], str]:
        return card.origin.last_entry if card.origin else (0, 0), card.cluster

    for card in disown_copies(cards):
        if own.claims[-1] in card.predecessors and card.has_data:
            return f"{card.name} has recovered the cluster already"
        if own.origin and card.cluster == own.origin.cluster and card.last_entry > own.origin.last_entry:
            return f"{card.name} has a newer log; recover that node, at {card.address}"
    best = max([own, *find_competitors(own, cards)], key=rank)
    return "" if best is own else f"{best.name} was recovered too, and its log is at least as new"


def find_copies(cards: Sequence[Card]) -> set[str]:
    """Return the clusters that were recovered from a copy of a directory, whose original still runs."""
    running = {(card.cluster, card.id) for card in cards if not card.withdrawal}
    proven = {card.cluster for card in cards if card.origin and (card.origin.cluster, card.origin.id) in running}
    return proven.union(*(card.copies for card in cards))


def disown_copies(cards: Sequence[Card]) -> list[Card]:
    """Return these cards, but without predecessors for the clusters that are only copies."""
    copies = find_copies(cards)
    return [
        card._replace(predecessors=(), claims=(), origin=None) if card.cluster in copies else card for card in cards
    ]


def living_clusters(cards: Sequence[Card]) -> list[Card]:
    """Return one card of each cluster that an empty node could join.

    A cluster does not count if it was recovered into another one, or if it has no data while another has.
    """
    replaced = {cluster for card in cards for cluster in card.predecessors}
    replaced |= {card.cluster for card in cards if card.withdrawal == "yielded"}
    # A node with a list of members has an id before its cluster has formed.
    founded = [card for card in cards if card.cluster and card.cluster not in replaced and (card.size or card.has_data)]
    best = [card for card in founded if card.has_data] or founded
    return list({card.cluster: card for card in sorted(best, key=lambda card: len(card.predecessors))}.values())


def is_replaced(old: Card, new: Card) -> bool:
    """Return whether a node grants no lock, because it has left a recovery to another or is about to follow it."""
    if old.claims or old.withdrawal == "yielded":
        return not old.leader
    return not old.leader and old.cluster in new.predecessors + new.claims and new.cluster not in old.copies


def is_replaced_in_bulletins(old: Topics, new: Topics) -> bool:
    """Like `is_replaced`. A node without a valid card follows no recovery."""
    try:
        return is_replaced(from_json(Card, old[TOPIC]), from_json(Card, new[TOPIC]))
    except KeyError, ValueError:
        return False
