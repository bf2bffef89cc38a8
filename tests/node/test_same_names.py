"""Two clusters whose members have the same names, as staging and production often do, stay apart."""

from __future__ import annotations

import socket
from pathlib import Path

from node.clusters import PATIENT, Cluster, closed, free_sockets, members_of, until
from node.fake_member import KIND_ASK, MEMBERS_ORIGIN, FakeMember, frame
from quorate.node.cluster.membership import REQUEST_MEMBERS, member_id
from quorate.node.node import NativeNode
from quorate.store import Store, commands

PATIENCE = 20.0


def origin_frame(origin: bytes) -> bytes:
    return frame(KIND_ASK, bytes(12) + bytes([REQUEST_MEMBERS, MEMBERS_ORIGIN]) + origin)


def refused(node: NativeNode) -> int:
    return int(node.status()["connections"]["wrong_cluster"])


def join(cluster: Cluster, name: str, path: Path, listener: socket.socket) -> NativeNode:
    leader = cluster.leader()
    addresses = [str(leader.first_members[leader.id][1])]
    return NativeNode(name, None, {}, join=addresses, listen=listener, config=PATIENT, data_dir=path)


def test_node_of_another_cluster_cannot_join_as_a_new_member(tmp_path: Path) -> None:
    """Both clusters have a member c that was added later. Here c of staging starts as c of production."""
    with Cluster(2, tmp_path / "production") as production:
        for number in range(
            100
        ):  # its configuration is the newer one, so c cannot tell by its own that these are others
            production.leader().execute(commands.put("where", f"production {number}"))
        with Cluster(2, tmp_path / "staging") as staging:
            staging.leader().execute(commands.put("where", "staging"))
            [listener] = free_sockets(1)
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            with join(staging, "c", tmp_path / "staging" / "c", listener) as node:
                staging.leader().add_member("c", address)
                until(lambda: node.reader.get("where"), PATIENCE)
        [listener] = free_sockets(1)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        production.leader().add_member("c", address, id=member_id("c"), promote=False)
        with join(production, "c", tmp_path / "staging" / "c", listener) as node:
            until(lambda: refused(node) or any(refused(node) for node in production.nodes.values()), PATIENCE)
            production.leader().execute(commands.put("where", "still production"))
            assert node.status()["leader"] is None
            assert node.reader.get("where").value == b"staging"


def test_connection_from_another_origin_is_closed() -> None:
    own, other = free_sockets(2)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in (own, other))
    node = NativeNode("a", 1, members, listen=own, config=PATIENT, durability="memory")
    with node, FakeMember(node, 2, other) as member:
        member.connect()
        member.accept()
        while not member.origin:
            member.follow_once()
        assert member.origin != bytes(16)
        # Wait for the node's hello. If it read this connection after the next one, it would refuse both.
        assert member.connect(origin_frame(member.origin)).recv(1)
        member.send("HeartbeatResponse", term=member.term, round=0)
        assert refused(node) == 0
        with member.connect(origin_frame(b"another cluster.")) as connection:
            assert closed(connection)
        until(lambda: refused(node) == 1, PATIENCE)
        # Later connections are refused at their hello, so that they cannot replace the member's own connection.
        with member.connect() as connection:
            assert closed(connection)
        until(lambda: refused(node) == 2, PATIENCE)


def test_store_keeps_its_first_origin_until_a_new_cluster_begins() -> None:
    store = Store()
    store.apply(1, 1, commands.set_version(2, origin=b"1" * 16))
    kept = bytes(store.snapshot().read())
    store.apply(2, 1, commands.set_version(2, origin=b"2" * 16))
    assert b"1" * 16 in bytes(store.snapshot().read())
    again = Store.restore([kept])
    assert bytes(again.snapshot().read()) == kept
    again.rebase(100)
    assert b"1" * 16 not in bytes(again.snapshot().read())
