"""Nodes go back and forth between an earlier release and this build, under writes and snapshots, without an alarm."""

import contextlib
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from cli.running import PATIENCE
from earlier import release
from node.clusters import transfer
from node.served import SHORT_LOGS, Served
from polling import until
from quorate.errors import Unsupported
from recipes.test_full_lease import ENDINGS, check_process

pytestmark = pytest.mark.slow
each_release = pytest.mark.parametrize("old_python", [release("e1bbf8d9")])


@each_release
def test_nodes_are_upgraded_rolled_back_and_upgraded_again(tmp_path, old_python):
    with Served(tmp_path, SHORT_LOGS) as cluster:
        cluster.start("abc", old_python)
        cluster.settle("abc")
        for round, python in enumerate((sys.executable, old_python, sys.executable)):
            for name in "abc":
                cluster.stop(name)
                assert not [line for line in cluster.nodes[name].lines() if " ERROR " in line]
                cluster.put(f"{round}/{name}", 40)  # so the member needs a snapshot
                cluster.start(name, python)
                cluster.settle("abc")
                assert not any(any(status.get("history", {}).values()) for status in cluster.statuses("abc"))
        cluster.verify()
        assert all(cluster.command("get", f"{round}/{name}").exit_code == 0 for round in range(3) for name in "abc")


OLD_CLIENT = """
import sys, quorate
with quorate.connect(sys.argv[1], timeout=60) as client, client.lock("lock"):
    client.put("old", client.get("long").value)
    with client.watch("short", revision=int(sys.argv[2])) as watch:
        print(watch.next(60).kind.name, client.get("old").value.decode())
"""


def upgrade_from(cluster, old_python):
    """Run this build on a cluster that an earlier release has begun."""
    cluster.start("abc", old_python)
    cluster.put("first")
    cluster.stop("abc")
    cluster.start("abc")


def lead(cluster, name):
    if cluster.settle("abc") != name:
        with quorate.connect(cluster.url) as client:
            transfer(client, name)


@each_release
def test_node_can_be_rolled_back_until_an_increment_or_a_condition_needs_version_7(tmp_path, old_python):
    def use(client):
        yield lambda: client.increment("window", -1)
        yield client.transaction().when(quorate.op.value("plain") < 100).commit
        yield lambda: client.limiter("api", rate=5).hit("anna")

    with Served(tmp_path) as cluster:
        upgrade_from(cluster, old_python)
        with quorate.connect(cluster.url, timeout=PATIENCE) as client:
            client.increment("window", ttl=3600)
            client.increment("plain")
        cluster.stop("c")
        cluster.start("c", old_python)
        for leader in "ca":
            lead(cluster, leader)
            for name in "ab":
                with quorate.connect(f"quorate://{cluster.addresses[name]}?follow=false", timeout=PATIENCE) as client:
                    client.increment("plain")
                    for write in use(client):
                        with pytest.raises(Unsupported, match="member c runs an older version"):
                            write()
        with quorate.connect(f"quorate://{cluster.addresses['c']}?follow=false", timeout=PATIENCE) as client:
            client.put("removed", b"1", ttl=3600)
            assert client.increment("removed") == 2  # by the old rule, on every member
        cluster.verify()
        cluster.stop("c")
        cluster.start("c")
        cluster.settle("abc")  # on a busy machine, even its hello can come after the write
        with quorate.connect(cluster.url, timeout=PATIENCE) as client:
            assert [bool(write()) for write in use(client)] == [False, True, True]
        until(lambda: all(status["store"]["version"] == 7 for status in cluster.statuses("abc")))
        cluster.verify()


@each_release
def test_new_cluster_serves_earlier_clients_and_stops_an_earlier_node(tmp_path, old_python):
    with Served(tmp_path) as cluster:
        cluster.start("ab")
        with quorate.connect(cluster.url, timeout=PATIENCE) as client:
            client.put("long", b"value")
            revision = client.put("short", b"", ttl=0.1)
        old_client = [old_python, "-I", "-c", f"{OLD_CLIENT}    client.limits()", cluster.url, str(revision)]
        assert subprocess.check_output(old_client, text=True, timeout=2 * PATIENCE) == "EXPIRE value\n"
        cluster.start("c", old_python)
        cluster.logged("c", "needs store version 7")


@each_release
def test_upgraded_member_gets_the_ttl_by_a_snapshot_and_keeps_it_over_a_restart(tmp_path, old_python):
    with Served(tmp_path, SHORT_LOGS) as cluster, quorate.connect(cluster.url, timeout=PATIENCE) as client:
        for python in (old_python, sys.executable):
            cluster.stop(cluster.nodes)
            cluster.start("abc", python)
            cluster.put("filler", 40)
            cluster.settle("abc")
        client.put("first", b"", ttl=3600)
        cluster.stop("c")
        client.put("long", b"", ttl=3600)
        client.put("short", b"", ttl=5)
        cluster.put("filler", 40)
        cluster.stop("ab")
        cluster.start("abc")
        lead(cluster, "c")
        until(lambda: client.get("short") is None)
        assert client.get("long")
        cluster.verify()


@each_release
def test_earlier_nodes_keep_a_full_lease_until_it_has_passed(tmp_path, old_python):
    with Served(tmp_path) as cluster, quorate.connect(cluster.url, timeout=PATIENCE) as client:
        cluster.start("abc", old_python)
        cluster.settle("abc")
        for ending in ENDINGS:
            opening = f"client = quorate.connect({cluster.url!r}, timeout=30).namespace('{ending}/')"
            check_process(opening, ending, client.namespace(f"{ending}/"))
        assert all(client.lock(f"{ending}/full").acquire(PATIENCE) for ending in ENDINGS)


@contextlib.contextmanager
def counting(url):
    """Hold a lock and increment a counter meanwhile. No call may fail, be lost, or count twice."""
    ends = threading.Event()

    def count():
        with quorate.connect(url, timeout=PATIENCE) as client, client.lock("held", lease=PATIENCE) as lock:
            total = 0
            while not ends.wait(0.01):
                total += 1
                assert client.increment("counter") == total
            client.put("fenced", b"", if_fence=("held", lock.token))
            return total

    with ThreadPoolExecutor(1) as pool:
        total = pool.submit(count)
        try:
            yield
        finally:
            ends.set()
        assert total.result() > 0
