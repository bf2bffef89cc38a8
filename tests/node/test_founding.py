"""A new cluster begins above the tokens of the one that it replaces."""

import time

import pytest

import quorate
from node.clusters import Cluster, until
from quorate.store import commands

PATIENCE = 60.0


def connect(node):
    return quorate.connect(f"quorate://{node.address}?follow=false", timeout=PATIENCE)


def token_of(client):
    with client.lock("lock") as lock:
        return lock.token


@pytest.mark.parametrize("names", ["abc", "bc"])
def test_tokens_grow_when_all_nodes_start_without_their_data(names):
    tokens = []
    with Cluster() as cluster:
        for _ in range(2):
            for node in cluster.running:
                node.stop()
            for name in names:
                cluster.nodes[name].start()
            with connect(cluster.nodes["b"]) as client:
                tokens += [token_of(client) for _ in range(3)]
    assert tokens == sorted(set(tokens))
    assert tokens[-1] <= time.time() * 1e6 < 2**53


def test_first_request_of_a_sole_node_follows_the_founding():
    before = time.time() * 1e6
    with quorate.Node("a", durability="memory") as node:
        assert node.client().range().revision >= before
    with quorate.Node("a", durability="memory") as node:
        assert node.client().put("k", b"") >= before


def test_private_node_begins_at_one():
    with quorate.local() as client:
        assert token_of(client) < 10


def test_revisions_continue_over_a_restart_and_on_followers(tmp_path):
    with Cluster(3, tmp_path) as cluster:
        first = cluster.leader().execute(commands.put("first", b""), timeout=PATIENCE).revision
    with cluster:
        follower = next(node for node in cluster.running if node is not cluster.leader())
        with connect(follower) as client:
            second = client.put("second", b"")
            assert first < second < first + 20
            assert client.get("second", consistency="local").mod_revision == second
            assert client.limits()["session_keys"]
            with client.watch("", prefix=True, revision=0) as watch:
                assert [watch.next(PATIENCE).revision for _ in range(2)] == [first, second]
            with pytest.raises(quorate.Compacted), client.watch("", prefix=True, revision=112) as watch:
                watch.next(PATIENCE)
            status = until(lambda: (seen := client.status())["revision"] >= second and seen)
            assert status["applied"] <= status["last_index"] < 50
