"""The founding of three nodes, searched exhaustively. ``tests/nightly/founding`` searches within larger bounds."""

import pytest

from autopilot.founding_search import Bounds, Search, Violation
from quorate.node.autopilot import bootstrap


@pytest.mark.parametrize(
    "bounds",
    [Bounds(ballots=2), Bounds(ballots=1, lost_disks=1), Bounds(ballots=2, views="ring")],
    ids=["two ballots", "lost disk", "different views"],
)
def test_one_cluster_is_founded_in_every_order_of_events(bounds):
    states, founded = Search(bounds).run()
    assert states > founded > 0


def test_search_finds_two_clusters_if_no_proposal_is_adopted(monkeypatch):
    def propose_anew(self, record, quorum):
        return propose(self, record, [card._replace(accepted=None) for card in quorum])

    propose = bootstrap.Proposer._propose
    monkeypatch.setattr(bootstrap.Proposer, "_propose", propose_anew)
    with pytest.raises(Violation, match="two clusters were founded"):
        Search(Bounds(ballots=2, views="ring")).run()


@pytest.mark.slow
def test_search_finds_two_clusters_if_the_oldest_proposal_is_adopted(monkeypatch):
    monkeypatch.setattr(bootstrap, "max", min, raising=False)
    with pytest.raises(Violation, match="two clusters were founded"):
        Search(Bounds(ballots=3, views="ring")).run()


def test_search_finds_a_founding_that_never_ends(monkeypatch):
    monkeypatch.setattr(bootstrap, "accept", lambda record, cards: record)
    with pytest.raises(Violation, match="never ends"):
        Search(Bounds(ballots=1)).run()
