"""The status of nodes as Prometheus text, by prometheus-client.

This file names the numbers of ``status()`` and describes them. It does not depend on HTTP.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from quorate._process.fork_delay import lazy_import
from quorate.errors import ConfigError
from quorate.version import __version__

__all__ = ["CONTENT_TYPE", "metrics_available", "metrics_text"]

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

MISSING: Final = "Prometheus metrics need prometheus-client: pip install prometheus-client"

ROLES: Final = ("follower", "pre_candidate", "candidate", "leader")

NODE_METRICS: Final[tuple[tuple[str, str, str, str], ...]] = (
    # (where in status(), name, kind, meaning); a dot goes one level down
    ("term", "term", "gauge", "Raft term of this node."),
    ("commit", "commit_index", "gauge", "Log index of the last entry that this node knows to be committed."),
    ("applied", "applied_index", "gauge", "Log index of the last entry applied to this node's store."),
    ("last_index", "last_index", "gauge", "Log index of the last entry in this node's log."),
    ("durable_index", "durable_index", "gauge", "Log index of the last entry that is on this node's disk."),
    ("elections", "elections", "counter", "Elections started by this node."),
    ("leader_changes", "leader_changes", "counter", "Leader changes seen by this node."),
    ("uptime", "uptime_seconds", "gauge", "Seconds since the node started."),
    ("sessions", "sessions", "gauge", "Client sessions in this node's store."),
    ("disk.full", "disk_full", "gauge", "1 while there is no disk space for the next segment of the log."),
    ("disk.lost", "files_lost", "gauge", "1 if files that the running node needs were deleted or replaced."),
    ("disk.durable", "durable", "gauge", "1 if acknowledged writes are on disk, 0 with durability=memory."),
    ("disk.bytes", "disk_written_bytes", "counter", "Payload bytes written to the log since the start."),
    ("disk.batches", "disk_batches", "counter", "Batches written to the log; entries that arrive together share one."),
    (
        "disk.sync_max_us",
        "disk_sync_longest_seconds",
        "gauge",
        "Longest fdatasync of the log since the start, in seconds.",
    ),
    ("snapshot.made", "snapshots", "counter", "Snapshots that this node has written."),
    ("snapshot.failed", "snapshot_failures", "counter", "Snapshots that could not be written, sent or installed."),
    ("snapshot.failing", "snapshot_failing", "gauge", "1 if the last snapshot that this node began has failed."),
    ("snapshot.log_bytes", "snapshot_log_bytes", "gauge", "Size of the log since the last snapshot."),
    ("snapshot.log_full", "log_full", "gauge", "1 while the log takes no writes until a snapshot has ended."),
    ("queues.output_bytes", "output_queued_bytes", "gauge", "Bytes queued for members and clients."),
    ("memory.resident", "memory_resident_bytes", "gauge", "Resident memory of the process."),
    ("memory.log_bytes", "memory_log_bytes", "gauge", "Payload bytes of the log that are in memory."),
    ("memory.log_entries", "memory_log_entries", "gauge", "Entries of the log that are in memory."),
    ("history.differs", "history_differs", "gauge", "Members whose history is known to differ from this node's."),
    (
        "history.rollbacks",
        "history_rollbacks",
        "counter",
        "Times that this node, or a follower while this node led, had lost entries that it had acknowledged.",
    ),
    ("history.missing", "history_missing_entries", "gauge", "Acknowledged entries that this node still lacks."),
    ("other_cluster.nodes", "other_cluster_nodes", "gauge", "Nodes of a second cluster that this node has found."),
    ("duplicates.count", "duplicate_nodes", "gauge", "Running nodes that share their id with another one."),
    ("pilot_errors.count", "pilot_errors", "counter", "Unexpected errors in the thread that manages the members."),
    ("kept_folders.bytes", "kept_folders_bytes", "gauge", "Size of the files that are kept from former clusters."),
    ("turns", "loop_turns", "counter", "Iterations of the node's native loop."),
)
FOLLOWER_METRICS: Final = (
    ("match", "follower_match_index", "Log index of the last entry known to be on the follower's disk. Leader only."),
    ("lag", "follower_lag_entries", "Entries of the leader's log that the follower is not known to have. Leader only."),
    ("silent", "follower_silent_seconds", "Seconds since the leader last heard from the follower. Leader only."),
)
HISTOGRAMS: Final = (
    ("commit", "commit_seconds", "Time from appending entries until a majority has them on disk. Leader only."),
    ("sync", "log_sync_seconds", "Durations of fdatasync on the log."),
    ("loop", "loop_lateness_seconds", "How late the node's loop ran a timer, because it was busy or waited for a CPU."),
)
OPEN_CONNECTIONS: Final = ("members", "strangers", "clients")
"""Open connections. The other numbers under ``connections`` count events."""


def metrics_available() -> bool:
    """Return whether prometheus-client is installed."""
    return importlib.util.find_spec("prometheus_client") is not None


def metrics_text(statuses: Sequence[Mapping[str, Any]]) -> bytes:
    """Return the ``status()`` of some nodes as text for a scrape. Numbers that a node does not have are left out.

    Raises ConfigError if prometheus-client is not installed.

    >>> 'quorate_term{node="a"} 3.0' in metrics_text([{"name": "a", "term": 3}]).decode().splitlines()
    True
    """
    try:
        with lazy_import():
            from prometheus_client import CollectorRegistry, generate_latest
    except ImportError:
        raise ConfigError(MISSING) from None
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(statuses))
    return generate_latest(registry)


class _Collector:
    """A collector for one scrape, with the interface that prometheus-client expects."""

    def __init__(self, statuses: Sequence[Mapping[str, Any]]) -> None:
        self.statuses = statuses

    def collect(self) -> Iterator[Any]:
        with lazy_import():
            from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

        def gauge(name: str, meaning: str, *labels: str) -> Any:
            return GaugeMetricFamily(f"quorate_{name}", meaning, labels=["node", *labels])

        info = gauge("info", "Version and build of this node.", "version", "durability", "poller")
        metrics = {
            name: (CounterMetricFamily if kind == "counter" else GaugeMetricFamily)(
                f"quorate_{name}", meaning, labels=["node"]
            )
            for _, name, kind, meaning in NODE_METRICS
        }
        roles = gauge("role", "1 for the current role of this node.", "role")
        leader = gauge("leader_known", "1 if this node knows a leader, with its name.", "leader")
        syncs = Metric("quorate_disk_sync_seconds", "Recent durations of fdatasync on the log.", "summary")
        followers = {key: gauge(name, meaning, "follower") for key, name, meaning in FOLLOWER_METRICS}
        queues = gauge("queue_depth", "Lengths of the queues inside the node.", "queue")
        open_connections = gauge("connections", "Open connections.", "kind")
        events = CounterMetricFamily(
            "quorate_connection_events",
            "Events on connections to members; sent and received count messages.",
            labels=["node", "event"],
        )
        clients = gauge("clients", "Open client connections.")
        client_events = CounterMetricFamily(
            "quorate_client_events",
            "Events on client connections; sent and received count bytes.",
            labels=["node", "event"],
        )
        for status in self.statuses:
            node = str(status.get("name", ""))
            words = [str(status.get(key, "")) for key in ("durability", "poller")]
            info.add_metric([node, str(status.get("version", __version__)), *words], 1.0)
            for path, name, _, _ in NODE_METRICS:
                value = _at(status, path)
                if value is not None:
                    metrics[name].add_metric([node], value / 1e6 if path.endswith("_us") else float(value))
            if "role" in status:
                for role in ROLES:
                    roles.add_metric([node, role], float(status["role"] == role))
            if "leader" in status:
                leader.add_metric([node, str(status["leader"] or "")], float(bool(status["leader"])))
            _add_syncs(syncs, node, status.get("disk") or {})
            for follower, stats in (status.get("followers") or {}).items():
                for key, family in followers.items():
                    if stats.get(key) is not None:
                        family.add_metric([node, follower], stats[key])
            for queue, depth in (status.get("queues") or {}).items():
                if queue != "output_bytes":
                    queues.add_metric([node, queue], depth)
            for kind, count in (status.get("connections") or {}).items():
                if isinstance(count, int):
                    (open_connections if kind in OPEN_CONNECTIONS else events).add_metric([node, kind], count)
            for kind, count in (status.get("clients") or {}).items():
                if kind == "connected":
                    clients.add_metric([node], count)
                else:
                    client_events.add_metric([node, kind], count)
        yield from (
            info,
            *metrics.values(),
            roles,
            leader,
            syncs,
            *followers.values(),
            queues,
            open_connections,
            events,
        )
        yield from (clients, client_events)
        yield from self._latencies()

    def _latencies(self) -> Iterator[Any]:
        with lazy_import():
            from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

        for key, name, meaning in HISTOGRAMS:
            family = HistogramMetricFamily(f"quorate_{name}", meaning, labels=["node"])
            for status in self.statuses:
                if times := status.get("latency", {}).get(key):
                    buckets = [(str(int(bound) / 1e6), count) for bound, count in times["below_us"].items()]
                    buckets.append(("+Inf", times["count"]))
                    family.add_metric([str(status.get("name", ""))], buckets, times["sum_us"] / 1e6)
            yield family
        hand_overs = CounterMetricFamily(
            "quorate_slow_leader_moves",
            "Times that this node handed the leadership over, because its process, disk or link was slow.",
            labels=["node", "cause"],
        )
        for status in self.statuses:
            for cause, count in status.get("slow_leader", {}).items():
                hand_overs.add_metric([str(status.get("name", "")), cause], count)
        yield hand_overs


def _add_syncs(syncs: Any, node: str, disk: Mapping[str, Any]) -> None:
    if "syncs" not in disk:
        return
    name = "quorate_disk_sync_seconds"
    for quantile, key in (("0.5", "sync_p50_us"), ("0.99", "sync_p99_us")):
        syncs.add_sample(name, {"node": node, "quantile": quantile}, disk[key] / 1e6)
    syncs.add_sample(f"{name}_count", {"node": node}, disk["syncs"])
    syncs.add_sample(f"{name}_sum", {"node": node}, disk["sync_sum_us"] / 1e6)


def _at(status: Mapping[str, Any], path: str) -> float | None:
    value: Any = status
    for part in path.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value if isinstance(value, (int, float)) else None
