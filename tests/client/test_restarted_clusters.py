"""Clients of a cluster that starts over: restarted nodes without a disk, or a restored backup."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from node.clusters import free_sockets, until
from quorate.errors import Compacted, QuorateError


@pytest.fixture
def node() -> Iterator[quorate.Node]:
    (listener,) = free_sockets(1)
    members = {"a": f"127.0.0.1:{listener.getsockname()[1]}"}
    with quorate.Node("a", members=members, listen=listener, durability="memory") as node:
        node.wait_ready(30)
        yield node


@pytest.fixture(params=["remote", "embedded"])
def client(request: pytest.FixtureRequest, node: quorate.Node) -> Iterator[quorate.Client]:
    connected = quorate.connect(f"quorate://{node.address}?timeout=20") if request.param == "remote" else node.client()
    with connected:
        for number in range(200):
            connected.put(f"old/{number}", b"v")
        yield connected


def restart(node: quorate.Node) -> None:
    """Restart the node, which has no disk, so it begins a new cluster."""
    node.stop()
    node.start()
    node.wait_ready(30)


def test_watch_raises_compacted_after_its_cluster_started_over(node: quorate.Node, client: quorate.Client) -> None:
    watch = client.watch("old/", prefix=True, revision=client.put("old/last", b"v"))
    assert watch.next(0.01) is None
    restart(node)
    with pytest.raises(Compacted):
        watch.next(30)
    new_watch = client.watch("old/", prefix=True)
    client.put("old/new", b"v")
    event = new_watch.next(30)
    assert event is not None
    assert event.key == b"old/new"


def test_waiting_watch_raises_compacted_when_its_cluster_starts_over(node: quorate.Node) -> None:
    results: list[BaseException] = []

    def wait() -> None:
        try:
            watch.next(60)
        except QuorateError as error:
            results.append(error)

    with quorate.connect(f"quorate://{node.address}?timeout=20") as client:
        for number in range(100):
            client.put(f"old/{number}", b"v")
        watch = client.watch("old/", prefix=True)
        waiting = threading.Thread(target=wait)
        waiting.start()
        until(lambda: client.status()["queues"]["parked"] == 1, 20)
        restart(node)
        waiting.join(30)
        assert not waiting.is_alive()
    assert isinstance(results[0], Compacted)


def test_local_reads_and_queues_continue_after_their_cluster_started_over(
    node: quorate.Node, client: quorate.Client
) -> None:
    jobs = client.queue("jobs")
    assert jobs.get(0) is None
    assert client.get("old/1", consistency="local") is not None
    restart(node)
    assert client.get("old/1", consistency="local", timeout=20) is None
    jobs.put(b"1", timeout=20)
    item = jobs.get(20)
    assert item is not None
    item.ack()


def test_watch_from_a_revision_of_another_client_waits_for_later_events(node: quorate.Node) -> None:
    url = f"quorate://{node.address}?timeout=20"
    with quorate.connect(url) as one, quorate.connect(url) as other:
        other.get("k")
        for _ in range(20):
            revision = one.put("k", b"v")
        watch = other.watch("k", revision=revision)
        assert watch.next(0.3) is None
        one.put("k", b"new")
        event = watch.next(20)
        assert event is not None
        assert event.value == b"new"


def test_watch_from_a_future_revision_raises_compacted(node: quorate.Node, client: quorate.Client) -> None:
    with pytest.raises(Compacted):
        client.watch("k", revision=2**64 - 1).next(20)


@pytest.mark.parametrize("revision", [2**64, -1, True, "7"])
def test_watch_refuses_an_invalid_revision(client: quorate.Client, revision: Any) -> None:
    with pytest.raises(quorate.InvalidArgument, match="invalid revision"):
        client.watch("k", revision=revision)


def test_embedded_watch_raises_compacted_although_a_new_cluster_has_passed_it(
    node: quorate.Node, caplog: pytest.LogCaptureFixture
) -> None:
    with node.client() as client:
        watch = client.watch("k", revision=client.put("k", b"old"))
        restart(node)
        with quorate.connect(f"quorate://{node.address}?timeout=20") as other:
            assert other.put("k", b"new") > watch.revision
        with pytest.raises(Compacted):
            watch.next(30)
        assert until(lambda: "the cluster was replaced" in caplog.text, 30)
