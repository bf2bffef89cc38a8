"""The fields of `status()`: lag of each follower, disk times, sessions and memory."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from node.clusters import Cluster, until
from quorate.store import commands
from quorate.store.views import Limit


def test_status_of_a_leader_shows_the_lag_of_each_follower(tmp_path: Path) -> None:
    with Cluster(3, tmp_path) as cluster:
        leader = cluster.leader()
        for number in range(50):
            leader.execute(commands.put(f"key-{number}", b"value"), timeout=20.0)
        others = {name for name in cluster.nodes if name != leader.name}
        seen = until(
            lambda: (
                status
                if set((status := leader.status())["followers"]) == others
                and not any(follower["lag"] for follower in status["followers"].values())
                else None
            ),
            timeout=20.0,
        )
        for follower in seen["followers"].values():
            assert follower["match"] == seen["last_index"] > 50
            assert 0 <= follower["silent"] < 60
            assert follower["learner"] is False
        for name in others:
            assert cluster.nodes[name].status()["followers"] == {}

        stopped = cluster.nodes[min(others)]
        stopped.stop()
        for number in range(20):
            leader.execute(commands.put(f"more-{number}", b"value"), timeout=20.0)
        assert leader.status()["followers"][stopped.name]["lag"] >= 20


def test_status_has_disk_times_and_memory(tmp_path: Path) -> None:
    with Cluster(1, tmp_path) as cluster:
        node = cluster.leader()
        for _ in range(10):
            node.execute(commands.put("key", bytes(1000)), timeout=20.0)
        seen = node.status()
        disk = seen["disk"]
        assert disk["syncs"] >= 10
        assert 0 <= disk["sync_p50_us"] <= disk["sync_p99_us"] <= disk["sync_max_us"] <= disk["sync_sum_us"]
        assert seen["memory"]["log_bytes"] > 10_000
        assert seen["memory"]["log_entries"] > 10
        assert seen["memory"]["resident"] > 1 << 20
        assert seen["sessions"] == 0


def test_status_without_a_disk_counts_no_syncs() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        node.execute(commands.put("key", b"value"), timeout=20.0)
        disk = node.status()["disk"]
        assert (disk["durable"], disk["syncs"], disk["sync_p99_us"]) == (False, 0, 0)


def test_status_has_the_limits_of_the_revision_that_it_names() -> None:
    """`client.limits()` relies on this. The store is ahead of the status until the loop ends its turn."""
    field = str(Limit.SESSION_KEYS.value)
    with Cluster(1) as cluster, ThreadPoolExecutor(1) as pool:
        node = cluster.leader()

        def change() -> dict[int, int]:
            return {
                node.execute(commands.set_limits({Limit.SESSION_KEYS: value}), timeout=60.0).revision: value
                for value in range(1, 3000)
            }

        changes, seen = pool.submit(change), set()
        while not changes.done():
            status = node.status()
            seen.add((status["revision"], status["limits"][field]))
        values = changes.result()
    assert [(revision, value) for revision, value in seen if values.get(revision, value) != value] == []


def test_status_counts_a_write_that_was_acknowledged_before() -> None:
    """Otherwise a worker that has made room in the store would erase a second batch of runs for the same excess."""
    with Cluster(1) as cluster:
        node = cluster.leader()
        before = node.status()["store"]["keys"]
        for count in range(1, 3000):
            node.execute(commands.put(f"key{count}", b""), timeout=60.0)
            assert node.status()["store"]["keys"] == before + count
