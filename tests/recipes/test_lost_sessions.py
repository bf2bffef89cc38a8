"""A session that is lost only in its client ends in the cluster once its holders have left, and no earlier."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest

import quorate
from quorate.testing import ProcessCluster
from recipes.waiting import ThreadCall, queue_of, until

pytestmark = pytest.mark.native

LEASE = 3000.0  # no test waits for its end

HOLDERS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("x", lease=LEASE),
    "multi_lock": lambda client: client.multi_lock(["x", "y"], lease=LEASE),
    "sticky_lock": lambda client: client.sticky_lock("x", lease=LEASE),
    "write lock": lambda client: client.rwlock("x", lease=LEASE).write(),
    "permits": lambda client: client.semaphore("x", 1, lease=LEASE).acquire(),
    "term": lambda client: client.election("x", lease=LEASE).campaign(),
    "item": lambda client: (client.queue("x").put(b""), client.queue("x", lease=LEASE).get())[1],
    "party": lambda client: client.double_barrier("x", 1, lease=LEASE),
}


def lose_session(client: quorate.Client) -> None:
    """Let the client give up its session, as in an outage, while the cluster keeps it."""
    session = client._core.backend.pooled(LEASE)
    session.limit(0)
    until(lambda: session.state == "lost")


def leave(block: Any) -> None:
    with contextlib.suppress(quorate.SessionLost):
        block.__exit__(None, None, None)


@pytest.mark.parametrize("kind", HOLDERS)
def test_lost_session_ends_when_its_last_holder_has_left(threads: quorate.Client, kind: str) -> None:
    first, last = threads.lock("first", lease=LEASE).__enter__(), HOLDERS[kind](threads).__enter__()
    lose_session(threads)
    leave(first)
    assert not threads.lock("first").acquire(0.1)
    leave(last)
    assert threads.lock("first").acquire(30)


def test_lost_session_of_a_waiter_leaves_the_queue(threads: quorate.Client) -> None:
    with threads.lock("x"):
        waiter = ThreadCall(threads.lock("x", lease=LEASE).acquire)
        until(lambda: queue_of(threads, "x") == (1, 1))
        lose_session(threads)
    assert waiter.result()


def test_lost_membership_frees_its_name(threads: quorate.Client) -> None:
    group = threads.group("g")
    group.join("me", lease=LEASE, rejoin=False)
    lose_session(threads)
    until(lambda: not group.members())


def test_lock_is_free_when_its_holder_has_left_after_max_hold(threads: quorate.Client) -> None:
    lock = threads.lock("x", lease=LEASE, max_hold=0.01).__enter__()
    until(lambda: not lock.held)
    leave(lock)
    assert threads.lock("x").acquire(30)


def test_block_that_was_left_during_an_outage_frees_its_lock_afterward() -> None:
    with ProcessCluster(1) as cluster, quorate.connect(cluster.url, timeout=60) as client:
        lock = client.lock("x", lease=LEASE).__enter__()
        cluster.kill("a")
        lose_session(client)
        leave(lock)
        cluster.restart("a")
        assert lock.acquire(60)
