"""The next change of the members, as a pure function of the members and their health.

`decide` lists the rules in the order of their urgency. Each returns one change or None. The rules about voters share
one idea: `_outgoing` says which voters must go, `_spares` says which learners could be promoted, and `_plan` asks
`spread.py` for the best voters among the others and those spares. Each rule then takes one step toward that plan.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot.documents import RANDOM_IDS, Card, Roster, Traits
from quorate.node.autopilot.situation import Decision, Member, Situation
from quorate.node.autopilot.spread import Candidate, Flaws, choose_voters, flaws_of
from quorate.node.cluster.membership import ADD, DEMOTE, MOVE, PROMOTE, REMOVE

__all__ = ["Decision", "Member", "Situation", "decide", "holdouts", "is_vote_due", "may_be_ready", "refusal"]

NAMESAKE_SECONDS: Final = 3.0
"""The silence after which a node that has just come may replace a member, by name, for room, or as a voter."""
EVEN_SECONDS: Final = 5.0
"""How long an even number of voters may last. In a rollout, the missing one often returns sooner."""
CONNECT_SECONDS: Final = 5.0
"""How long a learner that does not reach every voter is still expected to do so soon."""
FORGET_SECONDS: Final = 3600.0
REMOVED_MAX: Final = 256
"""How many removed members the roster keeps. A node that has learned of its removal also stores that itself."""


def decide(situation: Situation) -> Decision | None:
    """Return what the leader does next, or None."""
    if holdouts(situation):
        return None
    roster = _updated_roster(situation)
    for rule in (_move, _step_aside, _take_vote, _admit, _forget, _give_vote, _spread_votes, _drop_vote):
        if decision := rule(situation):
            return decision if decision.roster or roster == situation.roster else decision._replace(roster=roster)
    roster = roster._replace(silences=_silences(situation), trouble_times=_trouble_times(situation))
    return _let_stop(situation, roster) or (None if roster == situation.roster else Decision("", roster=roster))


def holdouts(situation: Situation) -> list[str]:
    """Return the names of the members for whose setting ``peers`` the policy waits."""
    if situation.roster is not None:  # it has begun, so silence must not stop it
        return [member.name for member in situation.members if member.answers and member.card and not member.card.size]
    sizes = situation.sizes
    return [member.name for member in situation.members if not sizes[member.id] and member.id not in RANDOM_IDS]


def is_vote_due(situation: Situation) -> bool:
    """Return whether a learner will be promoted in a moment. One that has to wait because it has flapped will not."""
    if holdouts(situation):
        return False
    successors = [learner for learner in _successors(situation) if learner.is_caught_up]
    is_urgent = _is_urgent(situation)
    plan = _plan(situation, [spare for spare in successors if spare.is_steady or not spare.has_flapped or is_urgent])
    return bool(plan.incoming) and (plan.grows or bool(_outgoing(situation)) or _is_calm(situation))


def may_be_ready(situation: Situation) -> list[Member]:
    """Return the members that may report ready. A rollout takes that as the sign that the next machine may go."""
    spares = [] if is_vote_due(situation) else [spare for spare in situation.learners if spare.answers]
    members = [*situation.voters, *(spare for spare in spares if spare.is_caught_up)]
    if holdouts(situation) or not _successors(situation):
        return members
    # A voter that has not answered since a newcomer came may be the very machine that the newcomer replaces.
    longest_silence = max(voter.silence for voter in situation.voters)
    return [member for member in members if member.arrival_seconds > longest_silence]


def refusal(situation: Situation, applicant: Card) -> str:
    """Return why a node is not admitted now, in a word of `Card.refused`, or nothing."""
    if _was_removed(situation, applicant):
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


def _step_aside(situation: Situation) -> Decision | None:
    """Pass the leadership on if this leader stops, and only its own ``size`` keeps the number of voters up."""
    heir = _heir(_staying(situation))
    if heir is None or situation._replace(leader=heir.id).size == situation.size:
        return None
    return Decision(f"{heir.name} takes the leadership from a node that was stopped", transfer_to=heir.id)


def _take_vote(situation: Situation) -> Decision | None:
    """Replace a voter that is gone, leaving or failing, or only demote it if enough others remain."""
    outgoing = _outgoing(situation)
    if not outgoing:
        return None
    # A silent voter comes first, because without it the majority gets smaller. The leader has to make the changes.
    old, why = min(outgoing, key=lambda item: (item[0].is_working, item[0].id == situation.leader))
    plan = _plan(situation, _spares(situation, is_urgent=_is_urgent(situation)))
    if plan.incoming:
        new = min(plan.incoming, key=lambda spare: _flaws_after(situation, old=old, new=spare))
        return _pass_vote(situation, plan, old, new, why)
    if len(situation.voters) <= situation.size:
        return None
    # If the voters without disks have to become fewer too, they go first. So the disks never lack their majority.
    for voter in plan.surplus:
        is_safer = _flaws_after(situation, old=voter).missing_disks < _flaws_after(situation, old=old).missing_disks
        if is_safer and (decision := _pass_vote(situation, plan, voter, None, "has no disk")):
            return decision
    return _pass_vote(situation, plan, old, None, why)


def _admit(situation: Situation) -> Decision | None:
    """Add running nodes as learners. That changes no majority, so all of them join in one change."""
    refusals = [refusal(situation, card) for card in situation.applicants]
    by_name = {card.name: card for card, refused in zip(situation.applicants, refusals, strict=True) if not refused}
    admitted = list(by_name.values())[: MEMBERS_MAX - len(situation.members)]
    if not admitted:
        return _make_room(situation) if "full" in refusals else None
    reason = ", ".join(f"{card.name} joins from {card.address}" for card in admitted)
    return Decision(reason, tuple((ADD, card.id, card.name, card.address) for card in admitted))


def _forget(situation: Situation) -> Decision | None:
    """Remove a learner that is gone. For a node that leaves, this is the sign that it cannot be promoted any more."""
    for learner in situation.learners:
        if why := _why_gone(situation, learner, FORGET_SECONDS):
            return _remove(situation, learner, why)
    return None


def _give_vote(situation: Situation) -> Decision | None:
    """Promote a learner if there can be more voters. If it may have come to replace a voter, find that out first."""
    plan = _plan(situation, _spares(situation, is_urgent=False))
    if not plan.grows or any(_has_missed_arrival(situation, voter) for voter in _staying(situation)):
        return None
    new = min(plan.incoming, key=lambda spare: _flaws_after(situation, new=spare))
    reason = f"{new.name} becomes a voter, because there are enough nodes for {len(plan.voters)} voters"
    return _change_votes(situation, reason, new=new)


def _spread_votes(situation: Situation) -> Decision | None:
    """Replace a voter by a learner at a better place."""
    plan = _plan(situation, _spares(situation, is_urgent=False))
    swaps = [(old, new) for old in plan.surplus for new in plan.incoming]
    if not swaps or not _is_calm(situation):
        return None
    old, new = min(swaps, key=lambda swap: _flaws_after(situation, old=swap[0], new=swap[1]))
    gains_disk = situation.traits_of(new).is_durable > situation.traits_of(old).is_durable
    why = "has no disk" if gains_disk else "shares a host or a zone with other voters"
    return _pass_vote(situation, plan, old, new, why)


def _drop_vote(situation: Situation) -> Decision | None:
    """Demote a voter that makes the majority larger without letting the cluster survive more failures."""
    plan = _plan(situation, [])
    if not plan.surplus or is_vote_due(situation):
        return None
    is_safer = _flaws(situation, plan.voters).risks < _flaws(situation, situation.voters).risks
    if situation.unchanged_seconds < EVEN_SECONDS and not is_safer:
        return None
    old = min(plan.surplus, key=lambda voter: (voter.is_working, _flaws_after(situation, old=voter)))
    return _pass_vote(situation, plan, old, None, f"is not needed: {len(plan.voters)} voters are enough")


def _let_stop(situation: Situation, roster: Roster) -> Decision | None:
    """Let voters stop for which no successor is in sight. The mark makes later leaders replace them without a wait."""
    cards = [voter.card for voter in situation.voters if voter.card and voter.is_leaving and not voter.is_stopped]
    if not cards or _successors(situation) or len(situation.voters) > situation.size:
        return None
    reason = f"no learner can replace {', '.join(card.name for card in cards)}, which stops while still a voter"
    return Decision(reason, roster=roster._replace(stopped=(*roster.stopped, *((card.id, card.run) for card in cards))))


# Who goes


def _why_gone(situation: Situation, member: Member, silence_max: float) -> str:
    """Return why the cluster no longer counts on a member, or nothing."""
    if member.is_leaving:
        return "was stopped"
    silence = member.earlier_silence + member.silence
    if not member.answers and silence >= silence_max:
        return f"has been silent for {silence:.0f} s"
    namesakes = [other for other in situation.members if other.name == member.name and other.answers]
    if member.answers:  # it may have returned before its successor took over
        is_displaced = any((other.is_voter, other.id) > (member.is_voter, member.id) for other in namesakes)
    else:
        applying = [card.name for card in situation.applicants if not _was_removed(situation, card)]
        is_displaced = member.silence >= NAMESAKE_SECONDS and (bool(namesakes) or member.name in applying)
    return "has been replaced by another node with the same name" if is_displaced else ""


def _why_outgoing(situation: Situation, voter: Member) -> str:
    """Return why a voter should be demoted even without a spare, or nothing."""
    if why := _why_gone(situation, voter, situation.replace_after):
        return why
    if _is_overdue(situation, voter):
        return "has been silent since before a new node came"
    return "has the setting voter=false" if voter.card and not voter.card.may_vote else ""


def _outgoing(situation: Situation) -> list[tuple[Member, str]]:
    """Return the voters that should be demoted, each with the reason."""
    reasons = [(voter, _why_outgoing(situation, voter)) for voter in situation.voters]
    rest = [voter for voter, why in reasons if not why]
    outgoing = [(voter, why) for voter, why in reasons if why]
    if any(voter.is_leaving for voter, _ in outgoing) and 2 * sum(voter.answers for voter in rest) <= len(rest):
        outgoing += [(voter, "is silent while other voters are stopping") for voter in rest if not voter.answers]
    return outgoing or _yielding(situation)


def _yielding(situation: Situation) -> list[tuple[Member, str]]:
    """Return a failing voter for which there is a spare. One is enough, because a broken link has two ends."""
    failing = [voter for voter in situation.voters if voter.is_failing]
    for voter in sorted(failing, key=lambda voter: (-len(voter.cut_from), not (voter.card and voter.card.unreached))):
        if any(spare.is_steady and _can_vote_now(spare, {voter.id}) for spare in _eligible(situation)):
            trouble = "down" if not voter.answers else "unable to store entries" if not voter.is_caught_up else ""
            return [(voter, f"has been {trouble or 'cut off from another voter'} for most of `replace_after`")]
    return []


def _staying(situation: Situation) -> list[Member]:
    outgoing = {voter.id for voter, _ in _outgoing(situation)}
    return [voter for voter in situation.voters if voter.id not in outgoing]


def _has_missed_arrival(situation: Situation, voter: Member) -> bool:
    """Return whether a newcomer has come since the last message of a voter."""
    return any(member.arrival_seconds <= voter.silence for member in situation.members)


def _is_overdue(situation: Situation, voter: Member) -> bool:
    """Return whether a newcomer has ended the wait for a silent voter."""
    return not voter.answers and voter.silence >= NAMESAKE_SECONDS and _has_missed_arrival(situation, voter)


def _is_urgent(situation: Situation) -> bool:
    """Return whether a node waits until a voter has been replaced, in order to stop or to be ready."""
    return any((voter.is_leaving and voter.is_working) or _is_overdue(situation, voter) for voter in situation.voters)


def _is_calm(situation: Situation) -> bool:
    """Return whether all voters work. Only then may a voter be replaced that could stay."""
    return all(voter.is_working for voter in situation.voters)


# Who may follow


def _eligible(situation: Situation) -> list[Member]:
    """Return the learners that run, stay, and may become voters."""
    willing = [learner for learner in situation.learners if learner.answers and learner.card and learner.card.may_vote]
    return [learner for learner in willing if not _why_gone(situation, learner, math.inf)]


def _successors(situation: Situation) -> list[Member]:
    """Return the learners that can become voters now, or are expected to soon."""
    outgoing = {voter.id for voter, _ in _outgoing(situation)}
    return [
        learner
        for learner in _eligible(situation)
        if learner.is_caught_up or not (learner.is_failing or (learner.card and learner.card.is_disk_full))
        if learner.cut_from <= outgoing or learner.trouble_seconds < CONNECT_SECONDS
    ]


def _spares(situation: Situation, *, is_urgent: bool) -> list[Member]:
    """Return the learners that can become voters now. An unsteady one is better than a voter that is about to go."""
    outgoing = {voter.id for voter, _ in _outgoing(situation)}
    ready = [learner for learner in _eligible(situation) if learner.is_checked and _can_vote_now(learner, outgoing)]
    steady = [learner for learner in ready if learner.is_steady]
    return steady or (ready if is_urgent else [])


def _can_vote_now(learner: Member, outgoing: set[int]) -> bool:
    return learner.is_caught_up and learner.cut_from <= outgoing


def _heir(voters: Sequence[Member]) -> Member | None:
    """Return the one of these voters that should lead next, or None."""
    heirs = [voter for voter in voters if voter.is_voter and voter.is_working]
    return min(heirs, key=lambda voter: len(voter.cut_from), default=None)


# The plan


class _Plan(NamedTuple):
    """The voters toward which the policy moves."""

    voters: list[Member]
    incoming: list[Member]
    """Those of them that are still learners."""
    surplus: list[Member]
    """The present voters that are not among them, although they could stay."""

    @property
    def grows(self) -> bool:
        """Whether it has more voters than stay."""
        return len(self.incoming) > len(self.surplus)


def _plan(situation: Situation, spares: Sequence[Member]) -> _Plan:
    """Return the best voters among those that stay and these spares. A voter that is briefly silent still counts."""
    staying = _staying(situation)
    staying.sort(key=lambda voter: (voter.id != situation.leader, not voter.is_working, not voter.is_steady))
    members = [*staying, *spares]
    places = zip(members, situation.places_of(members), strict=True)
    candidates = tuple(Candidate(member.id, place, member.is_voter) for member, place in places)
    chosen = choose_voters(candidates, situation.size, min(situation.size, len(situation.voters)))
    return _Plan(
        voters=[member for member in members if member.id in chosen],
        incoming=[spare for spare in spares if spare.id in chosen],
        surplus=[voter for voter in reversed(staying) if voter.id not in chosen],
    )


def _flaws(situation: Situation, voters: Sequence[Member]) -> Flaws:
    return flaws_of(situation.places_of(voters))


def _flaws_after(situation: Situation, *, old: Member | None = None, new: Member | None = None) -> Flaws:
    return _flaws(situation, _voters_after(situation, old, new))


def _voters_after(situation: Situation, old: Member | None, new: Member | None) -> list[Member]:
    return [voter for voter in (*situation.voters, new) if voter is not None and voter != old]


# Changes


def _pass_vote(situation: Situation, plan: _Plan, old: Member, new: Member | None, why: str) -> Decision | None:
    """Return the next step in demoting ``old``, and promoting ``new`` if there is one."""
    if old.id == situation.leader and (heir := _heir(plan.voters)):
        return Decision(f"{heir.name} takes the leadership, because {old.name} {why}", transfer_to=heir.id)
    if new is None:
        return _change_votes(situation, f"{old.name} is demoted to a learner, because it {why}", old=old)
    reason = f"{new.name} becomes a voter in place of {old.name}, which {why}"
    if len(situation.members) + len(situation.voters) - 1 > MEMBERS_MAX:
        # A joint configuration lists the voters twice, and that would not fit. So the old voter goes later.
        return _make_room(situation) or _change_votes(situation, reason, new=new)
    return _change_votes(situation, reason, old=old, new=new)


def _change_votes(
    situation: Situation, reason: str, *, old: Member | None = None, new: Member | None = None
) -> Decision | None:
    """Return the change, unless the voters after it would lack a working majority."""
    voters = _voters_after(situation, old, new)
    if 2 * sum(voter.is_working for voter in voters) <= len(voters):
        return None
    changes = ((PROMOTE, new), (DEMOTE, old))
    return Decision(reason, tuple((operation, member.id, "", "") for operation, member in changes if member))


def _make_room(situation: Situation) -> Decision | None:
    silent = [learner for learner in situation.learners if not learner.answers and learner.silence >= NAMESAKE_SECONDS]
    if not silent:
        return None
    return _remove(situation, max(silent, key=lambda learner: learner.silence), "is silent, and the cluster is full")


def _remove(situation: Situation, learner: Member, why: str) -> Decision:
    # The roster only shrinks here, so a full store accepts it. It is written even if it stays the same, which makes a
    # late write of an earlier leader fail.
    roster = situation.roster or _updated_roster(situation)
    roster = roster._replace(sizes=tuple(entry for entry in roster.sizes if entry[0] != learner.id))
    reason = f"{learner.name} is no longer a member, because it {why}"
    return Decision(reason, ((REMOVE, learner.id, "", ""),), roster=roster)


# The roster


def _was_removed(situation: Situation, applicant: Card) -> bool:
    """Return whether a person has removed a node that is not a member, perhaps before the cluster was recovered."""
    if not {applicant.id, applicant.former_id}.isdisjoint(_removed(situation)):
        return True
    # Until the policy begins, only a person removes members.
    fixed_ids = _fixed_ids(situation)
    return fixed_ids is not None and applicant.id not in RANDOM_IDS and applicant.id not in fixed_ids


def _removed(situation: Situation) -> tuple[int, ...]:
    """Return the ids of the last members that a person has removed."""
    last = situation.roster or situation.former_roster
    listed = dict(situation.roster.sizes) if situation.roster else {}
    members = {member.id for member in situation.members}
    ids = dict.fromkeys((*(last.removed if last else ()), *listed, *situation.dismissed))
    return tuple(id for id in ids if id not in members)[-REMOVED_MAX:]


def _fixed_ids(situation: Situation) -> tuple[int, ...] | None:
    """Return the present value of `Roster.fixed_ids`."""
    last = situation.roster or situation.former_roster or Roster(situation.cluster, fixed_ids=())
    if last.fixed_ids is None:
        return None
    ids = dict.fromkeys((*last.fixed_ids, *(member.id for member in situation.members if member.id not in RANDOM_IDS)))
    return tuple(ids)[-REMOVED_MAX:]


def _is_recycled(situation: Situation) -> bool:
    """Return whether web servers recycle the voters' processes. Then no term may last for ``replace_after``."""
    return any(voter.card and voter.card.is_continued for voter in situation.voters)


def _silences(situation: Situation) -> tuple[tuple[int, int], ...]:
    """Return `Roster.silences`."""
    return tuple(
        (voter.id, int(min(voter.earlier_silence + voter.silence, situation.replace_after)))
        for voter in situation.voters
        if voter.earlier_silence or (_is_recycled(situation) and not voter.answers and voter.silence >= 1)
    )


def _trouble_times(situation: Situation) -> tuple[tuple[int, int], ...]:
    """Return `Roster.trouble_times`."""
    return tuple(
        (voter.id, int(min(voter.failing_seconds, situation.replace_after)))
        for voter in situation.voters
        if _is_recycled(situation) and voter.failing_seconds >= 1
    )


def _updated_roster(situation: Situation) -> Roster:
    roster, size = situation.roster or Roster(situation.cluster), situation.size
    stopped = {member.id for member in situation.members if member.is_stopped}
    return roster._replace(
        # A new leader counts silence from zero, and must not let a member that is gone raise the size again.
        sizes=tuple(sorted((id, min(own, size)) for id, own in situation.sizes.items())),
        removed=_removed(situation),
        stopped=tuple(entry for entry in roster.stopped if entry[0] in stopped),
        traits=tuple(sorted(item for item in map(situation.traits_of, situation.members) if item != Traits(item.id))),
        fixed_ids=_fixed_ids(situation),
    )
