"""Garbage collection releases nothing that a program may believe it holds."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.api.core import Core
from recipes.waiting import queue_of, until


def has_holder(client: Any) -> bool:
    return queue_of(client, "x") == (1, 0)


# How a statement takes something, and how another client sees that it is held.
STATEMENTS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "lock": (lambda client: client.lock("x").acquire(), has_holder),
    "max_hold": (lambda client: client.lock("x", max_hold=600).acquire(), has_holder),
    "multi_lock": (lambda client: client.multi_lock(["x", "y"]).acquire(), has_holder),
    "sticky_lock": (lambda client: client.sticky_lock("x").acquire(), has_holder),
    "write lock": (lambda client: client.rwlock("x").write().acquire(), has_holder),
    "permits": (lambda client: client.semaphore("x", 1).acquire(timeout=30), has_holder),
    "term": (lambda client: client.election("x").campaign(timeout=30), has_holder),
    "item": (
        lambda client: (client.queue("x").put(b""), client.queue("x").get()),
        lambda client: client.queue("x").get(0) is None,
    ),
    "session": (lambda client: client.put("x", b"", session=client.session()), lambda client: client.get("x")),
    "membership": (lambda client: client.group("x").join("me"), lambda client: client.group("x").members()),
    "party": (
        lambda client: client.double_barrier("x", 1).enter(30),
        lambda client: client.count(prefix=".quorate/double_barrier/x/a/"),
    ),
}


@pytest.mark.parametrize("kind", STATEMENTS)
def test_statement_holds_until_its_client_is_closed(one_node: Any, kind: str) -> None:
    take, is_held = STATEMENTS[kind]
    client = quorate.connect(url_of(one_node), timeout=30)
    take(client.namespace(f"dropped {kind}/"))
    backend = weakref.ref(client._core.backend)
    del client
    gc.collect()
    kept = backend()
    assert kept is not None
    assert quorate.Client(Core(kept)).lock(f"behind any release of the {kind}").acquire()
    with one_node.client() as whole:
        other = whole.namespace(f"dropped {kind}/")
        assert is_held(other)
        kept.close()
        until(lambda: not is_held(other))


def test_awaited_statements_hold(one_node: Any) -> None:
    async def test() -> None:
        async with quorate.aio.connect(url_of(one_node), timeout=30) as whole:
            client = whole.namespace("dropped in asyncio/")
            await client.semaphore("permits", 1).acquire()
            await client.election("term").campaign()
            await client.rwlock("write").write().acquire()
            gc.collect()
            await client.lock("behind any release").acquire()
            for recipe in (client.semaphore("permits", 1), client.election("term"), client.rwlock("write")):
                assert await recipe.holders()

    asyncio.run(test())


def test_dropped_ring_follows_as_long_as_it_has_callbacks(threads: quorate.Client) -> None:
    sizes: list[int] = []
    ring = threads.ring("g")
    follower, remove = ring._follower, ring.on_change(lambda old, new, moves: sizes.append(len(new)))
    del ring
    gc.collect()
    threads.group("g").join("a")
    until(lambda: sizes == [1])
    remove()
    assert follower.closed
