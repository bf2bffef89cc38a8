"""The log has a bound when snapshots fail or are cut short, a node says so, and a start needs little memory."""

import contextlib
import errno
import logging
import subprocess
import sys
from dataclasses import replace

import pytest

from cli.running import PATIENCE, invoke
from node.clusters import PATIENT, Cluster, until
from quorate.errors import Indeterminate, NotHappened, Overloaded
from quorate.node.memory import MIB
from quorate.node.node import NativeNode
from quorate.node.reports.snapshots import SnapshotLog
from quorate.raft import BUILD
from quorate.storage import Faults
from quorate.store import commands

EAGER = replace(PATIENT, snapshot_log_bytes=MIB)
NEVER = replace(PATIENT, snapshot_log_bytes=0)
INTERVAL = 8 * MIB
"""The smallest one from which the bound is computed."""


def snapshot(node):
    return node.status()["snapshot"]


def write(node, mebibytes, *, keys=1):
    for number in range(2 * mebibytes):
        command = commands.put(f"key/{number % keys}", bytes(MIB // 2))

        def is_written(command=command):
            with contextlib.suppress(Indeterminate, NotHappened):  # the leader has changed
                return node.execute(command, timeout=PATIENCE)

        until(is_written, PATIENCE)


def flood(node):
    for _ in range(100):
        node.execute(commands.put("key", bytes(MIB // 2)), timeout=PATIENCE)


def alone(folder, config, **options):
    return NativeNode("a", 1, {1: ("a", "unix:/unused")}, data_dir=folder, listen=None, config=config, **options)


# Snapshots that are cut short


def test_snapshot_that_was_due_at_the_start_is_finished_by_a_stop(tmp_path):
    faults = Faults()
    with alone(tmp_path, NEVER, segment_bytes=4 * MIB) as node:
        write(node, 3, keys=3)
    faults.slow("write", seconds=0.5, path=".part", times=2)
    with alone(tmp_path, replace(PATIENT, snapshot_log_bytes=2 * MIB), faults=faults) as node:
        assert until(lambda: (seen := snapshot(node))["making"] and seen)["overdue"]
    assert len(list(tmp_path.glob("snapshots/*.snap"))) == 1


def test_snapshot_becomes_overdue_and_at_last_holds_writes_back(tmp_path, caplog):
    with Cluster(1, tmp_path, config=EAGER, faults=True) as cluster:
        node, faults = cluster.leader(), cluster.faults["a"]
        faults.shorten("write", limit=64, path=".part")
        faults.slow("write", seconds=0.2, path=".part")
        write(node, 1)
        assert not until(lambda: (seen := snapshot(node))["making"] and seen)["overdue"]
        write(node, 1)
        until(lambda: snapshot(node)["overdue"])
        with pytest.raises(Overloaded):
            flood(node)
        assert 4 * INTERVAL <= snapshot(node)["log_bytes"] < 4 * INTERVAL + 2 * MIB
        until(lambda: "snapshots take too long" in caplog.text)
        faults.clear()
        write(node, 1)


# Snapshots that fail


def test_failing_snapshots_bound_the_log_and_are_reported(tmp_path, caplog):
    caplog.set_level(logging.INFO, "quorate.node")
    with Cluster(1, tmp_path, config=EAGER, faults=True) as cluster:
        node, url = cluster.leader(), f"quorate://{cluster.leader().address}"
        cluster.faults["a"].fail("write", error=errno.EIO, path=".part")
        write(node, 2)
        until(lambda: "snapshots fail" in caplog.text)
        assert "EIO" in caplog.text
        with pytest.raises(Overloaded, match="snapshots fail"):
            flood(node)
        assert 3 * INTERVAL <= snapshot(node)["log_bytes"] < 3 * INTERVAL + 2 * MIB
        until(lambda: any(record.levelname == "ERROR" and "no room" in record.message for record in caplog.records))
        shown = invoke("status", "--url", url, cwd=tmp_path)
        assert (shown.exit_code, "a: snapshots fail" in shown.output, "EIO" in shown.output) == (1, True, True)

        node.execute(commands.delete("key"), timeout=PATIENCE)
        assert node.reader.get("key") is None
        cluster.faults["a"].clear()
        write(node, 1)
        until(lambda: "a snapshot has shortened the log" in caplog.text)
        assert invoke("status", "--url", url, cwd=tmp_path).exit_code == 0


def test_cluster_goes_on_without_a_leader_whose_snapshots_fail(tmp_path):
    with Cluster(3, tmp_path, config=EAGER, faults=True) as cluster:
        failing = cluster.leader(PATIENCE)
        other = next(node for node in cluster.running if node is not failing)
        cluster.faults[failing.name].fail("write", path=".part")
        write(other, 50)
        assert cluster.leader(PATIENCE) is not failing
        assert snapshot(failing)["log_bytes"] < 5 * INTERVAL
        cluster.faults[failing.name].clear()
        other.execute(commands.put("last", "value"), timeout=PATIENCE)
        until(lambda: failing.reader.get("last") and not snapshot(failing)["failing"], PATIENCE)


def test_log_repeats_trouble_once_a_minute_and_has_passing_failures(caplog):
    log = SnapshotLog("a")
    for now, failed, is_failing in (0, 1, False), (1, 2, False), (2, 3, True), (3, 4, True), (62, 4, True):
        seen = {"failed": failed, "failing": is_failing, "log_full": False, "log_bytes": now * MIB, "trouble": "EIO"}
        log.check({"snapshot": seen}, now)
    assert [message.partition(";")[0] for message in caplog.messages] == [
        "a snapshot has failed: EIO",
        "snapshots fail (EIO), so its log has grown to 2 MiB",
        "snapshots fail (EIO), so its log has grown to 62 MiB",
    ]


# A start with a long log

START = r"""
import re, sys
from quorate.config import RaftConfig
from quorate.node.node import NativeNode

def peak():
    with open("/proc/self/status") as file:
        return int(re.search(r"VmHWM:\s*(\d+)", file.read())[1]) * 1024

before, config = peak(), RaftConfig(snapshot_log_bytes=0)
with NativeNode("a", 1, {1: ("a", "unix:/unused")}, data_dir=sys.argv[1], listen=None, config=config) as node:
    node.wait_ready(100)
    print(peak() - before, node.reader.count("key/", "key0"))
"""


@pytest.mark.skipif(BUILD in ("sanitize", "thread"), reason="the sanitizer has an allocator of its own")
def test_start_needs_less_memory_than_the_log(tmp_path):
    with alone(tmp_path, NEVER, segment_bytes=4 * MIB) as node:
        write(node, 96, keys=4)
    output = subprocess.check_output([sys.executable, "-c", START, str(tmp_path)], timeout=100)
    growth, keys = map(int, output.split())
    assert keys == 4
    assert growth < 48 * MIB  # with 16 MiB of history for watches


def test_entries_that_a_start_has_dropped_from_memory_reach_a_follower(tmp_path):
    with Cluster(3, tmp_path, config=NEVER) as cluster:
        cluster.leader(PATIENCE)
        first, second, lagging = cluster.nodes.values()
        lagging.stop()
        for _ in range(2):  # in several terms
            write(first, 6, keys=12)
            for node in first, second:
                node.stop(hand_over=0)
            for node in first, second:
                node.start()
        assert first.status()["memory"]["log_bytes"] < 6 * MIB
        lagging.start()
        lagging.wait_ready(PATIENCE)
        assert lagging.reader.count("key/", "key0") == 12
        assert invoke("status", "--verify", "--url", f"quorate://{first.address}", cwd=tmp_path).exit_code == 0
