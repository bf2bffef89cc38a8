"""Tasks where teams really run them: `python -m bench hosting`.

    events   repeated and lost tasks, and waits, when the database or a worker fails
    stalls   the rate and the waits of a queue whose oldest worker stalls or is killed
    standby  writes of 1 and 16 processes with a distant synchronous standby; it needs Django and psycopg
    tunnel   workers without ports, next to workers with ports

It needs PostgreSQL and asyncpg. The peers need more:

    --procrastinate   `pip install procrastinate 'psycopg[binary]'`
    --celery          redis-server 7 or later on PATH, and `pip install 'celery[redis]<5.7' 'kombu<5.7'`;
                      the workers of 5.7.0 exit with an AttributeError when Redis stops
"""

from __future__ import annotations

import argparse
import asyncio

from common.output import machine
from common.private_network import isolate_network
from hosting import comparison, stalls, standby, tunnel

PARTS = {"events": comparison, "stalls": stalls, "standby": standby, "tunnel": tunnel}
"""Each module has ``add_options(parser)``, and ``async measure(options)``, which prints Markdown."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    for part in PARTS.values():
        part.add_options(parser)
    options = parser.parse_args()
    if options.celery or options.procrastinate:
        isolate_network()
    print(machine())
    for name in options.only:
        print(flush=True)
        asyncio.run(PARTS[name].measure(options))
