"""The quick choice of voters is as good as the best of all sets, and stays as it is."""

from hypothesis import given
from hypothesis import strategies as st

from autopilot.simulator.oracle import Spot, best_grade, grade
from quorate.node.autopilot.spread import Candidate, Place, choose_voters


@st.composite
def clusters(draw):
    """Each host is in one zone, or in none."""
    zones = draw(st.lists(st.sampled_from(["", "x", "y", "z"]), min_size=6, max_size=6))
    nodes = draw(st.lists(st.tuples(st.integers(0, 5), st.booleans(), st.booleans()), min_size=1, max_size=10))
    candidates = tuple(
        Candidate(id, Place(f"h{host}", zones[host], is_durable), is_voter)
        for id, (host, is_durable, is_voter) in enumerate(nodes)
    )
    return candidates, draw(st.integers(1, min(len(nodes), 7)))


@given(clusters())
def test_no_set_is_better_than_the_choice(cluster):
    candidates, size = cluster
    voters = [Spot(*candidates[id].place) for id in choose_voters(candidates, size)]
    assert (len(voters), grade(voters)) == best_grade(tuple(sorted(Spot(*node.place) for node in candidates)), size)


@given(clusters())
def test_choice_stays_once_it_has_the_votes(cluster):
    candidates, size = cluster
    chosen = choose_voters(candidates, size)
    assert choose_voters(tuple(node._replace(is_voter=node.id in chosen) for node in candidates), size) == chosen


def test_fewer_candidates_than_size_keep_an_even_number_only_on_request():
    candidates = tuple(Candidate(id, Place(f"h{id}")) for id in range(4))
    assert [len(choose_voters(candidates, 5, fewest)) for fewest in (0, 4, 5)] == [3, 4, 4]
    assert choose_voters((), 3) == frozenset()
