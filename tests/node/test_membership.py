"""Membership changes in a running cluster: members are added, removed, replaced and moved, or lose their data."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import quorate
from node.clusters import PATIENT, Cluster, free_sockets, until
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError, ConnectionLost, InvalidArgument, NoQuorum, Rejected, RequestTimeout
from quorate.node.cluster.joining import learn
from quorate.node.cluster.membership import Manager, Membership, encode_change, member_id
from quorate.node.node import NativeNode, cluster_of
from quorate.store import commands

PATIENCE = 30.0


def address_of(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(path=tmp_path) as cluster:
        cluster.leader()
        yield cluster


def joiner(cluster: Cluster, name: str, path: Path, *, listen: str | socket.socket | None = None) -> NativeNode:
    """Start a node that is not a member yet. The cluster stops it at the end of the test."""
    node = NativeNode(
        name,
        None,
        {},
        join=[str(address) for _, address in cluster.nodes["a"].first_members.values()],
        data_dir=path / name,
        segment_bytes=1 << 20,
        listen=free_sockets(1)[0] if listen is None else listen,
        config=PATIENT,
    )
    cluster.nodes[name] = node
    return node.start()


def where(node: NativeNode) -> str:
    return str(node.first_members[node.id][1])


def roles(node: NativeNode) -> dict[str, str]:
    return {member.name: member.role for member in node.members()}


def holds(node: NativeNode, key: str, value: bytes) -> bool:
    node.barrier(timeout=PATIENCE)
    return node.reader.value(key) == value


def other_than(cluster: Cluster, *nodes: NativeNode) -> NativeNode:
    return next(node for node in cluster.running if node not in nodes)


def test_every_node_lists_the_same_members(cluster: Cluster) -> None:
    leader = cluster.leader()
    for node in cluster.nodes.values():
        members = node.members()
        assert [(member.name, member.role, member.leader) for member in members] == [
            (name, "voter", name == leader.name) for name in "abc"
        ]
        assert [member.address for member in members] == [where(cluster.nodes[member.name]) for member in members]
        assert {member.name for member in node.members(local=True)} == {"a", "b", "c"}
        assert node.status()["standing"] == "voter"
    until(lambda: all(member.incarnation and member.connected and member.match for member in leader.members()))


def test_new_member_catches_up_and_votes(cluster: Cluster, tmp_path: Path) -> None:
    follower = other_than(cluster, cluster.leader())
    for number in range(200):
        follower.execute(commands.put(f"k{number}", "v"))
    new = joiner(cluster, "d", tmp_path)
    assert new.status()["standing"] == "joining"
    with pytest.raises((NoQuorum, RequestTimeout)):
        new.execute(commands.put("too", "early"), timeout=0.3)
    assert [member.name for member in new.members(local=True)] == []
    member = follower.add_member("d", where(new), promote=False, timeout=PATIENCE)
    assert (member.role, member.id, member.address) == ("learner", member_id("d"), where(new))
    until(lambda: new.status()["standing"] == "learner")
    assert holds(new, "k199", b"v"), "a learner reads, by asking the leader"
    new.execute(commands.put("from", "d"), timeout=PATIENCE)
    assert new.promote_member("d", timeout=PATIENCE).role == "voter"
    assert new.add_member("d", where(new), timeout=PATIENCE).role == "voter", "a repeated change has no effect"
    assert roles(follower) == {"a": "voter", "b": "voter", "c": "voter", "d": "voter"}
    # The new member has a vote and all data, so two of the other members may stop.
    assert new.transfer_leadership("d", timeout=PATIENCE).name == "d"
    until(lambda: cluster.leader() is new)
    new.remove_member("a", timeout=PATIENCE)
    cluster.nodes["a"].stop()
    cluster.nodes["b"].stop()
    new.execute(commands.put("after", "1"), timeout=PATIENCE)
    assert holds(cluster.nodes["c"], "after", b"1")


def test_joined_node_keeps_its_role_after_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    new = joiner(cluster, "d", tmp_path)
    cluster.leader().add_member("d", where(new), timeout=PATIENCE)
    new.stop()
    cluster.leader().execute(commands.put("meanwhile", "1"), timeout=PATIENCE)
    new.start()
    assert holds(new, "meanwhile", b"1")
    assert new.status()["standing"] == "voter"


def test_removed_node_knows_its_removal_and_starts_no_election(cluster: Cluster) -> None:
    leader = cluster.leader()
    removed = other_than(cluster, leader)
    leader.remove_member(removed.name, timeout=PATIENCE)
    until(lambda: removed.status()["standing"] == "removed", PATIENCE)
    term = leader.status()["term"]
    # After a restart, the members tell it again that it was removed.
    removed.stop()
    removed.start()
    until(lambda: removed.status()["standing"] == "removed", PATIENCE)
    assert removed.status()["role"] == "follower"
    leader.execute(commands.put("k", "v"), timeout=PATIENCE)
    assert leader.status()["term"] == term
    with pytest.raises((NoQuorum, RequestTimeout)):
        removed.execute(commands.put("never", "v"), timeout=0.3)


def test_removed_leader_transfers_its_leadership(cluster: Cluster) -> None:
    leader = cluster.leader()
    other = other_than(cluster, leader)
    other.remove_member(leader.name, timeout=PATIENCE)
    other.execute(commands.put("k", "v"), timeout=PATIENCE)
    assert roles(other) == dict.fromkeys(sorted({"a", "b", "c"} - {leader.name}), "voter")
    until(lambda: leader.status()["standing"] == "removed", PATIENCE)


def test_dead_node_is_replaced_in_one_step(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    dead = other_than(cluster, leader)
    dead.stop()
    leader.execute(commands.put("k", "v"), timeout=PATIENCE)
    new = joiner(cluster, "d", tmp_path)
    assert leader.replace_member(dead.name, "d", where(new), timeout=PATIENCE).role == "voter"
    assert sorted(roles(new)) == sorted({"a", "b", "c", "d"} - {dead.name})
    assert holds(new, "k", b"v")
    assert leader.replace_member(dead.name, "d", where(new), timeout=PATIENCE).role == "voter", (
        "a repeated change has no effect"
    )


def test_member_that_lost_its_data_is_refused_until_it_is_added_again(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    wiped = other_than(cluster, leader)
    until(lambda: all(member.incarnation for member in leader.members()))
    wiped.stop()
    shutil.rmtree(tmp_path / wiped.name)
    wiped.start()
    until(lambda: wiped.status()["standing"] == "refused", PATIENCE)

    def trouble() -> str | None:
        return next(member.trouble for member in leader.members() if member.name == wiped.name)

    assert f"quorate members add {wiped.name} {where(wiped)} --promote" in (until(trouble, PATIENCE) or "")
    leader.execute(commands.put("k", "v"), timeout=PATIENCE)
    leader.remove_member(wiped.name, timeout=PATIENCE)
    assert leader.add_member(wiped.name, where(wiped), timeout=PATIENCE).id == wiped.id
    assert holds(wiped, "k", b"v")
    until(lambda: wiped.status()["standing"] == "voter", PATIENCE)


def test_every_member_moves_to_a_new_address_in_turn(cluster: Cluster, tmp_path: Path) -> None:
    for number, name in enumerate("abc"):
        moved = cluster.nodes[name]
        moved.stop()
        (listener,) = free_sockets(1)
        new = NativeNode(
            name,
            moved.id,
            {
                **{id: (other_name, str(at)) for id, (other_name, at) in moved.first_members.items()},
                moved.id: (name, address_of(listener)),
            },
            data_dir=tmp_path / name,
            segment_bytes=1 << 20,
            listen=listener,
            config=PATIENT,
            cluster=cluster_of(moved.first_members),
        )
        cluster.nodes[name] = new
        new.start()
        helper = other_than(cluster, new)
        assert helper.change_address(name, where(new), timeout=PATIENCE).address == where(new)
        new.wait_ready(PATIENCE)
        new.execute(commands.put("moved", str(number)), timeout=PATIENCE)
    for node in cluster.nodes.values():
        assert holds(node, "moved", b"2")
        assert {member.address for member in node.members()} == {where(node) for node in cluster.nodes.values()}


def test_all_members_move_to_new_addresses_at_once(tmp_path: Path) -> None:
    """As when a cluster moves to other machines: each member starts with the new addresses of the others."""
    with Cluster(path=tmp_path) as old:
        old.leader().execute(commands.put("k", "v"), timeout=PATIENCE)
        first = old.nodes["a"].first_members
    sockets = free_sockets(3)
    moved = {id: (name, address_of(listener)) for (id, (name, _)), listener in zip(first.items(), sockets, strict=True)}
    new: dict[str, NativeNode] = {}
    try:
        for (id, (name, _)), listener in zip(moved.items(), sockets, strict=True):
            settings: dict[str, Any] = {"data_dir": tmp_path / name, "segment_bytes": 1 << 20, "config": PATIENT}
            new[name] = NativeNode(name, id, moved, listen=listener, cluster=cluster_of(first), **settings).start()
        for node in new.values():
            node.wait_ready(PATIENCE)
            assert holds(node, "k", b"v")
        # Other nodes and clients get a new address once it is in the log.
        for name, node in new.items():
            assert new["a"].change_address(name, where(node), timeout=PATIENCE).address == where(node)
        assert {member.address for member in new["b"].members()} == {where(node) for node in new.values()}
    finally:
        for node in new.values():
            node.stop()


def test_members_and_clients_connect_over_ipv6(tmp_path: Path) -> None:
    sockets = [socket.socket(socket.AF_INET6) for _ in range(2)]
    try:
        for bound in sockets:
            bound.bind(("::1", 0))
            bound.listen(128)
    except OSError:
        for bound in sockets:
            bound.close()
        pytest.skip("this system has no IPv6 on its loopback")
    members = {
        id: (name, f"[::1]:{listener.getsockname()[1]}")
        for id, (name, listener) in enumerate(zip("ab", sockets, strict=True), 1)
    }
    nodes = [
        NativeNode(name, id, members, durability="memory", listen=listener, config=PATIENT)
        for (id, (name, _)), listener in zip(members.items(), sockets, strict=True)
    ]
    with nodes[0], nodes[1], quorate.connect(f"quorate://{members[1][1]}", timeout=PATIENCE) as client:
        client.put("k", b"v")
        assert {member.address for member in client.members()} == {address for _, address in members.values()}
        assert holds(nodes[1], "k", b"v")


def test_invalid_changes_are_refused_with_a_reason(cluster: Cluster) -> None:
    leader = cluster.leader()
    node = other_than(cluster, leader)
    with pytest.raises(Rejected, match="this name"):
        node.add_member("b", "127.0.0.1:9")
    with pytest.raises(Rejected, match="this id"):
        node.add_member("z", "127.0.0.1:9", id=2)
    with pytest.raises(InvalidArgument, match="invalid member address"):
        node.add_member("z", "nowhere")
    with pytest.raises(Rejected, match="no such member: 'z'"):
        node.remove_member("z")
    with pytest.raises(Rejected, match="no such member: 'z'"):
        node.transfer_leadership("z")
    with pytest.raises(InvalidArgument, match="name"):
        node.add_member("", "127.0.0.1:9")
    for body in (b"", b"\0\1\0", encode_change((1, 5, "x", "h:1"))[:-1], encode_change((9, 1, "", ""))):
        with pytest.raises(InvalidArgument, match="malformed"):
            node._running().ask(9, body, 5.0).wait()
    with pytest.raises(InvalidArgument):
        node._running().ask(10, b"", 5.0).wait()
    with pytest.raises(InvalidArgument):
        Membership.decode(b"x")
    with pytest.raises(ConfigError, match="join="):
        NativeNode("x", 9, {1: ("a", "127.0.0.1:1")}, durability="memory")
    assert roles(node) == {"a": "voter", "b": "voter", "c": "voter"}


def test_change_that_would_lose_the_majority_is_refused(cluster: Cluster) -> None:
    leader = cluster.leader()
    stopped = other_than(cluster, leader)
    stopped.stop()
    left = other_than(cluster, leader)
    # The leader would allow the change until it notices that one member is silent.
    until(lambda: next(member.silent or 0 for member in leader.members() if member.name == stopped.name) > 1, PATIENCE)
    with pytest.raises(Rejected, match="too few"):
        leader.remove_member(left.name)
    leader.remove_member(stopped.name, timeout=PATIENCE)
    assert sorted(roles(leader)) == sorted([leader.name, left.name])


def test_last_voter_cannot_be_removed() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        with pytest.raises(Rejected, match="last voter"):
            node.remove_member("a")
        with pytest.raises(Rejected, match="no other voter answers"):
            node.transfer_leadership()
        with quorate.connect(f"quorate://{where(node)}") as client, pytest.raises(Rejected, match="last voter"):
            client.remove_member("a")  # a remote client gets the reason too


def test_leadership_can_be_transferred_to_every_member(cluster: Cluster) -> None:
    for name in "abcabc":
        requests = cluster.nodes["b"]
        assert requests.transfer_leadership(name, timeout=PATIENCE).name == name
        until(lambda name=name: cluster.leader().name == name)
        requests.execute(commands.put("led by", name), timeout=PATIENCE)
    leader = cluster.leader()
    assert leader.transfer_leadership(timeout=PATIENCE).name != leader.name


def test_stopping_leader_transfers_its_leadership(tmp_path: Path) -> None:
    # The followers ignore closed connections. Without a hand-over, no node could lead yet when stop() returns.
    config = replace(PATIENT, hint_delay_max_ms=1 << 40)

    def hands_over() -> bool:
        leader = cluster.leader(PATIENCE)
        leader.stop(hand_over=PATIENCE)
        leaders = {node.status()["leader"] for node in cluster.running}
        leader.start()
        return bool(leaders - {None, leader.name})

    with Cluster(path=tmp_path, config=config) as cluster:
        # A hand-over gets one election timeout. A busy machine may miss it, but not every time.
        assert any(hands_over() for _ in range(10))


def test_member_addresses_may_be_host_names(tmp_path: Path) -> None:
    sockets = free_sockets(3)
    members = {
        number: (name, f"localhost:{listener.getsockname()[1]}")
        for number, (name, listener) in enumerate(zip("abc", sockets, strict=True), 1)
    }
    nodes = [
        NativeNode(name, id, members, durability="memory", listen=listener, config=PATIENT)
        for (id, (name, _)), listener in zip(members.items(), sockets, strict=True)
    ]
    try:
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_ready(PATIENCE)
        assert nodes[0].execute(commands.put("k", "v"), timeout=PATIENCE).revision
    finally:
        for node in nodes:
            node.stop()


def test_joining_node_reports_that_no_member_answered(tmp_path: Path) -> None:
    (listener,) = free_sockets(1)
    nobody = f"unix:{tmp_path}/nobody"
    with pytest.raises(ConfigError, match="cannot join the cluster: none of its members answered"):
        learn([parse_address(nobody)], timeout=0.2)
    with listener, pytest.raises(ConfigError, match="needs an address"):
        NativeNode("d", None, {}, join=[nobody], durability="memory", listen=None)


def test_membership_change_succeeds_although_its_answer_is_lost(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.leader()
    new = joiner(cluster, "d", tmp_path)
    requests: list[int] = []

    def ask_and_lose_answer(kind: int, body: bytes, timeout: float) -> tuple[int, bytes | None]:
        answer: tuple[int, bytes | None] = node._running().ask(kind, body, timeout).wait()
        requests.append(kind)
        if kind == 9:
            raise ConnectionLost("the answer was lost")
        return answer

    manager = Manager(ask_and_lose_answer)
    assert manager.add("d", where(new), timeout=PATIENCE).role == "voter"
    assert requests.count(9) == 2, "one request to add, one to promote, none repeated"
