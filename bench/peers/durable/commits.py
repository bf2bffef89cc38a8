"""A run beside its commits: one call of a new key that stores a number as often as the run commits."""

from __future__ import annotations

import statistics
import uuid
from collections.abc import Awaitable, Callable

from peers.durable.common import PATIENCE, Run
from peers.durable.quorate import Commits, app, count, worker
from quorate.testing import ProcessCluster

ROUNDS = 9
SECONDS = 0.5


async def commit(steps: int) -> int:
    return await Commits.at(uuid.uuid4().hex, timeout=PATIENCE).count(steps)


async def print_commits(load: Callable[[Run, int, int, float], Awaitable[tuple[float, float]]]) -> None:
    """Print the median times of both, which take turns in one worker."""
    print("| median ms | a run | a call with as many commits | ratio |\n|---|---:|---:|---:|")
    with ProcessCluster(3) as cluster, worker(cluster.url):
        async with app.connect(cluster.url):
            for callers, name in (1, "one caller"), (64, "64 callers"):
                for steps in 1, 3, 10:
                    rounds = []
                    for _ in range(ROUNDS):
                        run, call = [(await load(one, steps, callers, SECONDS))[1] for one in (count, commit)]
                        rounds.append((run, call, run / call))
                    run, call, ratio = map(statistics.median, zip(*rounds, strict=True))
                    print(f"| {steps} step{'s' * (steps > 1)}, {name} | {run:.1f} | {call:.1f} | {ratio:.2f} |")
    print(flush=True)
