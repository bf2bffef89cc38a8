"""Measure all figures in one run, and copy the main ones into the manual and the README: `python -m bench figures`.

Each result is a Markdown file in bench/results. The whole run takes about three hours and needs an idle machine.
"""

from __future__ import annotations

import argparse
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

TREE = Path(__file__).resolve().parents[2]
RESULTS = TREE / "bench/results"
BACKENDS = "etcd-3.5 zookeeper-3.8 consul-1.8"
USUAL_APP = "-m bench size --sizes usual --servers 3 --only-deployment --allow-failed-starts"

FIGURES = {
    "core": ["-m pytest -q bench/test_core.py --benchmark-columns=median,iqr"],
    "caller": ["-m bench caller"],
    "peers": ["bench/peers/run.py"],
    "peers-delayed": [
        "-m bench peers --round-trip 1 --peers quorate-embedded quorate etcd consul redis --out bench/results"
    ],
    "peers-large": [
        "-m bench peers --peers quorate etcd zookeeper --rows put-10k put-100k put-1m contend-512 --no-floor"
    ],
    "through": ["-m bench through --members 1 --rounds 100"],
    "expiry": ["-m bench expiry"],
    "replicated": ["-m bench replicated"],
    "gil": ["-m bench gil --out bench/results"],
    "growth": ["-m bench growth --out bench/results"],
    "size": [
        "-m bench size --queues --backlog 20000 --idle-seconds 5",
        "-m bench size --declarations",
        "-m bench size --sizes 2 118 --on nodes --burst 0 --idle-seconds 1",
        "-m bench size --sizes small usual",
    ],
    "size-large": [
        "-m bench size --queues backlog --backlog 1000000",
        "-m bench size --sizes tenfold --burst 1000",
        "-m bench size --sizes small --on postgres --workers 32 --burst 0",
    ],
    "size-backends": [f"{USUAL_APP} --on {BACKENDS}"],
    "ring-peers": ["-m bench ring-peers"],
    "crowding": [
        f"-m bench size --traffic {part} --backlog {tasks} --on {BACKENDS}"
        for part, tasks in [("state", 320), ("state", 1000), ("state", 4000), ("history", 4000)]
    ],
    "backlog": [
        f"-m bench size --traffic drain --backlog {tasks} --on zookeeper-3.8 consul-1.8" for tasks in (2000, 100_000)
    ],
    "components": ["bench/app.py --ray", "bench/app.py --distance 0.06"],
    "call-cost": ["bench/call_cost.py"],
    "latency": ["bench/latency.py"],
    "settling": ["-m bench settling"],
    "stored-state": ["bench/peers/components.py --rounds 5"],
    "indexes": ["-m bench indexes cluster", "-m bench indexes postgres"],
    "workflows": [
        "bench/workflows.py --only peers waiting long large commits",
        "bench/workflows.py --only features --rounds 8",  # its turns are short, so fewer rounds give unsteady ratios
    ],
    "sustained": ["-m bench workflows --only sustained"],
    "bottleneck": ["-m bench workflows --only bottleneck"],
    "deployed": ["-m bench workflows --only production"],
    "run-cost": ["-m bench workflows --only cost"],
    "limits": ["bench/limits.py"],
    "tasks": ["-m bench tasks --only peers steps"],
    "outbox": ["-m bench tasks --only outbox"],
    "enqueue": ["-m bench enqueue"],
    "task-life": ["-m bench task-life"],
    "task-burst": ["-m bench task-life --only burst --bursts 1000 1000000"],
    "history": ["-m bench history --capacity 700"],
    "sizing": ["-m bench sizing"],
    "hosting": ["-m bench hosting --only events"],
    "tunnel": ["-m bench hosting --only tunnel --idle-workers 0"],
    "tunnel-idle": ["-m bench hosting --only tunnel --rounds 0"],
    "http": ["-m bench http"],
    "postgres-alone": ["-m bench postgres-alone"],
    "postgres": [f"bench/app_stores.py {part} --rounds 9" for part in ("calls --seconds 1", "growth --keys 5000000")],
    "overload": ["-m bench overload --plot bench/results/overload.svg"],
    "delivery": ["-m bench delivery"],
    "extensions": ["-m bench app-extensions", "-m bench console", "-m bench console --waiting 1000000"],
    "balance": ["-m bench balance"],
    "cluster": [
        f"-m bench {name}"
        for name in ("cluster", "clients", "recipes", "services", "queues", "sessions", "tls", "greedy", "backup")
    ],
    "parts": [
        "-m pytest -q bench/test_raft.py --benchmark-only --benchmark-columns=median",
        "-m pytest -q bench/test_placement.py -k lookup --benchmark-only --benchmark-columns=median",
        *(f"-m bench {name}" for name in ("live-ring", "raft-invariants", "storage", "store", "put")),
    ],
}
"""The arguments of Python for each file in bench/results. The files that the manual quotes name their scripts."""
OPTIONS = {
    "before": {"call-cost", "run-cost", "task-life", "hosting"},
    "restate": {"stored-state", "workflows", "sustained", "bottleneck", "deployed", "http"},
    "temporal": {"workflows"},
    "dbos": {"workflows", "deployed", "limits", "tasks"},
    "celery": {"tasks", "size", "hosting"},
    "dramatiq": {"tasks"},
    "pgqueuer": {"tasks"},
    "procrastinate": {"tasks", "hosting"},
    "etcd": {"postgres-alone"},
}
"""The results to whose commands each option is passed on."""
WRITE_THEIR_FILE = {"peers", "peers-delayed", "gil", "growth", "ring-peers"}
HAVE_PAIRED_RATIOS = {
    *("call-cost", "cluster", "components", "deployed", "enqueue", "extensions"),
    *("run-cost", "stored-state", "tasks", "workflows"),
}
PAIRED_RATIOS = (
    "Where the candidates take turns, a ratio is computed within each round, and the table shows the median. It can\n"
    "differ from the quotient of the figures beside it, because the machine's speed changes between rounds.\n"
)

TABLE = re.compile(r"(?:^\|.*\n)+", re.M)
COPY = re.compile(r"^(<!-- table (\d+) of bench/results/(\S+)(?: without (.*))? -->\n)(?:\|.*\n)*", re.M)
README_TIMES = {
    "acquire and release a lock": "acquire + release, p50 / p99",
    "the leader hangs → next write, with default settings": "leader paused → next put",
}
"""The rows of the README's table that compare Quorate with etcd, and their columns in peers.md."""
TIME = re.compile(r"\d[\d,.]* (?:µs|ms|s)\b")
CORE_TABLE = re.compile(r"(?<=figures` writes this table -->\n)(?:\|.*\n)*")
CORE_COLUMNS = ("Quorate", "uhashring", "plain Python")
NANOSECONDS = {"ns": 1, "us": 1e3, "ms": 1e6}


def run_python(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], cwd=TREE, text=True).strip()


def measure(name: str, options: argparse.Namespace) -> None:
    """Run the commands of one result. A command that fails leaves the previous result in place."""
    sections = []
    for usual in FIGURES[name]:
        arguments = f"{usual} {options.options}".strip()
        print(f"{time.strftime('%H:%M:%S')} python {arguments}", file=sys.stderr, flush=True)
        extra: list[str] = []
        for option, names in OPTIONS.items():
            if name in names and (value := getattr(options, option)):
                extra += [f"--{option}"] if value is True else [f"--{option}", value]
        output = run_python(*shlex.split(arguments), *extra)
        body = f"```text\n{output}\n```" if not TABLE.search(f"{output}\n") else output
        if "disk sync" not in output:  # the benchmark does not describe the machine itself
            body = f"{run_python('-m', 'bench', 'machine')}\n\n{body}"
        sections.append(f"## `python {arguments}`\n\n{body}\n")
    if name in HAVE_PAIRED_RATIOS:
        sections.append(PAIRED_RATIOS)
    if name not in WRITE_THEIR_FILE:
        (RESULTS / f"{name}.md").write_text("\n".join(sections), encoding="utf-8")


def tables(file: str) -> list[str]:
    return TABLE.findall((RESULTS / file).read_text(encoding="utf-8"))


def cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip().strip("|").split("|")]


def without(table: str, titles: list[str]) -> str:
    """Remove the rows and the columns that have these titles."""
    rows = [cells(line) for line in table.splitlines()]
    if unknown := set(titles) - {*rows[0], *(row[0] for row in rows)}:
        raise ValueError(f"the table has no row or column {sorted(unknown)}: correct its marker in the manual")
    columns = [number for number, title in enumerate(rows[0]) if title not in titles]
    return "".join(f"| {' | '.join(row[number] for number in columns)} |\n" for row in rows if row[0] not in titles)


def with_current_tables(page: str) -> str:
    """Replace the table after each marker ``<!-- table N of bench/results/FILE [without TITLE; TITLE] -->``."""

    def copy(marker: re.Match[str]) -> str:
        table = tables(marker[3])[int(marker[2]) - 1]
        return marker[1] + (without(table, marker[4].split("; ")) if marker[4] else table)

    return COPY.sub(copy, page)


def time_in_peers(system: str, column: str) -> str:
    """Return the median time of a system in a column of peers.md."""
    for table in tables("peers.md"):
        head, _, *rows = map(cells, table.splitlines())
        for row in rows:
            if column in head and row[0] == system and (match := TIME.match(row[head.index(column)])):
                return match[0]
    return "not measured"


def core_table(output: str) -> str:
    """Return the medians in the output of pytest-benchmark as a table, with a row for each group."""
    lines = [f"| processor time to | {' | '.join(CORE_COLUMNS)} |", "|---|" + "---:|" * len(CORE_COLUMNS)]
    groups = re.findall(r"benchmark '(.*?)'.*?\(time in (\w+)\)(.*?)\n\n", output, re.S)
    for operation, unit, rows in reversed(groups):  # the lookup comes first
        medians = {
            library: f"{float(median.replace(',', '')) * NANOSECONDS[unit]:,.0f} ns"
            for library, median in re.findall(r"\[(.*)\] +([\d,.]+)", rows)
        }
        lines.append(f"| {operation} | {' | '.join(medians.get(library, '–') for library in CORE_COLUMNS)} |")
    return "\n".join(lines) + "\n"


def with_current_figures(readme: str) -> str:
    """Replace the figures of the README. The rate of workflows is the one that lasts, with erasure."""
    _, _, *systems = map(cells, tables("sustained.md")[0].splitlines())
    rates = {system.partition(" ")[0]: lasting for system, _, lasting, *_ in systems}
    ours, theirs = rates["Quorate"], rates.get("Restate", "not measured")
    rows = {"workflows a second, with three steps each": f"{ours} | Restate: {theirs}"}
    for label, column in README_TIMES.items():
        rows[label] = f"{time_in_peers('Quorate, over sockets', column)} | etcd: {time_in_peers('etcd', column)}"
    for label, figures in rows.items():
        readme = re.sub(rf"^\| {label} \|.*", f"| {label} | {figures} |", readme, flags=re.M)
    return CORE_TABLE.sub(core_table((RESULTS / "core.md").read_text(encoding="utf-8")), readme)


PAGES = {
    "docs/benchmarks.md": with_current_tables,
    "docs/guide/sizing.md": with_current_tables,
    "README.md": with_current_figures,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="*", choices=FIGURES, help="measure only these; none just copies the results")
    parser.add_argument(
        "--before", metavar="PYTHON", help="also measure calls, runs and outages with the release in it"
    )
    parser.add_argument("--restate", metavar="PROGRAM", help="also measure this restate-server")
    parser.add_argument("--temporal", metavar="PROGRAM", help="also measure the development server of this temporal")
    parser.add_argument("--dbos", action="store_true", help="also measure DBOS")
    parser.add_argument("--celery", action="store_true", help="also measure Celery, with the redis-server on PATH")
    parser.add_argument("--dramatiq", action="store_true", help="also measure Dramatiq, with the same")
    parser.add_argument("--pgqueuer", action="store_true", help="also measure PgQueuer")
    parser.add_argument("--procrastinate", action="store_true", help="also measure Procrastinate")
    parser.add_argument("--etcd", metavar="PROGRAM", help="also measure this etcd beside PostgreSQL alone")
    parser.add_argument("--options", default="", help="add these to each command, as in --options='--rounds 3'")
    options = parser.parse_args()
    failed = []
    for name in FIGURES if options.only is None else options.only:
        try:
            measure(name, options)
        except subprocess.CalledProcessError:  # noqa: PERF203
            failed.append(name)
    for page, update in PAGES.items():
        (TREE / page).write_text(update((TREE / page).read_text(encoding="utf-8")), encoding="utf-8")
    if failed:
        raise SystemExit(f"some figures were not measured: see above, and repeat them with --only {' '.join(failed)}")
