"""Whether Python code in the leader's process delays commits: `python -m bench gil`.

The three members and the client are separate processes. The client times single puts while 0, 1, 2 and 4 Python threads
spin, once in the leader's process and once in an unrelated one. Both load the machine equally, so their ratio is the
cost of the GIL. Then a C call holds the leader's GIL for 0.5, 2 and 10 seconds. If PySyncObj is installed, it takes
turns with Quorate. Finally, `host_loop.py` measures the opposite direction: how a node delays its process's event loop.

Prints Markdown, or JSON with --json; --out writes both, and a plot.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from common.floor import Floor, describe_floor
from common.nodes import LEADER, free_addresses, numbered
from common.output import machine, pyplot, save_plot, table
from common.processes import MAIN, TIMEOUT, child, receive, send
from common.workloads import p99
from embedding import host_loop
from quorate import RaftConfig
from quorate.client._client import NativeClient
from quorate.node.node import NativeNode
from quorate.store import commands

COMMAND = (MAIN, "gil")
SESSION_SECONDS = 3.0
"""Shorter than the longest time for which the GIL is held."""
VALUE = bytes(90)
NOWHERE, IN_LEADER, ELSEWHERE = "nothing", "in the leader's process", "in another process"


# The child processes. Each reads commands and writes replies as lines of JSON.


def serve_commands(handlers: dict[str, Callable[[Any], Any]]) -> None:
    for line in sys.stdin:
        ((command, argument),) = json.loads(line).items()
        print(json.dumps(handlers[command](argument)), flush=True)


class Host:
    """Python code in a member's process: threads that compete for the GIL, and calls that do not release it."""

    def __init__(self) -> None:
        self.is_stopping = False
        self.threads: list[threading.Thread] = []

    def spin(self, threads: int) -> None:
        """Replace the spinning threads with this many new ones."""
        self.is_stopping = True
        for thread in self.threads:
            thread.join()
        self.is_stopping = False
        self.threads = [threading.Thread(target=self._spin, daemon=True) for _ in range(threads)]
        for thread in self.threads:
            thread.start()

    def _spin(self) -> None:
        while not self.is_stopping:
            pass

    @staticmethod
    def hold(seconds: float) -> float:
        start = time.monotonic()
        # PyDLL keeps the GIL during the call, as a badly written extension does.
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return time.monotonic() - start


def timed_puts(put: Callable[[str], None], seconds: float) -> dict[str, Any]:
    """Put one value at a time. A failed put is retried, and all its attempts count as one slow put."""
    times: list[float] = []
    failures = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        start = time.perf_counter()
        while True:
            try:
                put(f"key-{len(times) % 1000}")
                break
            except Exception:
                failures += 1
                if time.monotonic() > end + TIMEOUT:
                    raise
                time.sleep(0.001)
        times.append(time.perf_counter() - start)
    times.sort()
    return {
        "puts": len(times),
        "p50": statistics.median(times),
        "p99": p99(times),
        "max": times[-1],
        "failures": failures,
    }


def quorate_member(id: int, members: dict[int, tuple[str, str]], folder: str) -> None:
    """Run a member. The first one leads; the others have default timeouts, so they would replace a silent leader."""
    host = Host()
    config = LEADER if id == 1 else RaftConfig()
    with NativeNode(members[id][0], id, members, data_dir=f"{folder}/{id}", config=config) as node:
        node.wait_ready(timeout=TIMEOUT)
        client_session = node.client_session(SESSION_SECONDS, timeout=TIMEOUT)
        client_session.opening.wait(TIMEOUT)

        def figures(_: Any) -> dict[str, Any]:
            status = node.status()
            leads = status["role"] == "leader"
            return {
                "term": status["term"],
                "elections": status["elections"],
                "leads": leads,
                "held": client_session.held(),
            }

        serve_commands(
            {
                "figures": figures,
                "spin": host.spin,
                "hold": host.hold,
            }
        )


def quorate_client(addresses: str) -> None:
    with NativeClient(addresses.split(",")) as remote:
        remote.wait_connected(TIMEOUT)
        client_session = remote.client_session(SESSION_SECONDS, timeout=TIMEOUT)
        client_session.opening.wait(TIMEOUT)

        def puts(seconds: float) -> dict[str, Any]:
            results = timed_puts(lambda key: remote.propose(commands.put(key, VALUE), TIMEOUT).wait(), seconds)
            return {**results, "held": client_session.held()}

        serve_commands({"puts": puts})


def pysyncobj_member(own_address: str, others: str) -> None:
    """Run a member that sends entries at once. The default batching of 100 ms would hide every other delay."""
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplDict

    logging.disable(logging.CRITICAL)  # with this setting, it keeps logging that it rolls back applied entries
    host, keys = Host(), ReplDict()
    node = SyncObj(own_address, others.split(","), consumers=[keys], conf=SyncObjConf(appendEntriesUseBatch=False))

    def figures(_: Any) -> dict[str, Any]:
        status = node.getStatus()
        leader = status["leader"]
        return {
            "term": status["raft_term"],
            "leads": leader is not None and leader.address == own_address,
            "held": True,
        }

    serve_commands(
        {
            "figures": figures,
            "spin": host.spin,
            "hold": host.hold,
            "puts": lambda seconds: timed_puts(lambda key: keys.set(key, VALUE, sync=True, timeout=TIMEOUT), seconds),
        }
    )


# The measurements


Process = subprocess.Popen[str]


def call(process: Process, command: str, argument: Any = None) -> Any:
    send(process, {command: argument})
    return receive(process)


class System:
    """Three members and their client. ``sessions`` is the number of sessions that could be lost."""

    title = ""
    sessions = 0

    def __init__(self) -> None:
        self.members: list[Process] = []

    def figures(self) -> list[dict[str, Any]]:
        return [call(member, "figures") for member in self.members]

    def settled(self) -> tuple[Process, Process]:
        """Wait for a stable leader, and return its process and that of the client."""
        deadline = time.monotonic() + TIMEOUT
        before: list[Any] = []
        while time.monotonic() < deadline:
            status = self.figures()
            now = [(member["term"], member["leads"]) for member in status]
            if (
                now == before
                and sum(member["leads"] for member in status) == 1
                and len({member["term"] for member in status}) == 1
            ):
                leader = self.members[next(place for place, member in enumerate(status) if member["leads"])]
                return leader, self.client(leader)
            before = now
            time.sleep(0.3)
        raise RuntimeError(f"{self.title}: no stable leader")

    def client(self, leader: Process) -> Process:
        raise NotImplementedError

    def term(self) -> int:
        return int(max(member["term"] for member in self.figures()))

    def lost(self, puts: dict[str, Any]) -> int:
        return 0


class Quorate(System):
    title = "Quorate"
    sessions = 4

    def __init__(self, folder: str, stack: ExitStack) -> None:
        super().__init__()
        addresses = free_addresses()
        members = numbered(addresses)
        rows = json.dumps([[id, *members[id]] for id in members])
        self.members = [stack.enter_context(child([*COMMAND, "--quorate", id, rows, folder])) for id in members]
        self.figures()
        self.client_process = stack.enter_context(child([*COMMAND, "--client", ",".join(addresses.values())]))

    def client(self, leader: Process) -> Process:
        return self.client_process

    def lost(self, puts: dict[str, Any]) -> int:
        return sum(not member["held"] for member in [*self.figures(), puts])


class PySyncObj(System):
    title = "PySyncObj"

    def __init__(self, stack: ExitStack) -> None:
        super().__init__()
        addresses = list(free_addresses().values())
        for own_address in addresses:
            others = ",".join(address for address in addresses if address != own_address)
            self.members.append(stack.enter_context(child([*COMMAND, "--pysyncobj", own_address, others])))

    def client(self, leader: Process) -> Process:
        """PySyncObj has no separate client. Use a follower, because Quorate's client is outside the leader too."""
        return next(member for member in self.members if member is not leader)


@contextmanager
def spinning(place: str, threads: int, leader: Process) -> Iterator[None]:
    """Spin Python threads in the leader's process or in an unrelated one."""
    with ExitStack() as stack:
        where = leader if place == IN_LEADER else stack.enter_context(child([*COMMAND, "--spin"]))
        call(where, "spin", threads)
        try:
            yield
        finally:
            call(where, "spin", 0)


def turn(system: System, place: str, threads: int, seconds: float) -> dict[str, Any]:
    leader, client = system.settled()
    before = system.term()
    with spinning(place, threads, leader) if threads else ExitStack():
        results: dict[str, Any] = call(client, "puts", seconds)
    return {**results, "terms": system.term() - before, "lost": system.lost(results)}


def hold_gil(system: System, seconds: float) -> dict[str, Any]:
    """Hold the leader's GIL while the client puts. The client starts 0.5 s earlier and continues for 1 s after."""
    leader, client = system.settled()
    before = system.term()
    send(client, {"puts": seconds + 1.5})
    time.sleep(0.5)
    send(leader, {"hold": seconds})
    results: dict[str, Any] = receive(client)
    took = receive(leader)
    leader, client = system.settled()
    return {**results, "seconds": took, "terms": system.term() - before, "lost": system.lost(results)}


def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, Any] = {
        "machine": machine(options.dir or "."),
        "seconds": options.seconds,
        "rounds": options.rounds,
    }
    setups = [(NOWHERE, 0), *((place, threads) for threads in options.threads for place in (IN_LEADER, ELSEWHERE))]
    with (
        tempfile.TemporaryDirectory(prefix="bench-gil-", dir=options.dir or ".") as folder,
        ExitStack() as stack,
    ):
        results["floor"] = Floor(folder).run(1, 500)
        systems: list[System] = [Quorate(folder, stack)]
        if find_spec("pysyncobj") is None:
            print("skipping PySyncObj: run `pip install pysyncobj`", file=sys.stderr)
        else:
            systems.append(PySyncObj(stack))
        rounds: dict[tuple[str, str, int], list[dict[str, Any]]] = {}
        for system in systems:
            turn(system, NOWHERE, 0, options.seconds)
        for _ in range(options.rounds):
            for place, threads in setups:
                for system in systems:
                    figures = turn(system, place, threads, options.seconds)
                    rounds.setdefault((system.title, place, threads), []).append(figures)
        results["spinning"] = [
            {"system": title, "place": place, "threads": threads, **summarize(runs)}
            for (title, place, threads), runs in rounds.items()
        ]
        results["holding"] = [
            {"system": system.title, "asked": seconds, "sessions": system.sessions, **hold_gil(system, seconds)}
            for seconds in options.hold
            for system in systems
        ]
    results["loop"] = host_loop.measure(options.rounds, options.seconds, options.dir)
    return results


def summarize(runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the medians of the times, and the sums of elections, lost sessions and failures."""
    return {
        **{name: statistics.median(run[name] for run in runs) for name in ("puts", "p50", "p99", "max")},
        **{name: sum(run[name] for run in runs) for name in ("terms", "lost", "failures")},
    }


# The report


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1e3:.2f}" if seconds < 0.1 else f"{seconds * 1e3:,.0f}"


def render(result: dict[str, Any]) -> str:
    by = {(row["system"], row["place"], row["threads"]): row for row in result["spinning"]}
    systems = list(dict.fromkeys(row["system"] for row in result["spinning"]))
    rows = []
    for threads in dict.fromkeys(row["threads"] for row in result["spinning"]):
        for system in systems:
            if not threads:
                row = by[system, NOWHERE, 0]
                cells = [f"{milliseconds(row['p50'])} / {milliseconds(row['p99'])}", "", "", "", str(row["terms"])]
            else:
                here, there = by[system, IN_LEADER, threads], by[system, ELSEWHERE, threads]
                pairs = (f"{milliseconds(row['p50'])} / {milliseconds(row['p99'])}" for row in (here, there))
                ratios = (f"{here[name] / there[name]:.2f}×" for name in ("p50", "p99"))
                cells = [*pairs, *ratios, f"{here['terms']}, {there['terms']}"]
            rows.append([str(threads), system, *cells])
    head = [
        "threads",
        "",
        f"{IN_LEADER}: p50 / p99, ms",
        f"{ELSEWHERE}: p50 / p99, ms",
        "ratio of p50",
        "ratio of p99",
        "elections",
    ]
    holds = []
    for row in result["holding"]:
        lost = f"{row['lost']} of {row['sessions']}" if row["sessions"] else "has none"
        both = f"{milliseconds(row['p50'])} / {milliseconds(row['p99'])}"
        figures = [f"{row['puts']:,}", both, milliseconds(row["max"]), str(row["terms"]), lost]
        holds.append([f"{row['seconds']:.1f}", row["system"], *figures])
    lines = [
        f"{result['machine']}. Medians of {result['rounds']} rounds of {result['seconds']:g} s, and the sum of"
        " elections. PySyncObj runs with `appendEntriesUseBatch=False` and writes nothing to disk.",
        "",
        "One client writes while Python threads compute:",
        "",
        table(head, rows),
        "",
        "One client writes while a C call holds the GIL of the leader's process, and for a second before and after:",
        "",
        table(["held for, s", "", "puts", "p50 / p99, ms", "slowest, ms", "elections", "sessions lost"], holds),
        "",
        host_loop.render(result["loop"]),
        "",
        describe_floor(result["floor"]) + ".",
    ]
    return "\n".join(lines)


def plot(result: dict[str, Any], file: Path) -> None:
    if (plt := pyplot(font_size=9)) is None:
        return
    systems = list(dict.fromkeys(row["system"] for row in result["spinning"]))
    figure, grid = plt.subplots(1, len(systems), figsize=(4.5 * len(systems), 3.2), squeeze=False, sharey=True)
    for axes, system in zip(grid.flat, systems, strict=True):
        rows = [row for row in result["spinning"] if row["system"] == system]
        counts = list(dict.fromkeys(row["threads"] for row in rows))
        for place, color, shift in ((IN_LEADER, "#27496d", -0.2), (ELSEWHERE, "#a9c4e0", 0.2)):
            values = [
                next(row["p99"] for row in rows if row["threads"] == count and row["place"] in (place, NOWHERE))
                for count in counts
            ]
            where = [index + shift for index in range(len(counts))]
            axes.bar(where, [1e3 * value for value in values], 0.38, color=color, label=f"spinning {place}")
        axes.set_xticks(range(len(counts)), [str(count) for count in counts])
        axes.set_xlabel("spinning Python threads")
        axes.set_yscale("log")
        axes.set_title(system, fontsize=10, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    grid[0][0].set_ylabel("p99 of a put, ms (logarithmic)")
    grid[0][0].legend(frameon=False, fontsize=8)
    save_plot(figure, file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1.5, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threads", type=int, nargs="*", default=[1, 2, 4])
    parser.add_argument("--hold", type=float, nargs="*", default=[0.5, 2.0, 10.0], help="seconds that the GIL is held")
    parser.add_argument("--quick", action="store_true", help="check that everything works, in one short round")
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--out", type=Path, default=None, help="folder for gil.md, gil.json and gil.svg")
    parser.add_argument("--json", action="store_true")
    for hidden, count in (("--quorate", 3), ("--client", 1), ("--pysyncobj", 2)):
        parser.add_argument(hidden, nargs=count, help=argparse.SUPPRESS)
    parser.add_argument("--spin", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.quorate:
        id, members, folder = options.quorate
        quorate_member(int(id), {row[0]: (row[1], row[2]) for row in json.loads(members)}, folder)
    elif options.client:
        quorate_client(options.client[0])
    elif options.pysyncobj:
        pysyncobj_member(*options.pysyncobj)
        os._exit(0)  # its threads would keep the process alive
    elif options.spin:
        serve_commands({"spin": Host().spin})
    else:
        if options.quick:
            options.seconds, options.rounds, options.threads, options.hold = 0.3, 1, [4], [0.5]
        result = measure(options)
        if options.out is not None:
            options.out.mkdir(parents=True, exist_ok=True)
            (options.out / "gil.md").write_text(render(result) + "\n", encoding="utf-8")
            (options.out / "gil.json").write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
            plot(result, options.out / "gil.svg")
        print(json.dumps(result) if options.json else render(result))
