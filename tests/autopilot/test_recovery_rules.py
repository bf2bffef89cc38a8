"""The rules of a recovery, case by case. The node m decides. Others have lower and higher ids, and so have clusters."""

import pytest

from quorate.node.autopilot.documents import TOPIC, Ballot, Card, Founder, Origin, Proposal, to_json
from quorate.node.autopilot.recovery import (
    advise,
    find_better_survivor,
    find_copies,
    find_objection,
    is_replaced_in_bulletins,
    living_clusters,
    missing_majority,
    recover_command,
)
from quorate.node.cluster.membership import Membership, MemberStatus


def card(name, cluster="M", **fields):
    """Return the card of a node whose log ends with the entry 10 of the term 5."""
    usual = Card(ord(name), name, f"{name}:7400", size=3, cluster=cluster, has_data=True, last_entry=(5, 10))
    return usual._replace(**fields)


def membership(voters, learners="", leaving="", addresses=()):
    roles = dict.fromkeys(voters, "voter") | dict.fromkeys(learners, "learner") | dict.fromkeys(leaving, "leaving")
    members = [
        MemberStatus(ord(name), name, dict(addresses).get(name, ""), role, False, False, *[None] * 4)
        for name, role in roles.items()
    ]
    return Membership(index=1, leader=None, last_index=10, joint=bool(leaving), members=tuple(members))


@pytest.mark.parametrize(
    ("members", "cards", "missing"),
    [
        pytest.param(membership("m"), [], "", id="sole voter"),
        pytest.param(membership("mab"), [card("a"), card("b")], "", id="all of three"),
        pytest.param(membership("mab"), [card("a")], "", id="two of three"),
        pytest.param(membership("mba"), [], "ab", id="one of three"),
        pytest.param(membership("ma"), [], "a", id="one of two"),
        pytest.param(membership("mabc"), [card("a")], "bc", id="exactly half"),
        pytest.param(membership("mabc"), [card("a"), card("b")], "", id="three of four"),
        pytest.param(membership("mabcd"), [card("a"), card("b")], "", id="three of five"),
        pytest.param(membership("mabcd"), [card("a")], "bcd", id="two of five"),
        pytest.param(membership("mab", "xy"), [card("x"), card("y")], "ab", id="learners do not help"),
        pytest.param(membership("mab", "xy"), [card("a")], "", id="learners are not missed"),
        pytest.param(membership("abc", "m"), [card("a")], "bc", id="this node is a learner"),
        pytest.param(membership("mab"), [card("a", "")], "", id="founder that has not opened its log"),
        pytest.param(membership("mab"), [card("a", "X")], "ab", id="voter of another cluster"),
        pytest.param(membership("mab"), [card("a", withdrawal="a copy")], "ab", id="voter that takes no part"),
        pytest.param(membership("mab"), [card("a", id=7)], "ab", id="namesake with a new disk"),
        pytest.param(membership("mab", leaving="c"), [card("a"), card("b")], "c", id="joint needs two majorities"),
        pytest.param(membership("mab", leaving="c"), list(map(card, "abc")), "", id="joint and complete"),
    ],
)
def test_silent_voters_are_named_if_the_others_may_be_no_majority(members, cards, missing):
    assert missing_majority(card("m"), cards, members) == list(missing)


@pytest.mark.parametrize(
    ("address", "url"), [("m:7400", "quorate://m:7400"), ("unix:/m", "unix:/m"), ("", "quorate://ADDRESS")]
)
def test_advised_command_has_the_address_of_this_node(address, url):
    assert recover_command(card("m", address=address)) == f"`quorate recover --url {url} --force-new-cluster`"


def empty(name, cluster="M", founders=""):
    proposal = Proposal(Ballot(1, 1), cluster, tuple(Founder(ord(name), name, "") for name in founders))
    return card(name, cluster, has_data=False, accepted=proposal if founders else None)


START_OR_RECOVER = "a majority of the voters, but finds no running node with the data of a, b; start them again"
BEGIN_AGAIN = "a node with the data of its cluster, but no node that answers has any"


@pytest.mark.parametrize(
    ("own", "cards", "members", "advice"),
    [
        pytest.param(card("m"), [], "mab", START_OR_RECOVER, id="majority is silent"),
        pytest.param(card("m"), [card("a")], "mab", "", id="election is possible"),
        pytest.param(card("m"), [], "abc", "", id="former member"),
        pytest.param(empty("m"), [empty("a")], "mab", "", id="founders before their election"),
        pytest.param(empty("m"), [card("a")], "", "", id="another node has data"),
        pytest.param(empty("m"), [empty("a", founders="abc")], "", "", id="a founder runs"),
        pytest.param(empty("m", founders="abc"), [empty("a")], "", "", id="this node knows that founder"),
        pytest.param(empty("m"), [], "", BEGIN_AGAIN, id="alone without data"),
        pytest.param(empty("m"), [empty("x", founders="abc")], "", BEGIN_AGAIN, id="founders are gone"),
        pytest.param(empty("m"), [card("a", "A"), card("z", "Z")], "", BEGIN_AGAIN, id="data of other clusters"),
    ],
)
def test_advice_for_a_node_without_a_leader(own, cards, members, advice):
    found = advise(own, cards, membership(members))
    assert found.startswith(advice) and found.endswith(recover_command(own)) if advice else not found


@pytest.mark.parametrize(
    ("cards", "objection"),
    [
        pytest.param([], "", id="alone"),
        pytest.param([card("a"), card("z")], "", id="equal logs"),
        pytest.param([card("a", last_entry=(5, 9))], "", id="shorter log"),
        pytest.param([card("a", last_entry=(4, 99))], "", id="longer log of an earlier term"),
        pytest.param([card("a", last_entry=(5, 11))], "a has a newer log", id="longer log"),
        pytest.param([card("z", last_entry=(6, 2))], "z has a newer log", id="shorter log of a later term"),
        pytest.param(
            [card("a", last_entry=(5, 99)), card("b", last_entry=(6, 2)), card("c", last_entry=(5, 11))],
            "b has a newer log; recover that node, at b:7400",
            id="newest of several logs",
        ),
        pytest.param([card("a", last_entry=(5, 11)), card("b", leader=7)], "b knows a leader", id="leader"),
        pytest.param([card("a", size=0, last_entry=(0, 0))], "a runs without the setting", id="log is unknown"),
        pytest.param([card("a", recovery=1)], "a is being recovered too", id="second order"),
        pytest.param([card("a", recovery=1, objection="no")], "", id="second order was refused"),
        pytest.param([card("m", recovery=1, last_entry=(6, 1))], "", id="own card at another address"),
        pytest.param([card("a", "X", predecessors=("M",))], "a has recovered the cluster", id="successor"),
        pytest.param([card("a", "X", predecessors=("M", "W"))], "a has recovered the cluster", id="later successor"),
        pytest.param([card("a", "X", predecessors=("M",), has_data=False)], "", id="successor that has lost its data"),
        pytest.param([card("a", "X", predecessors=("W",))], "", id="successor of another cluster"),
        pytest.param([card("a", "A", leader=7), card("z", "Z", last_entry=(9, 9))], "", id="other clusters"),
        pytest.param([card("a", "", has_data=False, last_entry=(0, 0))], "", id="empty node"),
    ],
)
def test_objections_from_other_nodes(cards, objection):
    found = find_objection(card("m", recovery=2), cards)
    assert found.startswith(objection) if objection else not found


@pytest.mark.parametrize(
    ("own", "objection"), [(card("m", ""), "m belongs to no cluster"), (card("m", leader=7), "m knows a leader")]
)
def test_objections_of_the_node_itself(own, objection):
    assert find_objection(own, []).startswith(objection)


@pytest.mark.parametrize(
    ("cards", "clusters"),
    [
        pytest.param([], "", id="no node"),
        pytest.param([card("a", "", has_data=False)], "", id="empty node"),
        pytest.param([card("a", "X"), card("b", "X")], "X", id="two members of one cluster"),
        pytest.param([card("a", "X"), card("b", "Y")], "XY", id="two clusters"),
        pytest.param([card("a", "X"), card("b", "Y", predecessors=("X",))], "Y", id="recovered"),
        pytest.param([card("a", "X"), card("b", "Z", predecessors=("X", "Y"))], "Z", id="recovered twice"),
        pytest.param([card(name, name, predecessors=("X",)) for name in "YZ"], "YZ", id="recovered at two nodes"),
        pytest.param([card("a", "X", has_data=False)], "X", id="just founded"),
        pytest.param([card("a", "X", has_data=False), card("b", "Y")], "Y", id="data counts first"),
        pytest.param([card("a", "X", size=0)], "X", id="list of members with data"),
        pytest.param([card("a", "X", size=0, has_data=False)], "", id="list of members before its founding"),
    ],
)
def test_clusters_that_an_empty_node_could_join(cards, clusters):
    assert sorted(card.cluster for card in living_clusters(cards)) == list(clusters)


@pytest.mark.parametrize("order", [1, -1])
def test_cluster_is_represented_by_the_card_that_knows_the_most_predecessors(order):
    cards = [card("a", "Z", predecessors=("X", "Y")), card("b", "Z")]
    assert living_clusters(cards[::order]) == cards[:1]


@pytest.mark.parametrize(
    ("old", "new", "is_replaced"),
    [
        pytest.param(card("m"), card("a", "X", predecessors=("L", "M")), True, id="recovered"),
        pytest.param(card("m"), card("a", "X", claims=("M",)), True, id="recovered directory"),
        pytest.param(card("m", leader=1), card("a", "X", predecessors=("M",)), False, id="old leader"),
        pytest.param(card("m"), card("a", "X", predecessors=("L",)), False, id="recovered from another"),
        pytest.param(None, card("a", "X", predecessors=("M",)), False, id="invalid card"),
    ],
)
def test_cluster_is_replaced_only_without_a_leader(old, new, is_replaced):
    assert is_replaced_in_bulletins({TOPIC: to_json(old)}, {TOPIC: to_json(new)}) is is_replaced
    assert not is_replaced_in_bulletins({}, {TOPIC: to_json(new)})


def claimant(name, cluster, last_index=10, claims=("M",)):
    """Return the card of a node whose directory was recovered, and had this many entries of the term 5."""
    return card(name, cluster, claims=claims, origin=Origin(claims[-1], ord(name), (5, last_index)))


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        pytest.param(card("a"), "", id="survivor with the same log"),
        pytest.param(card("a", last_entry=(5, 9)), "", id="survivor with an older log"),
        pytest.param(card("a", last_entry=(6, 9)), "a has a newer log", id="survivor with a newer log"),
        pytest.param(card("a", "Z", last_entry=(6, 9)), "", id="stranger with a newer log"),
        pytest.param(claimant("a", "Z", 9), "", id="claimant with an older log"),
        pytest.param(claimant("a", "A", 11), "a was recovered too", id="claimant with a newer log"),
        pytest.param(claimant("a", "A"), "", id="equal claimant with a lower id"),
        pytest.param(claimant("a", "Z"), "a was recovered too", id="equal claimant with a higher id"),
        pytest.param(claimant("a", "Z", 11, ("L",)), "", id="claimant of another cluster"),
        pytest.param(claimant("a", "Z", 11, ("M", "L")), "a was recovered too", id="claimant of a successor"),
        pytest.param(card("a", "A", predecessors=("M",)), "a has recovered the cluster already", id="successor"),
        pytest.param(card("a", "A", predecessors=("M",), has_data=False), "", id="successor without data"),
    ],
)
def test_recovered_directory_yields_only_to_a_better_survivor(other, reason):
    assert find_better_survivor(claimant("m", "N"), [other]).split(";")[0].split(",")[0] == reason


@pytest.mark.parametrize(
    ("other", "copies"),
    [
        pytest.param(card("m"), {"N"}, id="the original runs"),
        pytest.param(card("m", withdrawal="recovered"), set(), id="the original has withdrawn"),
        pytest.param(card("m", "Z"), set(), id="a stranger has its id"),
        pytest.param(card("a"), set(), id="another member runs"),
        pytest.param(card("a", copies=("N",)), {"N"}, id="another member remembers"),
    ],
)
def test_recovered_directory_is_a_copy_if_its_original_runs(other, copies):
    assert find_copies([claimant("m", "N"), other]) == copies
