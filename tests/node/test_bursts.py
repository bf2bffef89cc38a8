"""Requests that their callers send themselves, and bursts in which only a majority gets them at once."""

import asyncio
import contextlib
import time
from pathlib import Path

import quorate
import quorate.aio
from node.clusters import Cluster, until
from quorate.api.client import Client
from quorate.api.core import Core
from quorate.client.embedded import EmbeddedBackend
from quorate.node._node import poller_kind
from quorate.testing import ProcessCluster


def client_of(node):
    return Client(Core(EmbeddedBackend(node), timeout=30))


def count_wakeups(thread_name):
    statuses = []
    for path in Path("/proc/self/task").glob("*/status"):
        with contextlib.suppress(OSError):  # the thread has ended
            statuses.append(path.read_text())
    (status,) = [status for status in statuses if status.split()[1] == thread_name]
    return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])


def test_lone_read_does_not_wake_the_loop():
    with quorate.Node("lone", durability="memory") as node, node.client() as client:
        client.put("k", b"v", timeout=30)

        def is_asleep_for_most_reads():
            before = count_wakeups("quorate-lone")
            for _ in range(50):
                assert client.get("k").value == b"v"
                time.sleep(0)  # a loop that was woken could run now
            return count_wakeups("quorate-lone") < before + 10

        if poller_kind() == "epoll":  # with poll(2), no other thread can help
            until(is_asleep_for_most_reads)


def test_reads_that_are_answered_at_once_let_other_tasks_run():
    async def read_until_another_task_has_run():
        async with quorate.aio.local() as client:
            await client.put("k", b"v", timeout=30)
            await client.get("k")
            for read in (lambda: client.get("k"), client.range, lambda: client.ttl("k")):
                other = asyncio.create_task(asyncio.sleep(0))
                for _ in range(3):
                    await read()
                assert other.done()

    asyncio.run(read_until_another_task_has_run())


def test_every_member_syncs_and_applies_all_of_a_burst(tmp_path):
    with Cluster(path=tmp_path) as cluster, client_of(cluster.leader()) as client:
        for _ in range(300):
            client.increment("n")
        last = cluster.leader().status()["last_index"]
        for node in cluster.running:
            until(lambda node=node: min(node.status()[field] for field in ("durable_index", "applied")) >= last)
            with client_of(node) as local:
                assert local.get("n", consistency="local").value == b"300"


def test_burst_goes_on_whichever_disk_stalls(tmp_path):
    with Cluster(path=tmp_path, faults=True) as cluster, client_of(cluster.leader()) as client:
        for faults in cluster.faults.values():
            for number in range(60):
                if number == 30:
                    faults.slow("sync", seconds=0.2, times=1)
                client.increment("n")
        assert client.get("n").value == b"180"


def test_burst_goes_on_whichever_follower_is_paused():
    with ProcessCluster(3) as cluster, cluster.client() as client:
        cluster.wait_ready(30)
        for name in set(cluster.names) - {cluster.leader()}:
            for number in range(60):
                if number == 30:
                    cluster.pause(name)
                total = client.increment("n", timeout=30)
                assert client.get("n", timeout=30).value == b"%d" % total
            cluster.resume(name)
        assert total == 120
