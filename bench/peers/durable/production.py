"""Runs as people deploy them: with metrics, while ended runs are erased, with a limit, and with children."""

from __future__ import annotations

import importlib
import os
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from unittest import mock

from common.output import spread, table
from peers.durable.common import CHILDREN, LIMITED, PARENTS, RETENTION, Run

RETENTION_SECONDS = 5
SECONDS = 5.0
STEPS = 3
CALLERS = 64
CALLERS_OF_PARENTS = 16
PLAIN = "plain"
ROWS = {
    PLAIN: "three steps",
    LIMITED: "three steps, with a limit on the run that never binds",
    PARENTS: f"a parent with {CHILDREN} children of three steps, {CALLERS_OF_PARENTS} callers",
}

Load = Callable[[Run, int, int, float], Awaitable[tuple[float, float]]]


async def measure(name: str, program: str, load: Load, workloads: Sequence[str]) -> tuple[str, dict[str, float]]:
    """Return the name of a system, and the rate of each workload in its fastest style."""
    with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, {RETENTION: str(RETENTION_SECONDS)}):
        async with importlib.import_module(f"peers.durable.{name}").serve(program, Path(folder)) as system:

            async def fastest(styles: Iterable[Run], callers: int = CALLERS) -> float:
                rates = []
                for number, run in enumerate(styles):
                    warm_up = RETENTION_SECONDS + 1 if system.erases and not number else 0.1  # until erasing begins
                    await load(run, STEPS, callers, warm_up)
                    rates.append((await load(run, STEPS, callers, SECONDS))[0])
                return max(rates)

            rates = {}
            if PLAIN in workloads:
                rates[PLAIN] = await fastest(system.styles.values())  # before a queue begins to poll
            for workload, styles in (await system.workloads()).items():
                if workload in workloads:
                    rates[workload] = await fastest(styles, CALLERS_OF_PARENTS if workload == PARENTS else CALLERS)
            return system.name, rates


def print_production(results: list[dict[str, dict[str, float]]], workloads: Sequence[str]) -> None:
    """Print the rates of some rounds, and the ratios within each round."""
    rows = []
    for workload in workloads:
        rates = [[system.get(workload, 0.0) for system in result.values()] for result in results]
        cells = [spread(filter(None, column)) for column in zip(*rates, strict=True)]
        over_peer = [ours / max(peers) for ours, *peers in rates if any(peers)]
        quorate = [next(iter(result.values())) for result in results]
        over_plain = [own[workload] / own[PLAIN] for own in quorate if PLAIN in own and workload != PLAIN]
        rows.append([ROWS[workload], *cells, spread(over_peer, ".1f"), spread(over_plain, ".2f")])
    head = [f"{CALLERS} callers, runs a second", *results[0], "Quorate / best peer", "over the plain run"]
    print(table(head, rows), end="\n\n", flush=True)
