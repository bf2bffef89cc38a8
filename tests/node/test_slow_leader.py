"""Real nodes whose leader has a slow process, disk or link. The benchmark `tails` measures how soon it hands over."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from node.clusters import NAMES, Cluster, free_sockets, members_of, until
from quorate.config import RaftConfig
from quorate.errors import QuorateError
from quorate.node.cluster.membership import read_status
from quorate.node.node import NativeNode, address_of
from quorate.node.reports.metrics import metrics_text
from quorate.store import commands
from quorate.testing import ProcessCluster
from quorate.testing.torture.proxy import Network

STEADY = {"election_timeout_min_ms": 1500, "election_timeout_max_ms": 2000, "disk_stall_ms": 10_000}
"""No election happens by itself, so each new leader is the result of a move."""
PATIENCE = 120.0


def moves_after_put(node, cause):
    with contextlib.suppress(QuorateError):
        node.propose(commands.put("key", "value"))
    return node.status()["slow_leader"][cause]


def test_leader_with_a_slow_disk_hands_over_and_says_why(tmp_path, caplog):
    with Cluster(3, tmp_path, faults=True, config=RaftConfig(**STEADY)) as cluster:
        slow = cluster.leader(PATIENCE)
        cluster.faults[slow.name].slow("sync", seconds=0.3)
        until(lambda: moves_after_put(slow, "disk"), PATIENCE)
        cluster.faults[slow.name].clear()
        successor = cluster.leader(PATIENCE)
        assert successor is not slow
        until(lambda: f"has handed the leadership to {successor.name}, because its disk is slow" in caplog.text)
        line = f'quorate_slow_leader_moves_total{{cause="disk",node="{slow.name}"}} 1.0'
        assert line in metrics_text([slow.status()]).decode().splitlines()


def test_leader_with_a_slow_link_hands_over():
    with Network(seed=1) as network, contextlib.ExitStack() as stack:
        sockets = dict(zip(NAMES, free_sockets(3), strict=False))
        members = members_of(network.open(name, id, address_of(sockets[name])) for id, name in enumerate(sockets, 1))
        nodes = [
            NativeNode(name, id, members, listen=sockets[name], durability="memory", config=RaftConfig(**STEADY))
            for id, name in enumerate(sockets, 1)
        ]
        for node in nodes:
            stack.enter_context(node)
        slow = until(lambda: next((node for node in nodes if node.status()["role"] == "leader"), None), PATIENCE)
        others = [name for name in sockets if name != slow.name]
        network.set([pair for other in others for pair in ((slow.name, other), (other, slow.name))], delay_ms=80)
        until(lambda: moves_after_put(slow, "link"), PATIENCE)
        until(lambda: slow.status()["leader"] in others, PATIENCE)


def test_throttled_leader_hands_over():
    with ProcessCluster(durability="memory", config=RaftConfig(**STEADY)) as cluster:
        slow = cluster.leader(PATIENCE)
        other = next(address for name, address in cluster.members.items() if name != slow)
        term, pid = until(lambda: read_status(other, None))["term"], cluster.pid(slow)
        deadline = time.monotonic() + PATIENCE
        while read_status(other, None).get("term", term) == term:
            assert time.monotonic() < deadline
            os.kill(pid, signal.SIGSTOP)
            time.sleep(0.18)
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.02)
        until(lambda: cluster.status(slow)["slow_leader"]["process"], PATIENCE)
        assert cluster.leader(PATIENCE) != slow


@pytest.mark.parametrize("case", ["all are slow", "it is turned off"])
def test_slow_leader_stays(tmp_path, case):
    config = RaftConfig(**STEADY, move_slow_leader=case != "it is turned off")
    with Cluster(3, tmp_path, faults=True, config=config) as cluster:
        leader = cluster.leader(PATIENCE)
        for name in cluster.nodes if case == "all are slow" else [leader.name]:
            cluster.faults[name].slow("sync", seconds=0.25)
        syncs = leader.status()["disk"]["syncs"]
        until(lambda: moves_after_put(leader, "disk") or leader.status()["disk"]["syncs"] > syncs + 20, PATIENCE)
        assert not any(leader.status()["slow_leader"].values())
        for faults in cluster.faults.values():
            faults.clear()


@pytest.mark.slow
@pytest.mark.exclusive
@pytest.mark.timeout(900)
def test_full_load_beside_busy_loops_moves_no_leader():
    seconds = 600
    with ProcessCluster() as cluster, contextlib.ExitStack() as stack:
        end = time.monotonic() + seconds
        spin = f"import time\nend = time.monotonic() + {seconds}\nwhile time.monotonic() < end: pass"
        for _ in range(os.cpu_count()):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", spin])).kill)

        def flood(client):
            puts = 0
            while time.monotonic() < end:
                with contextlib.suppress(QuorateError):  # an election under this load is no move
                    puts += len(client.put_many((f"key/{number}", bytes(100)) for number in range(5000)))
            return puts

        with ThreadPoolExecutor(2) as threads:
            assert all(threads.map(flood, [cluster.client(), cluster.client()]))
        assert [sum(cluster.status(name)["slow_leader"].values()) for name in cluster.names] == [0, 0, 0]
