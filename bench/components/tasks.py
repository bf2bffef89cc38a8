"""Tasks next to other queues, the outbox, transactional steps and schedules: `python -m bench tasks`.

    peers       tasks a second: single ones, a backlog, and enqueued in a transaction
    cost        the processor time of a task in all processes: of a backlog, and at 150 a second
    steps       a transactional step over the same SQL in a plain step
    outbox      from a commit to its task, also beside a million waiting rows
    schedules   100,000 schedules

The first four need PostgreSQL and asyncpg. With a peer, all run in a private network (`unshare`, `ip`):

    --celery          redis-server on PATH, and `pip install 'celery[redis]' hiredis`
    --dramatiq        redis-server on PATH, and `pip install 'dramatiq[redis,gevent]' hiredis`
    --pgqueuer        `pip install pgqueuer`
    --procrastinate   `pip install procrastinate 'psycopg[binary]'`
    --dbos            `pip install dbos`
"""

from __future__ import annotations

import argparse
import importlib

from common.output import machine
from common.private_network import isolate_network
from components.outbox import measure_outbox
from components.schedules import measure_schedules
from peers.queues.candidates import KINDS, PEERS, WORKLOADS
from peers.queues.common import run
from peers.queues.costs import print_costs
from peers.queues.rates import print_rates

SYSTEMS = ("quorate", *PEERS)


async def peers(options: argparse.Namespace) -> None:
    await print_rates([peer for peer in PEERS if getattr(options, peer)], options)


async def cost(options: argparse.Namespace) -> None:
    await print_costs([peer for peer in PEERS if getattr(options, peer)], options)


async def steps(options: argparse.Namespace) -> None:
    # Only this part needs asyncpg at its import.
    await importlib.import_module("peers.queues.steps").print_steps(2 * options.rounds - 1, options.seconds / 3)


async def outbox(options: argparse.Namespace) -> None:
    await measure_outbox(options.tasks, options.rows)


async def schedules(options: argparse.Namespace) -> None:
    await measure_schedules(options.schedules, options.schedule_seconds)


def main() -> None:
    parts = {part.__name__: part for part in (peers, cost, steps, outbox, schedules)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for peer in PEERS:
        parser.add_argument(f"--{peer}", action="store_true")
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.5, help="length of each measurement of a rate")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="of peers and cost")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="of the task's function")
    parser.add_argument(
        "--trial", nargs="*", choices=SYSTEMS, default=SYSTEMS, metavar="SYSTEM",
        help="whose style a trial chooses; the others use their first in peers/queues/candidates.py (default: all)",
    )  # fmt: skip
    parser.add_argument("--send", choices=("start", "enqueue"), help="measure Quorate only with this method")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="of Quorate, beside one Redis server")
    parser.add_argument("--backlog", type=int, default=10_000, help="how many tasks two workers drain")
    parser.add_argument("--tasks", type=int, default=10_000, help="the backlog of the outbox, a multiple of 100")
    parser.add_argument("--rows", type=int, default=1_000_000, help="how many rows of another task the outbox has")
    parser.add_argument("--schedules", type=int, default=100_000, help="how many schedules wait")
    parser.add_argument("--schedule-seconds", type=float, default=150.0, help="how long their due times are observed")
    options = parser.parse_args()
    if any(getattr(options, peer) for peer in PEERS):
        isolate_network()
    print(machine())
    for name in options.only:
        print(flush=True)
        run(parts[name](options))
