"""The outage after a leader is killed or paused, or a lock holder fails: `python bench/failover.py`.

The three nodes and the holders are separate processes, and this one is a client over sockets. Each time starts just
before the signal and ends with the reply to the next write or to the next waiter. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import quorate
from common.floor import Floor, describe_floor
from common.output import machine, table
from common.processes import BENCH, TIMEOUT, child, receive, send
from quorate.client._client import NativeClient
from quorate.engine.messages import Kind, await_request
from quorate.store import commands
from quorate.store.views import Result
from quorate.testing import ProcessCluster

SCRIPT = BENCH / "failover.py"
LONG_TTL = 600.0
"""A time to live so long that no session expires during a run."""
HELD = 1
"""The state of a granted permit in the reply to AWAIT (docs/internals/formats.md)."""


def hold(addresses: str, ttl: float) -> None:
    """Hold each key or permit that a line of the standard input names, until the input ends."""
    with NativeClient(addresses.split(",")) as remote:
        client_session = remote.client_session(ttl, timeout=TIMEOUT)
        client_session.opening.wait(TIMEOUT)
        for number, line in enumerate(sys.stdin, 1):
            kind, name = json.loads(line)
            if kind == "key":
                command = commands.put(name, b"held", session=client_session.session, owned=True)
            else:
                command = commands.acquire(name, session=client_session.session, acquisition=number)
            client_session.submit(command, TIMEOUT).wait()
            print(json.dumps(client_session.session), flush=True)


class Failures:
    """A cluster, its clients, and the failures to measure. Each measurement returns the seconds of its rounds."""

    def __init__(self, cluster: ProcessCluster, rounds: int) -> None:
        self.cluster = cluster
        self.rounds = rounds
        self.addresses = ",".join(cluster.members.values())
        self.client = quorate.connect(cluster.url, timeout=TIMEOUT)
        self.remote = NativeClient(list(cluster.members.values()))
        self.number = 0

    def __enter__(self) -> Failures:
        self.remote.start().wait_connected(TIMEOUT)
        self.client_session = self.remote.client_session(LONG_TTL, timeout=TIMEOUT)
        self.client_session.opening.wait(TIMEOUT)
        return self

    def __exit__(self, *exception: object) -> None:
        self.client.close()
        self.remote.close()

    def name(self) -> str:
        self.number += 1
        return f"failover/{self.number}"

    def settle(self) -> str:
        """Wait until all nodes are caught up and the client is connected to the leader. Return the leader."""
        self.cluster.wait_ready(TIMEOUT)
        leader = self.cluster.leader(TIMEOUT)
        for _ in range(50):
            self.client.put("before", b"x")
        return leader

    def leader(self, number: int) -> list[float]:
        """Send a signal to the leader, and time the next put."""
        times = []
        for _ in range(self.rounds):
            name = self.settle()
            pid = self.cluster.pid(name)  # cluster.kill() would also wait for the process to exit
            start = time.perf_counter()
            os.kill(pid, number)
            self.client.put("after", b"x")
            times.append(time.perf_counter() - start)
            if number == signal.SIGKILL:
                self.cluster.restart(name)
            else:
                os.kill(pid, signal.SIGCONT)
        return times

    def key(self) -> list[float]:
        """Kill the owner of a key, and time how long a watcher needs to take the key over."""
        times = []
        for _ in range(self.rounds):
            self.settle()
            name = self.name()
            with (
                self.client.session(ttl=LONG_TTL) as session,
                child([SCRIPT, "--hold", self.addresses, LONG_TTL]) as holder,
            ):
                send(holder, ["key", name])
                receive(holder)
                with self.client.watch(name) as watch:
                    time.sleep(0.2)
                    start = time.perf_counter()
                    holder.kill()
                    event = watch.next(TIMEOUT)
                    assert event is not None, "the key outlived its owner"
                    assert self.client.compare_and_set(name, b"mine", 0, session=session)
                    times.append(time.perf_counter() - start)
        return times

    def permit(self, number: int, ttl: float) -> list[float]:
        """Send a signal to the holder of a permit, and time how long the next waiter's long poll takes.

        A paused holder keeps the permit for its time to live, counted from its last renewal.
        """
        times = []
        for _ in range(self.rounds):
            self.settle()
            name = self.name()
            with child([SCRIPT, "--hold", self.addresses, ttl]) as holder:
                send(holder, ["permit", name])
                receive(holder)
                acquire = commands.acquire(name, session=self.client_session.session, acquisition=self.number)
                queued = Result.decode(self.client_session.submit(acquire, TIMEOUT).wait()[1])
                request = await_request(self.client_session.session, self.number, min_revision=queued.revision)
                waiting = self.remote.ask(Kind.AWAIT, request, TIMEOUT)
                # Pause the holder at a random point between two renewals.
                time.sleep(0.2 + (random.uniform(0.0, ttl) if number == signal.SIGSTOP else 0.0))
                assert not waiting.done, "the permit was granted twice"
                start = time.perf_counter()
                holder.send_signal(number)
                reply = waiting.wait()[1]
                times.append(time.perf_counter() - start)
                assert reply[8] == HELD, "the wait ended without the permit"
                if number != signal.SIGKILL:
                    holder.kill()
            release = commands.release(session=self.client_session.session, acquisition=self.number)
            self.client_session.submit(release, TIMEOUT).wait()
        return times


def measure(rounds: int, ttl: float, directory: str | None) -> dict[str, Any]:
    where = machine()
    with tempfile.TemporaryDirectory(prefix="bench-failover-", dir=directory or ".") as folder:
        floor = Floor(folder).run(1, 500)
        with ProcessCluster(directory=folder) as cluster, Failures(cluster, rounds) as failures:
            runs: list[tuple[str, Callable[[], list[float]]]] = [
                ("leader killed → next put acknowledged", lambda: failures.leader(signal.SIGKILL)),
                ("leader paused → next put acknowledged", lambda: failures.leader(signal.SIGSTOP)),
                ("holder of a key killed, same host → next holder", failures.key),
                (
                    "holder of a permit killed, same host → next holder",
                    lambda: failures.permit(signal.SIGKILL, LONG_TTL),
                ),
                (
                    f"holder of a permit paused, with {ttl:g} s to live → next holder",
                    lambda: failures.permit(signal.SIGSTOP, ttl),
                ),
            ]
            rows = [{"what": title, "milliseconds": sorted(1e3 * seconds for seconds in run())} for title, run in runs]
    return {"machine": where, "rounds": rounds, "rows": rows, "floor": floor}


def render(result: dict[str, Any]) -> str:
    rows = []
    for row in result["rows"]:
        times = row["milliseconds"]
        rows.append([row["what"], f"{times[0]:.0f}", f"{times[len(times) // 2]:.0f}", f"{times[-1]:.0f}"])
    head = [f"milliseconds, {result['rounds']} rounds", "fastest", "median", "slowest"]
    return "\n".join([result["machine"], "", table(head, rows), "", describe_floor(result["floor"])])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--ttl", type=float, default=1.0, help="time to live of a paused holder, in seconds")
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--hold", nargs=2, metavar=("ADDRESSES", "TTL"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.hold:
        hold(options.hold[0], float(options.hold[1]))
        return
    result = measure(options.rounds, options.ttl, options.dir)
    print(json.dumps(result) if options.json else render(result))
