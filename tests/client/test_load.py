"""The load generator: its figures agree with the store and include every error."""

from __future__ import annotations

import signal
import threading
from typing import Any

import pytest

from client.fake import DONE, PROPOSE, FakeNode
from node.clusters import Cluster, until
from quorate.client._client import COUNT_MAX, WINDOW_MAX, NativeClient, load
from quorate.errors import InvalidArgument
from quorate.node.node import NativeNode
from quorate.store import commands

LONG = 60.0


def alone() -> NativeNode:
    return NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None)


def puts(keys: int, size: int = 10) -> list[bytes]:
    return [commands.put(f"key-{number}", bytes(size)) for number in range(keys)]


@pytest.mark.parametrize("window", [1, 7, 1024])
def test_load_writes_every_put_to_the_store(window: int) -> None:
    with alone() as node:
        node.wait_ready()
        figures = load(node, puts(30), count=2000, window=window, timeout=LONG)
        assert (figures["asked"], figures["done"], figures["failed"]) == (2000, 2000, {})
        rows, more = node.reader.range(b"", b"")
        assert {row.key for row in rows} == {f"key-{number}".encode() for number in range(30)}
        assert not more
        # The keys are written in turn, each exactly as often as requested: 2,000 = 66 × 30 + 20.
        assert sorted(row.version for row in rows) == [66] * 10 + [67] * 20
        assert 0 < figures["p50_us"] <= figures["p99_us"] <= figures["seconds"] * 1e6
        assert figures["rate"] == pytest.approx(2000 / figures["seconds"])


def test_load_runs_over_sockets() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        with NativeClient([str(node.first_members[1][1])]) as remote:
            remote.wait_connected(LONG)
            figures = load(remote, puts(30), count=2000, window=64, timeout=LONG)
        assert (figures["asked"], figures["done"], figures["failed"]) == (2000, 2000, {})
        assert sum(row.version for row in node.reader.range(b"", b"")[0]) == 2000


def in_a_thread(engine: Any, **settings: Any) -> tuple[threading.Thread, list[dict[str, Any]]]:
    results: list[dict[str, Any]] = []
    thread = threading.Thread(target=lambda: results.append(load(engine, puts(30), **settings)))
    thread.start()
    return thread, results


def test_load_ends_with_counted_errors_when_the_node_stops() -> None:
    with alone() as node:
        node.wait_ready()
        begun = node.barrier()
        thread, figures = in_a_thread(node, count=COUNT_MAX, window=64, timeout=LONG)
        until(lambda: node.reader.revision > begun + 500)
        reader = node.reader
        node.stop()
        thread.join(LONG)
    (result,) = figures
    assert 0 < result["done"] < result["asked"] < COUNT_MAX
    assert set(result["failed"]) <= {"stopped_before", "stopped_after"}
    assert result["failed"]
    assert result["done"] + sum(result["failed"].values()) == result["asked"]
    # The store has every acknowledged put, and possibly some of those with an unknown outcome.
    written = sum(row.version for row in reader.range(b"", b"")[0])
    assert result["done"] <= written <= result["done"] + result["failed"].get("stopped_after", 0)


def test_refused_puts_are_counted_and_not_repeated() -> None:
    with Cluster(2) as cluster:
        cluster.leader()
        cluster.nodes["b"].stop(hand_over=0.0)
        figures = load(cluster.nodes["a"], puts(3), count=20, window=4, timeout=0.2)
    assert (figures["asked"], figures["done"], figures["rate"], figures["p99_us"]) == (20, 0, 0.0, 0.0)
    assert sum(figures["failed"].values()) == 20


def test_put_that_the_store_refuses_counts_as_failed() -> None:
    with alone() as node:
        node.wait_ready()
        fenced = commands.put("key", b"", fence=(b"lock", 1))
        figures = load(node, [*puts(1), fenced], count=20, window=4, timeout=LONG)
        assert (figures["asked"], figures["done"], figures["failed"]) == (20, 10, {"fenced": 10})


def test_ctrl_c_ends_the_load_and_the_client_continues() -> None:
    interrupted = threading.Event()

    def handler(node: FakeNode, ask: Any) -> Any:
        if ask.kind != PROPOSE:
            return DONE, 7, b""
        if not interrupted.is_set():
            interrupted.set()
            signal.raise_signal(signal.SIGINT)  # the first put has arrived; the main thread gets the signal
        return None

    with FakeNode(1, handler=handler) as node, NativeClient([node.address]) as remote:
        remote.wait_connected(LONG)
        with pytest.raises(KeyboardInterrupt):
            load(remote, puts(3), count=1000, window=8, timeout=LONG)
        assert remote.alive
    # Closing the client completes the requests that were still in flight.
    assert not remote.alive


@pytest.mark.parametrize(
    "settings",
    [{"count": 0}, {"count": COUNT_MAX + 1}, {"window": 0}, {"window": WINDOW_MAX + 1}, {"timeout": 0.0}],
)
def test_load_arguments_are_checked(settings: dict[str, Any]) -> None:
    with alone() as node:
        node.wait_ready()
        with pytest.raises(InvalidArgument, match=r"invalid load|invalid timeout"):
            load(node, puts(1), **{"count": 1, "window": 1, **settings})
        with pytest.raises(InvalidArgument, match="invalid load"):
            load(node, [], count=1, window=1)
        with pytest.raises(InvalidArgument, match="invalid command"):
            load(node, [b"nothing"], count=1, window=1)
        assert node.reader.range(b"", b"")[0] == []
