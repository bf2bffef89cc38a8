"""A node that never caught up, or is cut off, does not pass its copy off as current."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from node.clusters import NAMES, PATIENT, Cluster, free_sockets, members_of, until
from quorate.api.core import Core
from quorate.client.embedded import EmbeddedBackend
from quorate.node.node import NativeNode
from quorate.testing.torture.proxy import Network


def client_of(node, way):
    return (
        quorate.Client(Core(EmbeddedBackend(node)))
        if way == "embedded"
        else quorate.connect(f"quorate://{node.address}")
    )


@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_local_reads_need_a_copy_that_was_complete_once(tmp_path, way):
    cluster = Cluster(path=tmp_path)
    a, b, c = cluster.nodes.values()
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.__exit__)
        c.start()
        with client_of(c, way) as client:
            for read in (client.get, client.range, client.count):
                with pytest.raises(quorate.NoQuorum):
                    read("k", consistency="local", timeout=0.2)
        a.start()
        b.start()
        with client_of(c, "embedded") as writer:
            writer.put("k", b"v", timeout=60)
        a.stop()
        b.stop()
        for _ in range(2):  # without a majority, and then also after a restart
            with client_of(c, way) as client:
                assert client.get("k", consistency="local", timeout=60).value == b"v"
            c.stop()
            c.start()


@pytest.fixture
def proxied():
    """Three nodes, and a function that cuts one of them off from the others but not from its clients."""
    with Network(seed=1) as network, contextlib.ExitStack() as stack:
        sockets = dict(zip(NAMES, free_sockets(3), strict=False))
        addresses = {name: f"127.0.0.1:{listener.getsockname()[1]}" for name, listener in sockets.items()}
        members = members_of(network.open(name, id, addresses[name]) for id, name in enumerate(sockets, 1))
        nodes = [
            stack.enter_context(
                NativeNode(name, id, members, listen=sockets[name], durability="memory", config=PATIENT)
            )
            for id, name in enumerate(sockets, 1)
        ]

        def cut_off(node):
            others = [name for name in sockets if name != node.name]
            network.set([pair for other in others for pair in ((node.name, other), (other, node.name))], cut=True)

        for node in nodes:
            node.wait_ready(60)
        yield nodes, cut_off, network


def test_age_of_a_ring_grows_while_its_node_is_cut_off(proxied, monkeypatch):
    monkeypatch.setattr("quorate.recipes.ring.POLL_SECONDS", 0.2)
    nodes, cut_off, network = proxied
    with client_of(nodes[0], "embedded") as client, client.ring("cache", timeout=60) as live:
        cut_off(nodes[0])
        cut_at = time.monotonic()
        while (elapsed := time.monotonic() - cut_at) < 1.5:
            assert live.age >= elapsed
            time.sleep(0.05)
        network.mend()
        until(lambda: live.age < time.monotonic() - cut_at - 1, 60)


def test_watch_leaves_a_follower_that_is_cut_off(proxied):
    nodes, cut_off, _ = proxied
    with client_of(nodes[0], "remote") as client, client.watch("k", timeout=60) as watch:

        def watched_follower():
            statuses = {node: node.status() for node in nodes}
            return next((n for n, s in statuses.items() if s["queues"]["parked"] and s["role"] == "follower"), None)

        with ThreadPoolExecutor(1) as pool:
            until(lambda: sum(node.status()["clients"]["connected"] > 0 for node in nodes) > 1, 60)
            event = pool.submit(watch.next, 60)
            cut_off(until(watched_follower, 60))
            client.put("k", b"v", timeout=60)
            assert event.result().value == b"v"
