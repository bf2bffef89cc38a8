"""Single decisions of the policy. Members are letters, and `a` leads."""

from __future__ import annotations

from typing import Any

from quorate.node.autopilot.documents import Card, Roster
from quorate.node.autopilot.policy import Member, Situation, decide, refusal
from quorate.node.cluster.membership import ADD, DEMOTE, MOVE, PROMOTE, REMOVE

VERBS = {ADD: "add", DEMOTE: "demote", MOVE: "move", PROMOTE: "promote", REMOVE: "remove"}


def card(name: str) -> Card:
    return Card(ord(name), name, f"{name}:7400", size=3)


def silent(seconds: float) -> dict[str, Any]:
    return {"answers": False, "silence": seconds}


def leaving(name: str) -> dict[str, Any]:
    return {"card": card(name)._replace(is_leaving=True)}


def cluster(voters: str, learners: str = "", **health: dict[str, Any]) -> Situation:
    members = [
        Member(ord(name), name, f"{name}:7400", name in voters, card(name))._replace(**health.get(name, {}))
        for name in voters + learners
    ]
    roster = Roster("c1", sizes=tuple((member.id, 3) for member in members))
    return Situation("c1", ord("a"), members, (), roster, replace_after=60.0, unchanged_seconds=100.0)


def changes(situation: Situation) -> list[str]:
    decision = decide(situation)
    return [f"{VERBS[operation]} {chr(id)}" for operation, id, _, _ in decision.changes] if decision else []


def test_votes_grow_only_toward_an_odd_number_up_to_five() -> None:
    assert decide(cluster("abc", "d")) is None
    assert changes(cluster("abc", "de")) == ["promote d"]
    assert changes(cluster("abcd", "e")) == ["promote e"]
    assert decide(cluster("abcde", "fg")) is None


def test_even_number_of_voters_ends_after_a_while_with_the_weakest() -> None:
    situation = cluster("abcd", c=silent(2))
    assert decide(situation._replace(unchanged_seconds=1.0)) is None
    assert changes(situation) == ["demote c"]


def test_node_that_is_too_small_for_the_store_is_not_admitted() -> None:
    small = card("d")._replace(store_bytes_max=100)
    situation = cluster("abc")._replace(applicants=(small, card("e")), store_bytes=101)
    assert (refusal(situation, small), changes(situation)) == ("small", ["add e"])
    assert changes(situation._replace(store_bytes=100)) == ["add d"]


def test_spare_replaces_a_silent_voter_in_one_change() -> None:
    assert decide(cluster("abc", "d", c=silent(59))) is None
    assert changes(cluster("abc", "d", c=silent(60))) == ["promote d", "demote c"]


def test_silent_voter_stays_without_a_fit_successor() -> None:
    assert decide(cluster("abc", c=silent(9999))) is None
    assert decide(cluster("abc", "d", c=silent(60), d={"is_caught_up": False})) is None
    assert decide(cluster("abc", "d", c=silent(60), d={"is_steady": False})) is None


def test_silent_voter_goes_before_a_leaving_one_that_the_majority_needs() -> None:
    assert changes(cluster("abcde", b=leaving("b"), d=silent(2), e=silent(2))) == ["demote d"]


def test_leaving_leader_first_hands_the_leadership_to_a_voter_that_stays() -> None:
    decision = decide(cluster("abc", "d", a=leaving("a"), b={"is_caught_up": False}))
    assert decision is not None
    assert (decision.transfer_to, decision.changes) == (ord("c"), ())


def test_voter_without_a_successor_may_stop_as_a_voter() -> None:
    decision = decide(cluster("abc", c=leaving("c")))
    assert decision is not None
    assert decision.roster is not None
    assert (decision.changes, decision.roster.stopped) == ((), ((ord("c"), 0),))


def test_newcomer_waits_for_three_seconds_of_silence_from_its_namesake() -> None:
    newcomer = card("x")._replace(name="c")
    assert refusal(cluster("abc", c=silent(2.9)), newcomer) == "namesake"
    assert changes(cluster("abc", c=silent(3))._replace(applicants=[newcomer])) == ["add x"]


def test_member_that_a_person_has_removed_is_not_added_again() -> None:
    situation = cluster("abc")._replace(roster=cluster("abc", "d").roster, applicants=[card("d")])
    assert refusal(situation, card("d")) == "removed"
    assert changes(situation) == []


def test_policy_waits_for_a_member_without_the_setting() -> None:
    assert decide(cluster("abc", "de", c={"card": card("c")._replace(size=0)})) is None
