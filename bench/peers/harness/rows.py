"""The measurements, which are the same for every system."""

from __future__ import annotations

import enum
import os
import random
import signal
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from common.workloads import p99
from peers.harness.members import Deployment, PeerFailed

Figures = dict[str, Any]
Measure = Callable[[Deployment, float], Figures | None]
"""Measures a system for about so many seconds. Returns None if the system does not support the row."""


class Phase(enum.IntEnum):
    """The order of a turn. Each phase may leave work behind that would disturb the earlier ones."""

    LATENCY = 0
    CONTENTION = 1
    THROUGHPUT = 2
    IDLE = 3
    LARGE = 4
    """Measured only on request, because large values stay in the members' memory."""
    FAILURE = 5


@dataclass(frozen=True)
class Row:
    """One measurement: a column of a table, and a panel of the plot."""

    name: str
    table: str
    title: str
    measure: Measure
    kind: str
    """The key under which `Peer.without` excludes this row."""
    phase: Phase
    figure: Literal["p50", "rate", "percent"] = "p50"
    """The figure that ratios and spreads refer to."""
    variant_of: str | None = None
    """The row in whose column this one is shown, on a line of its own."""


def _figures(samples: dict[str, Any] | None) -> Figures | None:
    if samples is None:
        return None
    times = samples["times"]
    if not times:
        raise PeerFailed("no operation finished in time")
    rate = len(times) / samples["elapsed"] if samples["elapsed"] else 0.0
    return {"count": len(times), "p50": statistics.median(times), "p99": p99(times), "rate": rate, "times": times}


def _command(name: str, share: float = 1.0, **arguments: Any) -> Measure:
    """Run a command in the main client. Fast operations get enough samples in a ``share`` of the time."""
    return lambda deployment, seconds: _figures(deployment.main.call(name, seconds=seconds * share, **arguments))


def _idle(deployment: Deployment, seconds: float) -> Figures:
    deployment.usage(seconds / 2)  # the members finish the work of the previous row
    return deployment.usage(seconds)


def _kill_holder(deployment: Deployment, seconds: float) -> Figures | None:
    holder = deployment.extra_client(deployment.leader())
    holder.call("hold", name="inherited")
    delay = random.uniform(0.2, 0.9)  # at a random point between two renewals of the lease
    samples = deployment.main.call("kill_holder", name="inherited", pid=holder.process.pid, delay=delay)
    for member, process in deployment.embedded.items():
        if process is holder:
            deployment.restart(member)
    return _figures(samples)


def _signal_leader(number: signal.Signals) -> Measure:
    def measure(deployment: Deployment, seconds: float) -> Figures | None:
        leader = deployment.stable_leader()
        survivor = random.choice([member for member in range(deployment.peer.members) if member != leader])
        client = deployment.embedded.get(survivor, deployment.main)
        samples = client.call("signal_leader", survivor=survivor, pid=deployment.pid(leader), signal_number=number)
        if number == signal.SIGKILL:
            deployment.restart(leader)
        else:
            os.kill(deployment.pid(leader), signal.SIGCONT)
        return _figures(samples)

    return measure


PUTS = "Durable puts"
READS = "Reads, and idle cost"
LOCKS = "The lock of each library"
LARGE = "Large values and long queues"
FAILURES = "Failures"

# fmt: off
ROWS = [
    Row("put", PUTS, "one put at a time", _command("put"), "put", Phase.LATENCY),
    Row("put-64", PUTS, "64 outstanding, puts/s", _command("flood", 0.8, window=64), "put", Phase.THROUGHPUT, "rate"),
    Row("put-1024", PUTS, "1,024 outstanding, puts/s", _command("flood", 0.8, window=1024), "put", Phase.THROUGHPUT,
        "rate"),
    Row("read", READS, "linearizable read", _command("read", 0.3), "read", Phase.LATENCY),
    Row("local", READS, "local read", _command("read_local", 0.15), "local", Phase.LATENCY),
    Row("lock", LOCKS, "acquire + release", _command("lock"), "lock", Phase.LATENCY),
    Row("lock-background", LOCKS, "`background_release=True`", _command("background_lock"), "lock", Phase.LATENCY,
        variant_of="lock"),
    Row("lock-aio", LOCKS, "in asyncio", _command("lock_in_asyncio"), "lock-aio", Phase.LATENCY),
    Row("lock-64", LOCKS, "64 tasks (or threads), locks/s", _command("flood_locks", tasks=64), "lock",
        Phase.THROUGHPUT, "rate"),
    Row("contend-2", LOCKS, "hand-over, 2 contenders", _command("contend", 0.5, contenders=2), "contend",
        Phase.CONTENTION),
    Row("contend-8", LOCKS, "hand-over, 8 contenders", _command("contend", 0.5, contenders=8), "contend",
        Phase.CONTENTION),
    Row("contend-64", LOCKS, "hand-over, 64", _command("contend", 0.5, contenders=64), "contend", Phase.CONTENTION),
    Row("contend-512", LARGE, "hand-over, 512 contenders", _command("contend", contenders=512), "contend", Phase.LARGE),
    Row("put-10k", LARGE, "put of 10 kB", _command("put", size=10_000), "put", Phase.LARGE),
    Row("put-100k", LARGE, "100 kB", _command("put", size=100_000), "put", Phase.LARGE),
    Row("put-1m", LARGE, "1 MB", _command("put", size=1_000_000), "put", Phase.LARGE),
    Row("rest", READS, "all members idle: % of a core, MiB", _idle, "rest", Phase.IDLE, "percent"),
    Row("inherited", FAILURES, "lock holder killed → next holder", _kill_holder, "inherited", Phase.FAILURE),
    Row("killed", FAILURES, "leader killed → next put", _signal_leader(signal.SIGKILL), "killed", Phase.FAILURE),
    Row("paused", FAILURES, "leader paused → next put", _signal_leader(signal.SIGSTOP), "paused", Phase.FAILURE),
]
# fmt: on
