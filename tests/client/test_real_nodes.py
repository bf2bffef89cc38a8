"""The client against nodes in separate processes, which are killed, paused and restarted under load."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from node.clusters import until
from quorate.client._client import NativeClient
from quorate.config import RaftConfig
from quorate.engine import messages
from quorate.engine.messages import Kind
from quorate.errors import Indeterminate, NoQuorum, NotHappened
from quorate.store import commands
from quorate.store.views import Result
from quorate.testing.processes import ProcessCluster

LONG = 60.0
PATIENT = RaftConfig(election_timeout_min_ms=300, election_timeout_max_ms=600)


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(config=PATIENT) as cluster:
        yield cluster


@pytest.fixture
def remote(cluster: ProcessCluster) -> Iterator[NativeClient]:
    with NativeClient(list(cluster.members.values())) as client:
        client.wait_connected(LONG)
        yield client


def read_value(remote: NativeClient, key: str) -> int:
    _, answer = remote.ask(Kind.QUERY, messages.key_query(key.encode()), LONG).wait()
    assert answer is not None
    row = messages.decode_key(answer)[1]
    return 0 if row is None else int(row.value)


@contextmanager
def load(*work: Callable[[], None]) -> Iterator[None]:
    """Repeat each piece of work in its own thread, and raise the first exception of any of them."""
    stop = threading.Event()
    raised: list[BaseException] = []

    def repeat(one: Callable[[], None]) -> None:
        try:
            while not stop.is_set():
                one()
        except BaseException as error:
            raised.append(error)

    threads = [threading.Thread(target=repeat, args=(one,)) for one in work]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    if raised:
        raise raised[0]


class PlainIncrements:
    """Increments without a session, counted by outcome."""

    def __init__(self, remote: NativeClient, key: str) -> None:
        self.remote, self.key = remote, key
        self.begin = read_value(remote, key)
        self.done = self.unknown = self.not_happened = 0

    def __call__(self) -> None:
        try:
            self.remote.propose(commands.increment(self.key, 1), 10.0).wait()
            self.done += 1
        except Indeterminate:
            self.unknown += 1
        except NotHappened:
            self.not_happened += 1

    def assert_total_is_right(self) -> None:
        assert self.done <= read_value(self.remote, self.key) - self.begin <= self.done + self.unknown


class SessionIncrements:
    """Increments in a session: each is applied exactly once, in order."""

    def __init__(self, remote: NativeClient, key: str) -> None:
        self.remote, self.key = remote, key
        self.client_session = remote.client_session(30.0)
        self.client_session.opening.wait()
        self.last = read_value(remote, key)

    def __call__(self) -> None:
        _, result = self.client_session.submit(commands.increment(self.key, 1), LONG).wait()
        assert result is not None
        self.last += 1
        assert Result.decode(result).number == self.last

    def assert_total_is_right(self) -> None:
        assert read_value(self.remote, self.key) == self.last


class Reads:
    """Linearizable and local reads of the counter of :class:`SessionIncrements`: neither goes back in time."""

    def __init__(self, in_session: SessionIncrements) -> None:
        self.in_session = in_session
        self.turn = 0

    def __call__(self) -> None:
        self.turn += 1
        least = self.in_session.last
        local = self.turn % 2 == 0
        body = messages.key_query(self.in_session.key.encode(), local=local)
        try:
            _, answer = self.in_session.remote.ask(Kind.QUERY, body, 10.0).wait()
        except NotHappened, Indeterminate:
            return  # there was no majority for a long time
        assert answer is not None
        row = messages.decode_key(answer)[1]
        assert (int(row.value) if row else 0) >= least


def wait_for_progress(one: Any, by: int = 20) -> None:
    """Wait until ``by`` more increments were acknowledged."""
    last = one.last
    until(lambda: one.last >= last + by, LONG)


def test_requests_continue_when_the_leader_is_killed(cluster: ProcessCluster, remote: NativeClient) -> None:
    plain, in_session = PlainIncrements(remote, "plain"), SessionIncrements(remote, "laned")
    with load(plain, plain.__class__(remote, "other"), in_session, Reads(in_session)):
        for _ in range(2):
            wait_for_progress(in_session)
            leader = cluster.leader(LONG)
            cluster.kill(leader)
            wait_for_progress(in_session)
            cluster.restart(leader)
            cluster.wait_ready(LONG)
    plain.assert_total_is_right()
    in_session.assert_total_is_right()
    in_session.client_session.close().wait()


def test_requests_continue_when_the_leader_is_paused(cluster: ProcessCluster, remote: NativeClient) -> None:
    plain, in_session = PlainIncrements(remote, "plain"), SessionIncrements(remote, "laned")
    with load(plain, in_session, Reads(in_session)):
        for _ in range(2):
            wait_for_progress(in_session)
            leader = cluster.leader(LONG)
            cluster.pause(leader)
            wait_for_progress(in_session)
            cluster.resume(leader)
            cluster.wait_ready(LONG)
    plain.assert_total_is_right()
    in_session.assert_total_is_right()


@pytest.mark.slow
def test_rolling_restart_fails_no_request_of_a_session(cluster: ProcessCluster, remote: NativeClient) -> None:
    in_session = SessionIncrements(remote, "rolling")
    with load(in_session, Reads(in_session)):
        for name in cluster.names:
            wait_for_progress(in_session)
            cluster.stop_node(name)
            cluster.restart(name)
            cluster.wait_ready(LONG)
    in_session.assert_total_is_right()


@pytest.mark.slow
def test_session_survives_a_restart_of_all_nodes(cluster: ProcessCluster, remote: NativeClient) -> None:
    in_session = SessionIncrements(remote, "all")
    in_session()
    for name in cluster.names:
        cluster.kill(name)
    until(lambda: not remote.connected, LONG)
    with pytest.raises((NoQuorum, Indeterminate)):
        remote.propose(commands.put("never", ""), 0.3).wait()
    pending = in_session.client_session.submit(commands.increment("all", 1), LONG)
    for name in cluster.names:
        cluster.restart(name)
    _, answer = pending.wait()
    assert answer is not None
    assert Result.decode(answer).number == in_session.last + 1
    until(lambda: remote.connected, LONG)


def test_client_learns_the_cluster_from_one_address(cluster: ProcessCluster) -> None:
    cluster.wait_ready(LONG)
    given = cluster.names[0]
    with NativeClient(cluster.members[given]) as remote:
        remote.wait_connected(LONG)
        assert {(name, address) for _, name, address, _ in remote.members()} == set(cluster.members.items())
        until(lambda: remote.status()["connections"]["open"] == 2, LONG)
        cluster.kill(given)
        in_session = SessionIncrements(remote, "one")
        with load(in_session, Reads(in_session)):
            wait_for_progress(in_session)
        in_session.assert_total_is_right()
        cluster.restart(given)
        cluster.wait_ready(LONG)


def test_requests_without_a_majority_end_in_time(cluster: ProcessCluster, remote: NativeClient) -> None:
    cluster.wait_ready(LONG)
    leader = cluster.leader(LONG)
    others = [name for name in cluster.names if name != leader]
    for name in others:
        cluster.kill(name)
    before = time.monotonic()
    with pytest.raises((NotHappened, Indeterminate)):
        remote.propose(commands.put("k", "v"), 1.0).wait()
    with pytest.raises((NotHappened, Indeterminate)):
        remote.barrier(1.0).wait()
    assert time.monotonic() - before < LONG
    for name in others:
        cluster.restart(name)
    cluster.wait_ready(LONG)
    remote.propose(commands.put("k", "v"), LONG).wait()


def test_watch_continues_at_another_node(cluster: ProcessCluster, remote: NativeClient) -> None:
    revision = remote.propose(commands.put("watched/0", "0"), LONG).wait()[0]
    seen: list[bytes] = []

    def watch() -> None:
        nonlocal revision
        body = messages.watch_request(b"watched/", b"watched0", after=revision)
        try:
            _, reply = remote.ask(Kind.WATCH, body, 5.0).wait()
        except NotHappened, Indeterminate:
            return  # no node was reachable for a long time
        assert reply is not None
        answer = messages.decode_watch(reply)
        assert not answer.compacted
        revision = answer.complete
        seen.extend(event.row.value for event in answer.events)

    with load(watch):
        for number in range(1, 3):
            remote.propose(commands.put(f"watched/{number}", str(number)), LONG).wait()
            until(lambda number=number: len(seen) >= number, LONG)  # type: ignore[misc]
            near = remote.status()["connections"]["nodes"]
            victim = next(name for id, name in enumerate(cluster.names, 1) if name in near or str(id) in near)
            cluster.kill(victim)
            cluster.restart(victim)
            cluster.wait_ready(LONG)
    assert seen == [b"1", b"2"]
