"""Nodes in processes of their own lose zones and links."""

import contextlib
import itertools
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from autopilot.fleet import PATIENCE
from cli.running import Command, invoke
from node.clusters import transfer
from polling import until
from quorate.testing.processes import reserve_port

pytestmark = pytest.mark.slow

RAFT = "election_timeout_min_ms=500 election_timeout_max_ms=1000"


class Servers(contextlib.ExitStack):
    """Processes of `quorate serve`, each in a folder of its own."""

    def __init__(self, folder, addresses):
        super().__init__()
        self.folder, self.addresses = folder, addresses
        self.url = f"quorate://{','.join(addresses.values())}"
        self.commands = {}

    def start(self, name, *options, python=None):
        (self.folder / name).mkdir(exist_ok=True)
        own = "--name", name, "--data-dir", "data", "--listen", self.addresses[name]
        peers = ",".join(list(self.addresses.values())[:3])
        command = Command(
            "serve", "--peers", peers, *own, *options, cwd=self.folder / name, python=python, QUORATE_RAFT=RAFT
        )
        self.commands[name] = self.enter_context(command)

    def status(self, *options):
        return invoke("status", "--url", self.url, *options, cwd=self.folder)

    def summary(self):
        """Return the output of `status --json` if all members are healthy, and otherwise an empty one."""
        result = self.status("--json")
        return json.loads(result.stdout) if result.exit_code == 0 else {}


def voters_of(client):
    return sorted(member.name for member in client.members(timeout=PATIENCE) if member.voter)


@pytest.fixture
def port():
    with reserve_port() as reserved:
        yield reserved.getsockname()[1]


@pytest.mark.timeout(600)
def test_nine_nodes_lose_each_of_three_zones_in_turn_and_no_call_fails(tmp_path, port):
    zones = {zone: [f"{zone}{number}" for number in range(3)] for zone in "xyz"}
    names = list(itertools.chain(*zones.values()))  # so the zone x founds the cluster alone
    addresses = {name: f"127.0.0.{number}:{port}" for number, name in enumerate(names, 2)}
    done, counts = threading.Event(), [0, 0, 0]

    def work(number):
        with quorate.connect(servers.url, timeout=PATIENCE) as client:
            while not done.is_set():
                with client.lock("lock", lease=PATIENCE) as lock:
                    client.put("holder", bytes([number]), if_fence=("lock", lock.token))
                counts[number] += 1
                assert client.increment(f"count/{number}") == counts[number]
                assert client.get(f"count/{number}") is not None

    def is_whole():
        summary = servers.summary()
        ready = [member for member in summary.get("members", ()) if not member.get("peers", {}).get("waits_for", "x")]
        return len(ready) == 9 and (summary["survives"], summary["fatal_zones"]) == (2, [])

    def await_progress():
        goals = [count + 20 for count in counts]
        until(lambda: any(job.done() for job in jobs) or all(map(int.__ge__, counts, goals, strict=False)), PATIENCE)

    with Servers(tmp_path, addresses) as servers, ThreadPoolExecutor() as pool:
        for name in names:
            servers.start(name, "--zone", name[0], "--replace-after", "3")
        until(is_whole, PATIENCE)
        jobs = [pool.submit(work, number) for number in range(3)]
        try:
            for zone, lost in zones.items():
                await_progress()
                for name in lost:
                    servers.commands[name].process.kill()
                await_progress()
                with quorate.connect(servers.url, timeout=PATIENCE) as client:
                    until(lambda: set(lost).isdisjoint(voters_of(client)), PATIENCE)  # noqa: B023
                for name in lost:
                    servers.start(name, "--zone", zone, "--replace-after", "3")
                until(is_whole, PATIENCE)
        finally:
            done.set()
        for job in jobs:
            job.result()


def test_voter_that_cannot_connect_to_another_is_reported_and_yields_to_a_spare(tmp_path):
    """Each node finds the sockets of the others through links in its own folder, so one link can be removed."""
    for name, other in itertools.permutations("abcd", 2):
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name / f"{other}.sock").symlink_to(tmp_path / other / f"{other}.sock")
        (tmp_path / f"{other}.sock").unlink(missing_ok=True)
        (tmp_path / f"{other}.sock").symlink_to(tmp_path / other / f"{other}.sock")
    with Servers(tmp_path, {name: f"unix:{name}.sock" for name in "abcd"}) as servers:
        servers.url = f"unix:{tmp_path}/a.sock"
        for name in "abc":
            servers.start(name, "--replace-after", "2")
        until(lambda: servers.summary().get("survives") == 1, PATIENCE)
        with quorate.connect(f"{servers.url}?follow=no", timeout=PATIENCE) as client:
            transfer(client, "a")
            (tmp_path / "b" / "c.sock").unlink()
            servers.commands["b"].end(signal.SIGKILL)
            servers.start("b", "--replace-after", "2")
            until(lambda: "b: cannot reach c, so it does not count" in servers.status().output, PATIENCE)
            shown = servers.status()
            assert (shown.exit_code, "survives no further failure" in shown.output) == (1, True)
            servers.start("d", "--replace-after", "2")
            until(lambda: voters_of(client) == ["a", "c", "d"], PATIENCE)
        until(lambda: servers.summary().get("survives") == 1, PATIENCE)
