"""Load a real service while its servers are killed, paused and disconnected, and check the history afterwards.

    python tests/backends/torture.py etcd-3.5 --seconds 120 --seed 1
    python tests/backends/torture.py consul-1.8 --fronts 2      through client agents, or `etcd grpc-proxy`

The workloads and their checks are those of `quorate torture`. Every connection of a client goes through a proxy, which
cuts, delays and breaks it. All clients run in this process. `test_faults.py` has clients in other processes.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import quorate
from backends.servers import Cluster, Member
from backends.setups import SETTINGS
from quorate.testing.torture.checks import Report, judge
from quorate.testing.torture.proxy import CLIENT, Network
from quorate.testing.torture.record import Record
from quorate.testing.torture.workers import Workers
from quorate.testing.torture.workloads import NEED_WORKERS, WORKLOADS, Settings, User, Workload

TIMEOUTS = (10.0, 5.0, 1.0)
"""The timeouts of the clients of a workload, in turn."""
FAULTS = ("kill", "kill_leader", "pause", "pause_leader", "cut", "reset")
CALM_SECONDS = 3.0
"""Seconds between two faults."""
HEAL_SECONDS = 5.0


class Servers:
    """Members of a service, each behind an address of the proxy."""

    def __init__(self, name: str, members: int, network: Network, settings: Mapping[str, Any] | None = None) -> None:
        if settings is None and name.startswith("consul"):
            settings = SETTINGS[name]  # with the timeouts of the other tests, busy members would lose their leader
        self.cluster = Cluster(name, members, settings=settings)
        self.network = network
        self.addresses = {
            member.index: network.open(f"m{member.index}", member.index, member.address)
            for member in self.cluster.members
        }

    @property
    def url(self) -> str:
        return f"{self.cluster.service.scheme}://{','.join(self.addresses.values())}"

    def through_front(self) -> str:
        """Start a proxy or client agent of the service, and return a URL that has only its address."""
        front = self.cluster.add_front()
        return f"{self.cluster.service.scheme}://{self.network.open(f'm{front.index}', front.index, front.address)}"

    def pairs(self, member: Member) -> list[tuple[str, str]]:
        """Return both directions between clients and a member."""
        return [(CLIENT, f"m{member.index}"), (f"m{member.index}", CLIENT)]

    @contextlib.contextmanager
    def fault(self, kind: str, member: Member) -> Iterator[None]:
        """Cause a fault until the block ends."""
        if kind == "kill" and member in self.cluster.fronts:
            self.cluster.remove_front(member)
        elif kind.startswith("kill"):
            member.kill()
        elif kind.startswith("pause"):
            member.pause()
        elif kind == "cut":
            self.network.set(self.pairs(member), cut=True)
        else:
            self.network.set(self.pairs(member), breaks=True, resets=0.05)
        try:
            yield
        finally:
            if kind.startswith("kill"):
                member.start()
            elif kind.startswith("pause"):
                member.resume()
            else:
                self.network.mend(self.pairs(member))


def run(
    name: str, seconds: float, seed: int, workloads: list[str], faults: list[str], members: int = 3, fronts: int = 0
) -> Report:
    """Torture a service and check the results of its clients."""
    dice = random.Random(seed)
    with (
        Record(None, {"version": quorate.__version__, "seed": seed, "service": name, "workloads": workloads}) as record,
        Network(seed) as network,
        contextlib.ExitStack() as stack,
    ):
        servers = Servers(name, members, network)
        stack.enter_context(servers.cluster)
        urls = [servers.through_front() for _ in range(fronts)] or [servers.url]
        url, workers = f"{servers.url}/torture", None
        if NEED_WORKERS.intersection(workloads):
            workers = stack.enter_context(Workers(url, Path(stack.enter_context(tempfile.TemporaryDirectory()))))
        settings = Settings(seed, url=url, ledger=str(workers.ledger) if workers else "")
        works = [WORKLOADS[workload](settings) for workload in workloads]
        users: list[tuple[Workload, User]] = []
        for work in works:
            for number in range(work.users):
                timeout = TIMEOUTS[number % len(TIMEOUTS)]
                client = stack.enter_context(quorate.connect(f"{urls[number % len(urls)]}/torture/?timeout={timeout}"))
                users.append((work, User(f"{work.name} {number + 1}", client, record, seed)))
        stopping = threading.Event()
        threads = [threading.Thread(target=_use, args=(work, user, record, stopping)) for work, user in users]
        for thread in threads:
            thread.start()
        try:
            _inject_faults(servers, record, dice, seconds, faults, workers)
        finally:
            stopping.set()
            for thread in threads:
                thread.join()
        for work in works:
            work.finish(next(user for of, user in users if of is work))
        record.add("phase", name="done")
        return judge(record.events)


def _use(work: Workload, user: User, record: Record, stopping: threading.Event) -> None:
    """Run the operations of one client until ``stopping`` is set."""
    try:
        while not stopping.wait(user.random.expovariate(1 / work.pause)):
            work.act(user)
    except Exception as error:
        record.add_error(f"a client of {work.name}", error, log=traceback.format_exc())


def _inject_faults(
    servers: Servers, record: Record, dice: random.Random, seconds: float, faults: list[str], workers: Workers | None
) -> None:
    """Cause one fault after the other for ``seconds`` seconds."""
    end = time.monotonic() + seconds
    number = 0
    time.sleep(CALM_SECONDS)
    while faults and time.monotonic() < end:
        kind = dice.choice(faults)
        leader = servers.cluster.leader()
        member = leader if kind.endswith("leader") else dice.choice(servers.cluster.fronts or servers.cluster.members)
        number += 1
        record.add("fault", number=number, kind=kind, node=f"m{member.index}")
        with servers.fault(kind, member), contextlib.ExitStack() as stack:
            if workers is not None:
                stack.callback(workers.disturb(dice.choice(workers.children), dice.choice(("kill", "stop", "pause"))))
            time.sleep(dice.uniform(1.0, 6.0))
        servers.cluster.leader()
        record.add("healed", number=number, kind=kind)
        time.sleep(CALM_SECONDS)
    time.sleep(max(end - time.monotonic(), 0.0))
    time.sleep(HEAL_SECONDS)


def show(report: Report) -> str:
    """Return a report as text."""
    lines = [f"{report.seconds:.0f} s, seed {report.head['seed']}"]
    lines += [
        f"  {load['name']}: {load['ok']} done, {load['fail']} refused, {load['unknown']} unknown"
        for load in report.loads
    ]
    lines += [
        f"  {fault['kind']}: {fault['times']} times, longest outage {fault['outage_longest']:.1f} s"
        for fault in report.faults
    ]
    lines += [f"  {number} x {error}" for error, number in report.errors.items()]
    lines += [f"  WRONG: {problem.rule}: {problem.detail}" for problem in report.problems]
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("name", help="for example etcd-3.5")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--fronts", type=int, default=0, help="proxies or client agents; each client uses one")
    parser.add_argument("--workloads", default="locks,elections,counters,queues", help="of " + ", ".join(WORKLOADS))
    parser.add_argument("--faults", default=",".join(FAULTS), help="or nothing")
    chosen = parser.parse_args()
    workloads, faults = chosen.workloads.split(","), [fault for fault in chosen.faults.split(",") if fault]
    report = run(chosen.name, chosen.seconds, chosen.seed, workloads, faults, chosen.members, chosen.fronts)
    print(show(report))
    return 0 if report else 1


if __name__ == "__main__":
    sys.exit(main())
