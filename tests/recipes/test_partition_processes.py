"""The laws of partitions on real processes, which exit, are killed, paused and cut off."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.clusters import PATIENT
from polling import until
from quorate.testing import ProcessCluster
from quorate.testing.torture.proxy import CLIENT, Network
from recipes.partition_processes import Fleet


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(config=PATIENT) as cluster:
        yield cluster


@pytest.fixture
def url(cluster: ProcessCluster, request: pytest.FixtureRequest) -> str:
    return f"{cluster.url}/{request.node.name}/"


def test_only_the_partitions_that_move_stop_and_a_restart_moves_none(url: str, tmp_path: Path) -> None:
    with Fleet(url, tmp_path, lease=60) as fleet:

        def members_of(kind: str, since: float) -> list[str]:
            return sorted(event.member for event in fleet.events(since) if event.kind == kind)

        fleet.start("a"), fleet.start("b")
        fleet.settle("a", "b")
        since = time.monotonic()
        fleet.start("c", wait_for_restart=600)
        owners = fleet.settle("a", "b", "c")
        assert (members_of("stopped", since), members_of("begin", since)) == (["a", "b"], ["c", "c"])

        since = time.monotonic()
        fleet.signal("c", signal.SIGKILL)
        fleet.start("c", wait_for_restart=600)
        until(lambda: len(members_of("begin", since)) >= 2)
        assert fleet.settle("a", "b", "c") == owners
        assert (members_of("stopped", since), members_of("begin", since)) == ([], ["c", "c"])

        for member, others, share in ("a", "bc", 2), ("b", "c", 3):  # neither closes its partitions
            since = time.monotonic()
            fleet.exit(member)
            fleet.settle(*others)
            assert members_of("stopped", since) == [member] * share
            assert len(members_of("begin", since)) == share
        assert not members_of("lost", 0.0)
        fleet.check_laws()


def test_others_take_over_from_paused_and_killed_members(url: str, tmp_path: Path) -> None:
    with Fleet(url, tmp_path, lease=2) as fleet:
        fleet.pause_and_kill()


@pytest.mark.slow
def test_members_that_are_cut_off_stop_before_the_next_owners_begin(tmp_path: Path) -> None:
    with ProcessCluster() as cluster, Network(0) as network, Fleet(cluster.url, tmp_path, lease=8) as fleet:
        fronts = [network.open(name, number, cluster.members[name]) for number, name in enumerate(cluster.names, 1)]
        for member in "ab":
            fleet.start(member, f"quorate://{','.join(fronts)}?follow=no")
        fleet.start("c")
        owners = fleet.settle("a", "b", "c")
        since = time.monotonic()
        network.set([pair for name in cluster.names for pair in ((CLIENT, name), (name, CLIENT))], cut=True)
        fleet.settle("c")
        for number in (number for number in owners if owners[number] != "c"):
            events = [event for event in fleet.events(since) if event.number == number]
            begin = next(event for event in events if event.kind == "begin" and event.member == "c")
            assert all(event.at < begin.at for event in events if event.kind == "held" and event.member != "c")
            assert any(event.kind == "lost" and event.member == owners[number] for event in events)
        network.mend()
        cluster.kill(cluster.leader())
        fleet.settle("a", "b", "c")
        fleet.check_laws()


FORK = """
import os, sys, time, warnings
import quorate

warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
client = quorate.connect(sys.argv[1], timeout=60)
partitions = client.partitions("orders", 2, lambda partition: partition.wait(), member="parent")
if not (child := os.fork()):
    with partitions:
        print(partitions.owned, partitions.partition("key"), partitions.owner("key").name, flush=True)
        with client.partitions("orders", 2, lambda partition: partition.wait(), member="child"):
            while [owner and owner.name for owner in partitions.owners] != ["parent", "child"]:
                time.sleep(0.005)
    sys.exit(0)
print(os.waitpid(child, 0)[1], partitions.owned[0])
"""

GEVENT = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import sys, time
import quorate

def consume(partition):
    partition.wait()
    partition.commit(b"stopped")

with quorate.connect(sys.argv[1], timeout=60) as client, client.partitions("orders", 2, consume) as first:
    time.sleep(0.01)
    with client.partitions("orders", 2, consume) as second:
        while not second.owned:
            time.sleep(0.005)
        print(first.owned, second.owned)
"""


def output_of(program: str, url: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", program, url], capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def test_forked_child_routes_and_leaves_its_parents_partitions_alone(url: str) -> None:
    assert output_of(FORK, url) == ["[] None parent", "0 0"]


def test_functions_run_as_greenlets_under_gevent(url: str) -> None:
    assert output_of(GEVENT, url) == ["[0] [1]"]
