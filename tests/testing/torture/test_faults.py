"""The injector restarts nodes that have stopped, which must not hide those that had no reason to."""

from __future__ import annotations

import contextlib
import errno
from pathlib import Path

import pytest

import quorate
from node.clusters import until
from quorate.testing.torture.checks import judge
from quorate.testing.torture.cluster import Cluster
from quorate.testing.torture.faults import FaultInjector
from quorate.testing.torture.proxy import Network
from quorate.testing.torture.record import Record
from quorate.testing.torture.schedule import draw_schedule


@pytest.mark.parametrize("is_planned", [True, False])
def test_node_may_stop_only_for_a_planned_fault(tmp_path: Path, is_planned: bool) -> None:
    record = Record(None, {})
    with (
        (tmp_path / "network.log").open("wb") as log,
        Network(0, log) as network,
        Cluster(1, tmp_path, network, environment={}) as cluster,
        quorate.connect(cluster.url) as client,
    ):
        cluster.start()
        injector = FaultInjector(cluster, client, record)
        if is_planned:
            injector.begin(draw_schedule(0, 10.0, ["failing_sync"], 1)[0])
        else:
            cluster.nodes["a"].child.ask({"command": "fail", "operation": "sync", "error": errno.EIO}, 60)

        def has_stopped() -> bool:
            with contextlib.suppress(quorate.QuorateError):
                client.put("k", b"v", timeout=0.2)
            return cluster.leader() is None

        assert until(has_stopped, 60)
        injector.heal()
    rules = [problem.rule for problem in judge(record.events).problems]
    assert rules == ([] if is_planned else ["unexpected: a node has stopped"])
