"""Client sessions over sockets: commands run exactly once and in order despite lost connections and new leaders."""

from __future__ import annotations

import itertools
import random
import struct
import threading
import time
from collections.abc import Iterator

import pytest

from client.fake import DONE, NO_LEADER, PROPOSE, READ, RENEW, Answer, FakeNode, Request, cluster_of_fakes
from node.clusters import until
from quorate.client._client import NativeClient
from quorate.errors import NodeFailed, NoQuorum, SessionLost
from quorate.store import commands
from quorate.store._store import Store
from quorate.store.views import Result

LONG = 20.0


class SharedStore:
    """One store behind all fake nodes; the leader applies commands.

    ``before`` and ``after`` may lose a command or its answer by returning true.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.index = 0
        self.lock = threading.Lock()
        self.renewals: list[list[int]] = []
        self.before = lambda: False
        self.after = lambda: False

    def __call__(self, node: FakeNode, ask: Request) -> Answer:
        if node.leadership[0] != node.id:
            return (NO_LEADER, 0, b"")
        if ask.kind == RENEW:
            (count,) = struct.unpack_from("<H", ask.body)
            self.renewals.append(list(struct.unpack_from(f"<{count}Q", ask.body, 2)))
            return (DONE, 0, bytes(count))
        if ask.kind == READ:
            return (DONE, self.index, b"")
        assert ask.kind == PROPOSE
        if self.before():
            node.cut()
            return None
        with self.lock:
            self.index += 1
            applied = self.store.apply(self.index, node.leadership[1], ask.body)
            index = self.index
        result = struct.pack("<BBQQ", applied.status, applied.flags, applied.revision, applied.number) + applied.body
        if self.after():
            node.cut()
            return None
        return (DONE, index, result)


@pytest.fixture
def shared_store() -> SharedStore:
    return SharedStore()


@pytest.fixture
def nodes(shared_store: SharedStore) -> Iterator[list[FakeNode]]:
    nodes = cluster_of_fakes(handler=shared_store)
    yield nodes
    for node in nodes:
        node.stop()


@pytest.fixture
def remote(nodes: list[FakeNode]) -> Iterator[NativeClient]:
    with NativeClient([node.address for node in nodes]) as client:
        yield client


def lead(nodes: list[FakeNode], leader: int, term: int) -> None:
    for node in nodes:
        node.announce(leader, term)


def test_session_is_opened_used_renewed_and_closed(shared_store: SharedStore, remote: NativeClient) -> None:
    client_session = remote.client_session(6.0, label=b"test")
    session, _ = client_session.opening.wait()
    assert client_session.session == session
    assert client_session.held()
    index, result = client_session.submit(commands.put("k", "v"), LONG).wait()
    assert result is not None
    assert Result.decode(result).revision == index
    many = client_session.submit_many([commands.increment("n", 1) for _ in range(1000)], LONG).wait()
    assert len(many) == 1000
    assert shared_store.store.reader.get("n").value == b"1000"  # type: ignore[union-attr]
    until(lambda: [session] in shared_store.renewals, LONG)
    assert remote.status()["lanes"]["open"] == 1
    client_session.close().wait()
    assert client_session.state == "closed"
    assert not client_session.held()
    assert shared_store.store.reader.session(session) is None


def test_new_leader_gets_unanswered_commands(
    shared_store: SharedStore, nodes: list[FakeNode], remote: NativeClient
) -> None:
    client_session = remote.client_session(30.0)
    client_session.opening.wait()
    nodes[0].handler = lambda node, ask: None  # the node hangs, and its connection stays open
    pending = [client_session.submit(commands.increment("n", 1), LONG) for _ in range(100)]
    until(lambda: len(nodes[0].requests) > 100, LONG)
    lead(nodes, 2, 2)
    for reply in pending:
        reply.wait()
    assert shared_store.store.reader.get("n").value == b"100"  # type: ignore[union-attr]


def test_commands_run_exactly_once_despite_lost_requests_and_answers(
    shared_store: SharedStore, nodes: list[FakeNode], remote: NativeClient
) -> None:
    seed = random.randrange(1 << 30)
    chance = random.Random(seed)
    client_session = remote.client_session(30.0)
    client_session.opening.wait()
    shared_store.before = lambda: chance.random() < 0.01
    shared_store.after = lambda: chance.random() < 0.01
    pending = [client_session.submit(commands.increment("n", 1), 60.0) for _ in range(2000)]
    values = [Result.decode(reply.wait()[1]) for reply in pending]  # type: ignore[arg-type]
    assert [value.number for value in values] == list(range(1, 2001)), f"seed {seed}"
    assert shared_store.store.reader.get("n").value == b"2000"  # type: ignore[union-attr]
    assert remote.status()["connections"]["lost"] > 0


def test_commands_run_exactly_once_while_leaders_change(
    shared_store: SharedStore, nodes: list[FakeNode], remote: NativeClient
) -> None:
    client_session = remote.client_session(30.0)
    client_session.opening.wait()
    stop = threading.Event()

    def change_leaders() -> None:
        for term in itertools.count(2):
            lead(nodes, term % 3 + 1, term)
            if stop.wait(0.02):
                return

    thread = threading.Thread(target=change_leaders)
    thread.start()
    try:
        for number in range(1, 401):
            result = Result.decode(client_session.submit(commands.increment("n", 1), LONG).wait()[1])  # type: ignore[arg-type]
            assert result.number == number
    finally:
        stop.set()
        thread.join()


def test_session_without_reachable_nodes_is_lost_in_time(
    nodes: list[FakeNode], shared_store: SharedStore, remote: NativeClient
) -> None:
    client_session = remote.client_session(0.6)
    client_session.opening.wait()
    for node in nodes:
        node.stop()
    # That no connection is open would not be enough: the welcome of a stopped node may still be on its way.
    until(lambda: sum("refused" in error for error in remote.status()["troubles"].values()) == len(nodes), LONG)
    with pytest.raises((NoQuorum, SessionLost)):
        client_session.submit(commands.put("k", "v"), 0.1).wait()
    until(lambda: client_session.state == "lost", LONG)
    assert not client_session.held()
    with pytest.raises(SessionLost):
        client_session.submit(commands.put("k", "v"), 0.1).wait()
    assert shared_store.store.reader.get("k") is None


def test_events_report_sessions_leaders_and_connections(nodes: list[FakeNode], remote: NativeClient) -> None:
    remote.events(0.0)  # events are stored from here on
    client_session = remote.client_session(0.6)
    seen: list[tuple[object, ...]] = []

    def wait_for_event(notice: tuple[object, ...]) -> None:
        deadline = time.monotonic() + LONG
        while notice not in seen:
            assert time.monotonic() < deadline, f"{notice} is not among {seen}"
            seen.extend(remote.events(0.05))

    wait_for_event(("session", client_session.id, "open"))
    lead(nodes, 3, 2)
    wait_for_event(("leader", "n3", 2))
    seen.clear()
    for node in nodes:
        node.stop()
    wait_for_event(("state", "suspended"))
    wait_for_event(("session", client_session.id, "lost"))
    for node in nodes:
        node.restart()
    wait_for_event(("state", "connected"))


def test_closing_the_client_ends_its_sessions(nodes: list[FakeNode], remote: NativeClient) -> None:
    client_session = remote.client_session(30.0)
    client_session.opening.wait()
    nodes[0].handler = lambda node, ask: None
    pending = client_session.submit(commands.put("k", "v"), LONG)
    until(lambda: len(nodes[0].requests) > 1, LONG)
    remote.close()
    with pytest.raises((NodeFailed, SessionLost)):
        pending.wait()
    assert not client_session.held()
    with pytest.raises(NodeFailed):
        client_session.submit(commands.put("k", "v"), LONG)
    with pytest.raises(NodeFailed):
        remote.client_session(1.0)
