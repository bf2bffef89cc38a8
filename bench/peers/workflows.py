"""Workflows of trivial steps, next to Restate, DBOS and Temporal's development server: `python -m bench workflows`.

Each system runs alone, in a private network (`unshare`, `ip`) and without telemetry, in the fastest of its styles.
Each round starts all systems anew, one after the other. A ratio is the median of the rounds' own ratios.

    --restate PROGRAM     npm: @restatedev/restate-server, and `pip install restate-sdk granian uvloop`
    --temporal PROGRAM    conda-forge: temporalio-cli, and `pip install temporalio`
    --dbos                PostgreSQL, and `pip install dbos`

The waiting runs and the features need PostgreSQL and asyncpg, and the features also OpenTelemetry's SDK.
The part `production` measures runs as they are deployed, and `cost` the processor time of a plain run.
The part `bottleneck` shows whether the processor or the disk limits Quorate and Restate on this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import os
import signal
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from common.output import machine
from common.private_network import isolate_network
from common.pythons import comparable_python
from peers.durable import bottleneck, production
from peers.durable.common import Run, System, until

STEPS = (1, 3, 10)
CALLERS = 64
HELD_RUNS = 16
STYLE_TRIALS = 3
STORES = ("nodes", "postgres")


class Result(NamedTuple):
    system: System
    styles: dict[int, str]
    """By the number of callers."""
    rates: dict[int, float]
    milliseconds: dict[int, float]
    """Both by the number of steps."""
    recovery_seconds: float


async def load(run: Run, steps: int, callers: int, seconds: float) -> tuple[float, float]:
    """Return the runs a second, and the median milliseconds of one."""
    start, durations = time.perf_counter(), []

    async def keep_running() -> None:
        while (started := time.perf_counter()) < start + seconds:
            assert await run(steps) == steps
            durations.append(time.perf_counter() - started)

    await asyncio.gather(*(keep_running() for _ in range(callers)))
    return len(durations) / (time.perf_counter() - start), 1e3 * statistics.median(durations)


async def rate_of(run: Run, seconds: float) -> float:
    return (await load(run, 3, CALLERS, seconds))[0]


async def recover(system: System, folder: Path) -> float:
    """Kill a worker in the middle of steps, and return the seconds until the last of them has begun again."""
    paths = [folder / f"held-{number}" for number in range(HELD_RUNS)]
    await system.hold(list(map(str, paths)))
    await until(lambda: all(path.exists() for path in paths))
    victim = Counter(path.read_text() for path in paths).most_common(1)[0][0]
    marks = [path.with_suffix(".again") for path in paths if path.read_text() == victim]
    assert not any(mark.exists() for mark in marks), "a step was repeated before the kill"
    killed = time.monotonic()
    os.kill(int(victim), signal.SIGKILL)
    system.after_kill()
    await until(lambda: all(mark.exists() for mark in marks))
    return max(float(mark.read_text()) for mark in marks) - killed


async def measure(name: str, program: str, options: argparse.Namespace) -> Result:
    serve = importlib.import_module(f"peers.durable.{name}").serve
    with tempfile.TemporaryDirectory() as folder:
        async with serve(program, Path(folder)) as system:
            styles, figures = {}, {}
            for callers in 1, CALLERS:
                trials = dict.fromkeys(system.styles, 0.0)
                for _ in range(STYLE_TRIALS):  # in turns, because the first style would meet a cold system
                    for style, run in system.styles.items():
                        await load(run, 1, callers, 0.1)  # opens connections
                        trials[style] = max(trials[style], (await load(run, 3, callers, options.seconds / 3))[0])
                styles[callers] = max(trials, key=trials.__getitem__)
                for steps in STEPS:
                    figures[callers, steps] = await load(
                        system.styles[styles[callers]], steps, callers, options.seconds
                    )
            rates = {steps: figures[CALLERS, steps][0] for steps in STEPS}
            milliseconds = {steps: figures[1, steps][1] for steps in STEPS}
            return Result(system, styles, rates, milliseconds, await recover(system, Path(folder)))


def print_results(rounds: list[list[Result]]) -> None:
    def row(label: str, values: list[list[float]], form: str, is_rate: bool = False) -> None:
        ratios = [ours / (max if is_rate else min)(peers) for ours, *peers in values if peers]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else "–"
        medians = [format(statistics.median(column), form) for column in zip(*values, strict=True)]
        print(f"| {label} | {' | '.join(medians)} | {ratio} |")

    print(f"| | {' | '.join(result.system.name for result in rounds[0])} | Quorate / best peer |")
    print(f"|---|{'---:|' * (len(rounds[0]) + 1)}")
    names = {steps: f"{steps} step{'s' * (steps > 1)}" for steps in STEPS}
    for steps, name in names.items():
        rates = [[result.rates[steps] for result in results] for results in rounds]
        row(f"{name}, {CALLERS} callers, runs a second", rates, ",.0f", True)
    for steps, name in names.items():
        times = [[result.milliseconds[steps] for result in results] for results in rounds]
        row(f"{name}, one caller, median ms", times, ".1f")
    times = [[1e3 * result.recovery_seconds for result in results] for results in rounds]
    row("worker killed → its runs continue, ms", times, ",.0f")
    print(f"\n| | style for one caller / {CALLERS} | what is synced | after the kill |\n|---|---|---|---|")
    for results in zip(*rounds, strict=True):
        system = results[0].system
        styles = [statistics.mode(result.styles[callers] for result in results) for callers in (1, CALLERS)]
        print(f"| {system.name} | {' / '.join(dict.fromkeys(styles))} | {system.syncs} | {system.recovery} |")
    print(flush=True)


def main() -> None:
    parts = [
        "peers",
        "sustained",
        "waiting",
        "long",
        "large",
        "commits",
        "production",
        "features",
        "cost",
        "bottleneck",
    ]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restate", metavar="PROGRAM", help="the absolute path of restate-server, or its name on PATH")
    parser.add_argument("--temporal", metavar="PROGRAM", help="the same for temporal")
    parser.add_argument("--dbos", action="store_const", const="dbos")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5, help="length of each measurement")
    parser.add_argument("--minutes", type=float, default=5.0, help="length of the sustained load")
    parser.add_argument("--waiting", type=int, default=1_000_000, help="the larger number of waiting runs")
    parser.add_argument("--feature", default="", metavar="WORD", help="only the features whose names have this word")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help="on which features are measured")
    parser.add_argument(
        "--workloads", nargs="+", choices=production.ROWS, default=list(production.ROWS), help="of the part production"
    )
    parser.add_argument(
        "--before", type=comparable_python, metavar="PYTHON", help="compare the cost with the build in this Python"
    )
    parser.add_argument("--take-turns", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    run = asyncio.run
    with contextlib.suppress(ImportError):
        run = importlib.import_module("uvloop").run
    if options.take_turns:
        run(importlib.import_module("peers.durable.cost").take_turns())
        return
    if options.waiting <= 10_000:
        parser.error(f"invalid --waiting {options.waiting}: expected more than the 10,000 that it is compared with")
    peers = {name: program for name in ("restate", "dbos", "temporal") if (program := getattr(options, name))}
    if peers:
        isolate_network()
    print(f"{machine()}\n", flush=True)
    if "peers" in options.only:
        systems = ({"quorate": ""} | peers).items()
        print_results([[run(measure(*system, options)) for system in systems] for _ in range(options.rounds)])
    erasing = {"quorate": ""} | {name: program for name, program in peers.items() if name == "restate"}
    if "sustained" in options.only:
        run(importlib.import_module("peers.durable.lasting").print_sustained(erasing, options.minutes, rate_of))
    if "waiting" in options.only:
        run(importlib.import_module("peers.durable.scale").print_waiting_runs(options.waiting))
    if "long" in options.only:
        run(importlib.import_module("peers.durable.scale").print_long_run())
    if "large" in options.only:
        run(importlib.import_module("peers.durable.lasting").print_large_runs())
    if "commits" in options.only:
        run(importlib.import_module("peers.durable.commits").print_commits(load))
    if "production" in options.only:
        rivals = {"quorate": ""} | {name: program for name, program in peers.items() if name != "temporal"}
        rounds = [
            dict(run(production.measure(*system, load, options.workloads)) for system in rivals.items())
            for _ in range(options.rounds)
        ]
        production.print_production(rounds, options.workloads)
    if "features" in options.only:
        features = importlib.import_module("peers.durable.features")
        run(features.print_features(3 * options.rounds, options.feature, options.stores))
    if "cost" in options.only:
        importlib.import_module("peers.durable.cost").print_cost(3 * options.rounds, options.before)
    if "bottleneck" in options.only:
        run(bottleneck.print_bottleneck(erasing, load, 4 * options.seconds))
