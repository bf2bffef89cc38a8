"""Nodes log warnings about unexpected callers, clients and members."""

from __future__ import annotations

import logging
import shutil
import socket
from pathlib import Path

import pytest

from node.client_wire import WireClient, client_hello
from node.clusters import Cluster, free_sockets, until
from quorate.node.node import NativeNode
from quorate.node.reports.warnings import WARNINGS, CounterChanges


def test_every_warning_has_a_counter() -> None:
    with NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None) as node:
        status = node.status()
    for counter in WARNINGS:
        group, name = counter.split(".")
        assert status[group][name] == 0


def test_counter_is_reported_once_per_change_and_at_most_every_ten_seconds() -> None:
    changes = CounterChanges()
    assert changes.report({"connections": {"stranger": 0}}, now=0.0) == []
    assert changes.report({"connections": {"stranger": 5}, "clients": {"slow": 1}}, now=1.0) == [
        ("connections.stranger", 5), ("clients.slow", 1)
    ]  # fmt: skip
    assert changes.report({"connections": {"stranger": 500}}, now=10.0) == []
    assert changes.report({"connections": {"stranger": 501}}, now=11.0) == [("connections.stranger", 496)]
    assert changes.report({"connections": {"stranger": 501}}, now=100.0) == []


def test_node_warns_about_unknown_callers(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "quorate"), Cluster(1) as cluster:
        node = cluster.leader()
        address = node.first_members[node.id][1]
        for _ in range(20):
            with socket.create_connection((address.host, address.port)) as stranger:
                stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            with WireClient(node, hello=client_hello(b"someone else's..")) as client:
                client.wait_closed()
        until(lambda: len(caplog.records) >= 2, 20)
        kinds = {record.__dict__["fields"]["kind"] for record in caplog.records}
        assert {"stranger", "wrong_cluster"} <= kinds
        assert len(caplog.records) < 6
        assert all(record.__dict__["fields"]["node"] == "a" for record in caplog.records)


def test_nodes_log_how_to_repair_a_member_that_lost_its_disk(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    with caplog.at_level(logging.WARNING, "quorate"), Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        until(lambda: all(member.incarnation for member in leader.members()))
        wiped = next(node for node in cluster.nodes.values() if node is not leader)
        wiped.stop()
        shutil.rmtree(tmp_path / wiped.name)
        wiped.start()

        def cure_is_logged() -> bool:
            messages = [record.getMessage() for record in caplog.records]
            cures = [words for words in messages if f"quorate members remove {wiped.name}" in words]
            return bool(cures) and any("`quorate status`" in words for words in messages)

        until(cure_is_logged, 30)


def test_node_logs_no_callers_while_a_member_is_unreachable() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        address = silent.getsockname()
        with socket.create_connection(address):  # fills the queue, so that later connections get no answer
            members = {1: ("a", "127.0.0.1:0"), 2: ("b", f"127.0.0.1:{address[1]}")}
            with free_sockets(1)[0] as own:
                members[1] = ("a", f"127.0.0.1:{own.getsockname()[1]}")
                with NativeNode("a", 1, members, durability="memory", listen=own) as node:
                    began = node.status()["steps"]
                    until(lambda: node.status()["steps"] > began + 20, 30)
                    assert node.status()["connections"]["slow"] == 0
