"""Behavior specific to ZooKeeper: versions, sizes, refusals, and defects known from other clients."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kazoo.client import KazooClient

import quorate
from backends.endings import end_from_outside
from backends.servers import Cluster
from quorate import op
from quorate.backends.zookeeper.probes import Probes
from quorate.errors import AccessDenied, LimitExceeded, LockLost, NoQuorum
from recipes.waiting import ThreadCall, until


@pytest.fixture
def cluster(shared_cluster: Callable[[str], Cluster]) -> Cluster:
    return shared_cluster("zookeeper-3.8")


@pytest.fixture
def url(cluster: Cluster, request: pytest.FixtureRequest) -> str:
    return f"{cluster.url}/{request.node.originalname}/?timeout=20"


@pytest.fixture
def client(url: str) -> Iterator[quorate.Client]:
    with quorate.connect(url) as client:
        yield client


@pytest.fixture
def kazoo(cluster: Cluster) -> Iterator[Any]:
    other = KazooClient(cluster.members[0].address)
    other.start(20)
    yield other
    other.stop()
    other.close()


# Known defects


def test_recreated_key_counts_as_changed(client: quorate.Client) -> None:
    """ZooKeeper's version restarts with each new node, so that an old revision could match a recreated key."""
    first = client.put("k", b"old")
    client.delete("k")
    client.put("k", b"new")
    assert not client.compare_and_set("k", b"mine", first)
    done = client.transaction().when(op.mod_revision("k") == first).then(op.put("k", b"mine")).commit()
    assert not done.succeeded
    assert client.get("k").value == b"new"


def test_increments_survive_concurrent_recreation_of_the_key(client: quorate.Client, url: str) -> None:
    """No increment is lost when a recreated key looks the same as before."""
    client.put("n", b"0")
    over = threading.Event()

    def recreate() -> int:
        times = 0
        with quorate.connect(url) as other:
            while not over.is_set():
                row = other.get("n")
                swapped = other.transaction().when(op.mod_revision("n") == row.mod_revision).then(op.delete("n"))
                if swapped.commit().succeeded:
                    other.put("n", row.value)
                    times += 1
        return times

    # recreate() puts the value back without a comparison. That is safe because an increment never creates the key.
    rival = ThreadCall(recreate)
    for _ in range(30):
        before = client.get("n")
        if before is not None:
            client.compare_and_set("n", before.value + b"x", before.mod_revision)
    over.set()
    assert rival.result() > 0
    assert client.get("n").value.startswith(b"0")


def test_watch_reports_recreated_keys(client: quorate.Client, url: str) -> None:
    """A node that is missing when it is read may exist again when its directory is listed."""
    seen: dict[bytes, bytes] = {}

    def recreate(number: int) -> None:
        with quorate.connect(url) as other:
            for turn in range(40):
                other.delete(f"k/{number}")
                other.put(f"k/{number}", str(turn).encode())

    with client.watch("k/", prefix=True) as watch:
        rivals = [ThreadCall(lambda number=number: recreate(number)) for number in range(4)]
        while seen != {f"k/{number}".encode(): b"39" for number in range(4)}:
            event = watch.next(20)
            assert event is not None, seen
            seen[event.key] = event.value
        for rival in rivals:
            rival.result()


def test_put_removes_the_session_of_a_key(client: quorate.Client, url: str) -> None:
    with quorate.connect(url) as other:
        session = other.session()
        other.put("k", b"theirs", session=session)
        other.put("other", b"theirs", session=session)
        client.put("k", b"ours")
        client.transaction().then(op.put("other", b"ours"), op.put("new", b"")).commit()
        client.put("again", b"")  # the session that wrote them continues
        session.close()
    assert (client.get("k").value, client.get("k").session) == (b"ours", 0)
    assert client.get("other").value == b"ours"


def test_holder_gives_up_before_the_server_ends_its_session(client: quorate.Client) -> None:
    """CURATOR-460: a client that used the requested timeout instead of the negotiated one still led after another
    client had become the leader."""
    lock = client.lock("x", lease=600.0)
    assert lock.acquire()
    assert lock.remaining <= 60 * 2 / 3  # the server allows 60 s
    lock.release()


def test_lost_lock_is_not_held(client: quorate.Client) -> None:
    """kazoo#565: a lock claimed to be acquired after the session was lost."""
    reasons: list[str] = []
    lock = client.lock("x", lease=5.0, on_lost=reasons.append)
    assert lock.acquire()
    end_from_outside(client._core.backend.pooled(5.0)._session)
    until(lambda: reasons)
    assert not lock.held
    with pytest.raises(LockLost):
        lock.release()


def test_missing_answer_ends_the_connection_but_not_the_session(client: quorate.Client) -> None:
    """kazoo ends its thread when an answer does not belong to the next request."""
    lock = client.lock("x", lease=5.0)
    assert lock.acquire()
    session = client._core.backend.pooled(5.0)._session
    unanswered = session._connection.client.handler.async_result()
    session._connection.client._pending.appendleft((None, unanswered, -99))
    lock.release()
    assert isinstance(unanswered.exception, RuntimeError)
    assert client.lock("x", lease=5.0).acquire(20)
    assert client._core.backend.pooled(5.0)._session is session


def test_session_is_not_offered_to_a_frozen_server(cluster: Cluster) -> None:
    """Waiting for such a server twice takes half of the time that a session has to find another."""
    with socket.socket() as frozen, contextlib.ExitStack() as visitors:
        frozen.bind(("127.0.0.1", 0))
        url = f"{cluster.url},127.0.0.1:{frozen.getsockname()[1]}/frozen/?timeout=20"
        with quorate.connect(url) as client, client.session(ttl=40) as session:
            client.put("k", b"", session=session)
            kazoo = session._client_session._session._connection.client
            frozen.listen(100)  # the system accepts connections, as it does for a paused process
            frozen.setblocking(False)
            received = []
            reconnections = 0
            while not received or reconnections < 10:
                line = kazoo._connection._socket
                line.shutdown(socket.SHUT_RDWR)
                until(lambda: kazoo._connection._socket is not line and kazoo.connected)  # noqa: B023
                reconnections += 1
                with contextlib.suppress(BlockingIOError):
                    visitor = visitors.enter_context(frozen.accept()[0])
                    visitor.settimeout(20)
                    received.append(visitor.recv(100))
            assert set(received) == {b"srvr"}
            client.put("k", b"same session", session=session)


def test_probes_skip_a_silent_server_until_it_reacts() -> None:
    resumed = threading.Event()
    near, paused = ("near", "127.0.0.1", 1), ("paused", "127.0.0.1", 2)
    probes = Probes(lambda address: address is near or resumed.wait())
    until(lambda: not probes.skips(near))
    assert all(probes.skips(paused) for _ in range(3))
    resumed.set()
    until(lambda: not probes.skips(paused))


def test_server_is_tried_after_its_probe_has_timed_out() -> None:
    """A proxy may hold back probes and still pass sessions, while another address refuses both."""

    def ask(address: Any) -> None:
        raise ConnectionRefusedError if address[0] == "dead" else TimeoutError

    probes = Probes(ask)
    until(lambda: not probes.skips(("dead", "127.0.0.1", 1)))
    until(lambda: not probes.skips(("proxy", "127.0.0.1", 2)))
    assert not probes.skips(("proxy", "127.0.0.1", 2))


def test_server_is_tried_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    start = threading.Thread.start

    def start_unless_probe(thread: threading.Thread) -> None:
        if thread.name == "quorate-zookeeper-probe":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_unless_probe)
    assert not Probes(lambda address: None).skips(("a", "127.0.0.1", 1))


def test_waiters_that_gave_up_block_no_one_else(client: quorate.Client) -> None:
    """kazoo#732: an interrupted waiter left its node behind, and no client could get the lock any more."""
    holder = client.lock("x")
    assert holder.acquire()
    for timeout in (0.0, 0.001, 0.01, 0.05):
        assert not client.lock("x").acquire(timeout)
    holder.release()
    assert client.lock("x").acquire(20)


# Refusals


def test_user_and_password(cluster: Cluster) -> None:
    place = f"{cluster.members[0].address}/secret"
    with quorate.connect(f"zookeeper://ann:right@{place}") as owner:
        owner.put("k", b"v")
        with owner.lock("x"):
            pass
    for credentials in ("", "ann:wrong@", "bob:right@"):
        with quorate.connect(f"zookeeper://{credentials}{place}") as other:
            assert "right" not in repr(other)
            with pytest.raises(AccessDenied, match="NoAuth"):
                other.put("k", b"")
            with pytest.raises(AccessDenied, match="NoAuth"):
                other.get("k")


def test_sizes(client: quorate.Client) -> None:
    most = client.capabilities.value_max
    client.put("k", bytes(most))
    assert len(client.get("k").value) == most
    with pytest.raises(LimitExceeded, match="bytes"):
        client.put("k", bytes(most + 20_000))
    with pytest.raises(LimitExceeded, match="bytes"):
        client.transaction().then(op.put("a", bytes(most // 2)), op.put("b", bytes(most // 2 + 20_000))).commit()
    client.put("k", b"small")  # the connection is still there


def test_unreachable_server_is_named() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound, but it does not listen
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with quorate.connect(f"zookeeper://{address}?timeout=0.5") as client:
            for call in (lambda: client.put("k", b""), lambda: client.get("k"), client.session):
                with pytest.raises(NoQuorum, match=f"{address}.*refused"):
                    call()


def test_server_with_another_protocol_is_reported() -> None:
    def serve() -> None:
        while True:
            try:
                line, _ = listener.accept()
            except OSError:
                return
            with line:
                line.recv(100)
                line.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        server = ThreadCall(serve)
        url = f"zookeeper://127.0.0.1:{listener.getsockname()[1]}?timeout=1"
        with quorate.connect(url) as client, pytest.raises(NoQuorum, match="did not accept the connection"):
            client.put("k", b"")
        listener.shutdown(socket.SHUT_RDWR)
        server.result()


# Data of other programs


def test_nodes_of_other_programs_are_not_changed(client: quorate.Client, kazoo: Any, url: str) -> None:
    client.put("config/rate", b"1")
    base = "/test_nodes_of_other_programs_are_not_changed"
    kazoo.create(f"{base}/config/theirs/deep", b"x", makepath=True)
    kazoo.create(f"{base}/.quorate/backend/permits/x", b"x", makepath=True)
    kazoo.create(f"{base}/.quorate/backend/permits/x/lock-0000000001=", b"")
    assert [row.key for row in client.range()] == [b"config/rate"]
    with client.lock("x") as lock:
        assert len(lock.holders()) == 1
    assert client.delete_range() == 1
    assert kazoo.get(f"{base}/config/theirs/deep")[0] == b"x"


@pytest.mark.parametrize(
    "key", ["a//b", "/a", "a/../b", ".", "..", "zookeeper", "café/ü", "100%", "a b?c#d&e", "%2F", "a/"]
)
def test_unusual_keys_are_stored_unchanged(client: quorate.Client, key: str) -> None:
    client.put(key, b"v")
    assert client.get(key).value == b"v"
    assert [row.key for row in client.range()] == [key.encode()]
    assert client.delete(key)


def test_many_keys_and_a_slow_reader(client: quorate.Client) -> None:
    keys = [f"k{number:04}" for number in range(300)]
    client.put_many(dict.fromkeys(keys, b"v"))
    assert [row.key.decode() for row in client.range()] == keys
    assert client.count() == 300
    assert len(client.range(limit=10)) == 10
    with client.watch("k", prefix=True) as watch:
        client.put("k0100", b"new")
        time.sleep(0.1)
        assert watch.next(20).value == b"new"
    assert client.delete_range(prefix="k") == 300
