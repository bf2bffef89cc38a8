"""The pages in bench/results, and the commands that measure them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Page(NamedTuple):
    commands: Sequence[str]
    """The arguments of `python -m bench`."""
    minutes: float
    """The usual duration on two slow cores."""
    peers: Sequence[str] = ()
    """Names that its first table must contain, because some benchmarks skip a system that is not installed."""
    omitted: Sequence[str] = ()
    """The titles of rows and columns that are not published. That of a first column stands for its whole table."""
    needs_quiet: bool = False
    """For a page of counts: whether other load could change them, by making leases and timeouts expire."""


TIMED = {
    "core": Page(["core --rounds 5"], 1),
    "caller": Page(["caller --only processor elapsed loop --rounds 9"], 0.5, ["redis-py"]),
    "peers": Page(
        [
            "peers --peers quorate-embedded quorate etcd zookeeper consul redis"
            " --rows put put-64 read lock lock-64 contend-8 --turn 1 --rounds 3"
        ],
        4,
        ["etcd", "ZooKeeper", "Consul", "Redis"],
    ),
    "failover": Page(
        ["elections --rounds 3", "peers --peers quorate etcd --rows inherited --no-floor --outage 600 --rounds 3"],
        6.5,
        ["etcd"],
    ),
    "autopilot": Page(["autopilot --rounds 3"], 2),
    "workflows": Page(["workflows --only production --restate restate-server --rounds 3"], 4.5),
    "tasks": Page(
        [
            "tasks --only peers --workloads nodes postgres transaction --kinds plain --send enqueue --trial"
            " --celery --dramatiq --pgqueuer --procrastinate --dbos --seconds 4 --rounds 3"
        ],
        6.5,
    ),
    "drain": Page(
        [
            "tasks --only peers --workloads nodes-backlog postgres-backlog --kinds plain --trial"
            " --dramatiq --pgqueuer --backlog 5000 --rounds 3"
        ],
        4,
    ),
    "components": Page(["app --only-calls --rounds 5"], 0.5, ["encrypted", "xoscar", "grpc.aio"]),
    "replicated": Page(["replicated --commands 0 --rounds 3"], 1, ["PySyncObj"]),
    "standby": Page(["hosting --only standby --standby-rounds 3"], 2.5),
    "stalls": Page(["hosting --only stalls --stall-rounds 3"], 4),
}
"""Times and rates. They need a quiet machine, and each has at least three rounds."""

COUNTED = {
    "hosting": Page(
        ["hosting --only events --procrastinate --celery"],
        9,
        needs_quiet=True,
        omitted=[
            "tasks repeated / not done; longest wait",
            "last repeat, s",
            "wait: median / ninth decile / longest, s",
        ],
    ),
    "sizing": Page(["sizing --copies 100000 --tasks 400"], 5),
    "crowding": Page(
        [
            f"size --traffic {part} --backlog {tasks} --on etcd-3.5 zookeeper-3.8 consul-1.8"
            for part, tasks in [("state", 320), ("state", 1000), ("state", 4000), ("history", 4000)]
        ],
        15,
        omitted=["processor time of the worker for each"],
    ),
    "backlog": Page(
        [f"size --traffic drain --backlog {tasks} --on zookeeper-3.8 consul-1.8" for tasks in (2000, 100_000)],
        20,
        omitted=["processor time of the worker and the proxy for each task"],
    ),
    "balance": Page(["balance"], 5),
    "fleet": Page(["fleet --only requests membership tasks --on nodes --workers 4 10 100"], 3),
    "fleet-postgres": Page(["fleet --only requests membership tasks --on postgres --workers 4 10 100"], 5),
    "fleet-simulated": Page(["fleet --only simulation"], 1),
    "ceilings": Page(["fleet --only ceilings"], 1),
}
"""Counts and processor times. They hardly depend on the machine, so they are counted again only on request."""
