"""Every everyday call of the client and its recipes, on three nodes with disks, next to redis-py and one Redis.

The columns take turns, so that a change in the machine's speed affects all of them. *Redis* syncs each write, and
*Redis, each second* has its usual setting, which can lose a second of acknowledged writes. The *floor* is what this
machine takes without any protocol, for the round trips and the three writes to one disk that a call needs.
The *shared follower* is the process that runs a node with `shared=True`.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import quorate
from common.floor import Floor, describe_floor
from common.nodes import free_addresses, url_of
from common.output import machine, spread, table
from common.processes import MAIN, TIMEOUT, child, processor_seconds, receive, send, stop
from everyday import calls
from everyday.caller import serve
from quorate.testing.processes import reserve_port

LEADER, FOLLOWER, SHARED, SOCKET = "embedded leader", "embedded follower", "shared follower", "socket"
REDIS = {"Redis": "always", "Redis, each second": "everysec"}
FLOOR_WRITES = 300
WARM_UP_TURNS = 10


class Column(NamedTuple):
    caller: subprocess.Popen[str]
    pids: list[int]
    """All processes that work for its calls."""


type Row = dict[str, dict[str, list[float]]]
"""The figure of each round, by what it measures and by column."""
type Floors = dict[int, dict[str, Any]]
"""One round of the floor, by the size of a value."""


def start_caller(stack: ExitStack, **place: Any) -> subprocess.Popen[str]:
    return stack.enter_context(child([MAIN, "everyday", "--caller", json.dumps(place)]))


def start_quorate(stack: ExitStack, folder: str) -> dict[str, Column]:
    members = free_addresses()
    nodes = [start_caller(stack, name=name, members=members, folder=folder) for name in members]
    remote = start_caller(stack, members=members)
    for process in (*nodes, remote):
        receive(process)
    with quorate.connect(url_of(members), timeout=TIMEOUT) as client:
        client.transfer_leadership("a")
    pids = [node.pid for node in nodes]
    return {
        LEADER: Column(nodes[0], pids),
        FOLLOWER: Column(nodes[1], pids),
        SHARED: Column(nodes[2], pids),
        SOCKET: Column(remote, [*pids, remote.pid]),
    }


def start_redis(stack: ExitStack, folder: str, fsync: str) -> Column:
    port = stack.enter_context(reserve_port()).getsockname()[1]
    (home := Path(folder, fsync)).mkdir()
    settings = {"bind": "127.0.0.1", "port": port, "dir": home, "save": "", "appendonly": "yes", "appendfsync": fsync}
    options = [str(part) for name, value in settings.items() for part in (f"--{name}", value)]
    server = subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL)
    stack.callback(stop, server)
    caller = start_caller(stack, port=port)
    receive(caller)
    return Column(caller, [caller.pid, server.pid])


def count_wakeups(pid: int) -> int:
    """Return how often the living threads of a process have gone to sleep."""
    total = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        with suppress(OSError):  # the thread has ended
            total += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return total


def order(column: Column, **fields: Any) -> Any:
    send(column.caller, fields)
    return receive(column.caller)


def measure(columns: dict[str, Column], call: str, face: str, callers: int, options: argparse.Namespace) -> Row:
    row: Row = defaultdict(lambda: defaultdict(list))
    columns = {title: column for title, column in columns.items() if title not in REDIS or calls.CALLS[call].redis}
    for column in columns.values():
        order(column, call=call, face=face, callers=callers)
    if calls.CALLS[call].value_bytes == calls.LARGE and calls.CALLS[call].commits:
        # Until the log's tail and the history are full, each large value takes new memory.
        for column in (columns[title] for title in (LEADER, *REDIS) if title in columns):
            order(column, seconds=WARM_UP_TURNS * options.turn)
    for _ in range(options.rounds):
        for title, column in columns.items():
            os.sync()  # or this column's first sync waits for what the previous one has left unsynced
            wakeups, processor = sum(map(count_wakeups, column.pids)), sum(map(processor_seconds, column.pids))
            turn = order(column, seconds=options.turn)
            row["processor"][title].append(1e6 * (sum(map(processor_seconds, column.pids)) - processor) / turn["calls"])
            row["wakeups"][title].append((sum(map(count_wakeups, column.pids)) - wakeups) / turn["calls"])
            row["time"][title].append(1e6 * (turn["median"] if callers == 1 else turn["seconds"] / turn["calls"]))
    for column in columns.values():
        order(column)
    return row


def floor_of(call: calls.Call, floors: Floors) -> float:
    """The floor's own client has a socket, which an embedded leader does not need. One write carries the value."""
    small, sized = floors[calls.SMALL], floors[call.value_bytes]
    writes = [sized, *[small] * (call.commits - 1)][: call.commits]
    total = sum(write["p50_us"] - write["echo_p50_us"] for write in writes) + call.round_trips * small["echo_p50_us"]
    return float(total)


def figure(rounds: list[float]) -> str:
    return spread(rounds, ",.1f" if rounds and statistics.median(rounds) < 30 else ",.0f")


def print_tables(rows: dict[str, Row], titles: list[str], floors: list[Floors]) -> None:
    lines = []
    for call, row in rows.items():
        times = row["time"]
        floor = [micros for each in floors if (micros := floor_of(calls.CALLS[call], each))]
        ratios = [ours / theirs for ours, theirs in zip(times[LEADER], times["Redis"], strict=False)]
        cells = [figure(times[title]) for title in titles] + [figure(floor)] * bool(floors)
        lines.append([call, *cells, spread(ratios, ".2f")])
    print(table(["call", *titles, *["floor"] * bool(floors), "leader / Redis"], lines), end="\n\n")
    for measure, head in ("processor", "processor time of all processes, µs"), ("wakeups", "wake-ups of threads"):
        lines = [[call, *(figure(row[measure][title]) for title in titles)] for call, row in rows.items()]
        print(table([head, *titles], lines), end="\n\n", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--main", action="store_true", help="only the ten calls that a service makes most")
    parser.add_argument("--only", nargs="+", metavar="TEXT", help="only the calls whose titles contain such a text")
    parser.add_argument("--faces", nargs="+", choices=["threads", "asyncio"], default=["threads", "asyncio"])
    parser.add_argument("--callers", nargs="+", type=int, choices=[1, 32], default=[1, 32])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--turn", type=float, default=0.1, help="seconds of one column in one round (default: 0.1)")
    parser.add_argument("--no-redis", action="store_true", help="measure only Quorate")
    parser.add_argument("--dir", help="a folder on the disk to measure (default: that of temporary files)")
    parser.add_argument("--caller", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.calls = [
        call
        for call in (calls.MAIN if options.main else calls.CALLS)
        if not options.only or any(text in call for text in options.only)
    ]
    if not options.calls:
        parser.error(f"no call matches {options.only}: the titles are {', '.join(calls.CALLS)}")
    if not (options.caller or options.no_redis or (shutil.which("redis-server") and importlib.util.find_spec("redis"))):
        parser.error("cannot find redis-server and the package redis: install both, or pass --no-redis")
    return options


def main() -> None:
    options = parse_options()
    if options.caller:
        serve(options.caller)
        return
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir))
        print(machine(folder), end="\n\n")
        floor = Floor(folder)
        sizes = calls.SMALL, calls.LARGE
        floors = [{size: floor.run(1, FLOOR_WRITES, size) for size in sizes} for _ in range(options.rounds)]
        columns = start_quorate(stack, folder)
        if not options.no_redis:
            columns |= {title: start_redis(stack, folder, fsync) for title, fsync in REDIS.items()}
        for callers in options.callers:
            for face in options.faces:
                chosen = [call for call in options.calls if callers == 1 or calls.CALLS[call].is_for_many]
                rows = {}
                for call in chosen:
                    print(f"{face}, {callers} at a time: {call}", file=sys.stderr)
                    rows[call] = measure(columns, call, face, callers, options)
                if callers == 1:
                    print(f"With {face}, one call at a time. The median in µs:\n")
                else:
                    print(f"With {face}, {callers} calls at a time. The µs from the end of one call to the next:\n")
                print_tables(rows, list(columns), floors if callers == 1 else [])
        print(describe_floor(floors[-1][calls.SMALL]))
