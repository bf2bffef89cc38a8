"""What grows with the number of workers, in an app with 21 tasks, a workflow and a component of 1,024 slots.

A small machine cannot show the rate of a hundred workers. It shows what each of them spends, and so who would limit it.
"""

from __future__ import annotations

import argparse
import resource

from common.output import machine
from fleet import growth, simulation
from fleet.workers import SERVICES
from peers.queues.common import run

PARTS = ("idle", *growth.PARTS, "simulation")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--on", nargs="+", choices=SERVICES, default=list(SERVICES))
    parser.add_argument("--workers", nargs="+", type=int, default=[4, 32, 100], help="the sizes of the real fleet")
    parser.add_argument("--simulated", type=int, default=1000, help="the size of the simulated fleet")
    parser.add_argument("--profiles", metavar="FOLDER", help="write each worker's profile of each row there")
    options = parser.parse_args()
    options.workers = sorted(set(options.workers))
    if (smallest := min(*options.workers, options.simulated)) < 3:
        parser.error(f"invalid number of workers {smallest}: expected 3 or more")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    print(machine(), end="\n\n", flush=True)
    for service in options.on if {"idle", *growth.PARTS} & {*options.only} else ():
        run(growth.report(service, options))
    if "simulation" in options.only:
        simulation.report(options.simulated)
