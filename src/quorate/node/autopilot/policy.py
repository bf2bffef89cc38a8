"""The next change of the members, as a pure function of the members and their health.

`decide` lists the rules in the order of their urgency. Each returns one change or None.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot.documents import RANDOM_IDS, Card, Roster
from quorate.node.cluster.membership import ADD, DEMOTE, MOVE, PROMOTE, REMOVE

__all__ = ["Decision", "Member", "Situation", "decide", "holdouts", "is_vote_due", "refusal", "voter_count"]

VOTERS_MAX: Final = 5
"""More voters make each write wait for more disks, and are seldom needed. ``size`` can ask for more."""
NAMESAKE_SECONDS: Final = 3.0
"""The silence after which a member yields its name or its place to a running node."""
EVEN_SECONDS: Final = 5.0
"""How long an even number of voters may last. In a rollout, the missing one often returns sooner."""
FORGET_SECONDS: Final = 3600.0
REMOVED_MAX: Final = 256
"""How many removed members the roster keeps. A node that has learned of its removal also stores that itself."""


class Member(NamedTuple):
    """A member, as the leader sees it."""

    id: int
    name: str
    address: str
    is_voter: bool
    card: Card | None = None
    """The last one that this leader has read."""
    silence: float = 0.0
    """Seconds since its last message, or since the election."""
    answers: bool = True
    is_caught_up: bool = True
    is_steady: bool = True
    """Whether it has answered for long enough to be trusted with a vote. That takes longer after each absence."""
    is_checked: bool = True
    """Whether the leader has just tried to read its card, and so would know if it were leaving."""
    is_stopped: bool = False
    """Whether the roster lets it stop without a successor, and it has not started again."""

    @property
    def is_leaving(self) -> bool:
        """Whether it has announced that it stops."""
        return self.is_stopped or (self.card is not None and self.card.is_leaving)

    @property
    def is_healthy(self) -> bool:
        """Whether a majority can count on it. A member that leaves still votes until it is told to go."""
        return self.answers and self.is_caught_up and not self.is_stopped


class Situation(NamedTuple):
    """Everything on which a decision depends."""

    cluster: str
    leader: int
    members: Sequence[Member]
    applicants: Sequence[Card]
    """Running nodes of this cluster that are not members."""
    roster: Roster | None
    replace_after: float
    unchanged_seconds: float
    """The time since the last change of the members. A learner that has just joined may soon get a vote."""
    store_bytes: int = 0

    @property
    def voters(self) -> list[Member]:
        """The members with a vote."""
        return [member for member in self.members if member.is_voter]

    @property
    def learners(self) -> list[Member]:
        """The members without a vote."""
        return [member for member in self.members if not member.is_voter]

    @property
    def sizes(self) -> dict[int, int]:
        """The ``size`` of each member by id, or 0 where it is not known."""
        stored = dict(self.roster.sizes) if self.roster else {}
        return {member.id: member.card.size if member.card else stored.get(member.id, 0) for member in self.members}

    @property
    def size(self) -> int:
        """The fewest voters to keep."""
        return max(self.sizes.values())


class Decision(NamedTuple):
    """A roster to write, and then one change of the configuration or a transfer of leadership."""

    reason: str
    changes: tuple[tuple[int, int, str, str], ...] = ()
    """As `encode_change` takes them."""
    transfer_to: int = 0
    roster: Roster | None = None


def decide(situation: Situation) -> Decision | None:
    """Return what the leader does next, or None."""
    if holdouts(situation):
        return None
    roster = _updated_roster(situation)
    for rule in (_move, _take_vote, _admit, _forget, _give_vote, _make_odd):
        if decision := rule(situation):
            return decision if decision.roster or roster == situation.roster else decision._replace(roster=roster)
    return _let_stop(situation, roster) or (None if roster == situation.roster else Decision("", roster=roster))


def holdouts(situation: Situation) -> list[str]:
    """Return the names of the members for whose setting ``peers`` the policy waits."""
    if situation.roster is not None:  # it has begun, so silence must not stop it
        return [member.name for member in situation.members if member.answers and member.card and not member.card.size]
    sizes = situation.sizes
    return [member.name for member in situation.members if not sizes[member.id] and member.id not in RANDOM_IDS]


def voter_count(nodes: int, size: int) -> int:
    """Return how many of so many healthy nodes should vote.

    >>> [voter_count(nodes, 3) for nodes in range(1, 8)], voter_count(4, 4), voter_count(9, 7)
    ([1, 1, 3, 3, 5, 5, 5], 4, 7)
    """
    count = min(nodes, max(VOTERS_MAX, size))
    return count if count % 2 or count == size else count - 1


def is_vote_due(situation: Situation) -> bool:
    """Return whether a learner will get a vote once it is steady."""
    spares = [learner for learner in _successors(situation) if learner.is_caught_up]
    return bool(spares) and _needs_voter(situation, len(spares))


def refusal(situation: Situation, applicant: Card) -> str:
    """Return why a node is not admitted now, in a word of `Card.refused`, or nothing."""
    if _was_removed(situation, applicant.id):
        return "removed"
    if 0 < applicant.store_bytes_max < situation.store_bytes:
        return "small"
    if any(member.name == applicant.name and member.silence < NAMESAKE_SECONDS for member in situation.members):
        return "namesake"
    return "full" if len(situation.members) >= MEMBERS_MAX else ""


# The rules


def _move(situation: Situation) -> Decision | None:
    """Record new addresses. At the beginning, record all: the configuration of a restored cluster has none."""
    moved = [
        card
        for member in situation.members
        if (card := member.card) and card.size and card.address
        if card.address != member.address or (situation.roster is None and member.id not in RANDOM_IDS)
    ]
    if not moved:
        return None
    reason = ", ".join(f"{card.name} is at {card.address}" for card in moved)
    return Decision(reason, tuple((MOVE, card.id, card.name, card.address) for card in moved))


def _take_vote(situation: Situation) -> Decision | None:
    """Pass on the vote of a member that is gone or leaving, or end that vote if enough others remain."""
    outgoing = _outgoing(situation)
    if not outgoing:
        return None
    # A silent voter comes first, because without it the majority gets smaller. The leader has to make the changes.
    old, why = min(outgoing, key=lambda item: (item[0].is_healthy, item[0].id == situation.leader))
    is_urgent = any(voter.is_leaving and voter.is_healthy for voter, _ in outgoing)
    spares = _spares(situation, is_urgent=is_urgent)
    new = spares[0] if spares and _needs_voter(situation, len(spares)) else None
    if new is None and len(situation.voters) <= situation.size:
        return None
    heirs = [voter for voter in _staying(situation) if voter.is_healthy]
    if old.id == situation.leader and heirs:
        return Decision(f"{heirs[0].name} takes the leadership, because {old.name} {why}", transfer_to=heirs[0].id)
    if new is None:
        return _change_votes(situation, f"{old.name} loses its vote, because it {why}", old=old)
    reason = f"{new.name} takes the vote of {old.name}, which {why}"
    if len(situation.members) + len(situation.voters) - 1 > MEMBERS_MAX:
        # A joint configuration lists the voters twice, and that would not fit. So the old voter goes later.
        return _make_room(situation) or _change_votes(situation, reason, new=new)
    return _change_votes(situation, reason, old=old, new=new)


def _admit(situation: Situation) -> Decision | None:
    """Add a running node as a learner."""
    for card in situation.applicants:
        refused = refusal(situation, card)
        if not refused:
            return Decision(f"{card.name} joins from {card.address}", ((ADD, card.id, card.name, card.address),))
        if refused == "full":
            return _make_room(situation)
    return None


def _forget(situation: Situation) -> Decision | None:
    """Remove a learner that is gone. For a node that leaves, this is the sign that no vote can reach it any more."""
    for learner in situation.learners:
        if why := _why_gone(situation, learner, FORGET_SECONDS):
            return _remove(situation, learner, why)
    return None


def _give_vote(situation: Situation) -> Decision | None:
    """Promote a learner if there can be more voters."""
    spares = _spares(situation, is_urgent=False)
    staying = len(_staying(situation))
    wanted = voter_count(staying + len(spares), situation.size)
    if not spares or staying >= wanted:
        return None
    return _change_votes(situation, f"{spares[0].name} gets a vote, because {wanted} nodes can vote", new=spares[0])


def _make_odd(situation: Situation) -> Decision | None:
    """Demote a voter that makes the majority larger without letting the cluster survive more failures."""
    voters = situation.voters
    wanted = max(voter_count(len(voters), situation.size), situation.size)
    if len(voters) <= wanted or situation.unchanged_seconds < EVEN_SECONDS or is_vote_due(situation):
        return None
    old = min(voters, key=lambda voter: (voter.id == situation.leader, voter.is_healthy, voter.is_steady))
    return _change_votes(situation, f"{old.name} becomes a spare, because {wanted} voters are enough", old=old)


def _let_stop(situation: Situation, roster: Roster) -> Decision | None:
    """Let voters stop for which no successor is in sight. The mark makes later leaders replace them without a wait."""
    cards = [voter.card for voter in situation.voters if voter.card and voter.is_leaving and not voter.is_stopped]
    if not cards or _successors(situation) or len(situation.voters) > situation.size:
        return None
    reason = f"no learner can take the vote of {', '.join(card.name for card in cards)}, which stops as a voter"
    return Decision(reason, roster=roster._replace(stopped=(*roster.stopped, *((card.id, card.run) for card in cards))))


# Who goes, and who may follow


def _why_gone(situation: Situation, member: Member, silence_max: float) -> str:
    """Return why the cluster no longer counts on a member, or nothing."""
    if member.is_leaving:
        return "was stopped"
    if not member.answers and member.silence >= silence_max:
        return f"has been silent for {member.silence:.0f} s"
    namesakes = [other for other in situation.members if other.name == member.name and other.answers]
    if member.answers:  # it may have returned before its successor took over
        is_displaced = any((other.is_voter, other.id) > (member.is_voter, member.id) for other in namesakes)
    else:
        applying = [card.name for card in situation.applicants if not _was_removed(situation, card.id)]
        is_displaced = member.silence >= NAMESAKE_SECONDS and (bool(namesakes) or member.name in applying)
    return "is replaced by another node of its name" if is_displaced else ""


def _outgoing(situation: Situation) -> list[tuple[Member, str]]:
    """Return the voters that should lose their votes, each with the reason."""
    reasons = [(voter, _why_gone(situation, voter, situation.replace_after)) for voter in situation.voters]
    rest = [voter for voter, why in reasons if not why]
    outgoing = [(voter, why) for voter, why in reasons if why]
    if any(voter.is_leaving for voter, _ in outgoing) and 2 * sum(voter.answers for voter in rest) <= len(rest):
        outgoing += [(voter, "is silent while others stop") for voter in rest if not voter.answers]
    return outgoing


def _staying(situation: Situation) -> list[Member]:
    outgoing = {voter.id for voter, _ in _outgoing(situation)}
    return [voter for voter in situation.voters if voter.id not in outgoing]


def _successors(situation: Situation) -> list[Member]:
    """Return the learners that run and stay."""
    answering = [learner for learner in situation.learners if learner.answers]
    return [learner for learner in answering if not _why_gone(situation, learner, FORGET_SECONDS)]


def _spares(situation: Situation, *, is_urgent: bool) -> list[Member]:
    """Return the learners that can take a vote now, the best first. An unsteady one is better than one that stops."""
    ready = [learner for learner in _successors(situation) if learner.is_caught_up and learner.is_checked]
    steady = [learner for learner in ready if learner.is_steady]
    return steady or (ready if is_urgent else [])


def _needs_voter(situation: Situation, spares: int) -> bool:
    staying = len(_staying(situation))
    fewest = min(situation.size, len(situation.voters))
    return staying < max(voter_count(staying + spares, situation.size), fewest)


# Changes


def _change_votes(
    situation: Situation, reason: str, *, old: Member | None = None, new: Member | None = None
) -> Decision | None:
    """Return the change, unless the voters after it would lack a healthy majority."""
    voters = [voter for voter in (*situation.voters, new) if voter is not None and voter != old]
    if 2 * sum(voter.is_healthy for voter in voters) <= len(voters):
        return None
    changes = ((PROMOTE, new), (DEMOTE, old))
    return Decision(reason, tuple((operation, member.id, "", "") for operation, member in changes if member))


def _make_room(situation: Situation) -> Decision | None:
    silent = [learner for learner in situation.learners if not learner.answers and learner.silence >= NAMESAKE_SECONDS]
    if not silent:
        return None
    return _remove(situation, max(silent, key=lambda learner: learner.silence), "is silent, and its place is needed")


def _remove(situation: Situation, learner: Member, why: str) -> Decision:
    # The roster only shrinks here, so a full store accepts it. It is written even if it stays the same, which makes a
    # late write of an earlier leader fail.
    roster = situation.roster or Roster(situation.cluster)
    roster = roster._replace(sizes=tuple(entry for entry in roster.sizes if entry[0] != learner.id))
    return Decision(f"{learner.name} is forgotten, because it {why}", ((REMOVE, learner.id, "", ""),), roster=roster)


def _was_removed(situation: Situation, id: int) -> bool:
    """Return whether a person has removed a node that is not a member."""
    return situation.roster is not None and (id in situation.roster.removed or id in dict(situation.roster.sizes))


def _updated_roster(situation: Situation) -> Roster:
    roster, sizes = situation.roster or Roster(situation.cluster), situation.sizes
    removed = tuple(id for id in (*roster.removed, *dict(roster.sizes)) if id not in sizes)
    stopped = {member.id for member in situation.members if member.is_stopped}
    return roster._replace(
        sizes=tuple(sorted(sizes.items())),
        removed=removed[-REMOVED_MAX:],
        stopped=tuple(entry for entry in roster.stopped if entry[0] in stopped),
    )
