"""The names of the benchmarks. Only the one that runs is imported, because many need optional libraries."""

from __future__ import annotations

import difflib
import pkgutil
import sys

SUBJECTS = {
    "Coordination": {
        "everyday": ("everyday.report:main", "every everyday call of the client and its recipes, next to Redis"),
        "inside": ("inside.report:main", "a limiter and a cache inside a request, next to `limits` and redis-py"),
        "cluster": ("coordination.cluster:main", "durable puts and linearizable reads, next to the floor"),
        "clients": ("coordination.clients:main", "1,024 asyncio tasks, put_many and reads through the public client"),
        "replicated": ("coordination.replicated_objects:main", "replicated objects, next to puts and PySyncObj"),
        "partitions": ("coordination.partitions:main", "the owner of a key, a planned move and the idle cost"),
        "growth": ("coordination.growth:main", "how costs grow with the size of a cluster and of its data"),
    },
    "Components": {
        "app": ("components.app:main", "calls next to asyncio, xoscar, gRPC and Ray; moving slots; memory"),
        "call-cost": ("components.call_cost:main", "processor time of calls, new keys and messages over plain Python"),
        "latency": ("components.latency:main", "p50 to p99.9 at a fixed arrival rate with 100,000 keys"),
        "size": ("size.life:main", "start, deployment, failover and idle cost of apps with up to 1,200 tasks"),
        "fleet": ("fleet.parts:main", "costs with 4 to 100 workers; the placement of 1,000 workers"),
        "task-life": ("components.task_life:main", "writes, processor time, keys and WAL of a task; waits in a burst"),
        "task-scale": ("components.task_scale:main", "the cost of a task as workers, waiting tasks and groups grow"),
        "drain": ("components.drain:main", "a backlog of tasks with concurrency=8, and a limit that never binds"),
        "endurance": ("components.endurance:main", "minutes of tasks on PostgreSQL, also beside an open transaction"),
        "sizing": ("components.sizing:main", "memory or disk for the history of tasks, by rate and retention"),
        "app-stores": ("components.app_stores:main", "state in PostgreSQL, next to plain asyncpg, and as it grows"),
        "indexes": ("components.indexes:main", "indexes: their cost in a call, searches and builds"),
        "overload": ("components.overload:main", "successful calls and p99 at up to ten times the capacity"),
    },
    "Embedding": {
        "core": ("micro.core:main", "the ring, the log, a local read and a lock, next to uhashring and plain Python"),
        "gil": ("embedding.gil:main", "puts while Python code runs in the leader's process or holds the GIL"),
        "caller": ("embedding.caller:main", "what locks, conditional writes and local reads cost their caller"),
        "tails": ("tails.day:main", "p99 through snapshots, backups and slow nodes, next to etcd and ZooKeeper"),
        "chores": ("tails.chores:main", "how long a catch-up and a backup take while nobody writes"),
        "host-loop": ("embedding.host_loop:main", "the delay that a node adds to its process's event loop"),
    },
    "Operations": {
        "footprint": ("operations.footprint:main", "memory and written bytes of a node, next to etcd and Redis"),
        "autopilot": ("operations.autopilot:main", "founding, healing and scaling with peers; puts next to members"),
        "recycling": ("operations.recycling:main", "requests to a shared node while gunicorn recycles its workers"),
        "tls": ("operations.tls:main", "a cluster with a secret next to one without"),
    },
    "Placement": {
        "balance": ("placement.balance:main", "how even the placements are, and how many keys move"),
    },
    "Internals": {
        "storage": ("internals.storage:main", "the log next to a loop of write and fdatasync; replay; snapshots"),
        "store": ("internals.store:main", "the store with a million keys"),
        "watchers": ("internals.watchers:main", "the cost of waking a watcher beside writes to other keys"),
    },
    "Other systems": {
        "peers": ("peers.harness.runner:main", "a cluster next to etcd, ZooKeeper, Consul, Redis and PySyncObj"),
        "elections": ("peers.harness.elections:main", "failover of those systems, with default and equal timeouts"),
        "through": ("peers.through:main", "Quorate over ZooKeeper, etcd or Consul, next to their own clients"),
        "stored-state": ("peers.stored_state:main", "stored increments, hot keys, messages and maps, next to Restate"),
        "workflows": ("peers.workflows:main", "workflows, next to Restate, DBOS and Temporal"),
        "postgres-alone": ("peers.postgres_alone:main", "PostgreSQL alone, next to asyncpg, etcd, nodes and DBOS"),
        "limits": ("components.limits:main", "contended limits, long queues and outputs, next to a queue of DBOS"),
        "tasks": ("components.tasks:main", "tasks next to five other queues; the outbox; schedules"),
        "hosting": ("hosting.parts:main", "repeated and lost tasks in outages, next to Procrastinate and Celery"),
        "threads": ("components.threads:main", "plain tasks in threads and in processes, and calls beside them"),
        "ring-peers": ("peers.ring:main", "the ring next to uhashring, tooz, pymemcache and pylibmc"),
    },
    "Tools": {
        "figures": ("figures.publish:main", "the figures of the manual and the README, in about an hour"),
        "builds": ("common.builds:main", "the micro-benchmarks with several builds in turns"),
        "machine": ("common.output:print_machine", "the processor, the disk's sync time, Python's build and speed"),
    },
}
"""For each name, the function that starts the benchmark and what it measures."""
FUNCTIONS = {name: function for commands in SUBJECTS.values() for name, (function, _) in commands.items()}


def print_help() -> None:
    print("usage: python -m bench NAME [OPTIONS]\n\n`python -m bench NAME --help` lists the options of a benchmark.")
    for subject, commands in SUBJECTS.items():
        print(f"\n{subject}:", *(f"  {name:17}{summary}" for name, (_, summary) in commands.items()), sep="\n")


def main(name: str) -> None:
    """Run a benchmark with the options in sys.argv."""
    if name in ("-h", "--help"):
        print_help()
        return
    if name not in FUNCTIONS:
        matches = difflib.get_close_matches(name, FUNCTIONS)
        advice = f"did you mean {' or '.join(matches)}? " if matches else ""
        print(f"unknown benchmark {name!r}: {advice}`python -m bench` lists all names", file=sys.stderr)
        raise SystemExit(2)
    sys.argv[0] = f"python -m bench {name}"  # argparse shows this in the usage line
    sys.exit(pkgutil.resolve_name(FUNCTIONS[name])())
