"""The part `events`: plays each event with each system, several at a time, and prints the tables."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

from common.pythons import comparable_python
from hosting import databases
from hosting.deployment import System
from hosting.events import EVENTS
from hosting.log import Log
from hosting.report import Result, print_tables
from hosting.scenario import Summary, play

PEERS = {
    "procrastinate": System("hosting.on_procrastinate", databases.postgres),
    "celery": System("hosting.on_celery", databases.redis),
}
QUORATE = System("hosting.on_quorate", databases.postgres)
SLOW_EVENTS = ("long-outage", "kill", "deployment")
"""These begin first, so that the others are played while they wait."""


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the part events")
    for peer in PEERS:
        group.add_argument(f"--{peer}", action="store_true")
    group.add_argument("--before", type=comparable_python, metavar="PYTHON", help="also measure the Quorate in it")
    group.add_argument("--others-only", action="store_true", help="measure only the peers and --before")
    group.add_argument("--events", nargs="+", choices=EVENTS, default=list(EVENTS))
    group.add_argument("--at-once", type=int, default=8, metavar="N", help="how many scenarios run side by side")
    group.add_argument("--long-seconds", type=float, default=30.0, help="the length of the long tasks")
    group.add_argument(
        "--logs",
        type=Path,
        metavar="FOLDER",
        help="keep all logs here, and reuse the scenarios that are complete there",
    )


async def measure(options: argparse.Namespace) -> None:
    systems = {} if options.others_only else {"quorate": QUORATE}
    if options.before:
        systems["before"] = QUORATE._replace(python=options.before)
    systems |= {name: peer for name, peer in PEERS.items() if getattr(options, name)}
    if options.at_once < 1 or not systems:
        raise SystemExit("nothing to measure: expected at least one system, and --at-once of 1 or more")
    places, starting = asyncio.Semaphore(options.at_once), asyncio.Lock()

    async def result(event: str, system: str) -> Result:
        folder = Path(options.logs or temporary, f"{event}-{system}").resolve()
        log, stored = folder / "tasks.jsonl", folder / "summary.json"
        if not stored.exists():
            async with places:
                print(f"{time.strftime('%H:%M:%S')} {event}: {system}", file=sys.stderr, flush=True)
                folder.mkdir(parents=True, exist_ok=True)
                summary = await play(systems[system], EVENTS[event], log, options.long_seconds, starting)
            stored.write_text(json.dumps(summary._asdict()), "utf-8")
        summary = Summary(**json.loads(stored.read_text("utf-8")))
        return Result(EVENTS[event].title, "Quorate" if system == "quorate" else summary.system, summary, Log(log))

    with tempfile.TemporaryDirectory() as temporary:
        events = dict.fromkeys(options.events)
        order = sorted(events, key=lambda event: event not in SLOW_EVENTS)
        plays = {(event, system): result(event, system) for event in order for system in systems}
        results = dict(zip(plays, await asyncio.gather(*plays.values()), strict=True))
        print_tables([results[event, system] for event in events for system in systems])
