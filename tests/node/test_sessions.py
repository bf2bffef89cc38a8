"""Sessions in running nodes: renewed sessions live on and others expire, across leader changes and faults."""

from __future__ import annotations

import os
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from node.client_wire import WireClient, client_hello
from node.clusters import PATIENT, STORE_VERSION, WATCHES_PROCESSES, Cluster, free_sockets, members_of, until
from node.test_processes import Process
from quorate._process.system import USES_LINUX
from quorate.engine._engine import PendingReply
from quorate.errors import (
    ConnectionLost,
    InvalidArgument,
    NoQuorum,
    NotLeader,
    Overloaded,
    QuorateError,
    RequestTimeout,
)
from quorate.node._node import own_birth
from quorate.node.node import NativeNode
from quorate.storage import Faults
from quorate.store import commands
from quorate.store.views import Result, Status

RENEW = 6
RENEWED, UNKNOWN, EXPIRY_PROPOSED = 0, 1, 2
PATIENCE = 20.0
SLOW_DISK = replace(PATIENT, disk_stall_ms=60_000)
"""A configuration for artificially slow disks: a leader keeps its leadership."""


def body(sessions: Iterable[int]) -> bytes:
    numbers = list(sessions)
    return struct.pack(f"<H{len(numbers)}Q", len(numbers), *numbers)


def renew(node: NativeNode, *sessions: int) -> list[int]:
    """Renew sessions and return the outcome of each; repeat the request while no leader answers."""

    def answered() -> list[int] | None:
        try:
            result = node.ask(RENEW, body(sessions), timeout=PATIENCE).wait()[1]
        except NoQuorum, NotLeader, ConnectionLost:
            return None
        assert result is not None
        return list(result)

    return until(answered, PATIENCE)


def opened(node: NativeNode, ttl_ms: int) -> int:
    result = node.execute(commands.session_open(os.urandom(16), ttl_ms), timeout=PATIENCE)
    assert result.status is Status.OK
    return result.number


def outcome(pending: PendingReply) -> type[QuorateError] | None:
    """Wait for a reply. Return the type of its error, or None for an answer."""
    try:
        pending.wait()
    except QuorateError as error:
        return type(error)
    return None


def has_ended(node: NativeNode, session: int) -> bool:
    return node.reader.session(session) is None


def others(cluster: Cluster, node: NativeNode) -> list[NativeNode]:
    return [other for other in cluster.nodes.values() if other is not node]


def test_session_without_renewals_expires_with_its_keys_and_locks() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        follower = others(cluster, leader)[0]
        begin = time.monotonic()
        session = opened(follower, 1000)
        owner, waiter = (opened(follower, 60_000) for _ in range(2))
        follower.execute(commands.put("mine", "1", session=session, owned=True))
        follower.execute(commands.acquire("lock", session=session, acquisition=1, capacity=1, kind=1))
        follower.execute(commands.acquire("lock", session=waiter, acquisition=1, capacity=1, kind=1))
        for node in cluster.nodes.values():
            until(lambda node=node: has_ended(node, session), PATIENCE)
        assert time.monotonic() - begin >= 1.0, "the session expired early"
        for node in cluster.nodes.values():
            node.barrier()
            assert node.reader.get("mine") is None
            permit = node.reader.permit("lock")
            assert permit is not None
            assert [waiter.session for waiter in permit.queue if waiter.token] == [waiter]
        assert renew(leader, session, owner) == [UNKNOWN, RENEWED]
        assert renew(follower, session, owner) == [UNKNOWN, RENEWED]


def test_sessions_can_be_renewed_on_every_node() -> None:
    with Cluster() as cluster:
        cluster.leader()
        first, second = opened(cluster.nodes["a"], 3000), opened(cluster.nodes["b"], 3000)
        dropped = opened(cluster.nodes["c"], 3000)
        cluster.nodes["a"].barrier(timeout=PATIENCE)
        number = 0
        while not has_ended(cluster.nodes["a"], dropped):
            # Renew both sessions with one request, on each node in turn.
            node = cluster.nodes["abc"[number % 3]]
            assert renew(node, first, second) == [RENEWED, RENEWED]
            number += 1
            time.sleep(0.02)
        assert number > 10
        assert renew(cluster.nodes["b"], first, second, dropped) == [RENEWED, RENEWED, UNKNOWN]


def test_new_leader_gives_sessions_their_full_time_to_live() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        session = opened(leader, 2000)
        for node in others(cluster, leader):
            node.barrier(timeout=PATIENCE)
        assert renew(leader, session) == [RENEWED]
        time.sleep(0.8)  # use up a good part of the time to live
        changed = time.monotonic()
        leader.stop()
        survivor = cluster.running[0]
        until(lambda: survivor.status()["leader"] not in (None, leader.name), PATIENCE)
        until(lambda: has_ended(survivor, session), PATIENCE)
        assert time.monotonic() - changed >= 2.0


def test_leader_without_a_majority_acknowledges_no_renewal() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        session = opened(leader, 60_000)
        assert renew(leader, session) == [RENEWED]
        followers = others(cluster, leader)
        for node in followers:
            node.stop()
        # Repeat the request until the leader notices that it has lost its majority.
        refused = set()
        while leader.status()["leader"] is not None:
            with pytest.raises(QuorateError) as caught:
                leader.ask(RENEW, body([session]), timeout=PATIENCE).wait()
            refused.add(type(caught.value))
        with pytest.raises(NoQuorum):
            leader.ask(RENEW, body([session]), timeout=PATIENCE).wait()
        assert refused <= {NoQuorum, NotLeader, RequestTimeout}


def test_renewal_after_the_proposed_expiry_is_refused(tmp_path: Path) -> None:
    members = {1: ("a", "unix:/unused")}
    faults = Faults()
    with NativeNode("a", 1, members, data_dir=tmp_path / "a", listen=None, faults=faults, config=SLOW_DISK) as node:
        node.wait_ready()
        until(lambda: node.status()["store"]["version"] >= STORE_VERSION, PATIENCE)
        session = opened(node, 1000)
        before = node.status()["last_index"]
        faults.slow("sync", seconds=5.0)
        # The proposal is in the log, and the slow disk delays its commit.
        until(lambda: node.status()["last_index"] > before, PATIENCE)
        assert not has_ended(node, session)
        assert renew(node, session) == [EXPIRY_PROPOSED]
        faults.clear()
        until(lambda: has_ended(node, session), PATIENCE)
        assert renew(node, session) == [UNKNOWN]


def test_many_sessions_and_requests_are_renewed_at_once() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        follower = others(cluster, leader)[0]
        nonces = [os.urandom(16) for _ in range(3000)]
        asked = [follower.propose(commands.session_open(nonce, 60_000), timeout=PATIENCE) for nonce in nonces]
        sessions = [reply.wait()[0] for reply in asked]
        assert renew(follower, *sessions) == [RENEWED] * len(sessions)
        pending = [
            node.ask(RENEW, body([session, 1]), timeout=PATIENCE) for session in sessions for node in (leader, follower)
        ]
        for one in pending:
            assert one.wait()[1] == bytes([RENEWED, UNKNOWN])


@pytest.mark.parametrize("wrong", [b"", b"\x00", body([]), body([1]) + b"\0", body([1, 2])[:-1], body(range(8193))])
def test_malformed_renewal_is_refused(wrong: bytes) -> None:
    members = {1: ("a", "unix:/unused")}
    with NativeNode("a", 1, members, durability="memory", listen=None) as node:
        node.wait_ready()
        with pytest.raises(InvalidArgument):
            node.ask(RENEW, wrong).wait()
        session = opened(node, 60_000)
        assert renew(node, session) == [RENEWED]


def test_pending_renewals_end_when_the_node_stops() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        for node in others(cluster, leader):
            node.stop()
        pending = [leader.ask(RENEW, body([1]), timeout=60.0) for _ in range(10)]
        leader.stop()
        for reply in pending:
            with pytest.raises(QuorateError):
                reply.wait()


def test_node_that_is_overloaded_with_proposals_still_renews_sessions(tmp_path: Path) -> None:
    members = {1: ("a", "unix:/unused")}
    faults = Faults()
    with NativeNode("a", 1, members, data_dir=tmp_path / "a", listen=None, faults=faults, config=SLOW_DISK) as node:
        node.wait_ready()
        session = opened(node, 60_000)
        faults.slow("sync", seconds=3.0)  # long enough to fill the queue
        pending: list[PendingReply] = []
        with pytest.raises(Overloaded):
            pending.extend(node.propose(commands.put("k", "v"), timeout=60.0) for _ in range(3_000_000))
        assert renew(node, session) == [RENEWED]
        faults.clear()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_release_is_accepted_while_the_leader_refuses_writes(tmp_path: Path, role: str) -> None:
    config = replace(SLOW_DISK, max_uncommitted_bytes=20_000)
    with Cluster(path=tmp_path, faults=True, config=config) as cluster:
        leader = cluster.leader()
        node = leader if role == "leader" else others(cluster, leader)[0]
        session, waiter = opened(node, 60_000), opened(node, 60_000)
        for number, owner in enumerate([session, waiter]):
            node.execute(commands.acquire("lock", session=owner, acquisition=number + 1), timeout=PATIENCE)
        for faults in cluster.faults.values():
            faults.slow("sync", seconds=0.5)
        proven = False
        begin = time.monotonic()
        while not proven:
            assert time.monotonic() < begin + 60.0
            # The first write uses up what the leader accepts. Then a release follows writes that are refused.
            before = leader.status()["last_index"]
            head = node.propose(commands.put("k", bytes(30_000)), timeout=60.0)
            until(lambda before=before: leader.status()["last_index"] > before, PATIENCE)
            pending = [node.propose(commands.put("k", b"v"), timeout=60.0) for _ in range(20)]
            release = node.propose(commands.release(session=session, acquisition=1), timeout=60.0)
            refused = Overloaded in {outcome(reply) for reply in pending}
            release_outcome = outcome(release)
            assert release_outcome is not Overloaded
            outcome(head)
            proven = refused and release_outcome is None
        for faults in cluster.faults.values():
            faults.clear()
        node.barrier(timeout=PATIENCE)
        permit = node.reader.permit("lock")
        assert permit is not None
        assert [waiter.session for waiter in permit.queue if waiter.token] == [waiter]


def test_full_request_queue_still_accepts_releases(tmp_path: Path) -> None:
    members = {1: ("a", "unix:/unused")}
    faults = Faults()
    with NativeNode("a", 1, members, data_dir=tmp_path / "a", listen=None, faults=faults, config=SLOW_DISK) as node:
        node.wait_ready()
        session, goodbye = opened(node, 60_000), opened(node, 60_000)
        node.execute(commands.acquire("lock", session=session, acquisition=1))
        put = commands.put("k", "v")
        begin = time.monotonic()
        freed = []
        while not freed:
            assert time.monotonic() < begin + 60.0, "the queue never became full"
            faults.slow("sync", seconds=0.3 + time.monotonic() - begin)  # until the disk is slower than this loop
            try:
                for _ in range(5000):
                    node.propose(put, timeout=60.0)
            except Overloaded:
                freed.append(node.propose(commands.release(session=session, acquisition=1), timeout=60.0))
                freed.append(node.propose(commands.session_end(goodbye, 1), timeout=60.0))
        faults.clear()
        for reply in freed:
            assert Result.decode(reply.wait()[1] or b"").status is Status.OK
        assert has_ended(node, goodbye)


class Holder:
    """A process that holds a session."""

    def __init__(self, address: str, ttl: float = 600.0) -> None:
        command = [sys.executable, str(Path(__file__).with_name("holder.py")), address, str(ttl)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.session = int(self.line())

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def leave(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("leave\n")
        self.process.stdin.flush()
        assert self.line() == "left\n"

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def __enter__(self) -> Holder:
        return self

    def __exit__(self, *exception: object) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


def test_session_of_a_killed_process_ends_on_every_system() -> None:
    """Without process handles, it ends with its lease."""
    with Cluster(1) as cluster:
        node = cluster.leader()
        with Holder(str(node.first_members[1][1]), ttl=3.0) as holder:
            holder.kill()
            until(lambda: has_ended(node, holder.session), PATIENCE)
        assert USES_LINUX or node.status()["renewals"]["process_exits"] == 0


@pytest.mark.skipif(not WATCHES_PROCESSES, reason="this system does not tell of the end of a process")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_sessions_of_a_killed_process_end_at_once(role: str) -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        node = leader if role == "leader" else others(cluster, leader)[0]
        with (
            Holder(str(node.first_members[node.id][1])) as holder,
            Holder(str(node.first_members[node.id][1])) as other,
        ):
            node.execute(commands.acquire("lock", session=holder.session, acquisition=1))
            node.execute(commands.acquire("lock", session=other.session, acquisition=1))
            until(lambda: node.status()["renewals"]["processes"] == 2)
            holder.kill()
            # The time to live is ten minutes.
            until(lambda: has_ended(leader, holder.session), PATIENCE)
            leader.barrier()
            permit = leader.reader.permit("lock")
            assert permit is not None
            assert [waiter.session for waiter in permit.queue if waiter.token] == [other.session]
            until(lambda: node.status()["renewals"]["processes"] == 1)
            # The end of a connection proves nothing, so the node watches the process as long as it has sessions.
            other.leave()
            assert renew(node, other.session) == [RENEWED]
            assert node.status()["renewals"]["processes"] == 1
            other.kill()
            until(lambda: has_ended(node, other.session), PATIENCE)


@pytest.mark.skipif(not WATCHES_PROCESSES, reason="this system does not tell of the end of a process")
def test_sessions_of_a_killed_process_behind_a_unix_socket_end_too(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/s"
    with NativeNode("a", 1, {1: ("a", address)}, durability="memory") as node:
        node.wait_ready()
        with Holder(address) as holder:
            until(lambda: node.status()["renewals"]["processes"] == 1)
            holder.kill()
            until(lambda: has_ended(node, holder.session), PATIENCE)
        until(lambda: node.status()["renewals"]["process_exits"] == 1)


@pytest.mark.skipif(not WATCHES_PROCESSES, reason="this system does not tell of the end of a process")
def test_process_id_that_cannot_be_the_clients_is_ignored() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        with Holder(str(node.first_members[1][1])) as holder:
            number, birth = holder.process.pid, own_birth()
            for process in [
                (number, birth),
                (number, 0),
                (1, 1),
                (os.getpid(), birth),
                (0, birth),
                (0xFFFFFFFF, birth),
            ]:
                with WireClient(node, hello=client_hello(process=process[0], birth=process[1])) as client:
                    client.welcome()
                    assert node.status()["renewals"]["processes"] == 1, process


@pytest.mark.slow
def test_resumed_leader_accepts_renewals_before_it_expires_sessions(tmp_path: Path) -> None:
    listener = free_sockets(1)[0]
    members = members_of([f"127.0.0.1:{listener.getsockname()[1]}"])
    listener.close()
    process = Process("a", 1, members, tmp_path)
    try:
        until(lambda: process.order("status")["leader"] == "a")
        with WireClient(members[1][1]) as client:
            client.welcome()
            sessions = []
            for _ in range(2):
                opening = commands.session_open(os.urandom(16), 2000)
                sessions.append(Result.decode(client.answer(client.ask(1, opening)).result).number)
            kept, dropped = sessions
            assert client.answer(client.ask(RENEW, body([kept]))).result == bytes([RENEWED])
            process.process.send_signal(signal.SIGSTOP)
            asked = client.ask(RENEW, body([kept]))
            time.sleep(3.0)  # longer than the time to live of both sessions
            process.process.send_signal(signal.SIGCONT)
            assert client.answer(asked).result == bytes([RENEWED])
            until(lambda: process.order("status")["renewals"]["expired"] >= 1, PATIENCE)
            assert client.answer(client.ask(RENEW, body([dropped]))).result in (
                bytes([UNKNOWN]),
                bytes([EXPIRY_PROPOSED]),
            )
    finally:
        process.process.send_signal(signal.SIGCONT)
        process.end()
