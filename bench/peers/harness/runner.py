"""Compare Quorate with etcd, ZooKeeper, Consul, Redis and PySyncObj in one run on one machine.

    pip install '.[bench,peers]' && python -m bench peers

Measures the systems that are installed and says how to get the others. In each round, every system has a turn: its
three members (Redis: one) start in a new folder, one Python client measures all rows, and the members are killed.

Other systems run in a private network (`unshare`, `ip`). Prints Markdown; --out also writes it, with JSON and SVG.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from common.floor import Floor
from common.output import current_commit, machine
from common.private_network import isolate_network
from common.pythons import comparable_python
from common.workloads import p99
from peers.harness import report
from peers.harness.contract import Peer
from peers.harness.members import Deployment, PeerFailed
from peers.harness.network import delayed_network, measure_round_trip
from peers.harness.ratios import before_and_after, ratios
from peers.harness.results import BEFORE, QUORATE, Results
from peers.harness.rows import ROWS, Figures, Phase, Row
from peers.systems import PEERS
from peers.systems.quorate import Quorate

FLOOR_WINDOWS = {"put": 1, "put-64": 64, "put-1024": 1024}
DELAYED_ROWS = ("put", "put-64", "lock", "lock-background", "contend-8")
"""The default rows with --round-trip. They fit into one table."""


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def select[Named: (Peer, Row)](names: Sequence[str], choices: Sequence[Named], noun: str) -> list[Named]:
    """Return the choices with these names, or all of them if there are no names."""
    known = [choice.name for choice in choices]
    for name in names:
        if name not in known:
            raise SystemExit(f"unknown {noun} {name!r}: expected one of {', '.join(known)}")
    return [choice for choice in choices if not names or choice.name in names]


def installed(peers: Sequence[Peer]) -> list[Peer]:
    """Return the systems that can run here, and log what the others lack."""
    available = []
    for peer in peers:
        if missing := peer.missing():
            log("\n    ".join([f"{peer.name}: skipped, because it needs", *missing]))
        else:
            available.append(peer)
            log(f"{peer.name}: {peer.version()}")
    return available


class Run:
    """The rounds of one run."""

    def __init__(self, peers: Sequence[Peer], rows: Sequence[Row], options: argparse.Namespace, folder: Path) -> None:
        self.peers, self.options, self.folder = peers, options, folder
        self.rows = sorted(rows, key=lambda row: row.phase)
        self.floor = None if options.no_floor else self._compile_floor()
        self.rounds: list[dict[str, Any]] = []
        self.times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        """The samples of all rounds, by system and row."""

    def measure(self) -> None:
        start = time.monotonic()
        longest = 0.0
        while True:
            round_start = time.monotonic()
            log(f"round {len(self.rounds) + 1}, {round_start - start:.0f} s after the start")
            self.rounds.append(self._round())
            longest = max(longest, time.monotonic() - round_start)
            if self.options.minutes is None:
                if len(self.rounds) == self.options.rounds:
                    return
            elif time.monotonic() - start + longest > self.options.minutes * 60:
                return

    def pooled_p99(self) -> dict[str, dict[str, float]]:
        return {name: {row: p99(times) for row, times in rows.items() if times} for name, rows in self.times.items()}

    def _round(self) -> dict[str, Any]:
        figures: dict[str, Any] = {"loads": [], "floor": {}, "peers": {}, "failed": []}

        def take_turn(name: str, peer: Peer) -> None:
            figures["loads"].append(round(os.getloadavg()[0], 2))
            figures["peers"][name] = self._turn(name, peer, figures["failed"])

        for peer in self.peers:
            if isinstance(peer, Quorate):
                builds = [(peer.name, peer)]
                if self.options.before:
                    builds.append((BEFORE + peer.name, peer.with_python(self.options.before)))
                for name, build in builds[:: -1 if len(self.rounds) % 2 else 1]:  # neither build is always first
                    take_turn(name, build)
        figures["floor"] = self._measure_floor()  # close in time to Quorate, because the speed of disks varies
        for peer in self.peers:
            if not isinstance(peer, Quorate):
                take_turn(peer.name, peer)
        return figures

    def _is_due(self, name: str, peer: Peer, row: Row) -> bool:
        if row.kind in peer.without or (name.startswith(BEFORE) and row.phase in (Phase.IDLE, Phase.FAILURE)):
            return False
        return row.phase is not Phase.FAILURE or sum(self.times[name][row.name]) < float(self.options.outage)

    def _turn(self, name: str, peer: Peer, failed: list[str]) -> dict[str, Figures]:
        """Start a system, measure its rows, and kill it. A row that fails is left out, and added to ``failed``."""
        rows = [row for row in self.rows if self._is_due(name, peer, row)]
        turn: dict[str, Figures] = {}
        if not rows:
            return turn
        start = time.monotonic()
        folder = self.folder / f"{name.replace(':', '-')}-{len(self.rounds)}"
        try:
            with Deployment(peer, folder) as deployment:
                deployment.main.call("warm", seconds=0.1 if self.options.quick else peer.warm_seconds)
                if not self.options.quick:
                    deployment.settle()
                for row in rows:
                    try:
                        figures = row.measure(deployment, self.options.turn)
                    except PeerFailed as error:
                        log(f"  {name}, {row.name} failed: {error}")
                        failed.append(f"{name}, {row.name}")
                        continue
                    if figures is not None:
                        times = figures.pop("times", [])
                        if row.figure == "p50":
                            self.times[name][row.name] += times
                        turn[row.name] = figures
        except PeerFailed as error:
            last_lines = (folder / "log").read_text(errors="replace").strip().splitlines()[-5:]
            log("\n    ".join([f"  {name} failed: {error}", *last_lines]))
            failed.append(name)
        cells = (f"{r.name} {report.format_figure(r, turn[r.name][r.figure])}" for r in rows if r.name in turn)
        log(f"  {name}, {time.monotonic() - start:.1f} s: {', '.join(cells)}")
        return turn

    def _compile_floor(self) -> Floor | None:
        try:
            return Floor(self.folder)
        except OSError, subprocess.CalledProcessError:
            log("floor: skipped, because it needs a C compiler (cc, or the one in CC): apt install gcc")
            return None

    def _measure_floor(self) -> dict[str, Figures]:
        turn: dict[str, Figures] = {}
        commits = 100 if self.options.quick else 200 if self.options.round_trip else 1000
        for row in self.rows:
            if self.floor is not None and (window := FLOOR_WINDOWS.get(row.name)):
                figures = self.floor.run(window, commits * min(window, 256))
                times = {name: figures[f"{name}_us"] / 1e6 for name in ("p50", "p99")}
                turn[row.name] = {"count": figures["count"], "rate": figures["rate"], **times}
                turn["disk"] = {name: figures[name] / 1e6 for name in ("sync_p50_us", "sync_p99_us", "echo_p50_us")}
        return turn


def command_line(options: argparse.Namespace) -> str:
    """Return the command that repeats the page, without the options that name paths on this machine."""
    words = ["python -m bench peers"]
    if options.quick:
        words.append("--quick")
    defaults = parse_arguments(words[1:])
    for name in ("round_trip", "rounds", "minutes", "turn", "outage", "peers", "rows"):
        value = getattr(options, name)
        if value != getattr(defaults, name):
            words += [f"--{name.replace('_', '-')}", *(value if isinstance(value, list) else [f"{value:g}"])]
    return " ".join(words)


def measure(peers: Sequence[Peer], rows: Sequence[Row], options: argparse.Namespace) -> dict[str, Any]:
    start = time.monotonic()
    result: dict[str, Any] = {
        "command": command_line(options),
        "commit": current_commit(),
        "machine": machine(options.dir),
        "peers": {
            peer.name: {
                "title": peer.title,
                "version": peer.version(),
                "fsync": peer.fsync,
                "via": peer.via,
                "without": dict(peer.without),
            }
            for peer in peers
        },
        "rows": [row.name for row in rows],
    }
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="bench-peers-", dir=options.dir, ignore_cleanup_errors=True)
        folder = Path(stack.enter_context(temporary)).resolve()
        if options.round_trip:
            stack.enter_context(delayed_network(options.round_trip / 1e3, folder))
            result["round_trip"] = measure_round_trip()
            log(f"measured round trip: {report.format_time(result['round_trip'])}")
        run = Run(peers, rows, options, folder)
        run.measure()
    seconds = {"turn": options.turn, "outage": options.outage, "all": round(time.monotonic() - start)}
    return {**result, "seconds": seconds, "p99": run.pooled_p99(), "rounds": run.rounds}


def write(results: Results, folder: Path) -> None:
    is_delayed = "round_trip" in results.run
    stem = folder / ("peers-delayed" if is_delayed else "peers")
    folder.mkdir(parents=True, exist_ok=True)
    stem.with_suffix(".json").write_text(json.dumps(results.run, indent=1) + "\n", encoding="utf-8")
    stem.with_suffix(".md").write_text(report.page(results), encoding="utf-8")
    if not is_delayed:
        report.plot(results, stem.with_suffix(".svg"))


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--peers", nargs="+", default=[], metavar="NAME", help=", ".join(peer.name for peer in PEERS))
    add("--rows", nargs="+", default=[], metavar="NAME", help=", ".join(row.name for row in ROWS))
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--rounds", type=int, help="default: 5")
    length.add_argument("--minutes", type=float, help="run as many rounds as fit into this time, and at least one")
    add("--turn", type=float, metavar="SECONDS", help="length of one measurement (default: 0.5)")
    add("--outage", type=float, default=1.5, metavar="SECONDS",
        help="stop repeating a failure of a system when its outages add up to this (default: 1.5)")  # fmt: skip
    add("--round-trip", type=float, metavar="MS", help="delay all packets, as if each process had its own host (Linux)")
    add(
        "--before",
        type=comparable_python,
        metavar="PYTHON",
        help="also measure the build of Quorate in this Python, in turns with this one",
    )
    add("--ratios", action="store_true", help="also print Quorate's ratios to the floor, etcd and Redis")
    add("--quick", action="store_true", help="check that everything works, in one short round")
    add("--dir", default=".", help="where the members and the floor write (default: a new folder here)")
    add("--out", type=Path, help="folder for the results")
    add("--list", action="store_true", help="only show which systems are installed")
    add("--no-floor", action="store_true", help="skip the floor, which needs a C compiler")
    add("--from", type=Path, dest="source", metavar="JSON", help="write the page and the plot of an earlier run again")
    options = parser.parse_args(arguments)
    for name in ("rounds", "minutes", "turn", "outage", "round_trip"):
        if (value := getattr(options, name)) is not None and not 0 < value < float("inf"):
            parser.error(f"invalid --{name.replace('_', '-')} {value:g}: expected a positive number")
    options.rounds = options.rounds or (1 if options.quick else 5)
    options.turn = options.turn or (0.2 if options.quick else 0.5)
    return options


def check_before(python: str, peers: Sequence[Peer]) -> None:
    """Log where the other build is, because PYTHONPATH can make both interpreters import the same one."""
    if not any(peer.name in QUORATE for peer in peers):
        raise SystemExit(f"--before compares builds of Quorate: add {' or '.join(QUORATE)} to --peers")
    command = [python, "-c", "import quorate; print(quorate.__version__, 'in', quorate.__path__[0])"]
    located = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if located.returncode:
        raise SystemExit(f"cannot import Quorate in {python}: install the build to compare with there")
    log(f"before: {located.stdout.strip()}")


def run(options: argparse.Namespace) -> None:
    if options.source:
        result = json.loads(options.source.read_text(encoding="utf-8"))
        default_out = options.source.parent
    else:
        default_rows = DELAYED_ROWS if options.round_trip else [r.name for r in ROWS if r.phase is not Phase.LARGE]
        rows = select(options.rows or default_rows, ROWS, "row")
        chosen = select(options.peers, PEERS, "peer")
        has_others = any(peer.name not in QUORATE and not peer.missing() for peer in chosen)
        if has_others and not options.list and not options.round_trip:  # the delay has a private network of its own
            isolate_network()
        peers = installed(chosen)
        if options.list:
            return
        if not peers:
            raise SystemExit("none of these systems is installed: see above for how to get them")
        if options.before:
            check_before(options.before, peers)
        result = measure(peers, rows, options)
        default_out = None
    results = Results(result)
    if out := options.out or default_out:
        write(results, out)
    parts = [report.page(results).strip(), before_and_after(results), ratios(results) if options.ratios else ""]
    print(*filter(None, parts), sep="\n\n")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # unwinds, and so removes the data
    try:
        run(parse_arguments(sys.argv[1:]))
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None
