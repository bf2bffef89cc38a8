"""The rules of a founding, case by case. The nodes a, b and c have the ids 1, 2 and 3, and `b2` is b's second round."""

from random import Random

import pytest

from quorate.node.autopilot import bootstrap
from quorate.node.autopilot.bootstrap import Proposer, accept, find_obstacle, find_quorum, first_voters
from quorate.node.autopilot.discovery import LOOK_SECONDS, Answer, Discovery
from quorate.node.autopilot.documents import Ballot, Card, Founder, Proposal, Record

NAMES = " abcdefg"


def ballot(text):
    return Ballot(int(text[1:]), NAMES.index(text[0])) if text else Ballot()


def founders(names):
    return tuple(Founder(NAMES.index(name), name, f"{name}:7400") for name in names)


def state(text):
    """Parse `b2`, a promise, or `b2 a1:X`, a promise after the cluster X was accepted in the ballot a1."""
    promised, _, accepted = text.partition(" ")
    accepted_in, _, cluster = accepted.partition(":")
    proposal = Proposal(ballot(accepted_in), cluster, founders("abc")) if accepted else None
    return {"promised": ballot(promised), "accepted": proposal}


def record(name, text=""):
    return Record(NAMES.index(name), name, **state(text))


def card(name, text="", **fields):
    return Card(NAMES.index(name), name, f"{name}:7400", size=3, may_found=True, **state(text))._replace(**fields)


def quorum(own, **others):
    """Return the cards of a node and of the others, which are b and c unless they are given."""
    cards = [card(name, text) for name, text in (others or {name: "" for name in "abc" if name != own.name}).items()]
    return sorted([card(own.name, promised=own.promised, accepted=own.accepted), *cards])


def begin(name, before=""):
    """Return a proposer that has just begun a ballot, and its record."""
    proposer, own = Proposer(Random(1)), record(name, before)
    for now in 0.0, 100.0:
        if (begun := proposer.advance(own, quorum(own), now)) != own:
            return proposer, begun
    raise AssertionError("no ballot has begun")


# Who must agree


def discovery_of(answers, unknown_names=()):
    """Return what b knows. At each address is a card, an error, or None if the first attempt has not ended."""
    discovery = Discovery(None, 0.0)
    discovery.resolved(list(answers), unknown_names, "b:7400", 0.0)
    for address, answer in answers.items():
        if answer is not None:
            read, error = (None, answer) if isinstance(answer, str) else (answer, "")
            discovery.answers[address] = Answer(read, error, asked_at=0.0, answered_at=0.0, serial=1, since=0.0)
    return discovery


@pytest.mark.parametrize(
    ("answers", "names"),
    [
        pytest.param({}, "b", id="no peer"),
        pytest.param({"x:1": card("c"), "y:1": card("a")}, "abc", id="sorted by id"),
        pytest.param({"x:1": card("a"), "y:1": card("a")}, "ab", id="node with two addresses"),
        pytest.param({"x:1": card("b", "a1")}, "b", id="older card of this node"),
        pytest.param({"b:7400": card("c")}, "b", id="earlier node at this address"),
        pytest.param({"x:1": "refused", "y:1": None, "z:1": card("c")}, "bc", id="silent peers"),
    ],
)
def test_quorum_is_this_node_and_each_peer_that_answers(answers, names):
    assert find_quorum(card("b"), discovery_of(answers)) == list(map(card, names))


@pytest.mark.parametrize(
    ("answers", "unknown_names", "obstacle"),
    [
        pytest.param({}, [], "the addresses of its peers", id="no lookup has ended"),
        pytest.param({"a:1": card("a"), "c:1": card("c")}, ["x", "y"], "an address for x, y", id="unknown names"),
        pytest.param(
            {"a:1": card("a"), "c:1": card("c"), "e:1": None, "d:1": "refused"},
            [],
            "an answer from d:1 (refused), e:1, because every peer must agree to a new cluster",
            id="three answers of five are not enough",
        ),
        pytest.param({"a:1": card("a"), "b:7400": None, "c:1": card("c")}, [], "", id="own address is not asked"),
    ],
)
def test_founding_waits_for_every_peer(answers, unknown_names, obstacle):
    discovery = discovery_of(answers, unknown_names)
    assert find_obstacle(find_quorum(card("b"), discovery), discovery) == obstacle


@pytest.mark.parametrize(
    ("others", "obstacle"),
    [
        pytest.param([card("c")], "", id="exactly size"),
        pytest.param([card("c"), card("d")], "", id="more than size"),
        pytest.param(
            [],
            "3 nodes to form a cluster (the setting `size`), but the only nodes at the addresses in `peers` are a, b",
            id="too few",
        ),
        pytest.param([card("c", size=4)], "4 nodes to form a cluster (the setting `size`), but", id="largest size"),
        pytest.param([card("c", size=0)], "c to have the setting `peers` too", id="list of members"),
        pytest.param([card("c", caller="m:1")], "the cluster of the node at m:1, which has contacted c", id="called"),
        pytest.param([card("c", may_found=False)], "the cluster that c expects", id="setting cluster"),
        pytest.param([card("c", address="")], "c to find its own address", id="no address"),
        pytest.param([card("c")._replace(name="a")], "distinct names: several nodes are called a", id="namesakes"),
        pytest.param(
            [card("c", may_vote=False)],
            "3 nodes to form a cluster (the setting `size`), not counting those with voter=false: c",
            id="too few may vote",
        ),
        pytest.param([card("c", may_vote=False), card("d")], "", id="enough may vote"),
    ],
)
def test_founding_waits_for_enough_nodes_that_are_all_free(others, obstacle):
    discovery = discovery_of({f"{other.id}:1": other for other in (card("a"), *others)})
    found = find_obstacle(find_quorum(card("b"), discovery), discovery)
    assert found.startswith(obstacle) if obstacle else not found


def test_founding_outlasts_the_gap_between_two_calls_and_leaves_a_second_of_three_for_the_election():
    assert LOOK_SECONDS < bootstrap.SEARCH_SECONDS <= 2.0


# The acceptor


@pytest.mark.parametrize(
    ("before", "cards", "after"),
    [
        pytest.param("", [""], "", id="nothing is asked"),
        pytest.param("", ["a1"], "a1", id="first promise"),
        pytest.param("a1", ["b1"], "b1", id="higher id wins a round"),
        pytest.param("b1", ["a1"], "b1", id="lower id loses a round"),
        pytest.param("c1", ["a2"], "a2", id="round counts before id"),
        pytest.param("a2", ["c1"], "a2", id="earlier round is refused"),
        pytest.param("", ["a2", "c1"], "a2", id="highest of several cards"),
        pytest.param("a1 a1:X", ["b2"], "b2 a1:X", id="promise keeps what was accepted"),
        pytest.param("a1", ["a1 a1:X"], "a1 a1:X", id="promised ballot is accepted"),
        pytest.param("", ["a1 a1:X"], "a1 a1:X", id="acceptance needs no promise"),
        pytest.param("a1 a1:X", ["b2 b2:Y"], "b2 b2:Y", id="higher proposal replaces a lower one"),
        pytest.param("b1", ["a1 a1:X"], "b1", id="proposal below the promise is refused"),
        pytest.param("b2 b2:Y", ["a1 a1:X"], "b2 b2:Y", id="late card changes nothing"),
        pytest.param("", ["b2 a1:X"], "b2", id="proposal below the same card's promise is refused"),
        pytest.param("", ["a1 a1:X", "b2"], "b2 a1:X", id="acceptance before a promise"),
        pytest.param("", ["b2", "a1 a1:X"], "b2", id="promise before an acceptance"),
    ],
)
def test_acceptor(before, cards, after):
    assert accept(record("c", before), [card("a", text) for text in cards]) == record("c", after)


def test_acceptance_is_also_a_promise():
    assert accept(record("c"), [card("a", "a1 b2:X")]) == record("c", "b2 b2:X")


# The proposer begins


@pytest.mark.parametrize(
    ("name", "before", "seconds", "after"),
    [
        pytest.param("a", "", 0, "a1", id="lowest id begins at once"),
        pytest.param("b", "", 1, "b1", id="second waits one turn"),
        pytest.param("c", "", 2, "c1", id="third waits two turns"),
        pytest.param("a", "b1", 1, "a2", id="another's ballot gets a turn"),
        pytest.param("c", "a3", 5, "c4", id="each round adds a turn"),
        pytest.param("a", "b10", 10, "a11", id="ten rounds"),
        pytest.param("a", "b50", 10, "a51", id="wait stops growing"),
        pytest.param("a", "a3", 0, "a4", id="own ballot of an earlier run is not continued"),
        pytest.param("b", "b3 b3:X", 1, "b4 b3:X", id="nor one that it has proposed in"),
    ],
)
def test_ballot_begins_after_a_wait(name, before, seconds, after):
    proposer, own = Proposer(Random(1)), record(name, before)
    for waited in (0, seconds - 0.01) if seconds else ():
        assert proposer.advance(own, quorum(own), 50.0 + waited) == own
    assert proposer.advance(own, quorum(own), 50.0 + seconds) == record(name, after)


def test_ballot_also_begins_if_the_wait_is_long_over():
    assert begin("c")[1] == record("c", "c1")


@pytest.mark.parametrize("progress", ["b1", "a1 a1:X"])
def test_progress_of_another_ballot_restarts_the_wait(progress):
    proposer, before, after = Proposer(Random(1)), record("c", "a1"), record("c", progress)
    assert proposer.advance(before, quorum(before), 0.0) == before
    assert proposer.advance(after, quorum(after), 2.0) == after
    assert proposer.advance(after, quorum(after), 4.9) == after
    assert proposer.advance(after, quorum(after), 5.0).promised == ballot("c2")


def test_proposer_that_has_promised_a_higher_ballot_gives_its_own_up():
    proposer, own = begin("a")
    own = accept(own, [card("b", "b1")])
    assert proposer.advance(own, quorum(own, b="b1", c="b1"), 0.0) == own
    assert proposer.advance(own, quorum(own, b="b1", c="b1"), 1.0) == record("a", "a2")


@pytest.mark.parametrize("others", ["b", "c", "bd", "bcd"])
@pytest.mark.parametrize("phase", ["a1", "a1 a1:X"])
def test_ballot_begins_again_if_the_quorum_changes(phase, others):
    """Both phases need the same nodes. Otherwise a node that has promised nothing could be the only shared one."""
    proposer, _ = begin("a")
    own = record("a", phase)
    assert proposer.advance(own, quorum(own, **dict.fromkeys(others, phase)), 0.0) == own._replace(
        promised=ballot("a2")
    )


# The proposer proposes


@pytest.mark.parametrize(
    ("a", "c"), [("", ""), ("b2", ""), ("", "b2"), ("b2", "b1"), ("a2", "b2"), ("b2", "c2"), ("b2", "a3")]
)
def test_nothing_is_proposed_until_all_have_promised_exactly_this_ballot(a, c):
    proposer, own = begin("b", "a1")
    assert proposer.advance(own, quorum(own, a=a, c=c), 100.0) == own


@pytest.mark.parametrize(
    ("own", "b", "c", "adopted"),
    [
        pytest.param("a1:X", "", "", "X", id="its own"),
        pytest.param("", "", "c1:X", "X", id="the only one"),
        pytest.param("a1:X", "b2:Y", "", "Y", id="another's is newer"),
        pytest.param("a3:X", "b2:Y", "c1:Z", "X", id="its own is newer"),
        pytest.param("", "b1:Z", "c1:Y", "Y", id="id decides within a round"),
        pytest.param("", "a2:X", "c1:Y", "X", id="round counts before id"),
        pytest.param("a1:Y", "a1:Y", "c2:X", "X", id="newest counts before most frequent"),
    ],
)
def test_newest_accepted_proposal_is_adopted(own, b, c, adopted):
    proposer, own = begin("a", f"c3 {own}")
    assert proposer.advance(own, quorum(own, b=f"a4 {b}", c=f"a4 {c}"), 100.0) == record("a", f"a4 a4:{adopted}")


@pytest.mark.parametrize(
    ("sizes", "voters"),
    [
        ([1], "a"),
        ([2, 2], "ab"),
        ([3, 3, 3], "abc"),
        ([3, 3, 3, 3], "abc"),
        ([3, 3, 3, 4], "abcd"),
        ([3] * 7, "abcde"),
        ([3, 7, 3, 3, 3, 3, 3], "abcdefg"),
    ],
)
def test_new_proposal_has_a_random_id_and_the_first_nodes_as_voters(sizes, voters):
    def propose(seed):
        proposer = Proposer(Random(seed))
        cards = [card(name, "a1", size=size) for name, size in zip(NAMES[1:], sizes, strict=False)]
        return proposer.advance(proposer.advance(record("a"), cards, 0.0), cards, 0.0)

    own = propose(1)
    assert (own.cluster, own.accepted.ballot, own.accepted.founders) == ("", ballot("a1"), founders(voters))
    assert len(bytes.fromhex(own.accepted.cluster)) == 16
    assert own.accepted.cluster != propose(2).accepted.cluster


def test_node_that_may_not_vote_agrees_to_a_founding_but_is_no_founder():
    proposer, cards = Proposer(Random(1)), [card(name, "a1", may_vote=name != "b") for name in "abcd"]
    assert proposer.advance(proposer.advance(record("a"), cards, 0.0), cards, 0.0).accepted.founders == founders("acd")


# The proposer founds


@pytest.mark.parametrize(
    ("a", "c", "cluster"),
    [
        pytest.param("b2 b2:X", "b2 b2:X", "X", id="all have accepted"),
        pytest.param("b2 b2:X", "c3 b2:X", "X", id="a later promise takes nothing back"),
        pytest.param("b2 b2:X", "b2", "", id="a majority is not enough"),
        pytest.param("b2", "b2 b2:X", "", id="nor is the other majority"),
        pytest.param("b2 b2:X", "b2 a1:X", "", id="same cluster in an earlier ballot"),
        pytest.param("b2 b2:X", "c3 c3:Y", "", id="another cluster in a later ballot"),
    ],
)
def test_cluster_is_founded_when_all_have_accepted(a, c, cluster):
    proposer, _ = begin("b", "a1")
    own = record("b", "b2 b2:X")
    assert proposer.advance(own, quorum(own, a=a, c=c), 100.0) == own._replace(cluster=cluster)


def test_proposal_of_an_earlier_ballot_is_not_founded_although_all_have_accepted_it():
    proposer, own = begin("b", "a1 a1:X")
    assert proposer.advance(own, quorum(own, a="a1 a1:X", c="a1 a1:X"), 100.0) == own


@pytest.mark.parametrize(
    ("name", "accepted", "cluster", "voters"),
    [
        pytest.param("a", "a1 a1:X", "X", "abc", id="first founder"),
        pytest.param("c", "a1 a1:X", "X", "abc", id="last founder"),
        pytest.param("d", "a1 a1:X", "X", "", id="accepted it without a vote"),
        pytest.param("a", "a1 a1:X", "W", "", id="joined a cluster with a lower id"),
        pytest.param("a", "a1 a1:X", "Y", "", id="joined a cluster with a higher id"),
        pytest.param("a", "a1", "X", "", id="joined without a proposal"),
    ],
)
def test_only_a_founder_begins_with_voters(name, accepted, cluster, voters):
    assert first_voters(record(name, accepted)._replace(cluster=cluster)) == founders(voters)


def test_node_that_has_lost_a_founders_disk_begins_without_voters():
    assert first_voters(record("a", "a1 a1:X")._replace(id=0, cluster="X")) == ()
