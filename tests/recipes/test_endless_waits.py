"""``timeout=math.inf``, and what a wait reports that was not granted in time."""

from __future__ import annotations

import asyncio
import math
import pickle
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import FACES, WAYS, ExternalService, client_of, url_of
from quorate.testing import ProcessCluster
from quorate.testing.processes import reserve_port
from recipes.waiting import ThreadCall, queue_of, until

PERMITS = ("lock", "limited", "full", "multi", "sticky", "rwlock", "semaphore", "election")


def start_waits(client: Any, lease: float, before: Callable[[], Any] = lambda: None) -> list[ThreadCall]:
    """Start each kind of endless wait in a thread. Each result is true if the wait succeeds."""
    watch, settings = client.watch("key"), client.mapping("settings/").watch()
    settings.next()
    party = client.double_barrier("double", 2, lease=lease)
    before()
    waits = [
        lambda: client.lock("lock", lease=lease, timeout=math.inf).acquire(),
        lambda: client.lock("limited", lease=lease, max_hold=600).acquire(10**9),
        lambda: client.lock("full", lease=lease, full_lease=True).acquire(math.inf),
        lambda: client.multi_lock(["free", "multi"], lease=lease).acquire(math.inf),
        lambda: client.sticky_lock("sticky", lease=lease).acquire(math.inf),
        lambda: client.rwlock("rwlock", lease=lease).write().acquire(math.inf),
        lambda: client.semaphore("semaphore", 1, lease=lease).acquire(timeout=math.inf),
        lambda: client.election("election", lease=lease).campaign(timeout=math.inf),
        lambda: client.queue("queue", lease=lease).get(math.inf),
        lambda: client.barrier("barrier", 2, lease=lease).wait(math.inf) in (0, 1),
        lambda: (party.enter(math.inf), party.leave(math.inf)),
        lambda: client.group("group").watch().next(),
        watch.next,
        settings.next,
    ]
    return [ThreadCall(wait) for wait in waits]


def test_waits_that_return_false_or_none_ignore_the_timeout_of_the_client(
    one_node: Any, threads: quorate.Client
) -> None:
    with quorate.connect(url_of(one_node), timeout=30) as whole:
        client = whole.namespace(threads._core.prefix.removeprefix(whole._core.prefix))
        client._core.timeout = 0.5
        with hold_all(threads), client.election("election").candidate() as candidate:
            waits = [
                ThreadCall(wait)
                for wait in (
                    client.lock("lock").acquire,
                    lambda: client.lock("limited").acquire(True),
                    client.multi_lock(["multi"]).acquire,
                    client.sticky_lock("sticky").acquire,
                    client.rwlock("rwlock").write().acquire,
                    client.queue("queue").get,
                )
            ]
            leads = ThreadCall(candidate.wait)
            for _ in range(2):  # as long as two default timeouts
                with pytest.raises(quorate.NotHappened), client.lock("full"):
                    pass
            assert all(wait.waits for wait in (*waits, leads))
        threads.queue("queue").put(b"item")
        assert all(wait.result() for wait in waits)


def test_negative_timeout_is_told_of_infinity(threads: quorate.Client) -> None:
    with threads.watch("key") as watch, threads.election("e").candidate() as candidate:
        for wait in (
            lambda timeout: threads.lock("lock", timeout=timeout),
            threads.lock("lock").acquire,
            threads.multi_lock(["a", "b"]).acquire,
            threads.sticky_lock("sticky").acquire,
            threads.rwlock("rwlock").write().acquire,
            threads.semaphore("semaphore", 1).acquire,
            threads.election("e").campaign,
            threads.queue("queue").get,
            threads.barrier("barrier", 2).wait,
            threads.double_barrier("double", 2).enter,
            threads.group("group").watch().next,
            threads.wait_ready,
            candidate.wait,
            watch.next,
            quorate.DistributedLock,
        ):
            with pytest.raises(quorate.InvalidArgument, match=r"timeout -1: .* math\.inf"):
                wait(timeout=-1)


def hold_all(client: quorate.Client) -> ExitStack:
    stack = ExitStack()
    stack.enter_context(client.multi_lock(PERMITS[:5], lease=30))
    stack.enter_context(client.rwlock("rwlock", lease=30).read())
    stack.enter_context(client.semaphore("semaphore", 1, lease=30).acquire())
    stack.enter_context(client.election("election", lease=30).campaign())
    return stack


def until_queued(client: quorate.Client) -> None:
    until(lambda: all(queue_of(client, name)[1] for name in PERMITS) and client.barrier("barrier", 2).waiting())


def end_waits(client: quorate.Client) -> None:
    client.queue("queue").put(b"item")
    client.barrier("barrier", 2).wait(60)
    with client.double_barrier("double", 2):
        client.group("group").join("member")
    client.put_many({"key": b"1", "settings/rate": b"1"})


@pytest.mark.parametrize("face", ["threads", pytest.param("asyncio", marks=pytest.mark.slow)])
@pytest.mark.parametrize("begins", ["before", pytest.param("during", marks=pytest.mark.slow)])
def test_waits_outlast_an_outage_that_ends_their_sessions(face: str, begins: str) -> None:
    with (
        ProcessCluster(1) as cluster,
        quorate.connect(cluster.url, timeout=60) as other,
        client_of(ExternalService(cluster.url), "remote", face) as client,
    ):
        with hold_all(other), other.session(ttl=1.5 if begins == "before" else 12) as witness:
            if begins == "before":
                waits = start_waits(client, 1.0)
                until_queued(other)
                cluster.kill("a")
            else:
                waits = start_waits(client, 1.0, lambda: cluster.kill("a"))
            waits.append(ThreadCall(lambda: client.wait_ready(math.inf) is None))
            until(lambda: not witness.alive)
            assert [wait.result() for wait in waits if not wait.waits] == []
            cluster.restart("a")
        end_waits(other)
        assert all(wait.result() for wait in waits)


@pytest.mark.parametrize("face", FACES)
@pytest.mark.parametrize("way", WAYS)
def test_closing_the_client_ends_its_waits(one_node: Any, threads: quorate.Client, way: str, face: str) -> None:
    with hold_all(threads), client_of(one_node, way, face) as client:
        waits = start_waits(client.namespace(threads._core.prefix.removeprefix(client._core.prefix)), 10.0)
        until_queued(threads)
        client.close()
        assert waits.pop().result() is None  # the updates of a mapping just end
        for wait in waits:
            with pytest.raises(quorate.QuorateError):
                wait.result()
        until(lambda: all(queue_of(threads, name) == (1, 0) for name in PERMITS))


def test_distributed_lock_waits_until_it_is_canceled(one_node: Any) -> None:
    async def main(other: quorate.Client) -> None:
        async with quorate.aio.DistributedLock(url_of(one_node), timeout=math.inf) as locks:
            await locks.acquire("endless")
            wait = asyncio.ensure_future(locks.acquire("endless"))
            await asyncio.to_thread(until, lambda: queue_of(other, "endless") == (1, 1))
            wait.cancel()
            await asyncio.to_thread(until, lambda: queue_of(other, "endless") == (1, 0))
            await locks.release("endless")

    with one_node.client() as other:
        asyncio.run(main(other))


def test_iteration_of_a_queue_waits_through_an_outage() -> None:
    with (
        reserve_port() as unused,
        quorate.connect(f"quorate://127.0.0.1:{unused.getsockname()[1]}", timeout=0.1) as client,
    ):
        iteration = ThreadCall(lambda: next(client.queue("jobs")))
        for _ in range(3):
            with pytest.raises(quorate.NoQuorum):
                client.queue("jobs").get(0.1)
        assert iteration.waits
    with pytest.raises(quorate.QuorateError, match=r"closed|stopped"):
        iteration.result()


def test_mistakes_end_an_endless_wait(threads: quorate.Client) -> None:
    with threads.election("e").campaign(), pytest.raises(quorate.Rejected, match="in use as an election"):
        threads.lock("e").acquire(math.inf)
    for wrong in (-math.inf, math.nan):
        with pytest.raises(quorate.InvalidArgument):
            threads.lock("e").acquire(wrong)
    with pytest.raises(quorate.InvalidArgument):
        threads.put("k", b"", timeout=math.inf)


def test_refusal_lists_all_holders(client: Any) -> None:
    pool = client.semaphore("pool", 5)
    with ExitStack() as stack:
        tokens = [stack.enter_context(pool.acquire()).token for _ in range(5)]
        with pytest.raises(quorate.NotHappened) as refused:
            pool.acquire(timeout=0)
    assert type(refused.value) is quorate.LockBusy
    assert [holder.token for holder in pickle.loads(pickle.dumps(refused.value)).holders] == tokens
    assert quorate.NoQuorum("no majority").holders == []
