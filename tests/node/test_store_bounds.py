"""Limits of one client in the replicated store. Its errors say what to do, and other clients are still served."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import quorate
from node.clusters import Cluster
from node.secret_files import quorate_secret
from quorate.errors import LimitExceeded, NoQuorum
from quorate.store import commands
from quorate.store.views import Limit, Result, Status

PATIENCE = 60.0
MIB = 1 << 20


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    quorate_secret("new", tmp_path / "cluster")
    for name in ("greedy", "honest"):
        quorate_secret("grant", name, "--secret", tmp_path / "cluster", "--write", "", "-o", tmp_path / name)
    with Cluster(1, secret=tmp_path / "cluster") as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def clients(cluster: Cluster, tmp_path: Path) -> Iterator[tuple[quorate.Client, quorate.Client]]:
    url = f"quorate://{cluster.leader().address}"
    with (
        quorate.connect(url, secret=tmp_path / "greedy", timeout=PATIENCE) as greedy,
        quorate.connect(url, secret=tmp_path / "honest", timeout=PATIENCE) as honest,
    ):
        yield greedy, honest


def refused(call: Callable[[], Any], limit: Limit) -> None:
    expected = rf"{limit.name} exceeded by client 'greedy'; .* quorate limits {limit.name.lower()}="
    with pytest.raises(LimitExceeded, match=expected):
        call()


def test_client_at_its_limit_gets_a_clear_error(
    cluster: Cluster, clients: tuple[quorate.Client, quorate.Client]
) -> None:
    greedy, honest = clients
    limits = {Limit.CLIENT_SESSIONS: 3, Limit.CLIENT_PERMITS: 2, Limit.CLIENT_BYTES: 2000}
    cluster.leader().execute(commands.set_limits(limits))
    greedy.put("a", bytes(1000))  # the writes of a client share a session, and so do its locks
    with greedy.lock("one"), greedy.lock("two"), greedy.session(), honest.session():
        refused(greedy.lock("three").acquire, Limit.CLIENT_PERMITS)
        refused(greedy.session, Limit.CLIENT_SESSIONS)
        refused(lambda: greedy.put("b", bytes(1000)), Limit.CLIENT_BYTES)
        assert honest.lock("three").acquire()
        honest.put("b", bytes(1000))
    greedy.put("a", bytes(900))


def test_write_that_needs_a_session_above_the_limit_is_refused(
    cluster: Cluster, clients: tuple[quorate.Client, quorate.Client]
) -> None:
    greedy, _ = clients
    cluster.leader().execute(commands.set_limits({Limit.CLIENT_SESSIONS: 1}))
    with greedy.session():
        refused(lambda: greedy.put("a", b"1"), Limit.CLIENT_SESSIONS)
        refused(lambda: greedy.put_many({"a": b"1"}), Limit.CLIENT_SESSIONS)
        refused(greedy.lock("one").acquire, Limit.CLIENT_SESSIONS)
    greedy.put("a", b"1")


def test_client_cannot_use_all_sessions_of_the_cluster(
    cluster: Cluster, clients: tuple[quorate.Client, quorate.Client]
) -> None:
    greedy, honest = clients
    cluster.leader().execute(commands.set_limits({Limit.SESSIONS: 10}))
    opened = [greedy.session(label=str(number)) for number in range(6)]
    with pytest.raises(quorate.LimitExceeded, match="SESSIONS"):
        greedy.session(label="one more")
    honest.session().close()
    for session in opened:
        session.close()


@pytest.mark.slow
def test_client_at_every_default_limit_leaves_room_for_others(
    cluster: Cluster, clients: tuple[quorate.Client, quorate.Client]
) -> None:
    """20,000 sessions, 65,536 waits, and more values than the store holds."""
    greedy, honest = clients
    greedy.put("greedy/first", b"1")
    native = greedy._core.backend.native  # type: ignore[attr-defined]

    def results(pending: list[Any]) -> list[Status]:
        return [Result.decode(number.wait()[1]).status for number in pending]

    honest.put("honest/first", b"1")
    opened: list[Status] = []
    for first in range(1, 20_001, 4000):
        opened += results(
            [
                native.propose(
                    commands.session_open(number.to_bytes(16, "little"), 600_000, label=b"greedy@x"), PATIENCE
                )
                for number in range(first, first + 4000)
            ]
        )
    assert (opened.count(Status.OK), opened.count(Status.LIMIT)) == (4999, 15_001)
    honest.session().close()

    known = cluster.leader().reader.sessions(20)
    sessions = [session.id for session in known if session.label == b"greedy@x"][:8]
    waits: list[Status] = []
    for number, session in enumerate(sessions):
        waits += results(
            [
                native.propose(commands.acquire(f"lock/{number}", session=session, acquisition=count), PATIENCE)
                for count in range(1, 8193)
            ]
        )
    assert len(waits) == 65_536
    assert waits.count(Status.LIMIT) == 15_536
    assert honest.lock("mine").acquire()

    cluster.leader().execute(commands.set_limits({Limit.STORE_BYTES: 64 * MIB, Limit.CLIENT_BYTES: 32 * MIB}))

    def fill() -> None:
        for number in range(64):
            greedy.put(f"large/{number}", bytes(MIB - 1000))

    refused(fill, Limit.CLIENT_BYTES)
    assert greedy.count(prefix="large/") == 32
    honest.put("honest/last", bytes(MIB - 1000))


def test_client_with_all_connections_makes_room_for_another(tmp_path: Path) -> None:
    quorate_secret("new", tmp_path / "cluster")
    for name in ("greedy", "honest"):
        quorate_secret("grant", name, "--secret", tmp_path / "cluster", "--write", "", "-o", tmp_path / name)
    with Cluster(1, secret=tmp_path / "cluster", max_clients=4) as cluster, ExitStack() as stack:
        url = f"quorate://{cluster.leader().address}"
        for number in range(4):
            greedy = stack.enter_context(quorate.connect(url, secret=tmp_path / "greedy"))
            greedy.put("greedy", b"%d" % number)
        for number in range(2):
            honest = stack.enter_context(quorate.connect(url, secret=tmp_path / "honest", timeout=PATIENCE))
            honest.put("honest", b"%d" % number)
        assert cluster.leader().status()["clients"]["crowded"] == 2
        with (
            quorate.connect(url, secret=tmp_path / "greedy", timeout=0.5) as refused,
            pytest.raises(NoQuorum, match=r"no node accepts this client: .*maximum number of clients"),
        ):
            refused.put("greedy", b"5")
        assert honest.get("greedy").value == b"3"
