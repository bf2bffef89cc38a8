"""Tables of cases for the policy. Members are letters, `a` leads, and by default each has a host of its own."""

from __future__ import annotations

import string
from typing import Any

import pytest

from quorate.node.autopilot.documents import RANDOM_IDS, Card, Roster, Traits
from quorate.node.autopilot.policy import REMOVED_MAX, decide, holdouts, is_vote_due, may_be_ready, refusal
from quorate.node.autopilot.situation import Member, Situation
from quorate.node.cluster.membership import ADD, DEMOTE, MOVE, PROMOTE, REMOVE

VERBS = {ADD: "add", DEMOTE: "demote", MOVE: "move", PROMOTE: "promote", REMOVE: "remove"}
CROWD = (string.ascii_letters + string.digits + "+-")[5:]
"""The learners that fill a cluster of five voters."""


def id_of(name: str) -> int:
    return RANDOM_IDS.start + ord(name)


def card(letter: str, **fields: Any) -> Card:
    return Card(id_of(letter), letter, f"host{ord(letter)}:7400", size=3)._replace(**fields)


def cluster(
    voters: str, learners: str = "", *, applicants: Any = (), unchanged: float = 100.0, **facts: Any
) -> Situation:
    """Each further argument is named by one or more members, and has fields of their `Member` or `Card`."""
    members = []
    for letter in voters + learners:
        fields = {name: value for letters, given in facts.items() if letter in letters for name, value in given.items()}
        own = card(letter, **{name: value for name, value in fields.items() if name in Card._fields})
        member = Member(own.id, own.name, own.address, letter in voters, own)
        members.append(member._replace(**{name: value for name, value in fields.items() if name in Member._fields}))
    situation = Situation("c1", id_of("a"), members, applicants, Roster("c1"), 60.0, unchanged)
    sizes = sorted((member.id, min(member.card.size if member.card else 3, situation.size or 3)) for member in members)
    traits = sorted(item for item in map(situation.traits_of, members) if item != Traits(item.id))
    return situation._replace(roster=Roster("c1", tuple(sizes), traits=tuple(traits)))


def with_roster(situation: Situation, **fields: Any) -> Situation:
    assert situation.roster
    return situation._replace(roster=situation.roster._replace(**fields))


def outcome(situation: Situation) -> str:
    """Return the decision in a few words, without a mere write of the roster."""
    decision = decide(situation)
    if decision is None:
        return ""
    if decision.transfer_to:
        return f"lead {chr(decision.transfer_to & 255)}"
    if decision.reason and not decision.changes and decision.roster:
        return f"let stop {''.join(chr(id & 255) for id, _ in decision.roster.stopped)}"
    return ", ".join(f"{VERBS[operation]} {chr(id & 255)}" for operation, id, _, _ in decision.changes)


def table(cases: dict[str, tuple[Any, ...]]) -> Any:
    return pytest.mark.parametrize(("situation", "expected"), cases.values(), ids=list(cases))


def silent(seconds: float) -> dict[str, Any]:
    return {"answers": False, "silence": seconds}


def came(seconds: float) -> dict[str, Any]:
    return {"arrival_seconds": seconds}


def zone(name: str) -> dict[str, Any]:
    return {"zone": name}


def cut_from(letters: str, seconds: float = 100.0) -> dict[str, Any]:
    return {"cut_from": frozenset(map(id_of, letters)), "trouble_seconds": seconds}


LEAVING = {"is_leaving": True}
STOPPED = {"is_stopped": True, **silent(1)}
BEHIND = {"is_caught_up": False}
UNSTEADY = {"is_steady": False}
FLAPPING = {"is_steady": False, "has_flapped": True}
FAILING = {"is_failing": True}
MEMORY = {"is_durable": False}
NO_VOTE = {"may_vote": False}
ONE_HOST = {"address": "shared:7400"}
UNREAD = {"card": None}
REPORTS = {"unreached": (1,)}

COUNTS = {
    "three voters and a spare stay": (cluster("abc", "d"), ""),
    "two spares begin to make five": (cluster("abc", "de"), "promote d"),
    "the fifth follows": (cluster("abcd", "e"), "promote e"),
    "five are enough": (cluster("abcde", "fg"), ""),
    "size asks for more": (cluster("abcde", "fg", b={"size": 7}), "promote f"),
    "an even size is kept": (cluster("abcd", b={"size": 4}), ""),
    "four stay below a size of five": (cluster("abcd", b={"size": 5}), ""),
    "a sole voter waits for two spares": (cluster("a", "b"), ""),
    "four may last for a while": (cluster("abcd", unchanged=4.9), ""),
    "then the last one goes": (cluster("abcd", unchanged=5.0), "demote d"),
    "a silent one goes first": (cluster("abcd", b=silent(2)), "demote b"),
    "then an unsteady one": (cluster("abcd", b=UNSTEADY), "demote b"),
    "the leader stays": (cluster("bcda"), "demote d"),
    "also if its id is the highest": (cluster("ABCa"), "demote C"),
    "or among the lowest": (cluster("ABba"), "demote b"),
    "a silent one goes first of two": (cluster("abcdefg", b=silent(2)), "demote b"),
    "four stay for a spare that is almost steady": (cluster("abcd", "e", e=UNSTEADY), ""),
    "but not for one that has flapped": (cluster("abcd", "e", e=FLAPPING), "demote d"),
    "a learner that is behind gets no vote": (cluster("abc", "de", e=BEHIND), ""),
    "nor one whose card is not fresh": (cluster("abc", "de", e={"is_checked": False}), ""),
    "nor one whose card is unknown": (cluster("abc", "de", e=UNREAD), ""),
    "nor a silent one": (cluster("abc", "de", e=silent(2)), ""),
    "nor one with voter=false": (cluster("abc", "de", e=NO_VOTE), ""),
    "nor one that is cut from a voter": (cluster("abc", "de", e=cut_from("b", 0.1)), ""),
}

MAJORITY = {
    "no demotion leaves exactly half": (cluster("abcde", unchanged=0.0, b=NO_VOTE, de=silent(2)), ""),
    "one more than half will do": (cluster("abcde", b=NO_VOTE, e=silent(2)), "demote b"),
    "no promotion leaves exactly half": (cluster("abc", "de", bc=BEHIND), ""),
    "a promotion beside one that is behind": (cluster("abc", "de", c=BEHIND), "promote d"),
    "nor does a swap, so a vote is added": (cluster("abcd", "e", a={"size": 4}, b=NO_VOTE, cd=BEHIND), "promote e"),
    "two of three will do": (cluster("abcd", cd=silent(2)), "demote d"),
    "one of three will not": (cluster("abcd", bcd=BEHIND), ""),
    "a stopped voter does not count": (cluster("abcde", b=BEHIND, c=silent(60), d={"is_stopped": True}), ""),
}

SILENCE = {
    "a voter may be silent for a while": (cluster("abc", "d", c=silent(59.9)), ""),
    "then a spare replaces it in one change": (cluster("abc", "d", c=silent(60)), "promote d, demote c"),
    "also much later": (cluster("abc", "d", c=silent(99)), "promote d, demote c"),
    "not while it answers, whatever the setting": (cluster("abc", "d", c={"silence": 70.0}), ""),
    "it stays without a spare": (cluster("abc", c=silent(9999)), ""),
    "or if the spare is behind": (cluster("abc", "d", c=silent(60), d=BEHIND), ""),
    "or unsteady": (cluster("abc", "d", c=silent(60), d=UNSTEADY), ""),
    "it goes if enough remain": (cluster("abcde", c=silent(60)), "demote c"),
    "two voters stay below the size": (cluster("ab", b=silent(60)), ""),
    "a learner may be silent for an hour": (cluster("abc", "d", d=silent(3599.9)), ""),
    "then it is forgotten": (cluster("abc", "d", d=silent(3600)), "remove d"),
}

STOPS = {
    "a spare takes the vote": (cluster("abc", "d", c=LEAVING), "promote d, demote c"),
    "even an unsteady one": (cluster("abc", "d", c=LEAVING, d=FLAPPING), "promote d, demote c"),
    "but a steady one first": (cluster("abc", "de", c=LEAVING, d=UNSTEADY), "promote e, demote c"),
    "a voter that has stopped waits for a steady one": (cluster("abc", "d", c=STOPPED, d=UNSTEADY), ""),
    "and then is replaced": (cluster("abc", "d", c=STOPPED), "promote d, demote c"),
    "without a successor it stops as a voter": (cluster("abc", c=LEAVING), "let stop c"),
    "also below the size": (cluster("ab", b=LEAVING), "let stop b"),
    "which is said only once": (cluster("abc", c=LEAVING | {"is_stopped": True}), ""),
    "voter=false is no successor": (cluster("abc", "d", c=LEAVING, d=NO_VOTE), "let stop c"),
    "nor is a full disk": (cluster("abc", "d", c=LEAVING, d=BEHIND | {"is_disk_full": True}), "let stop c"),
    "nor a learner that has long been behind": (cluster("abc", "d", c=LEAVING, d=BEHIND | FAILING), "let stop c"),
    "nor one that stays cut from a voter": (cluster("abc", "d", c=LEAVING, d=cut_from("b", 5.0)), "let stop c"),
    "unless it is the voter that goes": (cluster("abc", "d", c=LEAVING, d=cut_from("c")), "promote d, demote c"),
    "nor one that has long been cut": (cluster("abc", "d", c=LEAVING, d=cut_from("b")), "let stop c"),
    "nor one that is cut from others too": (cluster("abc", "d", c=LEAVING, d=cut_from("bc")), "let stop c"),
    "nor one that leaves": (cluster("abc", "d", cd=LEAVING), "remove d"),
    "it waits for a large snapshot": (cluster("abc", "d", c=LEAVING, d=BEHIND | {"trouble_seconds": 30.0}), ""),
    "it waits for a learner that catches up": (cluster("abc", "d", c=LEAVING, d=BEHIND), ""),
    "or that is still connecting": (cluster("abc", "d", c=LEAVING, d=cut_from("b", 4.9)), ""),
    "it waits while it could be demoted later": (cluster("abcd", b=LEAVING, cd=BEHIND), ""),
    "a learner that leaves is removed": (cluster("abc", "d", d=LEAVING), "remove d"),
    "the leader hands over to a working voter": (cluster("abc", "d", a=LEAVING, b=BEHIND), "lead c"),
    "preferably to one that reaches all": (cluster("abcde", a=LEAVING, b=cut_from("e"), e=cut_from("b")), "lead c"),
    "after the other leavers": (cluster("abcde", ac=LEAVING), "demote c"),
    "whatever their ids": (cluster("aBcde", aB=LEAVING), "demote B"),
    "and only the leader hands over": (cluster("aBcde", B=LEAVING), "demote B"),
    "without such a voter it goes directly": (cluster("a", "b", ab={"size": 1}, a=LEAVING), "promote b, demote a"),
    "silent voters go before a leaver that is needed": (cluster("abcde", b=LEAVING, de=silent(2)), "demote d"),
    "also if fewer than half answer": (cluster("abcd", "e", b=LEAVING, cd=silent(2)), "promote e, demote c"),
    "those that answer stay": (cluster("abcdefg", "h", b=LEAVING, efg=silent(2)), "demote e"),
    "but not if a majority of the rest answers": (cluster("abcd", b=LEAVING, d=silent(2)), "demote b"),
}

SIZES = {
    "a leaver does not raise the size": (cluster("abcd", d=LEAVING | {"size": 4}), "demote d"),
    "a voter that is briefly silent does": (cluster("abcd", d=silent(59.9) | {"size": 4}), ""),
    "but not beyond replace_after": (cluster("abcd", d=silent(60) | {"size": 4}), "demote d"),
    "nor does such a learner": (cluster("abcd", "e", e=silent(60) | {"size": 4}), "demote d"),
    "a leader with a larger size steps aside": (cluster("abcd", a=LEAVING | {"size": 4}), "lead b"),
    "for a voter that works": (cluster("abcd", a=LEAVING | {"size": 4}, b=BEHIND), "lead c"),
    "but not while it stays": (cluster("abcd", a={"size": 4}), ""),
    "the leader's size counts if all stop": (cluster("abc", abc=LEAVING), "let stop abc"),
}

ARRIVALS = {
    "an arrival ends the wait after three seconds": (
        cluster("abc", "d", c=silent(3), d=came(1)),
        "promote d, demote c",
    ),
    "and not before": (cluster("abc", "d", c=silent(2.9), d=came(1)), ""),
    "also for an unsteady spare": (cluster("abc", "d", c=silent(9), d=came(9) | FLAPPING), "promote d, demote c"),
    "not if the voter has answered since": (cluster("abc", "d", c=silent(9), d=came(9.1)), ""),
    "not if it answers, as with slow heartbeats": (cluster("abc", "d", c={"silence": 4.0}, d=came(1)), ""),
    "no vote is added while a voter is in doubt": (cluster("abc", "de", c=silent(2), e=came(1)), ""),
    "an applicant is added": (cluster("abc", applicants=[card("d")]), "add d"),
    "several in one change": (cluster("abc", applicants=[card("d"), card("e")]), "add d, add e"),
    "but only one of each name": (cluster("abc", applicants=[card("d"), card("e", name="d")]), "add e"),
    "a namesake waits for three seconds": (cluster("abc", c=silent(2.9), applicants=[card("x", name="c")]), ""),
    "and is then added": (cluster("abc", c=silent(3), applicants=[card("x", name="c")]), "add x"),
    "a silent learner makes way for it": (cluster("abc", "dx", d=silent(3), x={"name": "d"}), "remove d"),
    "also for two applicants of one name": (cluster("abcd", d=silent(4), applicants=[card("x", name="d")]), "demote d"),
    "it takes the vote": (cluster("abc", "x", c=silent(3), x={"name": "c"}), "promote x, demote c"),
    "but not too early": (cluster("abc", "x", c=silent(2.9), x={"name": "c"}), ""),
    "of two that answer, the voter stays": (cluster("abc", "x", x={"name": "c"}), "remove x"),
    "and keeps its vote": (cluster("abcde", "x", x={"name": "c"}), "remove x"),
    "or else the higher id": (cluster("abc", "dx", x={"name": "d"}), "remove d"),
    "a new address is recorded": (
        cluster("abc", b={"card": card("b", address="new:1")}, c={"card": card("c", address="a:1")}),
        "move b, move c",
    ),
    "that of a node without peers is not": (
        cluster("abc", c=silent(2) | {"card": card("c", size=0, address="a:1")}),
        "",
    ),
    "an unknown one is not": (cluster("abc", c={"card": card("c", address="")}), ""),
}

FULL = {
    "only the free places are filled": (cluster("abcde", CROWD[1:], applicants=[card("("), card(")")]), "add ("),
    "an applicant waits": (cluster("abcde", CROWD, f=silent(2.9), applicants=[card("(")]), ""),
    "the longest silent learner makes room": (
        cluster("abcde", CROWD, f=silent(3), g=silent(9), applicants=[card("(")]),
        "remove g",
    ),
    "after three seconds": (cluster("abcde", CROWD, f=silent(3), applicants=[card("(")]), "remove f"),
    "not one that answers": (cluster("abcde", CROWD, f={"silence": 4.0}, applicants=[card("(")]), ""),
    "but not without need": (cluster("abcde", CROWD, f=silent(9)), ""),
    "a swap just fits": (cluster("abcde", CROWD[:55], e=silent(60)), "promote f, demote e"),
    "or is made in two steps": (cluster("abcde", CROWD[:56], e=silent(60)), "promote f"),
    "also in a full cluster": (cluster("abcde", CROWD, e=silent(60)), "promote f"),
    "also for a better place": (cluster("abcde", CROWD, de=ONE_HOST), "promote f"),
    "unless there is room to make": (cluster("abcde", CROWD, e=silent(60), g=silent(3)), "remove g"),
}

PLACES = {
    "a vote leaves a host with the majority": (cluster("abc", "d", bc=ONE_HOST), "promote d, demote c"),
    "not while a voter is in trouble": (cluster("abc", "d", bc=ONE_HOST, b=BEHIND), ""),
    "not to an unsteady learner": (cluster("abc", "d", bc=ONE_HOST, d=UNSTEADY), ""),
    "the best move comes first": (
        cluster("abcde", "fg", abd=ONE_HOST, ce={"address": "other:1"}, bef=MEMORY),
        "promote g, demote b",
    ),
    "the leader keeps its vote": (cluster("bca", "d", ab=ONE_HOST), "promote d, demote b"),
    "hosts alone never mean fewer voters": (cluster("abcde", cde=ONE_HOST), ""),
    "zones do, and at once": (cluster("abcde", unchanged=0.0, cde=zone("x")), "demote e"),
    "down to three": (cluster("abcd", "e", unchanged=0.0, cde=zone("x")), "demote d"),
    "which then stay": (cluster("abc", "de", cde=zone("x")), ""),
    "but never below the size": (cluster("abcde", cde=zone("x"), a={"size": 5}), ""),
    "and only if that helps": (cluster("abcde", ab=zone("x"), cde=zone("y")), ""),
    "the worst place goes first": (cluster("abcdefg", bc=zone("x"), defg=zone("y"), a=zone("x")), "demote g"),
    "the best place comes first": (cluster("abc", "de", ad=zone("x"), b=zone("y"), c=zone("z")), "promote e"),
    "zones come before hosts": (
        cluster("abc", "de", ab=zone("x"), cd=ONE_HOST, d=zone("y"), e=zone("x")),
        "promote d, demote b",
    ),
    "the spread gets better than needed": (cluster("abcde", "f", de=zone("x")), "promote f, demote e"),
    "a successor comes from the right zone": (
        cluster("abc", "de", c=silent(60), ad=zone("x")),
        "promote e, demote c",
    ),
    "of two successors the better comes first": (
        cluster("abcde", "fg", de=silent(60), abf=zone("x")),
        "promote g, demote d",
    ),
    "also by its disk": (cluster("abcde", "fg", de=silent(60), f=MEMORY), "promote g, demote d"),
    "a disk takes the vote of a memory node": (cluster("abc", "d", b=MEMORY), "promote d, demote b"),
    "which first hands the leadership on": (cluster("abc", "d", a=MEMORY), "lead b"),
    "three disks carry two memory nodes": (cluster("abc", "def", edf=MEMORY), "promote d"),
    "two disks carry only one": (cluster("abc", "de", cde=MEMORY), ""),
    "one disk cannot, so five vote": (cluster("abc", "de", bcde=MEMORY), "promote d"),
    "a memory node goes before a disk that leaves": (cluster("abcde", c=LEAVING, de=MEMORY), "demote e"),
    "no disk goes before a memory node": (cluster("abcde", bc=zone("x"), de=MEMORY, e=LEAVING), "demote e"),
    "then the disk goes": (cluster("abcd", c=LEAVING, d=MEMORY), "demote c"),
    "unless the majority needs the memory node": (cluster("abcde", b=BEHIND, c=silent(60), de=MEMORY), "demote c"),
    "a memory node decides between two zones": (
        cluster("abc", "d", ab=zone("x"), c=zone("y"), d=MEMORY),
        "promote d, demote b",
    ),
    "voter=false passes its vote on": (cluster("abc", "d", c=NO_VOTE), "promote d, demote c"),
    "or keeps it for the size": (cluster("abc", c=NO_VOTE), ""),
}

HEALTH = {
    "a voter that is behind stays for now": (cluster("abc", "d", c=BEHIND), ""),
    "a failing one yields": (cluster("abc", "d", c=BEHIND | FAILING), "promote d, demote c"),
    "also if its card is unknown": (cluster("abc", "d", c=silent(1) | UNREAD | FAILING), "promote d, demote c"),
    "only to a spare": (cluster("abcde", c=BEHIND | FAILING), ""),
    "that is steady": (cluster("abcde", "f", c=BEHIND | FAILING, f=UNSTEADY), ""),
    "and caught up": (cluster("abcde", "f", c=BEHIND | FAILING, f=BEHIND), ""),
    "of a broken link, the end that cannot connect yields": (
        cluster("abc", "d", b=cut_from("c") | FAILING, c=cut_from("b") | FAILING | REPORTS),
        "promote d, demote c",
    ),
    "or the end with more broken links": (
        cluster("abcde", "f", bc=cut_from("d") | FAILING | REPORTS, d=cut_from("bc") | FAILING),
        "promote f, demote d",
    ),
    "or the end that the spare does not reach": (
        cluster("abc", "d", b=cut_from("c") | FAILING | REPORTS, c=cut_from("b") | FAILING, d=cut_from("c")),
        "promote d, demote c",
    ),
}


@table(COUNTS | MAJORITY | SILENCE | STOPS | SIZES | ARRIVALS | FULL | PLACES | HEALTH)
def test_decision(situation: Situation, expected: str) -> None:
    assert outcome(situation) == expected


@table({
    "silence": (cluster("abc", "d", c=silent(60)), "d becomes a voter in place of c, which has been silent for 60 s"),
    "no disk": (cluster("abc", "d", c=MEMORY), "d becomes a voter in place of c, which has no disk"),
    "host": (cluster("abc", "d", bc=ONE_HOST), "which shares a host or a zone with other voters"),
    "zone": (cluster("abc", "d", bc=zone("x"), d=MEMORY), "which shares a host or a zone with other voters"),
    "crashes": (cluster("abc", "d", c=silent(1) | FAILING), "which has been down for most of `replace_after`"),
    "disk": (cluster("abc", "d", c=BEHIND | FAILING), "unable to store entries for most of `replace_after`"),
    "link": (cluster("abc", "d", c=cut_from("b") | FAILING), "another voter for most of `replace_after`"),
})  # fmt: skip
def test_reason(situation: Situation, expected: str) -> None:
    decision = decide(situation)
    assert decision
    assert decision.reason.endswith(expected)


@table({
    "nothing is due": (cluster("abc", "d"), "abcd"),
    "a learner catches up first": (cluster("abc", "d", d=BEHIND), "abc"),
    "and has to answer": (cluster("abc", "d", d=silent(2)), "abc"),
    "a vote is due": (cluster("abc", "de"), "abc"),
    "also to a learner that is not yet steady": (cluster("abc", "de", e=UNSTEADY), "abc"),
    "or still connecting": (cluster("abc", "de", e=cut_from("b", 1.0)), "abc"),
    "or cut only from the voter that goes": (cluster("abc", "d", c=silent(60), d=cut_from("c")), "abc"),
    "for however long": (cluster("abc", "d", c=silent(60), d=cut_from("c") | FAILING), "abc"),
    "or steady again after it has flapped": (cluster("abc", "de", e={"has_flapped": True}), "abc"),
    "nobody waits for a penalty": (cluster("abc", "de", e=FLAPPING), "abcde"),
    "unless it is waived": (cluster("abc", "d", c=LEAVING, d=FLAPPING), "abc"),
    "nobody waits for a learner that is behind": (cluster("abc", "de", e=BEHIND), "abcd"),
    "more votes are due beside a silent voter": (cluster("abc", "de", c=silent(2)), "abc"),
    "a vote is due also if the voters become fewer": (cluster("abcde", "f", c=silent(60), bde=zone("x")), "abcde"),
    "a better place is due": (cluster("abc", "d", bc=ONE_HOST), "abc"),
    "but not while it has to wait": (cluster("abc", "d", bc=ONE_HOST, c=silent(2)), "abcd"),
    "a newcomer waits for a silent voter": (cluster("abc", "d", c=silent(2), d=came(2)), "abc"),
    "but not once that has answered": (cluster("abc", "d", c=silent(2), d=came(2.1)), "abcd"),
    "also if it has got a vote": (cluster("abcde", "f", c=silent(2), e=came(1), f=BEHIND), "abcd"),
    "or accepts none": (cluster("abc", "de", c=silent(2), d=came(1) | NO_VOTE), "abce"),
    "unless no spare could take that vote": (cluster("abc", "d", c=silent(2), d=came(1) | NO_VOTE), "abcd"),
    "or the policy waits": (cluster("abc", "de", b={"size": 0}, c=silent(2), d=came(1)), "abcde"),
})  # fmt: skip
def test_readiness(situation: Situation, expected: str) -> None:
    assert "".join(member.name for member in may_be_ready(situation)) == expected


FIXED = {"id": ord("c")}
"""A member that began in a list."""


@table({
    "all have the setting": (cluster("abc"), ""),
    "one has lost it": (cluster("abc", c={"size": 0}), "c"),
    "a silent one does not stop the policy": (cluster("abc", c={"size": 0} | silent(2)), ""),
    "nor does an unread one": (cluster("abc", c=UNREAD), ""),
    "but it keeps the policy from beginning": (cluster("abc", c=FIXED | UNREAD)._replace(roster=None), "c"),
    "unless it began with peers": (cluster("abc", c=UNREAD)._replace(roster=None), ""),
    "or has the setting": (cluster("abc", c=FIXED)._replace(roster=None), ""),
})  # fmt: skip
def test_holdouts(situation: Situation, expected: str) -> None:
    assert "".join(holdouts(situation)) == expected


def test_policy_does_nothing_while_a_member_holds_out() -> None:
    situation = cluster("abc", "de", c={"size": 0})
    assert (decide(situation), is_vote_due(situation)) == (None, False)


def test_addresses_of_listed_members_are_recorded_when_the_policy_begins() -> None:
    assert outcome(cluster("abc", c=FIXED)._replace(roster=None)) == "move c"
    assert outcome(cluster("abc", c=FIXED)) == ""


THREE = cluster("abc")
REMOVED = Roster("c0", removed=(id_of("x"),))


@pytest.mark.parametrize(
    ("situation", "applicant", "expected"),
    [
        (THREE, card("x"), ""),
        (THREE._replace(store_bytes=101), card("x", store_bytes_max=100), "small"),
        (THREE._replace(store_bytes=2), card("x", store_bytes_max=1), "small"),
        (THREE._replace(store_bytes=100), card("x", store_bytes_max=100), ""),
        (THREE._replace(store_bytes=99), card("x", store_bytes_max=100), ""),
        (THREE._replace(store_bytes=100), card("x"), ""),
        (THREE, card("x", name="c"), "namesake"),
        (cluster("abc", c=silent(9)), card("x", name="c"), ""),
        (THREE, card("A"), ""),
        (cluster("abcde", CROWD), card("("), "full"),
        (cluster("abcde", CROWD[1:]), card("("), ""),
        # What shows that a person has removed a node:
        (THREE._replace(roster=cluster("abc", "x").roster), card("x"), "removed"),
        (with_roster(THREE, removed=(id_of("x"),)), card("x"), "removed"),
        (THREE._replace(dismissed=(id_of("x"),)), card("x"), "removed"),
        (THREE._replace(roster=None, former_roster=REMOVED), card("x"), "removed"),
        (THREE._replace(former_roster=REMOVED), card("x"), ""),
        (THREE._replace(roster=None, former_roster=REMOVED), card("y", former_id=id_of("x")), "removed"),
        (THREE._replace(roster=None), card("x", id=7), "removed"),
        (THREE._replace(roster=None), card("x"), ""),
        (with_roster(THREE, fixed_ids=(6,)), card("x", id=7), "removed"),
        (with_roster(THREE, fixed_ids=(7,)), card("x", id=7), ""),
        (THREE, card("x", id=7), ""),
        (THREE._replace(roster=None, former_roster=Roster("c1", fixed_ids=(7,))), card("x", id=7), ""),
    ],
)
def test_refusal(situation: Situation, applicant: Card, expected: str) -> None:
    assert refusal(situation, applicant) == expected


def test_removed_applicant_displaces_no_namesake() -> None:
    situation = cluster("abc", "d", d=silent(9), applicants=[card("x", name="d")])
    assert outcome(with_roster(situation, removed=(id_of("x"),))) == ""


def roster_after(situation: Situation) -> Roster:
    decision = decide(situation)
    assert decision
    assert decision.roster
    return decision.roster


def test_roster_is_written_only_if_it_changes_or_before_a_removal() -> None:
    assert decide(THREE) is None
    assert decide(cluster("abc", "de")).roster is None
    assert len(roster_after(cluster("abc", "de")._replace(roster=THREE.roster)).sizes) == 5
    assert len(roster_after(THREE._replace(roster=cluster("abc", "d").roster)).sizes) == 3
    assert roster_after(cluster("abc", "de", d=LEAVING)).sizes == cluster("abc", "e").roster.sizes


def test_roster_only_shrinks_for_a_removal_so_that_a_full_store_accepts_it() -> None:
    assert roster_after(cluster("abc", "de", d=LEAVING)._replace(roster=THREE.roster)) == THREE.roster


def test_first_roster_lacks_a_learner_that_is_forgotten_with_it() -> None:
    assert roster_after(cluster("abc", "d", d=LEAVING)._replace(roster=None)).sizes == THREE.roster.sizes


def test_roster_lists_the_members_without_a_disk() -> None:
    assert roster_after(cluster("abc", c=MEMORY)._replace(roster=THREE.roster)).traits == (
        Traits(id_of("c"), "", False),
    )


def test_roster_tells_a_new_leader_the_place_of_a_silent_voter() -> None:
    known = cluster("abc", "de", cde=zone("x"), c=MEMORY)
    roster = roster_after(known._replace(roster=THREE.roster))
    assert roster.traits[0] == Traits(id_of("c"), "x", is_durable=False)
    assert outcome(cluster("abc", "de", de=zone("x"), c=UNREAD | silent(2))._replace(roster=roster)) == ""


def test_roster_does_not_let_a_member_that_is_gone_raise_the_size_under_a_new_leader() -> None:
    gone = with_roster(cluster("abc", "de", e=silent(60) | {"size": 4}), sizes=())
    assert outcome(cluster("abc", "de", e=silent(1) | UNREAD)._replace(roster=roster_after(gone))) == ""


def test_roster_keeps_the_last_removals_and_forgets_one_that_was_taken_back() -> None:
    many = tuple(range(1, REMOVED_MAX + 1))
    assert roster_after(with_roster(THREE, removed=many)._replace(dismissed=(999,))).removed == (*many[1:], 999)
    assert roster_after(with_roster(THREE, removed=(id_of("c"),))).removed == ()
    assert roster_after(with_roster(cluster("abc", c=FIXED), fixed_ids=(7,))).fixed_ids == (7, ord("c"))


def test_roster_forgets_a_stop_when_the_voter_runs_again() -> None:
    marks = (id_of("b"), 1), (id_of("c"), 2)
    assert roster_after(with_roster(cluster("abc", c=STOPPED), stopped=marks)).stopped == marks[1:]


@pytest.mark.parametrize(
    ("trouble", "silence", "failing"),
    [
        ({"failing_seconds": 0.9}, None, None),
        ({"failing_seconds": 1.0}, None, 1),
        ({"failing_seconds": 7.9}, None, 7),
        ({"failing_seconds": 100.0}, None, 60),
        (silent(0.9), None, None),
        (silent(1.0), 1, None),
        (silent(100.0), 60, None),
        ({"silence": 2.0}, None, None),
        ({"earlier_silence": 5, "silence": 0.5}, 5, None),
        (silent(2.5) | {"earlier_silence": 5}, 7, None),
    ],
)
def test_roster_has_the_counts_for_the_next_leader_among_shared_nodes(trouble: Any, silence: Any, failing: Any) -> None:
    situation = cluster("abc", b={"is_continued": True}, c=trouble)
    roster = roster_after(with_roster(situation, sizes=()))
    assert dict(roster.silences) == ({id_of("c"): silence} if silence else {})
    assert dict(roster.trouble_times) == ({id_of("c"): failing} if failing else {})


def test_roster_has_no_counts_without_shared_nodes() -> None:
    assert decide(cluster("abc", b={"card": None}, c=silent(7) | {"failing_seconds": 7.0})) is None
