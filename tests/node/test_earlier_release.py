"""Nodes go back and forth between Quorate 0.7.0 and this build, under writes and snapshots, without an alarm."""

import os
import sys

import pytest

from node.served import SHORT_LOGS, Served

OLD_PYTHON = os.environ.get("QUORATE_8FF98B20_PYTHON")

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not OLD_PYTHON, reason="set QUORATE_8FF98B20_PYTHON")]


def test_nodes_are_upgraded_rolled_back_and_upgraded_again(tmp_path):
    with Served(tmp_path, SHORT_LOGS) as cluster:
        cluster.start("abc", OLD_PYTHON)
        cluster.settle("abc")
        for round, python in enumerate((sys.executable, OLD_PYTHON, sys.executable)):
            for name in "abc":
                cluster.stop(name)
                assert not [line for line in cluster.nodes[name].lines() if " ERROR " in line]
                cluster.put(f"{round}/{name}", 40)  # so the member needs a snapshot
                cluster.start(name, python)
                cluster.settle("abc")
                assert not any(any(status.get("history", {}).values()) for status in cluster.statuses("abc"))
        assert cluster.command("status", "--verify").exit_code == 0
        assert all(cluster.command("get", f"{round}/{name}").exit_code == 0 for round in range(3) for name in "abc")
