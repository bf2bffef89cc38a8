"""The laws of the limiter and the cache in real processes, which are killed and paused while their leader changes."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
from node.clusters import PATIENT, transfer
from quorate.errors import NoQuorum
from quorate.testing import ProcessCluster
from quorate.testing.processes import reserve_port
from recipes.request_worker import BURST, INVALIDATED, LEASE, RATE, VERSION, open_database
from recipes.waiting import ThreadCall, until

WORKER = Path(__file__).with_name("request_worker.py")
DAY = 86_400


class Service:
    """Three processes that each embed a node, one that has a socket, and a client that changes their database."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path) -> None:
        self.stack, self.folder = stack, folder
        self.members = {name: f"127.0.0.1:{stack.enter_context(reserve_port()).getsockname()[1]}" for name in "abc"}
        (folder / "database").write_bytes(bytes(16))
        (folder / "hits").touch()
        self.database = open_database(folder)
        self.processes: dict[str, subprocess.Popen[str]] = {}
        for name in [*self.members, "socket"]:
            self.start(name)
        self.client = stack.enter_context(quorate.connect(f"quorate://{','.join(self.members.values())}", timeout=60))
        self.users = self.client.cache("users", str)

    def start(self, name: str) -> None:
        command = [sys.executable, WORKER, self.folder, json.dumps(self.members), *({name} & self.members.keys())]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.processes[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def restart(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()
        self.start(name)

    def ask(self, name: str, order: str = "get") -> list[Any]:
        """Return the value that a process gets, and whether it has a lease."""
        process = self.processes[name]
        print(order, file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    def wait_for_leases(self) -> None:
        until(lambda: all(self.ask(name)[1] for name in self.processes))

    def change(self) -> int:
        self.database[VERSION] = version = self.database[VERSION] + 1
        with contextlib.suppress(quorate.Indeterminate, NoQuorum):
            self.users.invalidate(7)
            self.database[INVALIDATED] = version
        return version

    def hits(self) -> list[tuple[float, ...]]:
        lines = (self.folder / "hits").read_text().split("\n")[:-1]
        return [tuple(map(float, line.split())) for line in lines]

    def judge(self) -> None:
        assert not (self.folder / "stale").exists(), (self.folder / "stale").read_text()
        hits = sorted(self.hits(), key=lambda hit: hit[1])
        for first in range(len(hits)):
            began = hits[first][0]
            ends = (end for start, end in hits[max(first - BURST, 0) :] if start >= began)
            excess = max(count - RATE * (end - began) for count, end in enumerate(ends, 1)) - BURST
            assert excess < 0.01, f"{excess:.1f} hits too many"


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with contextlib.ExitStack() as stack:
        yield Service(stack, tmp_path_factory.mktemp("service"))


@pytest.mark.parametrize("rounds", [1, pytest.param(8, marks=pytest.mark.slow)])
def test_no_hit_too_many_and_no_stale_value_through_kills_pauses_and_elections(service: Service, rounds: int) -> None:
    choices = random.Random(rounds)
    for fault in ["kill", "pause", "election"] * rounds:
        service.wait_for_leases()
        name, admitted = choices.choice(list(service.processes)), len(service.hits())
        if fault == "kill":
            service.restart(name)
        elif fault == "pause":
            service.processes[name].send_signal(signal.SIGSTOP)
            service.change()
            service.processes[name].send_signal(signal.SIGCONT)
        else:
            transfer(service.client)
        until(lambda: service.change() and len(service.hits()) > admitted + BURST)  # noqa: B023  # called at once
    service.judge()


@pytest.mark.parametrize("fault", ["pause", "freeze"])
def test_invalidation_outlasts_the_lease_of_a_stuck_process_and_holds_up_no_write(service: Service, fault: str) -> None:
    service.wait_for_leases()
    if fault == "pause":
        service.processes["socket"].send_signal(signal.SIGSTOP)
    else:
        service.ask("socket", "freeze")  # its native thread goes on, and could renew its session forever
    change = ThreadCall(service.change)
    service.client.put("other", b"")
    assert change.result() == service.database[INVALIDATED]
    if fault == "pause":
        service.processes["socket"].send_signal(signal.SIGCONT)
    else:
        service.restart("socket")
    assert service.ask("socket")[0] == change.result()
    service.judge()


def test_without_a_majority_a_limiter_spends_what_it_holds_and_a_cache_loads() -> None:
    with ProcessCluster(config=PATIENT) as cluster, quorate.connect(cluster.url, timeout=60) as client:
        limiters = {
            way: client.limiter("api", rate=1, per=DAY, burst=400, when_cut_off=way, timeout=0.5)
            for way in ("raise", "deny", "allow")
        }
        users, buckets = client.cache("users", lambda key: object(), lease=LEASE), limiters["deny"]._refills.buckets
        until(lambda: users.get(7) is users.get(7))
        until(lambda: limiters["deny"].hit("anna") and buckets.held("anna") > 1)
        for name in cluster.names:
            cluster.pause(name)
        held = buckets.held("anna")
        assert all(limiters["raise"].hit("anna") for _ in range(min(held, 2)))
        until(lambda: not limiters["deny"].hit("anna") and limiters["deny"]._refills._outage)
        for _ in range(2000):  # with a wait for each, the test would time out
            assert (bool(limiters["deny"].hit("ben")), bool(limiters["allow"].hit("ben"))) == (False, True)
        with pytest.raises(NoQuorum, match="cannot ask the cluster"):
            limiters["raise"].hit("ben")
        until(lambda: users.get(7) is not users.get(7))
        with pytest.raises((NoQuorum, quorate.RequestTimeout)):
            users.invalidate(7, timeout=0.05)
        for name in cluster.names:
            cluster.resume(name)
        until(lambda: limiters["deny"].hit("ben") and users.get(7) is users.get(7))
