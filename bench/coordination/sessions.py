"""The cost of many idle sessions, and how punctually a session expires: `python -m bench sessions`.

The three nodes are separate processes, and this one plays all clients. Like the library, each client renews all of its
sessions in one request, three times per time to live. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import os
import struct
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from common.nodes import free_addresses, start_nodes
from common.output import machine, table
from common.processes import processor_seconds
from quorate.client._client import NativeClient
from quorate.engine.messages import Kind, decode_key, key_query
from quorate.store import commands

ROLES = ("leader a", "follower b", "follower c")


def renew_for(remotes: list[NativeClient], clients: list[list[int]], ttl: float, seconds: float) -> int:
    """Renew the sessions of each client in turn, three times per time to live. Return the number of refusals."""
    bodies = [struct.pack(f"<H{len(sessions)}Q", len(sessions), *sessions) for sessions in clients]
    start = time.monotonic()
    pending: list[Any] = []
    refused = number = 0
    while time.monotonic() - start < seconds:
        due = int((time.monotonic() - start) / (ttl / 3) * len(bodies))
        while number < due:
            pending.append(remotes[number % len(remotes)].ask(Kind.RENEW, bodies[number % len(bodies)], 5.0))
            number += 1
        while pending and pending[0].done:
            refused += sum(map(bool, pending.pop(0).wait()[1]))
        time.sleep(0.002)
    return refused + sum(sum(map(bool, reply.wait()[1])) for reply in pending)


def measure(sessions: int, ttl: float, clients: list[int], seconds: float) -> dict[str, Any]:
    results: dict[str, Any] = {"machine": machine(), "sessions": sessions, "ttl": ttl, "runs": []}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        addresses = free_addresses()
        nodes = start_nodes(stack, addresses, folder)
        first = stack.enter_context(NativeClient(list(addresses.values())))
        second = stack.enter_context(NativeClient(addresses["a"], follow=False))
        first.wait_connected(10)
        second.wait_connected(10)

        def cost(work: Callable[[], int | None]) -> dict[str, Any]:
            """Return the percent of a core that each node uses during ``work``, and the refusals that it counts."""
            before, start = [processor_seconds(node.pid) for node in nodes], time.monotonic()
            refused = work()
            elapsed = time.monotonic() - start
            used = [processor_seconds(node.pid) - earlier for node, earlier in zip(nodes, before, strict=True)]
            return {
                "cost": {role: 100 * cpu / elapsed for role, cpu in zip(ROLES, used, strict=True)},
                "refused": refused,
            }

        time.sleep(1)
        results["at rest"] = cost(partial(time.sleep, seconds))["cost"]
        pending = [first.propose(commands.session_open(os.urandom(16), int(ttl * 1000)), 60.0) for _ in range(sessions)]
        numbers = [reply.wait()[0] for reply in pending]
        for count in clients:
            shares = [numbers[number::count] for number in range(count)]
            results["runs"].append(
                {"clients": count, **cost(partial(renew_for, [first, second], shares, ttl, seconds))}
            )
        results["late"] = lateness(first)
    return results


def lateness(remote: NativeClient) -> float:
    """Return the longest time by which one of ten sessions outlives its time to live of one second."""
    worst = 0.0
    for _ in range(10):
        key = f"late/{os.urandom(4).hex()}"
        session = remote.propose(commands.session_open(os.urandom(16), 1000), 5.0).wait()[0]
        opened = time.monotonic()
        remote.propose(commands.put(key, "x", session=session, owned=True), 5.0).wait()
        query = key_query(key.encode())
        while decode_key(remote.ask(Kind.QUERY, query, 5.0).wait()[1])[1] is not None:
            time.sleep(0.001)
        worst = max(worst, time.monotonic() - opened - 1.0)
    return worst


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sessions", type=int, default=10_000)
    parser.add_argument("--ttl", type=float, default=10.0, help="seconds")
    parser.add_argument("--clients", type=int, nargs="+", default=[10, 1000], help="clients that share the sessions")
    parser.add_argument("--seconds", type=float, default=12.0, help="length of each measurement")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options.sessions, options.ttl, options.clients, options.seconds)
    if options.json:
        print(json.dumps(result))
        return
    rows = [["idle", *(f"{percent:.1f}" for percent in result["at rest"].values()), ""]]
    rows += [
        [f"{run['clients']} clients", *(f"{percent:.1f}" for percent in run["cost"].values()), str(run["refused"])]
        for run in result["runs"]
    ]
    print(f"{options.sessions} sessions of {options.ttl:g} s, percent of a core; {result['machine']}\n")
    print(table(["", *ROLES, "refused"], rows))
    print(f"\nTen sessions of one second without renewals ended at most {result['late'] * 1e3:.0f} ms late.")
