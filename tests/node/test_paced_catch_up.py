"""A member that catches up is sent its data with pauses, unless writes wait for that member."""

from dataclasses import replace

import pytest

from node.clusters import Cluster, until
from node.test_catching_up import PATIENCE, SHORT_TAIL, followers
from node.test_snapshots import fill, snapshot
from quorate import QuorateError
from quorate.store import commands

WAYS = {"entries": SHORT_TAIL, "snapshot": replace(SHORT_TAIL, snapshot_log_bytes=500_000, snapshot_chunk_bytes=4096)}


def leave_behind(cluster, way):
    """Return the leader, a follower that is stopped and far behind, and the other follower."""
    leader = cluster.leader(PATIENCE)
    away, other = followers(cluster, leader)
    away.stop()
    fill(leader, 0, 3_000)
    if way == "snapshot":
        until(lambda: fill(leader, 0, 500) or snapshot(leader)["log_base"] > 3_000, PATIENCE)
    return leader, away, other


def is_written(node, timeout):
    try:
        node.execute(commands.put("key", "value"), timeout=timeout)
    except QuorateError:
        return False
    return True


@pytest.mark.parametrize("way", WAYS)
def test_sending_yields_while_a_majority_writes(tmp_path, way):
    with Cluster(3, tmp_path, config=WAYS[way], faults=True) as cluster:
        leader, away, _ = leave_behind(cluster, way)
        cluster.faults[leader.name].slow("read", seconds=0.1)  # so that the follower cannot finish between two writes
        away.start()
        until(lambda: is_written(leader, PATIENCE) and snapshot(leader)["paced_reads"], PATIENCE)
        cluster.faults[leader.name].clear()


@pytest.mark.parametrize("way", WAYS)
def test_sending_does_not_yield_to_writes_that_wait_for_it(tmp_path, way):
    with Cluster(3, tmp_path, config=WAYS[way]) as cluster:
        leader, away, other = leave_behind(cluster, way)
        other.stop()
        assert not is_written(leader, 0.5)
        before = snapshot(leader)
        away.start()
        until(lambda: is_written(leader, 0.02) or is_written(leader, 0.2), PATIENCE)
        after = snapshot(leader)
        assert after["entries_fetched"] + after["chunks_sent"] > before["entries_fetched"] + before["chunks_sent"]
        assert after["paced_reads"] == before["paced_reads"]
