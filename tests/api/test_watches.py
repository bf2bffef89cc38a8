"""Watches return every change once and in order, can resume and be closed, and report compacted history."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate import Compacted, EventKind, InvalidArgument, op
from quorate.api.core import Core
from quorate.client.embedded import EmbeddedBackend
from quorate.node.node import NativeNode
from quorate.store import commands


def kinds(events: Any) -> list[tuple[str, bytes, bytes]]:
    return [(event.kind.name, event.key, event.value) for event in events]


def test_watch_returns_changes_in_order(client: Any) -> None:
    with client.watch("k") as watch:
        revision = client.put("k", b"1")
        client.put("kk", b"another key")
        client.put("k", b"2")
        client.delete("k")
        events = [watch.next(20) for _ in range(3)]
        assert kinds(events) == [("PUT", b"k", b"1"), ("PUT", b"k", b"2"), ("DELETE", b"k", b"2")]
        assert [event.version for event in events][:2] == [1, 2]
        assert events[0].revision == revision
        assert all(event.last_of_revision for event in events)
        assert watch.next(0.01) is None
        assert watch.revision >= events[-1].revision


@pytest.mark.every_change
def test_watch_of_a_prefix_returns_the_changes_of_a_transaction(client: Any) -> None:
    with client.watch("a/", prefix=True) as watch, client.watch("", prefix=True) as everything:
        done = client.transaction().then(op.put("a/1", b""), op.put("b/1", b""), op.put("a/2", b"")).commit()
        first, second = watch.next(20), watch.next(20)
        assert (first.key, second.key) == (b"a/1", b"a/2")
        assert (first.last_of_revision, second.last_of_revision) == (False, True)
        assert first.revision == second.revision == done.revision
        assert [everything.next(20).key for _ in range(3)] == [b"a/1", b"b/1", b"a/2"]


@pytest.mark.every_change
def test_watch_resumes_from_a_revision(client: Any) -> None:
    first = client.put("k", b"1")
    second = client.put("k", b"2")
    client.put("k", b"3")
    with client.watch("k", revision=first) as watch:
        assert watch.next(20).value == b"2"
        assert watch.revision == second
    # Resume where the first watch stopped, as another process could.
    with client.watch("k", revision=watch.revision) as watch:
        assert watch.next(20).value == b"3"


def test_watch_returns_changes_from_before_its_first_read(client: Any) -> None:
    watch = client.watch("k")
    client.put("k", b"1")
    assert watch.next(20).value == b"1"
    watch.close()


def test_watch_can_be_polled_without_waiting(client: Any) -> None:
    with client.watch("k") as watch:
        assert watch.next(0) is None
        client.put("k", b"1")
        deadline = time.monotonic() + 20
        while (event := watch.next(0)) is None:
            assert time.monotonic() < deadline
            time.sleep(0.005)
        assert event.value == b"1"


def test_watch_can_be_closed_while_it_waits(client: Any) -> None:
    watch = client.watch("k")
    results: list[Any] = []
    begun = threading.Event()

    def iterate() -> None:
        begun.set()
        results.extend(watch)

    thread = threading.Thread(target=iterate)
    thread.start()
    assert begun.wait(20)
    client.put("k", b"1")
    deadline = time.monotonic() + 20
    while not results:
        assert time.monotonic() < deadline
        time.sleep(0.005)
    watch.close()
    thread.join(20)
    assert not thread.is_alive()
    assert kinds(results) == [("PUT", b"k", b"1")]
    client.put("k", b"2")
    assert watch.next(0.01) is None
    assert list(watch) == []
    assert "closed" in repr(watch)


@pytest.mark.every_change
def test_watch_returns_thousands_of_changes(client: Any) -> None:
    pairs = [(f"k{number}", str(number).encode()) for number in range(3000)]
    with client.watch("k", prefix=True) as watch:
        client.put_many(pairs)
        events = list(itertools.islice(watch, 3000))
        assert [(event.key.decode(), event.value) for event in events] == pairs
        assert watch.revision >= events[-1].revision


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (lambda c: c.watch(""), "cannot be empty"),
        (lambda c: c.watch("k", prefix="k"), "invalid prefix"),
        (lambda c: c.watch("k", revision=-1), "revision"),
        (lambda c: c.watch("k", revision=1.5), "revision"),
        (lambda c: c.watch("k", timeout=-1), "timeout"),
        (lambda c: c.watch("k").next(float("nan")), "timeout"),
    ],
)
def test_invalid_arguments_are_refused(client: Any, wrong: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        wrong(client)


@pytest.fixture
def compacted() -> Iterator[NativeNode]:
    """A node with three changes, of which the first two are compacted."""
    node = NativeNode("a", 1, {1: ("a", "unix:/nowhere")}, durability="memory", listen=None)
    with node:
        revisions = [node.execute(commands.put("k", str(number))).revision for number in range(3)]
        node.execute(commands.compact_history(revisions[1]))
        yield node


def test_watch_of_compacted_history_raises_compacted(compacted: NativeNode) -> None:
    with quorate.Client(Core(EmbeddedBackend(compacted))) as client:
        now = client.get("k")
        assert now is not None
        with client.watch("k", revision=1) as watch:
            with pytest.raises(Compacted, match="read the keys again") as caught:
                next(watch)
            assert caught.value.first_available is not None
            assert caught.value.first_available > 1
        client.put("k", b"more")
        with client.watch("k", revision=now.mod_revision) as watch:
            assert watch.next(20).value == b"more"  # type: ignore[union-attr]


def test_watch_is_usable_after_a_cancelled_task(one_node: quorate.Node) -> None:
    async def body() -> None:
        node = one_node
        async with quorate.aio.Client(node.client()._core) as client, client.watch("cancelled/k") as watch:
            for number in range(20):
                task = asyncio.ensure_future(watch.next(60))
                await asyncio.sleep(0 if number % 2 else 0.001)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
                await client.put("cancelled/k", str(number).encode())
                event = await watch.next(20)
                assert event is not None
                assert event.kind is EventKind.PUT
                assert event.value == str(number).encode()

    asyncio.run(body())


@pytest.mark.parametrize("of_group", [False, True], ids=["keys", "group"])
@pytest.mark.parametrize("cancels_first", [True, False], ids=["cancel and close", "close and cancel"])
def test_close_swallows_no_cancel_of_the_reader(one_node: quorate.Node, of_group: bool, cancels_first: bool) -> None:
    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as client:
            async with client.group("quiet").watch() if of_group else client.watch("quiet/k") as watch:
                reader = asyncio.ensure_future(watch.next(60))
                await client.get("quiet/k")
                if cancels_first:
                    reader.cancel()
            if not cancels_first:
                reader.cancel()
            with pytest.raises(asyncio.CancelledError):
                await reader

    asyncio.run(body())
