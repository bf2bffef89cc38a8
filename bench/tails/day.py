"""The latency of a service through the day of its cluster: `python -m bench tails`.

Three members have a million keys of 100 bytes. A service begins a put every 2 ms, a local read every 10 ms and a lock
every 20 ms, and times each from the moment it was due. Meanwhile the scenes of `scenes.py` happen one after the other.
"loop" is how late the service's event loop ran, which an embedded node shares its process with. A bare loop of syncs
shows what the disk alone does. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from common.output import machine
from common.private_network import isolate_network
from common.processes import MAIN, child, receive, send
from tails import service
from tails.disk import bare_syncs, quantiles
from tails.report import plot, render
from tails.scenes import EXCUSED_SECONDS, SCENES, Stage, erase, slow_leader
from tails.systems import GROUP, SYSTEMS, System


def summarize(samples: service.Samples, excused: float) -> dict[str, Any]:
    by_second = defaultdict(list)
    for due, took in samples["put"]:
        by_second[int(due)].append(took)
    return {
        **{name: quantiles([took for due, took in own if due >= excused]) for name, own in samples.items()},
        "put_p99_by_second": [quantiles(by_second[second])["p99"] for second in sorted(by_second)],
        "seconds": samples["loop"][-1][0],
    }


def live_a_day(kind: type[System], options: argparse.Namespace) -> dict[str, Any]:
    """Return the summary of each scene."""
    with tempfile.TemporaryDirectory(prefix="bench-tails-", dir=options.dir) as folder, ExitStack() as stack:
        system = kind(stack, Path(folder).resolve())
        for member in system.served:
            system.start(member)
        process = stack.enter_context(child([MAIN, "tails", "--service", json.dumps(system.service_settings())]))
        receive(process)
        samples: service.Samples = {}

        @contextmanager
        def measured() -> Iterator[None]:
            send(process, "begin")
            yield
            send(process, "end")
            samples.update(receive(process))

        stage = Stage(system, max(1, options.keys // GROUP), options.seconds, measured)
        results, is_filled = {}, False
        for name in options.scenes:
            print(f"{kind.title}: {name}", file=sys.stderr)
            system.arrange(needs_served_leader=False)
            if not is_filled:
                for group in range(stage.groups):
                    system.fill(group)
                system.leader()
                with measured():  # warms the service up
                    stage.settle()
            SCENES[name](stage)
            is_filled = SCENES[name] is not erase
            results[name] = summarize(samples, EXCUSED_SECONDS if SCENES[name] is slow_leader else 0.0)
        return results


def names_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = text.lower().replace(",", " ").split()
        if not names or set(names) - set(known):
            raise argparse.ArgumentTypeError(f"invalid list {text!r}: expected some of {','.join(known)}")
        return names

    return parse


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help=f"rounded down to a multiple of {GROUP:,}")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each scene; `writes` takes three times as long")
    parser.add_argument("--rounds", type=int, default=1, help="how many days each system lives")
    parser.add_argument("--peer-rounds", type=int, help="how many days etcd and ZooKeeper live, if that differs")
    parser.add_argument("--scenes", type=names_of(SCENES), default=list(SCENES), help=",".join(SCENES))
    parser.add_argument("--systems", type=names_of(SYSTEMS), default=list(SYSTEMS), help=",".join(SYSTEMS))
    parser.add_argument("--dir", default=".", help="where the members write (default: a new folder here)")
    parser.add_argument("--plot", type=Path, help="write the first day to this SVG file")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--service", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.getLogger("kazoo").setLevel(logging.ERROR)  # it reports each lost connection
    if options.service:
        return service.run(options.service)
    if not options.seconds >= 0.5:
        parser.error(f"invalid --seconds {options.seconds}: expected at least 0.5")
    if options.rounds < 1:
        parser.error(f"invalid --rounds {options.rounds}: expected at least 1")
    kinds = []
    for kind in map(SYSTEMS.__getitem__, options.systems):
        if missing := kind.peer and kind.peer.missing():
            print(f"skipping {kind.title}: {'; '.join(missing)}", file=sys.stderr)
        else:
            kinds.append(kind)
    if any(kind.peer for kind in kinds):
        isolate_network()
    result: dict[str, Any] = {
        "machine": machine(options.dir),
        "keys": max(1, options.keys // GROUP) * GROUP,
        "bare_syncs": [],
        "systems": {},
    }
    for number in range(options.rounds):
        os.sync()
        result["bare_syncs"].append(bare_syncs(options.dir, 2 * options.seconds))
        for kind in kinds:
            if kind.peer and number >= (options.peer_rounds or options.rounds):
                continue
            try:
                day = live_a_day(kind, options)
            except Exception:
                if kind.peer is None:
                    raise
                logging.getLogger(__name__).exception("skipping a day of %s, which has failed", kind.title)
            else:
                result["systems"].setdefault(kind.title, []).append(day)
    if options.plot:
        plot(result, options.plot)
    return print(json.dumps(result) if options.json else render(result))
