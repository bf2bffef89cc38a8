"""A client that was created before a fork works in the child too. Web servers with several workers need this."""

from __future__ import annotations

import asyncio
import os
import queue
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from node.clusters import WATCHES_PROCESSES
from quorate import State

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")


@pytest.fixture
def client(one_node: quorate.Node) -> Iterator[quorate.Client]:
    with quorate.connect(url_of(one_node)) as client:
        client.put("before", b"the fork")
        yield client


def in_child(work: Callable[[], None]) -> None:
    """Run a function in a forked child, and fail if it fails there."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            work()
        except BaseException:
            os.write(writing, traceback.format_exc().encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as errors:
        output = errors.read()
    os.waitpid(child, 0)
    assert not output, output


def test_client_connects_again_in_a_forked_child(client: quorate.Client) -> None:
    def child() -> None:
        row = client.get("before")
        assert row is not None
        assert row.value == b"the fork"
        client.put("child", b"was here")
        with client.lock("of the child") as lock:
            assert lock.held
        in_child(lambda: client.put("grandchild", b"too"))
        client.close()

    in_child(child)
    assert client.get("child") is not None
    assert client.get("grandchild") is not None


def test_child_cannot_use_or_end_the_sessions_of_its_parent(client: quorate.Client) -> None:
    with client.session(ttl=60.0) as session, client.lock("of the parent") as lock:
        client.put("entry", b"", session=session)

        def child() -> None:
            with pytest.raises(quorate.NodeFailed, match="belongs to the parent process"):
                client.put("entry", b"child", session=session)
            assert not lock.held
            assert not client.lock("of the parent").acquire(timeout=0)
            client.close()

        in_child(child)
        assert lock.held
        assert client.get("entry") is not None


@pytest.mark.native  # the child exits with a sticky lock, which other services keep for its lease
def test_locks_made_before_a_fork_work_in_the_child(client: quorate.Client) -> None:
    handles = {
        "lock": client.lock("lock"),
        "longest hold": client.lock("longest hold", max_hold=60.0),
        "reentrant": client.lock("reentrant", reentrant=True),
        "sticky": client.sticky_lock("sticky"),
        "written": client.rwlock("written").write(),
    }
    semaphore, election = client.semaphore("semaphore", 1), client.election("election")
    for handle in handles.values():
        with handle:
            pass  # the parent has used the handle before the fork, as a program may do during its import

    def child() -> None:
        for name, handle in handles.items():
            with handle as held:
                assert held.held, name
        with semaphore.acquire(), election.campaign():
            pass
        if not WATCHES_PROCESSES:
            client.close()  # or the node would keep the sticky lock for its lease

    in_child(child)
    for handle in handles.values():
        with handle:
            in_child(lambda handle=handle: assert_parent_holds(handle))
            assert handle.held


def assert_parent_holds(handle: Any) -> None:
    assert not handle.held
    with pytest.raises(quorate.NodeFailed, match="belongs to the parent process"):
        handle.release()
    assert not handle.acquire(timeout=0)


@pytest.mark.native
def test_watches_and_callbacks_continue_in_a_child(client: quorate.Client) -> None:
    reported: queue.SimpleQueue[object] = queue.SimpleQueue()
    client.on_state(reported.put)
    watch = client.watch("k")

    def child() -> None:
        client.put("k", b"v")
        event = watch.next(60)
        assert event is not None
        assert event.value == b"v"
        backend: Any = client._core.backend
        backend.native.close()
        while reported.get(timeout=60) != State.LOST:
            pass

    in_child(child)


def test_asyncio_client_connects_again_in_a_forked_child(one_node: quorate.Node) -> None:
    async def connect() -> quorate.aio.Client:
        return await quorate.aio.connect(url_of(one_node))

    client = asyncio.run(connect())

    async def use() -> None:
        await client.put("child", b"asyncio")

    in_child(lambda: asyncio.run(use()))

    async def check() -> None:
        assert await client.get("child") is not None
        await client.close()

    asyncio.run(check())


def test_live_ring_made_before_a_fork_follows_in_the_child(client: quorate.Client) -> None:
    client.group("cache").join("one")
    with client.ring("cache") as ring:
        assert ring["key"] == "one"
        changes: queue.SimpleQueue[object] = queue.SimpleQueue()
        ring.on_change(lambda old, new, moves: changes.put(set(new)))

        def child() -> None:
            client.group("cache").join("two")
            assert changes.get(timeout=60) == {"one", "two"}
            assert {ring[str(key)] for key in range(100)} == {"one", "two"}

        in_child(child)
