"""The pages in bench/results, and the commands that measure them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Page(NamedTuple):
    commands: Sequence[str]
    """The arguments of `python -m bench`."""
    minutes: float
    """The usual duration on two cores."""
    peers: Sequence[str] = ()
    """Names that its first table must contain, because some benchmarks skip a system that is not installed."""
    omitted: Sequence[str] = ()
    """The titles of rows and columns that are not published. That of a first column stands for its whole table."""
    single_round: Sequence[str] = ()
    """The titles of columns that need no range, because three rounds would take too long. The manual must say so."""


TIMED = {
    "core": Page(["core --rounds 5"], 1),
    "caller": Page(
        ["caller --only processor --rounds 9"],
        0.5,
        ["redis-py"],
        omitted=["lock", "local `get`", "a function that looks into a dict", "over its baseline"],  # see `core`
    ),
    "peers": Page(
        [
            "peers --peers quorate-embedded quorate etcd zookeeper consul redis"
            " --rows put put-64 read lock lock-64 contend-8 --turn 1 --rounds 3"
        ],
        4,
        ["etcd", "ZooKeeper", "Consul", "Redis"],
        omitted=["p99"],  # see `tails`
    ),
    "everyday": Page(
        ["everyday --main --faces threads --callers 1 --turn 0.2 --rounds 9"],
        2,
        ["Redis"],
        omitted=["wake-ups of threads"],
    ),
    "inside": Page(
        ["inside --main --only calls traffic invalidation --rounds 3"],
        3.5,
        ["Redis"],
        omitted=["in the warm-up"],  # it happens only once
    ),
    "failover": Page(
        [
            "elections --peers quorate etcd-150ms zookeeper-150ms pysyncobj-150ms quorate-1s etcd consul --rounds 3",
            "peers --peers quorate etcd --rows inherited --no-floor --outage 600 --rounds 3",
        ],
        3.5,
        ["etcd"],
    ),
    "tails": Page(
        ["tails --seconds 10 --rounds 3 --peer-rounds 1 --plot docs/guide/latency.svg"],
        25,
        ["etcd", "ZooKeeper"],
        single_round=["etcd", "ZooKeeper"],
    ),
    "autopilot": Page(
        ["autopilot --rounds 3"],
        2,
        omitted=["puts a second, one at a time", "puts a second, 64 at a time"],  # see `peers`
    ),
    "workflows": Page(["workflows --only production --restate restate-server --rounds 3"], 4),
    "tasks": Page(
        [
            "tasks --only peers --workloads nodes postgres transaction --kinds plain --send enqueue --trial"
            " --celery --dramatiq --pgqueuer --procrastinate --dbos --seconds 3 --rounds 3"
        ],
        5,
    ),
    "task-cost": Page(
        ["tasks --only cost --kinds plain --dramatiq --pgqueuer --rounds 3"],
        5,
        ["Dramatiq", "PgQueuer"],
    ),
    "components": Page(["app --only-calls --rounds 5"], 0.5, ["encrypted", "xoscar", "grpc.aio"]),
    "replicated": Page(["replicated --commands 0 --rounds 3"], 1, ["PySyncObj"]),
    "standby": Page(["hosting --only standby --standby-rounds 3"], 2),
    "stalls": Page(["hosting --only stalls --stall-rounds 3"], 3),
}
"""Times and rates. Each has at least three rounds, unless its page says otherwise, and is measured on only one page."""

COUNTED = {
    "footprint": Page(["footprint"], 7, ["etcd", "Redis"], omitted=["speed"]),
    "footprint-large": Page(["footprint --scale 10 --peers"], 10, omitted=["speed"]),
    "sizing": Page(["sizing --copies 100000 --tasks 400"], 1),
}
"""Bytes and processor times. They vary little, so one round is enough."""
