"""When two nodes with one id are proven to run side by side, and which of them the leader uses. The node m decides."""

import pytest

from autopilot.test_recovery_rules import membership
from quorate.node.autopilot.discovery import Answer, Discovery
from quorate.node.autopilot.documents import Card
from quorate.node.autopilot.duplicates import (
    ADVICE,
    choose_unused,
    describe_duplicates,
    find_duplicates,
    find_idle,
    find_suspects,
)


def card(text, **fields):
    """Return the card of `c2`, the second run of the node c, which announces that text as its address."""
    return Card(ord(text[0]), text[0], text, run=int(text[1:]), cluster="M")._replace(**fields)


def answer(text, first=1.0, last=9.0, **fields):
    """Return the answer of a run that was first heard at one time, and last asked at another."""
    return Answer(card(text, **fields), "", asked_at=last, answered_at=last + 0.1, serial=1, since=first)


@pytest.mark.parametrize(
    ("answers", "is_suspect", "proven"),
    [
        pytest.param([answer("a1"), answer("c2")], False, "", id="distinct ids"),
        pytest.param([answer("c1"), answer("c1")], False, "", id="one run at two addresses"),
        pytest.param([answer("m1")], False, "", id="this node at another address"),
        pytest.param([answer("c2"), answer("c1")], True, "c1 c2", id="each answers after the other"),
        pytest.param([answer("c1", last=4), answer("c2", first=5)], True, "", id="restart at a new address"),
        pytest.param([answer("c1", last=5), answer("c2", first=5)], True, "", id="asked as the other answered"),
        pytest.param([answer("c1", last=5.1), answer("c2", first=5)], True, "c1 c2", id="asked just after that"),
        pytest.param(
            [answer("c1", last=4), answer("c2", first=5), answer("c2", first=5)], True, "", id="restart, two addresses"
        ),
        pytest.param([answer("c1", last=0.5), answer("c2"), answer("c3")], True, "c2 c3", id="two of three runs"),
        pytest.param([answer("m2", first=1, last=0.9)], True, "m1 m2", id="copy of this node"),
        pytest.param([answer("c1"), answer("c2", cluster="A")], False, "", id="cluster with a lower id"),
        pytest.param([answer("c1"), answer("c2", cluster="Z")], False, "", id="cluster with a higher id"),
        pytest.param([answer("c1"), answer("c0")], False, "", id="node without peers shows no run"),
        pytest.param([answer("c1"), answer("c2")._replace(card=None)], False, "", id="silent address"),
    ],
)
def test_two_runs_are_proven_only_if_each_answers_after_the_other(answers, is_suspect, proven):
    discovery = Discovery(None, 0.0)
    discovery.answers = {f"host{number}:7400": answer for number, answer in enumerate(answers)}
    assert set(find_suspects(card("m1"), discovery)) - {""} == (set(discovery.answers) if is_suspect else set())
    assert find_duplicates(card("m1"), discovery) == list(map(card, proven.split()))


def hears(text, leader="m", **fields):
    return card(text, leader=ord(leader), **fields)


@pytest.mark.parametrize(
    ("duplicates", "recorded", "idle", "unused"),
    [
        pytest.param([hears("c1"), card("c2")], {"c": "c1"}, "c2", "c2", id="first is used and recorded"),
        pytest.param([card("c1"), hears("c2")], {"c": "c2"}, "c1", "c1", id="second is used and recorded"),
        pytest.param([hears("c1"), card("c2")], {"c": "c2"}, "c2", "", id="the idle one is recorded"),
        pytest.param([hears("c1"), card("c3")], {"c": "c2"}, "c3", "", id="a higher address is recorded"),
        pytest.param([card("c1"), hears("c3")], {"c": "c2"}, "c1", "", id="a lower address is recorded"),
        pytest.param([hears("c1"), card("c2")], {}, "c2", "", id="not a member"),
        pytest.param([card("c1"), card("c2")], {"c": "c1"}, "", "", id="neither hears the leader"),
        pytest.param([hears("c1"), hears("c2")], {"c": "c1"}, "", "", id="both have heard it"),
        pytest.param([hears("c1"), hears("c2", "z")], {"c": "c1"}, "c2", "c2", id="one hears another leader"),
        pytest.param([hears("c1", withdrawal="copy"), card("c2")], {"c": "c1"}, "", "", id="that one has withdrawn"),
        pytest.param([hears("m1"), card("m2")], {"m": "m2"}, "m2", "m2", id="leader uses itself"),
        pytest.param([hears("m1"), hears("m2")], {"m": "m2"}, "m2", "m2", id="its copy leads too"),
        pytest.param(
            [card("a1"), hears("a2"), hears("x1"), card("x2")], {"a": "a2", "x": "x1"}, "a1 x2", "a1 x2", id="two ids"
        ),
    ],
)
def test_leader_keeps_the_node_of_each_id_that_hears_it(duplicates, recorded, idle, unused):
    assert [one.address for one in find_idle(hears("m1"), duplicates)] == idle.split()
    expected = tuple((one.id, one.run) for one in map(card, unused.split()))
    assert choose_unused(hears("m1"), duplicates, membership("".join(recorded), addresses=recorded)) == expected


def test_description_says_which_copy_to_stop():
    duplicates = [card("a2"), card("a1"), card("c1"), card("c2", withdrawal="copy")]
    assert describe_duplicates(duplicates) == (
        f"a runs at a1 and a2, from copies of one data directory. Choose one that the leader does not use; {ADVICE}. "
        f"c runs at c1 and c2, from copies of one data directory. The node at c2 takes no part in Raft; {ADVICE}"
    )
