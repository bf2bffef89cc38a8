"""Tasks, their schedules and their pools: `python -m bench tasks`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib

from common.output import machine
from components.schedules import measure_pools, measure_schedules


async def schedules(options: argparse.Namespace) -> None:
    await measure_schedules(options.schedules, options.schedule_seconds)


async def pools(options: argparse.Namespace) -> None:
    await measure_pools()


def main() -> None:
    parts = {part.__name__: part for part in (schedules, pools)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--schedules", type=int, default=100_000, help="how many schedules wait")
    parser.add_argument("--schedule-seconds", type=float, default=150.0, help="how long their due times are observed")
    options = parser.parse_args()
    run = asyncio.run
    with contextlib.suppress(ImportError):
        run = importlib.import_module("uvloop").run
    print(machine())
    for name in options.only:
        print()
        run(parts[name](options))
