"""Client sessions on real nodes: commands run once and in order while leaders are killed and paused."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.clusters import Cluster, completions_of, free_sockets, members_of, until
from node.test_processes import Process
from quorate._process.system import wait_readable
from quorate.config import RaftConfig
from quorate.engine._engine import ClientSession, Completions
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    NodeFailed,
    NoQuorum,
    NotHappened,
    Overloaded,
    RequestTimeout,
    SessionLost,
)
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Result, SessionEnd, Status

LONG = 600.0
"""Seconds: a time to live longer than any pause of a busy machine."""


def alone() -> NativeNode:
    return NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None)


def opened(node: NativeNode, ttl: float = LONG) -> ClientSession:
    client_session = node.client_session(ttl, timeout=20.0)
    client_session.opening.wait()
    return client_session


def numbers(pending: list[Any]) -> list[int]:
    return [Result.decode(reply.wait(60.0)[1]).number for reply in pending]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.leader()
        yield cluster


def test_client_session_runs_commands_in_order_on_every_node(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        client_session = opened(node)
        assert (client_session.state, client_session.held(), client_session.loss, client_session.ttl) == (
            "open",
            True,
            None,
            LONG,
        )
        assert LONG * 0.5 < client_session.deadline - time.monotonic() <= LONG * 0.9
        pending = [client_session.submit(commands.increment(node.name), 30.0) for _ in range(3000)]
        assert numbers(pending) == list(range(1, 3001))
        many = client_session.submit_many([commands.increment(node.name) for _ in range(5000)], 30.0)
        assert len(many) == 5000
        results = [Result.decode(answer) for answer in many.wait() if isinstance(answer, bytes)]
        assert [result.number for result in results] == list(range(3001, 8001))
        assert [result.revision for result in results] == sorted(result.revision for result in results)
        client_session.close(30.0).wait()
        assert (client_session.state, client_session.held(), client_session.deadline) == ("closed", False, 0.0)
        node.barrier()
        assert node.reader.session(client_session.session) is None


def test_commands_continue_when_the_leader_stops(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        node = next(node for node in cluster.nodes.values() if node is not leader)
        client_session = opened(node)
        pending = []
        for number in range(2000):
            pending.append(client_session.submit(commands.increment("n"), 60.0))
            if number == 700:
                pending[600].wait(30.0)
                leader.stop()
            if number == 1400:
                pending[1300].wait(30.0)
                leader.start()
        assert numbers(pending) == list(range(1, 2001))
        for peer in cluster.nodes.values():
            peer.wait_ready(20.0)
            assert peer.reader.value("n") == b"2000"


def test_commands_continue_when_leaders_are_killed_and_paused(tmp_path: Path) -> None:
    """This process is a member that avoids leading. The other members are processes that are killed and paused."""
    sockets = free_sockets(3)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
    for listener in sockets[1:]:
        listener.close()
    others: dict[str, Process] = {}
    reluctant = RaftConfig(election_timeout_min_ms=4000, election_timeout_max_ms=8000)
    node = NativeNode("a", 1, members, listen=sockets[0], data_dir=tmp_path / "here", config=reluctant)
    try:
        for id in (2, 3):
            name = members[id][0]
            others[name] = Process(name, id, members, tmp_path)
        with node:
            node.wait_ready(20.0)
            client_session = opened(node)
            pending: list[Any] = []

            def stream(count: int) -> None:
                pending.extend(client_session.submit(commands.increment("n"), 120.0) for _ in range(count))

            stream(1000)
            pending[500].wait(30.0)
            killed = until(lambda: node.status()["leader"], 20.0)
            if killed in others:
                others[killed].kill()
            stream(1000)
            pending[1500].wait(60.0)
            if killed in others:
                others[killed].start()
            stream(1000)
            pending[2500].wait(60.0)
            paused = until(lambda: node.status()["leader"], 20.0)
            if paused in others:
                os.kill(others[paused].process.pid, signal.SIGSTOP)
            stream(1000)
            pending[3500].wait(60.0)  # another member leads by now
            if paused in others:
                os.kill(others[paused].process.pid, signal.SIGCONT)
            stream(1000)
            assert numbers(pending) == list(range(1, 5001))
            assert client_session.held()
            node.barrier(timeout=20.0)
            assert node.reader.value("n") == b"5000"
            for name, process in others.items():
                assert until(lambda: process.order("content").get("n") == "5000", 20.0), name  # noqa: B023
    finally:
        for other in others.values():
            if other.process.poll() is None:
                os.kill(other.process.pid, signal.SIGCONT)
            other.end()


def test_timeouts_report_what_is_known_and_later_commands_run(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        client_session = opened(leader)
        others = [node for node in cluster.nodes.values() if node is not leader]
        for other in others:
            other.stop()
        first = client_session.submit(commands.put("first", ""), 0.2)
        with pytest.raises((RequestTimeout, NotHappened)) as caught:
            first.wait()
        until(lambda: leader.status()["leader"] is None)
        never = client_session.submit(commands.put("never", ""), 0.1)
        with pytest.raises((NoQuorum, NotHappened)):
            never.wait()
        waits = client_session.submit(commands.put("waits", ""), 60.0)
        for other in others:
            other.start()
        assert Result.decode(waits.wait()[1] or b"").status is Status.OK
        assert leader.reader.get("never") is None
        if isinstance(caught.value, NotHappened):
            assert leader.reader.get("first") is None
        else:
            # The session sent it again to use up its number before the later commands.
            assert leader.reader.get("first") is not None


def test_session_that_the_cluster_ended_is_lost(cluster: Cluster) -> None:
    leader = cluster.leader()
    node = next(node for node in cluster.nodes.values() if node is not leader)
    client_session = opened(node)
    node._running().events(0.0)
    leader.execute(commands.session_end(client_session.session, SessionEnd.FORCED))
    with pytest.raises(SessionLost) as caught:
        client_session.submit(commands.put("k", ""), 30.0).wait()
    assert isinstance(caught.value.outcome, NotHappened)
    assert (client_session.state, client_session.loss, client_session.held()) == (
        "lost",
        "the cluster has ended the session",
        False,
    )
    assert ("session", client_session.id, "lost") in node._running().events(10.0)
    assert node.reader.get("k") is None
    assert client_session.close(5.0).wait() == (0, None)


def test_client_loses_its_session_before_the_cluster_ends_it(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        client_session = leader.client_session(3.0, timeout=20.0)
        client_session.opening.wait()
        for node in cluster.nodes.values():
            if node is not leader:
                node.stop()
        pending = client_session.submit(commands.put("k", ""), 60.0)
        until(lambda: not client_session.held(), 20.0)
        # The deadline passes before the native loop reports the loss.
        with pytest.raises(SessionLost) as caught:
            pending.wait(20.0)
        assert isinstance(caught.value.outcome, (Indeterminate, NotHappened))
        assert (client_session.state, client_session.loss) == ("lost", "no renewal was acknowledged in time")
        assert leader.reader.session(client_session.session) is not None, "the cluster cannot have ended it yet"


def test_thousands_of_client_sessions_are_renewed_together(cluster: Cluster) -> None:
    leader = cluster.leader()
    nodes = [leader, next(node for node in cluster.nodes.values() if node is not leader)]
    client_sessions = [node.client_session(9.0, timeout=30.0) for node in nodes for _ in range(1000)]
    for client_session in client_sessions:
        client_session.opening.wait()
    before = [client_session.deadline for client_session in client_sessions]
    # A later deadline shows that a renewal was acknowledged.
    until(
        lambda: all(
            client_session.deadline > then + 1.0 for client_session, then in zip(client_sessions, before, strict=True)
        ),
        20.0,
    )
    assert all(client_session.held() for client_session in client_sessions)
    assert len({client_session.session for client_session in client_sessions}) == 2000


def test_new_leader_renews_existing_sessions(cluster: Cluster) -> None:
    leader = cluster.leader()
    node = next(node for node in cluster.nodes.values() if node is not leader)
    client_session = node.client_session(12.0, timeout=30.0)
    client_session.opening.wait()
    leader.stop()
    cluster.leader()
    before = client_session.deadline
    until(lambda: client_session.deadline > before + 1.0, 20.0)
    assert numbers([client_session.submit(commands.increment("n"), 30.0)]) == [1]
    assert client_session.held()


def test_many_threads_share_a_client_session(cluster: Cluster) -> None:
    client_session = opened(cluster.leader())
    results: list[list[int]] = [[] for _ in range(4)]

    def work(place: int) -> None:
        results[place] = numbers([client_session.submit(commands.increment("n"), 60.0) for _ in range(1000)])

    threads = [threading.Thread(target=work, args=(place,)) for place in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(result == sorted(result) for result in results)
    assert sorted(number for result in results for number in result) == list(range(1, 4001))


def test_event_loop_awaits_commands_of_client_sessions(cluster: Cluster) -> None:
    async def body(client_session: ClientSession) -> list[int]:
        loop = asyncio.get_running_loop()
        with completions_of(loop) as completions:

            async def count() -> list[int]:
                seen = []
                for _ in range(10):
                    future = loop.create_future()
                    client_session.submit(commands.increment("n"), 60.0).attach(completions, future)
                    seen.append(Result.decode((await future)[1]).number)
                return seen

            results = await asyncio.gather(*(count() for _ in range(500)))
            future = loop.create_future()
            client_session.submit_many([commands.increment("n")] * 100, 60.0).attach(completions, future)
            last = [Result.decode(answer).number for answer in await future]
        assert last == list(range(5001, 5101))
        return [number for result in results for number in result]

    assert sorted(asyncio.run(body(opened(cluster.leader())))) == list(range(1, 5001))


def test_event_loop_gets_timeouts_from_the_native_loop(tmp_path: Path) -> None:
    async def body(node: NativeNode, client_session: ClientSession) -> None:
        loop = asyncio.get_running_loop()
        with completions_of(loop) as completions:
            for pending in (
                client_session.submit(commands.put("k", ""), 0.1),
                node.propose(commands.put("k", ""), timeout=0.1),
            ):
                future = loop.create_future()
                pending.attach(completions, future)
                with pytest.raises((RequestTimeout, NotHappened)):
                    await asyncio.wait_for(future, 20.0)

    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        client_session = opened(leader)
        for peer in cluster.nodes.values():
            if peer is not leader:
                peer.stop()
        asyncio.run(body(leader, client_session))


def test_dropped_client_session_ends_its_session() -> None:
    with alone() as node:
        node.wait_ready()
        client_session = opened(node)
        session = client_session.session
        pending = client_session.submit(commands.put("k", ""), 30.0)
        assert node.reader.session(session) is not None
        del client_session
        gc.collect()
        pending.wait()
        until(lambda: node.reader.session(session) is None)


def test_client_sessions_of_a_stopped_node_are_lost() -> None:
    node = alone()
    with node:
        node.wait_ready()
        client_session = opened(node)
        client_session.submit(commands.put("k", ""), 30.0).wait()
    assert (client_session.state, client_session.held()) == ("lost", False)
    with pytest.raises(NodeFailed):
        client_session.submit(commands.put("k", ""), 30.0).wait()
    with pytest.raises(NodeFailed):
        node.client_session()
    del client_session  # there is no node left to end the session


def test_full_request_queue_raises_overloaded() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        client_session = opened(leader)
        for node in cluster.nodes.values():
            if node is not leader:
                node.stop()
        until(lambda: leader.status()["leader"] is None)
        body = [commands.put("k", "")] * 65_536
        pending = [client_session.submit_many(body, 60.0) for _ in range(5)]
        outcomes = pending[4].wait(20.0)
        assert len(outcomes) == 65_536
        assert all(isinstance(outcome, Overloaded) for outcome in outcomes)
        assert not any(reply.done for reply in pending[:4])


def test_refused_opening_reports_the_limit() -> None:
    with alone() as node:
        node.wait_ready()
        client_session = node.client_session(0.1)
        assert Result.decode(client_session.opening.wait()[1] or b"").status is Status.LIMIT
        assert client_session.state == "lost"
        with pytest.raises(SessionLost):
            client_session.submit(commands.put("k", ""), 5.0).wait()
        with pytest.raises(InvalidArgument):
            node.client_session(-1.0)


def test_refusal_is_known_before_the_commands_of_its_session_fail() -> None:
    """Their callers look up the reason at once."""
    with alone() as node, Completions() as completions:
        node.wait_ready()
        for _ in range(200):  # the order shows only if the answers come after attach()
            client_session = node.client_session(0.1, timeout=20.0)
            client_session.opening.attach(completions, "opening")
            client_session.submit(commands.put("k", ""), 20.0).attach(completions, "command")
            answered = []
            while len(answered) < 2:
                assert wait_readable([completions.fd], 60.0)
                answered += [name for name, _, _ in completions.drain()]
            assert answered == ["opening", "command"]


def test_forked_child_does_not_hold_the_session() -> None:
    with alone() as node:
        node.wait_ready()
        client_session = opened(node)
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                client_session.submit(commands.put("k", ""), 1.0)
                message = "too many commands"
            except NodeFailed as error:
                message = type(error.outcome).__name__
            del node._run
            os.write(writing, json.dumps([message, client_session.held(), gc.collect() >= 0]).encode())
            os._exit(0)
        os.close(writing)
        try:
            assert json.loads(os.read(reading, 1000)) == ["NotHappened", False, True]
        finally:
            os.close(reading)
            os.waitpid(child, 0)
        assert client_session.held()
        assert numbers([client_session.submit(commands.increment("n"), 30.0)]) == [1]


def test_events_report_new_leaders(cluster: Cluster) -> None:
    leader = cluster.leader()
    node = next(node for node in cluster.nodes.values() if node is not leader)
    run = node._running()
    run.events(0.0)
    seen: list[tuple[Any, ...]] = []
    stopped = threading.Event()

    def listen() -> None:
        while not any(event == ("state", "stopped") for event in seen):
            seen.extend(run.events(1.0))
        stopped.set()

    thread = threading.Thread(target=listen)
    thread.start()
    leader.stop()
    following = cluster.leader()
    until(lambda: any(event[0] == "leader" and event[1] == following.name for event in seen), 20.0)
    node.stop()
    assert stopped.wait(20.0)
    thread.join()
    assert ("state", "suspended") in seen
    assert seen.index(("state", "suspended")) < len(seen) - 1


def test_limited_session_is_lost_locally_before_it_ends_in_the_cluster() -> None:
    with alone() as node:
        node.wait_ready(20.0)
        client_session = opened(node, 2.0)
        begin = time.monotonic()
        client_session.limit(0.6)
        until(lambda: client_session.state == "lost", 20.0)
        assert time.monotonic() - begin >= 0.6
        assert (client_session.held(), client_session.deadline, client_session.loss) == (
            False,
            0.0,
            "the time limit set by its holder was reached",
        )
        until(lambda: node.reader.session(client_session.session) is None, 20.0)
