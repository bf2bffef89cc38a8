"""Connections of programs that are not members: counted and closed, while the node continues."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

import pytest

from node.client_wire import frame
from node.clusters import NAMES, Cluster, closed, until
from quorate.node.node import NativeNode, cluster_of
from quorate.raft import Message, encode
from quorate.store import commands

KIND_HELLO, KIND_RAFT = 1, 2
LAST_TERM = (1 << 62) - 1
"""A node that believed it could never be elected again."""


def hello(cluster: bytes, sender: int, receiver: int, *, version: int = 1, index: int = 0) -> bytes:
    return frame(KIND_HELLO, bytes([version]) + cluster + struct.pack("<QQQQ", sender, 77, receiver, index), group=1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # One node restarts, and it would be refused without its data, so the data is on disk.
    with Cluster(path=tmp_path_factory.mktemp("strangers")) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> NativeNode:
    return cluster.leader()


def connect(node: NativeNode) -> socket.socket:
    address = node.first_members[node.id][1]
    connection = socket.create_connection((address.host, address.port))
    connection.settimeout(20)
    return connection


def count(node: NativeNode, counter: str) -> int:
    return int(node.status()["connections"][counter])


def valid_hello(node: NativeNode) -> bytes:
    other = next(id for id in node.first_members if id != node.id)
    # The incarnation is wrong, but the node accepts it because the sender may have a newer configuration.
    return hello(cluster_of(node.first_members), other, node.id, index=1 << 40)


CASES = {
    "not a Quorate node": (b"GET / HTTP/1.1\r\n\r\n", "stranger"),
    "a probe for ZooKeeper": (b"ruok", "stranger"),
    "an SSH banner": (b"SSH-2.0-client\r\n", "stranger"),
    "a TLS hello": (b"\x16\x03\x01\x02\x00\x01", "encrypted"),
    "one wrong byte": (b"X", "stranger"),
    "a newer frame": (frame(KIND_HELLO, b"", version=2), "newer_version"),
    "a huge claim": (frame(KIND_HELLO, b"", length=0xFFFFFFFF), "too_large"),
    "a hello over the bound": (frame(KIND_HELLO, bytes(1000)), "too_large"),
    "a wrong checksum": (frame(KIND_HELLO, bytes(49), crc=1), "damaged"),
    "a message before the hello": (frame(KIND_RAFT, bytes(40)), "damaged"),
    "another cluster": (hello(b"someone else's.." , 2, 1), "wrong_cluster"),
    "a newer hello": (hello(bytes(16), 2, 1, version=2), "newer_version"),
}  # fmt: skip


@pytest.mark.parametrize(("data", "counter"), CASES.values(), ids=CASES)
def test_connection_with_an_invalid_start_is_counted_and_closed(node: NativeNode, data: bytes, counter: str) -> None:
    before = count(node, counter)
    with connect(node) as stranger:
        stranger.sendall(data)
        assert closed(stranger)
    until(lambda: count(node, counter) > before)
    node.execute(commands.put("k", "v"), timeout=20)


def test_hello_with_a_wrong_sender_or_receiver_is_refused(node: NativeNode) -> None:
    right = cluster_of(node.first_members)
    for greeting in (hello(right, 99, node.id), hello(right, node.id % 3 + 1, 99), hello(right, node.id, node.id)):
        before = count(node, "not_member")
        with connect(node) as stranger:
            stranger.sendall(greeting)
            assert closed(stranger)
        until(lambda before=before: count(node, "not_member") > before)


@pytest.mark.parametrize("introduces_itself", [True, False])
def test_heartbeat_of_a_stranger_changes_no_term(node: NativeNode, introduces_itself: bool) -> None:
    heartbeat = Message.make("Heartbeat", sender=99, receiver=node.id, incarnation=77, term=LAST_TERM)
    said = hello(cluster_of(node.first_members), 99, node.id) if introduces_itself else b""
    counter = "not_member" if introduces_itself else "damaged"
    before = count(node, counter)
    with connect(node) as stranger:
        stranger.sendall(said + frame(KIND_RAFT, encode(heartbeat)))
        assert closed(stranger)
    until(lambda: count(node, counter) > before)
    node.execute(commands.put("k", "v"), timeout=20)
    assert node.status()["term"] < 1 << 32


@pytest.mark.parametrize(
    "data",
    [
        frame(KIND_RAFT, b""),
        frame(KIND_RAFT, b"\x01\x01\x03" + bytes(50)),
        frame(KIND_RAFT, os.urandom(5000)),
        frame(KIND_RAFT, b"", length=1 << 28),
        frame(KIND_HELLO, bytes(49)),
        frame(77, b"x"),
        b"not a frame at all",
    ],
    ids=["empty", "no message", "noise", "huge claim", "hello again", "unknown kind", "malformed frame"],
)
def test_invalid_frame_after_a_valid_hello_ends_the_connection(node: NativeNode, data: bytes) -> None:
    # The connection replaces that of the real member, which then connects again. If the member is faster than the
    # invalid frame, the node never reads the frame, and the test has to connect again.
    before = sum(count(node, counter) for counter in ("damaged", "stranger", "too_large"))

    def counted() -> bool:
        with connect(node) as stranger:
            stranger.sendall(valid_hello(node) + data)
            assert closed(stranger)
        return sum(count(node, counter) for counter in ("damaged", "stranger", "too_large")) > before

    until(counted, 20)
    until(lambda: node.status()["leader"])
    node.execute(commands.put("k", "v"), timeout=20)


def test_silent_connections_are_closed(node: NativeNode) -> None:
    before = count(node, "slow")
    with connect(node) as silent, connect(node) as dribbling:
        dribbling.sendall(b"QRT\x01")
        assert closed(silent)
        assert closed(dribbling)
    until(lambda: count(node, "slow") >= before + 2)


def test_number_of_unknown_connections_is_bounded_and_members_can_connect(cluster: Cluster) -> None:
    node = cluster.leader()
    crowd = [connect(node) for _ in range(600)]
    try:
        until(lambda: count(node, "flood") > 0)
        assert count(node, "strangers") <= 256
        node.execute(commands.put("k", "v"), timeout=20)
        other = next(peer for peer in cluster.nodes.values() if peer is not node)
        other.stop()
        other.start()
        until(lambda: node.status()["connections"]["members"] == 2)
    finally:
        for connection in crowd:
            connection.close()


def test_member_of_another_cluster_at_a_known_address_does_no_harm(cluster: Cluster) -> None:
    members = {id: (name, str(address)) for id, (name, address) in cluster.nodes["a"].first_members.items()}
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        other_cluster_node = NativeNode("z", 9, {**members, 9: ("z", f"127.0.0.1:{listener.getsockname()[1]}")},
                             durability="memory", listen=listener.dup())  # fmt: skip
        before = {name: count(node, "wrong_cluster") for name, node in cluster.nodes.items()}
        with other_cluster_node:
            until(lambda: all(count(node, "wrong_cluster") > before[name] for name, node in cluster.nodes.items()))
            assert other_cluster_node.status()["leader"] is None
            assert count(other_cluster_node, "members") == 0
    assert {node.name for node in cluster.running} == set(NAMES[:3])
    cluster.nodes["a"].execute(commands.put("k", "v"), timeout=20)
