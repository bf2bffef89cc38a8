"""Clients of nodes that return from older copies of their directories, and of nodes that only seem to."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

import quorate
import quorate.aio
from client.fake import DONE, OVERLOADED, PROPOSE, READ, FakeNode
from client.machines import PATIENCE, Machines
from node.clusters import until
from quorate.cli import main as command
from quorate.client._client import NativeClient
from quorate.errors import Compacted, LockLost, SessionLost
from quorate.testing import ProcessCluster
from quorate.testing.torture.proxy import CLIENT, Network

LEASE = 300
"""No session ends by itself during a test."""

Alarms = Callable[[], int]


@pytest.fixture
def machines(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machines]:
    with ProcessCluster(getattr(request, "param", 1), directory=tmp_path / "data") as cluster:
        yield Machines(cluster, tmp_path / "data")


@pytest.fixture
def alarms(caplog: pytest.LogCaptureFixture) -> Alarms:
    return lambda: sum(
        (name, level) == ("quorate.client", logging.ERROR) and "went back in time" in message
        for name, level, message in caplog.record_tuples
    )


def advance(client: quorate.Client, revisions: int = 100) -> None:
    client.put_many({f"filler/{number}": b"" for number in range(revisions)})


@pytest.mark.parametrize("machines", [1, 3], indirect=True)
def test_idle_holder_loses_its_lock_and_new_sessions_work(machines: Machines, alarms: Alarms) -> None:
    lost = threading.Event()
    with quorate.connect(machines.url) as client:
        session = client.session(ttl=LEASE)  # the copy has it, so its renewals would succeed
        machines.take_snapshot()
        if len(machines.cluster.names) > 1:
            later_term = client.status()["term"] + 4
            while client.status()["term"] < later_term:
                with contextlib.suppress(quorate.RequestTimeout, quorate.NotHappened):  # the target may be too slow
                    client.transfer_leadership()
        advance(client)
        lock = client.lock("lock", lease=LEASE, on_lost=lambda *_: lost.set())
        assert lock.acquire()
        token = lock.token
        machines.roll_back()
        assert lost.wait(PATIENCE)
        assert until(alarms, PATIENCE)
        assert until(lambda: not session.alive, PATIENCE)
        with pytest.raises(LockLost):
            lock.release()
        with pytest.raises(SessionLost):
            client.put("k", b"v", session=session)
        assert client.get("filler/0", consistency="local") is None
        with lock:
            assert lock.token < token
            client.put("k", b"v")
        native, cluster = client._core.backend.native, machines.cluster
        assert until(lambda: native.status()["term"] == cluster.status(cluster.leader())["term"], PATIENCE)
    assert alarms() == 1


def test_asyncio_holder_is_interrupted_and_a_waiter_queues_again(machines: Machines, alarms: Alarms) -> None:
    async def hold(client: quorate.aio.Client, is_held: asyncio.Event) -> None:
        async with client.lock("lock", lease=LEASE):
            is_held.set()
            await asyncio.Event().wait()

    async def wait(client: quorate.aio.Client) -> None:
        async with client.lock("lock", lease=LEASE, timeout=PATIENCE) as lock:
            await client.put("k", b"v", if_fence=("lock", lock.token))

    async def main() -> None:
        async with quorate.aio.connect(machines.url) as one, quorate.aio.connect(machines.url) as other:
            await one.put_many({f"filler/{number}": b"" for number in range(100)})
            holder = asyncio.create_task(hold(one, is_held := asyncio.Event()))
            await is_held.wait()
            waiter = asyncio.create_task(wait(other))
            with quorate.connect(machines.url) as observer:
                assert await asyncio.to_thread(until, observer.lock("lock").waiters, PATIENCE)
            await asyncio.to_thread(machines.roll_back)
            with pytest.raises(LockLost):
                await asyncio.wait_for(holder, PATIENCE)
            await waiter

    machines.take_snapshot()
    asyncio.run(main())
    assert alarms() == 2


def test_readers_start_over_although_the_revisions_catch_up(machines: Machines, alarms: Alarms) -> None:
    machines.take_snapshot()
    with ThreadPoolExecutor() as pool, quorate.connect(machines.url) as client:
        advance(client)
        client.put("config/rate", b"2")
        settings = client.mapping("config/")
        idle, waiting = client.watch("k"), pool.submit(client.watch("k").next, PATIENCE)
        term = client.election("election").campaign(b"lost")
        leaders = client.election("election").observe()
        assert next(leaders).value == term.value
        member = client.group("group").join("lost")
        changes = client.group("group").watch()
        assert changes.next(PATIENCE).kind == "joined"
        member.leave()
        machines.roll_back()
        assert isinstance(waiting.exception(PATIENCE), Compacted)
        assert until(lambda: "rate" not in settings, PATIENCE)
        term = client.election("election").campaign(b"new")
        advance(client, 300)
        with pytest.raises(Compacted):
            idle.next(PATIENCE)
        assert pool.submit(next, leaders).result(PATIENCE).value == term.value
        assert changes.next(PATIENCE).kind == "left"
        client.put("config/rate", b"3")
        assert until(lambda: "rate" in settings, PATIENCE)
    assert alarms() == 1


def test_client_leaves_session_ids_alone_that_now_belong_to_another(machines: Machines, tmp_path: Path) -> None:
    machines.take_snapshot()
    links = [(CLIENT, "a"), ("a", CLIENT)]
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network(0, stack.enter_context((tmp_path / "network.log").open("wb"))))
        address = network.open("a", 1, machines.cluster.members["a"])
        pool = stack.enter_context(ThreadPoolExecutor())
        client = stack.enter_context(quorate.connect(f"quorate://{address}?follow=no&timeout={PATIENCE}"))
        advance(client, 5)
        writing, expired = client.session(ttl=LEASE), client.session(ttl=LEASE)
        expired.limit(0)
        advance(client)
        network.set(links, breaks=True, cut=True)
        write = pool.submit(client.put, "k", b"v", session=writing)
        machines.roll_back()
        other = stack.enter_context(quorate.connect(machines.url))
        heirs = {heir.id: heir for heir in (other.session(ttl=LEASE) for _ in range(20))}
        network.mend()
        assert isinstance(write.exception(PATIENCE), SessionLost)
        assert other.get("k") is None
        for session in writing, expired:
            session.close()
            other.put("k", b"v", session=heirs[session.id])


@pytest.mark.parametrize("shared", [False, True])
def test_client_of_a_node_in_this_process_notices(
    tmp_path_factory: pytest.TempPathFactory, alarms: Alarms, shared: bool
) -> None:
    data = tmp_path_factory.mktemp("node") / "data"
    with quorate.Node("a", data_dir=data, shared=shared) as node, node.client() as client:
        put = functools.partial(client.put, "k", b"v", timeout=PATIENCE)
        put()
        node.stop()
        shutil.copytree(data, data.with_name("copy"), ignore=shutil.ignore_patterns("socket"))
        node.start()
        put()
        advance(client)
        watch = client.watch("idle")
        assert alarms() == 0
        node.stop()
        shutil.rmtree(data)
        data.with_name("copy").rename(data)
        node.start()
        put()
        assert until(alarms, PATIENCE)
        advance(client, 300)
        with pytest.raises(Compacted):
            watch.next(PATIENCE)
    assert alarms() == 1


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_deposed_leader_and_restarts_raise_no_alarm(machines: Machines, alarms: Alarms) -> None:
    cluster = machines.cluster
    with quorate.connect(machines.url) as client, client.lock("lock", lease=LEASE) as lock:
        deposed = cluster.leader()
        cluster.pause(deposed)
        advance(client)
        successor = cluster.leader()
        cluster.kill(successor)
        cluster.resume(deposed)
        assert client.get("filler/99", consistency="local") is not None
        with machines.stopped():
            pass
        client.put("k", b"v", if_fence=("lock", lock.token))
    assert alarms() == 0


@pytest.mark.parametrize("how", ["recover", "restore"])
def test_recovery_and_restored_backup_raise_no_alarm(tmp_path: Path, alarms: Alarms, how: str) -> None:
    def run(*arguments: object) -> None:
        result = CliRunner().invoke(command, list(map(str, arguments)))
        assert result.exit_code == 0, result.output

    data, backup = tmp_path / "data", tmp_path / "backup"
    with quorate.Node("a", data_dir=data) as node, node.client() as client:
        client.put("k", b"v", timeout=PATIENCE)
        node.stop()
        run("snapshot", "save", data, backup)
        node.start().wait_ready(PATIENCE)
        advance(client)
        node.stop()
        if how == "recover":
            run("recover", "--force-new-cluster", "--yes", data)
        else:
            shutil.rmtree(data)
            run("snapshot", "restore", backup, data, "--name", "a")
        node.start()
        assert client.get("k", timeout=PATIENCE) is not None
    assert alarms() == 0


def test_barrier_that_a_later_answer_overtakes_raises_no_alarm() -> None:
    with FakeNode(1) as node, NativeClient(node.address) as client:
        assert client.barrier(PATIENCE).wait()[0] == 7
        node.handler = lambda node, ask: None if len(node.requests) == 2 else (DONE, 50, b"")
        node.cut()
        assert until(lambda: len(node.requests) == 2, PATIENCE)
        assert client.barrier(PATIENCE).wait()[0] == 50
        node.answer(node.connections[0], node.requests[1], DONE, 7, b"")
        client.barrier(PATIENCE).wait()
        assert client.rollbacks == 0


def test_sessions_do_not_wait_for_a_barrier_that_an_overloaded_node_refuses() -> None:
    with FakeNode(1) as node, NativeClient(node.address) as client:
        client.barrier(PATIENCE).wait()
        node.handler = lambda node, ask: (OVERLOADED, 0, b"") if ask.kind == READ else None
        node.cut()
        assert until(lambda: len(node.requests) > 1, PATIENCE)
        session = client.client_session(LEASE)
        assert until(lambda: any(ask.kind == PROPOSE for ask in node.requests), PATIENCE)
        assert session.state == "opening"
