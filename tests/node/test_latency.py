"""The histograms of commits, syncs and the loop's lateness, and counts that take several turns of the loop."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from node.clusters import Cluster, until
from quorate.engine import messages
from quorate.node.cluster.membership import read_status
from quorate.node.reports.metrics import metrics_text
from quorate.store import _store, commands
from quorate.testing import ProcessCluster


def slower_than(times, bound_us):
    return times["count"] - times["below_us"][str(bound_us)]


def test_slow_disk_shows_in_syncs_and_commits(tmp_path):
    with Cluster(1, tmp_path, faults=True) as cluster:
        node = cluster.leader()
        before = node.status()["latency"]
        cluster.faults["a"].slow("sync", seconds=0.02)
        for _ in range(5):
            node.execute(commands.put("key", "value"), timeout=60.0)
        status = node.status()
        for latency in (status["latency"], until(lambda: read_status(node.address, None))["latency"]):
            for name in ("commit", "sync"):
                assert slower_than(latency[name], 16384) >= slower_than(before[name], 16384) + 5
                assert 16384 < latency[name]["p99_us"] <= latency[name]["max_us"] < latency[name]["sum_us"]
        families = {one.name: one for one in text_string_to_metric_families(metrics_text([status]).decode())}
        for key, name in (("commit", "commit"), ("sync", "log_sync"), ("loop", "loop_lateness")):
            family, times = families[f"quorate_{name}_seconds"], status["latency"][key]
            buckets = {sample.labels["le"]: sample.value for sample in family.samples if "le" in sample.labels}
            assert family.type == "histogram"
            assert list(buckets.values()) == sorted(buckets.values())
            assert (buckets["0.016384"], buckets["+Inf"]) == (times["below_us"]["16384"], times["count"])


def test_pause_of_the_process_shows_in_the_lateness_of_the_loop():
    with ProcessCluster(1, durability="memory") as cluster:
        until(lambda: cluster.status("a")["latency"]["loop"]["count"])
        cluster.pause("a")
        assert not read_status(cluster.members["a"], None)  # which waits for a second
        cluster.resume("a")
        until(lambda: slower_than(cluster.status("a")["latency"]["loop"], 262144))


def test_large_count_takes_several_turns_and_shows_one_revision():
    keys = [b"%06d" % number for number in range(200_000)]
    with Cluster(1) as cluster:
        node = cluster.leader()
        for first in range(0, len(keys), 2000):
            for reply in [node.propose(commands.put(key, b""), timeout=60.0) for key in keys[first : first + 2000]]:
                reply.wait()

        def ask(start, end):
            return node.ask(messages.Kind.QUERY, messages.count_query(start, end, local=True), timeout=60.0)

        ranges = [(b"", b""), (b"000017", b"199990"), (b"05", b"0500015"), (b"1", b""), (b"2", b""), (b"1", b"0")]
        for (start, end), reply in [(bounds, ask(*bounds)) for bounds in ranges]:
            assert _store.decode_count(reply.wait()[1])[1] == node.reader.count(start, end)
        turns = node.status()["turns"]
        ask(b"", b"").wait()
        assert node.status()["turns"] >= turns + 3

        # Each deletion is one revision, at the end or at the beginning of the range.
        revision, replies = node.reader.revision, []
        for number in range(100):
            replies.append(ask(b"", b""))
            node.propose(commands.delete(keys[-number - 1 if number % 2 else number]), timeout=60.0)
        for seen, count in (_store.decode_count(reply.wait()[1]) for reply in replies):
            assert count == len(keys) - (seen - revision)
