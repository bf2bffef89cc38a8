"""The memory or disk that the history of tasks needs, at some rates and retentions.

It measures completed tasks of `python -m bench task-life`, and multiplies. On a node, it stores many copies of their
rows, so that the log and the history of changes have reached their bounds. PostgreSQL is vacuumed between the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import sys

from common.output import machine, table
from common.processes import resident_bytes
from components.task_life import COUNTED_TASKS, TASK_KEYS, Deployment
from quorate.testing import PostgresServer, ProcessCluster

RETENTIONS = {"an hour": 3600, "a day": 86_400, "a week": 7 * 86_400}
CASES = [(1, "a week"), (5, "a week"), (10, "a day"), (100, "an hour"), (100, "a day"), (1000, "an hour")]
ROUNDS = 4
SIZE = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname = 'quorate_tasks'"


def measure_node(count: int) -> tuple[float, float]:
    """Return the keys and the resident bytes of one task."""
    with ProcessCluster(1) as cluster:
        with contextlib.ExitStack() as stack:
            build = Deployment(stack, sys.executable, cluster.url)
            build.complete("kept", COUNTED_TASKS)
            rows = [row for row in build.client.range(prefix=TASK_KEYS) if b"kept/" in row.key]
        client, copies, sizes = cluster.client(), count // COUNTED_TASKS, []
        for first in (0, copies):
            for number in range(first, first + copies):
                client.put_many({b".quorate/app/%04d/%b" % (number, row.key): row.value for row in rows}, timeout=60)
            sizes.append(resident_bytes(cluster.pid(cluster.names[0])))
    return len(rows) / COUNTED_TASKS, (sizes[1] - sizes[0]) / (copies * COUNTED_TASKS)


def measure_postgres(count: int) -> float:
    """Return the bytes of one task in tables and indexes."""
    with PostgresServer() as server, contextlib.ExitStack() as stack:
        build, sizes = Deployment(stack, sys.executable, server.url), []
        for _ in range(1 + ROUNDS):
            build.complete("kept", count)
            sizes.append(int(server.sql("VACUUM", SIZE)))
    return (sizes[-1] - sizes[0]) / (ROUNDS * count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--copies", type=int, default=200_000, help="tasks on the node, after as many to warm it up")
    parser.add_argument("--tasks", type=int, default=1000, help="in each round on PostgreSQL")
    options = parser.parse_args()
    print(machine(), end="\n\n")
    (keys, memory), disk = measure_node(options.copies), measure_postgres(options.tasks)
    rows = [["one task", f"{keys:.0f}", f"{memory / 1e3:.1f} kB", f"{disk / 1e3:.1f} kB"]]
    for rate, retention in CASES:
        millions = rate * RETENTIONS[retention] / 1e6
        sizes = [f"{millions * size / 1e3:.1f} GB" for size in (memory, disk)]
        rows.append([f"{rate:,} a second, kept for {retention}", f"{millions * keys:.1f} million", *sizes])
    print(table(["completed tasks", "keys on nodes", "memory of each node", "or disk of PostgreSQL"], rows))
