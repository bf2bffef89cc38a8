"""Large requests, large ranges, many watches and many writes leave a service usable for other programs."""

import contextlib
import http.client
import socket

import pytest

import quorate
from backends.servers import CONSUL, ETCD, _ask
from backends.setups import PATIENCE, ask, cluster_of, kazoo_of, put_directly
from quorate import op
from quorate.backends.consul.reader import KeyReader
from quorate.backends.consul.wire import Agents
from quorate.backends.etcd.channel import MemberChannel
from quorate.backends.zookeeper.scan import Scan
from quorate.backends.zookeeper.watch import ZooKeeperWatch
from quorate.errors import LimitExceeded, NoQuorum, Rejected
from recipes.waiting import until

ZOOKEEPER = "zookeeper-3.8"
KEYS = [b"k/%03d" % number for number in range(100)]


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


def record(monkeypatch, cls, method):
    """Return a list that gets the arguments and the result of each call of a method."""
    calls, real = [], getattr(cls, method)

    def recording(*arguments):
        calls.append((arguments, result := real(*arguments)))
        return result

    monkeypatch.setattr(cls, method, recording)
    return calls


# Requests

LARGE_TRANSACTIONS = {
    "conditions": lambda most: ([op.missing(f"{n}{'é' * 1000}") for n in range(120)], [op.put("k", b"")]),
    "value and conditions": lambda most: (
        [op.missing(f"{n}{'é' * 1000}") for n in range(15)],
        [op.put("k", bytes(most))],
    ),
    "value and path": lambda most: ([], [op.put("é" * 2000, bytes(most))]),
    "values": lambda most: ([], [op.put(f"k{n}", bytes(most)) for n in range(3)]),
    "operations": lambda most: ([], [op.put(f"k{n}", b"") for n in range(256)]),
    "depth": lambda most: ([], [op.put("a/" * 2000, b"")]),
}


@pytest.mark.parametrize("kind", LARGE_TRANSACTIONS)
def test_large_transaction_is_applied_or_refused_and_keeps_the_session(plain_url, kind):
    with connect(plain_url) as client, client.lock("held") as lock:
        conditions, writes = LARGE_TRANSACTIONS[kind](client.capabilities.value_max)
        try:
            client.transaction().when(*conditions).then(*writes).commit()
        except LimitExceeded:
            writes = []
        assert client.count() == len(writes)
        assert lock.held


# Ranges


@pytest.fixture
def small_pages(monkeypatch):
    for module in ("pages", "consul.reader"):
        monkeypatch.setattr(f"quorate.backends.{module}.PAGE_BYTES", 10_000)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    ("service", "cls", "method", "size_of"),
    [
        (ZOOKEEPER, Scan, "_ask", lambda arguments, flow: 1000 * len(arguments[2])),
        (ETCD, MemberChannel, "ask", lambda arguments, reply: reply.wait().ByteSize()),
        (CONSUL, Agents, "ask", lambda arguments, reply: len(str(reply.wait().body))),
    ],
)
@pytest.mark.parametrize("setup", ["plain", "proxy", "prefix-user"])
def test_large_range_is_read_in_pages(deployments, monkeypatch, setup, service, cls, method, size_of):
    with connect(deployments.new(service, setup).url) as client:
        client.put_many(dict.fromkeys(KEYS, bytes(1000)))
        calls = record(monkeypatch, cls, method)
        for limit in (0, 1, 32, 70, 100, 101):
            rows = client.range(prefix="k/", limit=limit)
            assert [(row.key, len(row.value)) for row in rows] == [(key, 1000) for key in KEYS[: limit or None]]
            assert rows.more == (0 < limit < 100)
        assert [row.key for row in client.range("k/010", "k/090", consistency="local")] == KEYS[10:90]
        with client.watch("k/", prefix=True) as watch:
            client.delete(KEYS[-1])
            assert watch.next(PATIENCE).key == KEYS[-1]
        assert max(size_of(*call) for call in calls) < 40_000


@pytest.mark.parametrize("compacts", [False, True])
def test_pages_of_etcd_are_one_snapshot(deployments, monkeypatch, compacts):
    deployment, real, revisions = deployments.new(ETCD, "plain"), MemberChannel.ask, []

    def change_between_pages(channel, method, request):
        if method == "KV/Range" and request.revision and not revisions:
            revisions.append(
                other.transaction().then(op.put(KEYS[0], b"new"), op.put(KEYS[-1], b"new")).commit().revision
            )
            if compacts:
                ask(deployments.cluster(ETCD), "/v3/kv/compaction", {"revision": revisions[0]})
        return real(channel, method, request)

    with connect(deployment.url) as client, connect(deployment.url) as other:
        other.put_many(dict.fromkeys(KEYS, b"old"))
        monkeypatch.setattr(MemberChannel, "ask", change_between_pages)
        rows = client.range(prefix="k/")
    assert revisions
    assert rows[0].value == rows[-1].value == (b"new" if compacts else b"old")


@pytest.mark.usefixtures("small_pages")
def test_pages_of_consul_skip_keys_that_were_deleted_after_the_listing(deployments, monkeypatch):
    url, real = deployments.new(CONSUL, "plain").url, KeyReader._values_exceed_page
    with connect(url) as client, connect(url) as other:
        other.put_many(dict.fromkeys(KEYS, bytes(1000)))
        monkeypatch.setattr(
            KeyReader, "_values_exceed_page", lambda *given: (other.delete_range(prefix="k/00"), real(*given))[1]
        )
        assert [row.key for row in client.range(prefix="k/", limit=5)] == KEYS[10:15]


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("changes", [2, 1000])
def test_pages_of_consul_are_one_snapshot(deployments, monkeypatch, changes):
    url, real, numbers = deployments.new(CONSUL, "plain").url, KeyReader._read_existing, iter(range(changes + 1))

    def change_and_read(*given):
        if (number := next(numbers, None)) is not None:
            other.transaction().then(*(op.put(key, b"%1000d" % number) for key in (KEYS[0], KEYS[-1]))).commit()
        return real(*given)

    with connect(url) as client, connect(url) as other:
        other.put_many(dict.fromkeys(KEYS, bytes(1000)))
        monkeypatch.setattr(KeyReader, "_read_existing", change_and_read)
        rows = client.range(prefix="k/")
    assert [row.key for row in rows] == KEYS
    assert rows[0].value == rows[-1].value != bytes(1000)


def test_listing_above_jute_maxbuffer_is_read_and_reported(deployments, caplog, monkeypatch):
    monkeypatch.setattr("quorate.backends.zookeeper.scan.DECODED_NAMES_MAX", 70)
    keys = [f"k/{number:03}{'x' * 4000}" for number in range(280)]
    with connect(deployments.new(ZOOKEEPER, "plain").url) as client, client.lock("held") as lock:
        client.put_many(dict.fromkeys(keys, b""))
        assert [row.key.decode() for row in client.range(prefix="k/")] == keys
        with client.watch("k/", prefix=True) as watch:  # its paths would not fit into one request either
            drop_connection(client)
            client.put(keys[7], b"new")
            assert watch.next(PATIENCE).value == b"new"
        assert client.delete_range(prefix="k/") == 280
        assert lock.held
    assert caplog.text.count("has 280 children") == 1


# Watches and connections


def drop_connection(client):
    kazoo = client._core.backend._sessions.reader()._session._connection.client
    line = kazoo._connection._socket
    line.shutdown(socket.SHUT_RDWR)
    until(lambda: kazoo._connection._socket is not line and kazoo.connected)


def test_reconnect_restarts_each_watch_of_zookeeper_once(deployments, monkeypatch):
    with connect(deployments.new(ZOOKEEPER, "plain").url) as client, contextlib.ExitStack() as stack:
        watches = [stack.enter_context(client.watch(key)) for key in KEYS]
        restarts = record(monkeypatch, ZooKeeperWatch, "_start_over")
        drop_connection(client)
        client.put_many(dict.fromkeys(KEYS, b""))
        assert [watch.next(PATIENCE).key for watch in watches] == KEYS
        assert len(restarts) < 10 * len(KEYS)


def test_zookeeper_forgets_watches_that_have_ended(shared_cluster):
    cluster = shared_cluster(ZOOKEEPER)

    def watched():
        with socket.create_connection(("127.0.0.1", cluster.members[0].ports[0])) as line, line.makefile() as answer:
            line.sendall(b"wchp")
            return {path for path in answer.read().split() if path.startswith("/forgets/")}

    with connect(f"{cluster.url}/forgets") as client:
        client.put_many({"k/shared": b"", "k/other": b""})
        with client.watch("missing"), client.watch("k/", prefix=True):
            idle = list(client._core.backend._watches._mirrors.values())
        with client.watch("k/shared") as watch:
            assert len(watched()) == 3
            for _, stop in idle:
                stop()
            until(lambda: watched() == {"/forgets/k/shared="})
            client.put("k/shared", b"new")
            assert watch.next(PATIENCE).value == b"new"


@pytest.mark.slow
def test_session_above_the_connection_limit_of_zookeeper_stops_trying():
    with cluster_of(ZOOKEEPER, settings={"maxClientCnxns": 2}) as cluster, connect(cluster.url) as client:
        with client.session(30), client.session(30):
            with pytest.raises(NoQuorum, match="maxClientCnxns"):
                client.session(30, timeout=3)
            until(lambda: len(client._core.backend.service._connections) == 2)
        with kazoo_of(cluster) as kazoo:
            assert kazoo.exists("/")


@pytest.fixture(scope="module")
def default_consul():
    with cluster_of(CONSUL, settings={"limits": {}}) as cluster:
        yield cluster


def test_watches_leave_connections_of_consul_to_other_programs(default_consul):
    keys = [b"%03d/k" % number for number in range(210)]
    with connect(f"{default_consul.url}/many") as client, contextlib.ExitStack() as stack:
        watches = [stack.enter_context(client.watch(key[:4], prefix=True)) for key in keys]
        put_directly(default_consul, "theirs")
        client.put_many(dict.fromkeys(keys, b""))
        assert [watch.next(PATIENCE).key for watch in watches] == keys
        client.delete(keys[-1])
        assert watches[-1].next(PATIENCE).kind.name == "DELETE"


def test_watch_works_while_other_programs_fill_the_agent(default_consul):
    with connect(f"{default_consul.url}/full") as client, contextlib.ExitStack() as stack:
        client.put("k", b"old")
        for _ in range(200):
            other = http.client.HTTPConnection(default_consul.members[0].address)
            stack.enter_context(contextlib.closing(other)).connect()
        with client.watch("k") as watch:
            client.put("k", b"new")
            assert watch.next(PATIENCE).value == b"new"


# Space


@pytest.mark.parametrize("tls", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_writes_stop_before_the_quota_of_etcd_and_continue_after_a_compaction(caplog, tls, monkeypatch):
    monkeypatch.setattr("quorate.backends.etcd.space.METRICS_SECONDS", PATIENCE)
    # etcd measures its size only when it commits a batch, and a usual batch is a large part of this quota.
    settings = {"quota-backend-bytes": 16 << 20, "backend-batch-limit": 1}
    with cluster_of(ETCD, settings=settings, tls=tls) as cluster:
        url = f"{cluster.url}?ca={cluster.tls.authority}" if tls else cluster.url
        with connect(url) as client:
            with pytest.raises(Rejected, match=r"leaves the rest to other programs.*auto-compaction"):
                all(client.put("k", bytes(20_000)) for _ in range(2000))
            assert "writes will soon be refused" in caplog.text
            assert _ask(cluster.members[0], "/v3/kv/put", b'{"key": "YQ=="}')
            with client.lock("x"):
                assert client.delete("k")
            compaction = b'{"revision": %d, "physical": true}' % client.range().revision
            _ask(cluster.members[0], "/v3/kv/compaction", compaction)

            def accepts_writes():
                with contextlib.suppress(Rejected):
                    return client.put("k", b"")

            until(accepts_writes)
