"""Partitions: the owner of a key next to a ring, a planned move next to a put, and the idle cost next to a watch.

Three nodes write to disk, and each member is a process that reaches them over a socket. In each round a member leaves
and joins again. A *move* lasts from the moment when the old owner's function sees `stopping` until the next one begins.
*Commits* and *processor time* are those of a whole exit or join, in all members and nodes together.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import timeit
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import quorate
import quorate.aio
from common.nodes import free_addresses, start_nodes, url_of
from common.output import machine, spread, table
from common.processes import MAIN, TIMEOUT, child, processor_seconds, receive, send
from quorate.ring import Ring

PUTS = 50
LOOKUPS = 200_000
QUIET_SECONDS = 0.25
"""How long the members are left alone after a change, before they are asked whether it is complete."""

type Process = subprocess.Popen[str]


class Member:
    """A process that takes orders from its input. Each order is the name of a method, with its arguments."""

    def __init__(self, url: str, face: str) -> None:
        self._events: deque[tuple[float, str, int]] = deque()
        self._running: set[int] = set()
        self._loop = asyncio.new_event_loop()
        self._is_asyncio = face == "asyncio"
        self._opened: list[Any] = []
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._client = self._call((quorate.aio if self._is_asyncio else quorate).connect, url, timeout=TIMEOUT)

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        async def awaited() -> Any:
            result = method(*arguments, **options)
            return await result if hasattr(result, "__await__") else result

        if self._is_asyncio:
            return asyncio.run_coroutine_threadsafe(awaited(), self._loop).result()
        return method(*arguments, **options)

    def _record(self, event: str, number: int) -> None:
        self._events.append((time.monotonic(), event, number))
        (self._running.add if event == "begin" else self._running.discard)(number)

    def _consume(self, partition: quorate.Partition) -> None:
        self._record("begin", partition.number)
        partition.wait()
        self._record("stop", partition.number)

    async def _consume_in_task(self, partition: quorate.aio.Partition) -> None:
        self._record("begin", partition.number)
        await partition.wait()
        self._record("stop", partition.number)

    def join(self, name: str, count: int) -> None:
        function = self._consume_in_task if self._is_asyncio else self._consume
        self._opened.append(self._call(self._client.partitions, name, count, function))

    def watch(self) -> None:
        """Open a session and a watch. A ring is the watch that a client follows in the background."""
        self._opened += self._call(self._client.session), self._call(self._client.ring, "idle")

    def close(self) -> None:
        while self._opened:
            self._call(self._opened.pop().close)

    def report(self) -> dict[str, Any]:
        owned = sorted(self._running) if self._opened else None
        return {"owned": owned, "events": [self._events.popleft() for _ in range(len(self._events))]}

    def put(self) -> float:
        """Return the median seconds of a put."""

        async def in_task() -> float:
            began = time.perf_counter()
            await self._client.put("key", b"value")
            return time.perf_counter() - began

        def once() -> float:
            if self._is_asyncio:
                return float(self._call(in_task))
            return timeit.timeit(lambda: self._client.put("key", b"value"), number=1)

        return statistics.median(once() for _ in range(PUTS))

    def look_up(self, members: int) -> list[float]:
        """Return the processor seconds of a key's owner, and of a lookup in a ring with as many members."""
        names = {"partitions": self._opened[0], "ring": Ring([f"member-{number}" for number in range(members)])}
        return [
            timeit.timeit(statement, timer=time.thread_time, number=LOOKUPS, globals=names) / LOOKUPS
            for statement in ("partitions.owner('user:42')", "ring['user:42']")
        ]


def serve(url: str, face: str) -> None:
    member = Member(url, face)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(member, method)(*arguments)), flush=True)


def order(processes: list[Process], *command: Any) -> list[Any]:
    for process in processes:
        send(process, command)
    return [receive(process) for process in processes]


class Trial:
    """Some processes that share one set of partitions, and the figures of each round."""

    def __init__(self, client: quorate.Client, nodes: list[Process], members: list[Process], count: int) -> None:
        self._client, self._nodes, self._members, self._count = client, nodes, members, count
        self._join = ("join", f"bench-{time.time_ns()}", count)
        self.figures: dict[str, list[float]] = defaultdict(list)

    def run(self, rounds: int, idle_seconds: float) -> None:
        order(self._members, *self._join)
        self._settle()
        for _ in range(rounds):
            owner, ring = order(self._members[:1], "look_up", len(self._members))[0]
            self._note(owner=owner * 1e9, ring=ring * 1e9, lookups=owner / ring)
            (put,) = order(self._members[:1], "put")
            shares = [len(report["owned"]) for report in order(self._members, "report")]
            member = self._members[shares.index(max(shares))]
            self._change("exit", put, member, "close")
            self._change("join", put, member, *self._join)
        if idle_seconds:
            self._idle("idle", idle_seconds)
        order(self._members, "close")
        if idle_seconds:
            order(self._members, "watch")
            self._idle("watch", idle_seconds)
            order(self._members, "close")

    def _note(self, **figures: float) -> None:
        for name, figure in figures.items():
            self.figures[name].append(figure)

    def _processor_seconds(self) -> float:
        return sum(processor_seconds(process.pid) for process in (*self._nodes, *self._members))

    def _revision(self) -> int:
        return self._client.put("mark", b"")

    def _settle(self) -> tuple[list[Any], float]:
        """Wait for even shares. Return the events, and the processor time of all processes before the last question."""
        events, deadline = [], time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            time.sleep(QUIET_SECONDS)
            used, reports = self._processor_seconds(), order(self._members, "report")
            events += [event for report in reports for event in report["events"]]
            shares = [len(report["owned"]) for report in reports if report["owned"] is not None]
            if sum(shares) == self._count and max(shares) - min(shares) <= 1:
                return events, used
        raise RuntimeError("the members have not come to even shares")

    def _change(self, kind: str, put: float, member: Process, *command: Any) -> None:
        revision, used = self._revision(), self._processor_seconds()
        order([member], *command)
        events, used_after = self._settle()
        stops = {number: at for at, event, number in events if event == "stop"}
        moves = [at - stops[number] for at, event, number in events if event == "begin" and number in stops]
        if moves:
            move = statistics.median(moves)
            figures = {
                "moved": len(moves), "put": put * 1e3, "move": move * 1e3, "puts": move / put,
                "commits": self._revision() - revision - 1, "processor": (used_after - used) * 1e3,
            }  # fmt: skip
            self._note(**{f"{kind} {name}": figure for name, figure in figures.items()})

    def _idle(self, kind: str, seconds: float) -> None:
        time.sleep(1.0)
        revision = self._revision()
        used = sum(processor_seconds(member.pid) for member in self._members)
        used_by_all = self._processor_seconds()
        time.sleep(seconds)
        used = sum(processor_seconds(member.pid) for member in self._members) - used
        used_by_nodes = self._processor_seconds() - used_by_all - used
        self.figures[f"{kind} member"].append(used / seconds / len(self._members) * 1e6)
        self.figures[f"{kind} nodes"].append(used_by_nodes / seconds * 1e6)
        self.figures[f"{kind} commits"].append(self._revision() - revision - 1)


def print_tables(trials: dict[tuple[str, int, int], dict[str, list[float]]]) -> None:
    def show(columns: dict[str, tuple[str, str, str]], kinds: tuple[str, ...] = ("",)) -> None:
        rows = [
            [f"{count:,} in {processes} processes, {face}{kind and f': {kind}'}"]
            + [spread(figures[f"{kind} {name}".strip()], form, unit) for name, form, unit in columns.values()]
            for (face, processes, count), figures in trials.items()
            for kind in kinds
            if figures[f"{kind} {next(iter(columns.values()))[0]}".strip()]
        ]
        if rows:
            print(table(["partitions", *columns], rows), end="\n\n")

    show({"a key's owner": ("owner", ".0f", "ns"), "a ring": ("ring", ".0f", "ns"), "ratio": ("lookups", ".1f", "")})
    moves = {
        "moved": ("moved", ",.0f", ""), "a move": ("move", ".1f", "ms"), "a put": ("put", ".2f", "ms"),
        "ratio": ("puts", ".1f", ""), "commits": ("commits", ".0f", ""), "processor time": ("processor", ",.0f", "ms"),
    }  # fmt: skip
    show(moves, ("exit", "join"))
    idle = {
        "an idle member": ("idle member", ",.0f", "µs/s"), "a session and a watch": ("watch member", ",.0f", "µs/s"),
        "nodes, with members": ("idle nodes", ",.0f", "µs/s"), "with watches": ("watch nodes", ",.0f", "µs/s"),
        "commits": ("idle commits", ".0f", ""),
    }  # fmt: skip
    show(idle)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", type=int, nargs="+", default=[3, 32], help="numbers of members")
    parser.add_argument("--partitions", type=int, nargs="+", default=[1, 64, 640], help="numbers of partitions")
    parser.add_argument("--faces", nargs="+", choices=["asyncio", "threads"], default=["asyncio", "threads"])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--idle", type=float, default=10.0, help="seconds; measured with the most partitions")
    parser.add_argument("--dir", help="a folder on the disk to measure (default: that of temporary files)")
    parser.add_argument("--member", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        serve(*options.member)
        return
    print(machine(options.dir), end="\n\n")
    trials = {}
    with tempfile.TemporaryDirectory(dir=options.dir) as folder, ExitStack() as stack:
        addresses = free_addresses()
        nodes = start_nodes(stack, addresses, folder)
        client = stack.enter_context(quorate.connect(url_of(addresses), timeout=TIMEOUT))
        client.wait_ready(TIMEOUT)
        for face in options.faces:
            for processes in options.processes:
                with ExitStack() as running:
                    command = [MAIN, "partitions", "--member", url_of(addresses), face]
                    members = [running.enter_context(child(command)) for _ in range(processes)]
                    for count in options.partitions:
                        trial = Trial(client, nodes, members, count)
                        trial.run(options.rounds, options.idle if count == max(options.partitions) else 0.0)
                        trials[face, processes, count] = trial.figures
    print_tables(trials)
