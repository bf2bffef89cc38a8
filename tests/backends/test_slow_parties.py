"""A party of a barrier learns the outcome of its round, even if further rounds pass before it looks."""

from __future__ import annotations

import math
import threading

import pytest

import quorate
from backends.endings import end_from_outside
from backends.servers import CONSUL
from backends.setups import PATIENCE
from polling import until
from quorate.client.flow import Pause
from quorate.errors import Indeterminate
from quorate.recipes import rendezvous
from recipes.waiting import ThreadCall


@pytest.fixture
def client(plain_url):
    with quorate.connect(plain_url, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def slow(plain_url):
    with quorate.connect(plain_url, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
def may_look(slow, monkeypatch):
    """The parties of the slow client stop after they have arrived, until this event is set."""
    event, real = threading.Event(), rendezvous.Rendezvous._decide

    def decide(self, state):
        while self._context.backend is slow._core.backend and not event.is_set():
            yield Pause(0.005)
        yield from real(self, state)

    monkeypatch.setattr(rendezvous.Rendezvous, "_decide", decide)
    yield event
    event.set()


def pass_rounds(wait, count):
    for _ in range(count):
        other = ThreadCall(wait)
        assert {wait(), other.result()} == {0, 1}


def arrive_slowly(slow, client, count, timeout=PATIENCE):
    """Start parties that arrive one after the other."""
    calls = []
    for _ in range(count):
        calls.append(ThreadCall(lambda: slow.barrier("b", 2).wait(timeout)))
        until(lambda: client.barrier("b", 2).waiting() == len(calls))
    return calls


def test_counted_parties_pass_and_the_others_arrive_again(client, slow, may_look):
    barrier = client.barrier("b", 2)
    first, second, third = arrive_slowly(slow, client, 3)
    pass_rounds(lambda: barrier.wait(PATIENCE), 3)
    may_look.set()
    assert (first.result(), second.result()) == (0, 1)
    until(barrier.waiting)
    assert (barrier.wait(PATIENCE), third.result()) == (1, 0)


def test_endless_wait_that_has_lost_its_session_is_not_counted_twice(client, slow, may_look):
    barrier = client.barrier("b", 2)
    (party,) = arrive_slowly(slow, client, 1, math.inf)
    assert barrier.wait(PATIENCE) == 1
    pass_rounds(lambda: barrier.wait(PATIENCE), 2)
    lose_session(slow)
    may_look.set()
    assert party.result() == 0
    assert barrier.waiting() == 0


def test_endless_entry_that_has_lost_its_session_is_not_counted_twice(client, slow, may_look):
    def enter_and_leave():
        place = (party := client.double_barrier("b", 2)).enter(PATIENCE)
        party.leave(PATIENCE)
        return place

    entering = ThreadCall(lambda: slow.double_barrier("b", 2).enter(math.inf))
    until(lambda: client.count(prefix=".quorate/double_barrier/b/a/"))
    party = client.double_barrier("b", 2)
    assert party.enter(PATIENCE) == 1
    lose_session(slow)
    party.leave(PATIENCE)
    pass_rounds(enter_and_leave, 2)
    may_look.set()
    assert entering.result() == 0


def lose_session(client):
    session = client._core.backend.pooled(10.0)
    end_from_outside(session._session)
    session.limit(0)


@pytest.mark.parametrize("plain_url", ["zookeeper-3.8", CONSUL], indirect=True)
def test_kept_rounds_are_bounded_and_a_party_is_told_if_its_round_is_gone(client, slow, may_look, monkeypatch):
    monkeypatch.setattr(rendezvous, "KEPT_ROUNDS", 2)
    barrier = client.barrier("b", 2)
    (party,) = arrive_slowly(slow, client, 1)
    assert barrier.wait(PATIENCE) == 1
    pass_rounds(lambda: barrier.wait(PATIENCE), 4)
    assert client.count(prefix=".quorate/barrier/b/p/") == 2
    may_look.set()
    with pytest.raises(Indeterminate, match="not kept"):
        party.result()


@pytest.mark.parametrize("plain_url", [CONSUL], indirect=True)
def test_barrier_has_more_parties_than_a_transaction_can_delete(client):
    barrier = client.barrier("b", 70)
    parties = [ThreadCall(lambda: barrier.wait(PATIENCE)) for _ in range(70)]
    assert sorted(party.result() for party in parties) == list(range(70))
    assert client.count(prefix=".quorate/barrier/b/a/") == 0
