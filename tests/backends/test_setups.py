"""Each service in each set-up. The tests that take `service_url` run in these set-ups too."""

from __future__ import annotations

import itertools

import pytest

import quorate
from backends.servers import CONSUL, ETCD
from backends.setups import PATIENCE, POSTGRES, SERVICES, SETUPS, cluster_of, delete_directly
from quorate.backends.client_session import ServiceSession
from quorate.client.flow import run
from quorate.errors import AccessDenied, Indeterminate, LimitExceeded, LockLost, NotHappened, Rejected
from quorate.store.views import EventKind
from recipes.waiting import ThreadCall, until


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


@pytest.mark.parametrize(("service", "setup"), list(itertools.product(SERVICES, SETUPS)))
def test_reads_and_watches(deployments, service, setup):
    deployment = deployments.new(service, setup)
    with connect(deployment.url) as client, connect(deployment.writer_url) as writer:
        client.wait_ready()
        assert client.status()["connected"]
        assert client.get("config/rate", consistency="local") is None
        with client.watch("", prefix=True) as everything, client.watch("config/rate") as single:
            writer.put("config/rate", b"1")
            assert everything.next(PATIENCE).key == single.next(PATIENCE).key == b"config/rate"
        until(lambda: client.get("config/rate", consistency="local"), PATIENCE)  # not from the cache of a proxy
        assert b"config/rate" in [row.key for row in client.range()]
        assert client.count(prefix="config/r") == 1
        with client.mapping("config/") as settings:
            writer.put("config/rate", b"2")
            until(lambda: settings.value == {"rate": 2}, PATIENCE)
        with writer.election("primary").campaign(b"anna"), writer.group("workers").join("anna"):
            assert client.election("primary").leader().value == b"anna"
            assert [member.name for member in client.group("workers").members()] == ["anna"]
        with writer.services.register("api", "127.0.0.1", 8000):
            assert str(client.services.pick("api")) == "127.0.0.1:8000"


@pytest.mark.parametrize("service", SERVICES)
def test_read_only_user_is_denied_writes_and_goes_on_reading(deployments, service):
    deployment = deployments.new(service, "read-only")
    with connect(deployment.url) as client, connect(deployment.writer_url) as writer, client.watch("key") as watch:
        for write in (lambda: client.put("key", b""), lambda: client.put_many({"key": b""}), client.lock("x").acquire):
            with pytest.raises(AccessDenied):
                write()
        writer.put("key", b"value")
        assert client.get("key").value == watch.next(PATIENCE).value == b"value"


@pytest.mark.parametrize("service", SERVICES)
def test_slow_caller_learns_why_its_session_was_refused(deployments, service, monkeypatch):
    submit = ServiceSession.submit

    def submit_after_the_refusal(session, command, timeout):
        until(lambda: session.state == "lost", PATIENCE)
        return submit(session, command, timeout)

    monkeypatch.setattr(ServiceSession, "submit", submit_after_the_refusal)
    with connect(deployments.new(service, "read-only").url) as client:
        for write in (
            lambda: client.put("key", b""),
            lambda: client.put_many({"key": b""}),
            lambda: client.submit(quorate.op.increment("count")).result(),
            lambda: client.delete_range(prefix="key"),
            lambda: client.queue("jobs").put(b""),
            lambda: client.group("workers").join("anna"),
            lambda: client.election("primary").campaign(b"anna"),
            client.lock("x").acquire,
        ):
            with pytest.raises(AccessDenied):
                write()


def test_put_many_reports_the_pairs_written_before_its_session_was_lost(plain_url, monkeypatch):
    submit = ServiceSession.submit

    def lose_after_one_answer(session, command, timeout):
        request = submit(session, command, timeout)
        request.wait()
        session.lose("the test ends it")
        return request

    with connect(plain_url) as client:
        monkeypatch.setattr(ServiceSession, "submit", lose_after_one_answer)
        with pytest.raises(Indeterminate, match="1 of 2 pairs") as caught:
            client.put_many({"first": b"", "second": b""})
        assert caught.value.outcomes == [client.get("first").mod_revision, caught.value.__cause__]
        assert isinstance(caught.value.__cause__, NotHappened)
        assert client.get("second") is None


def test_session_sends_nothing_after_its_deadline_although_its_timer_is_late(plain_url):
    with connect(plain_url) as client:
        lock = client.lock("x", lease=30)
        assert lock.acquire()
        client._core.backend.pooled(30.0)._latest_deadline = 0.0
        assert not lock.held
        with pytest.raises(LockLost, match="not renewed in time") as caught:
            lock.release()
        assert isinstance(caught.value.outcome, NotHappened)


@pytest.mark.parametrize("service", SERVICES)
def test_reads_without_rights_are_denied_instead_of_empty(deployments, service):
    scheme, _, rest = deployments.new(service, "prefix-user").url.partition("://")
    with connect(f"{scheme}://{rest.partition('@')[2]}") as client:
        for read in (client.range, client.count, lambda: client.watch("", prefix=True).next(PATIENCE)):
            with pytest.raises(AccessDenied):
                read()


def test_release_grants_only_its_own_lock(service_url):
    with connect(service_url) as first, connect(service_url) as second:
        held = {name: first.lock(name) for name in ("x", "y", "billing/nightly")}
        wanted = {name: second.lock(name) for name in held}
        waiters = {}
        for name, lock in held.items():
            assert lock.acquire()
            waiters[name] = ThreadCall(lambda name=name: wanted[name].acquire(PATIENCE))
            until(lock.waiters, PATIENCE)
        core = first._core
        assert run(core.backend.permit_names(b"", b"", 2, PATIENCE)) == [
            core.prefix + b"billing/nightly",
            core.prefix + b"x",
        ]
        for name in ("y", "billing/nightly", "x"):
            held.pop(name).release()
            assert waiters[name].result()
            assert not any(wanted[other].held for other in held)
        for lock in wanted.values():
            lock.release()


def test_concurrent_watches_get_their_own_events(service_url):
    with connect(service_url) as client:
        watches = [client.watch(f"key{number}") for number in range(8)]
        calls = [ThreadCall(lambda watch=watch: watch.next(PATIENCE)) for watch in watches]
        client.put_many({f"key{number}": b"%d" % number for number in range(8)})
        assert [int(call.result().value) for call in calls] == list(range(8))


def test_new_watch_of_an_absent_key_ignores_its_neighbors(plain_url, monkeypatch):
    with connect(plain_url) as client:
        barrier = client._core.backend.barrier

        def write_after_barrier(timeout):
            revision = yield from barrier(timeout)
            client.put("neighbor", b"")
            return revision

        monkeypatch.setattr(client._core.backend, "barrier", write_after_barrier)
        with client.watch("key") as watch:
            client.put("key", b"value")
            assert watch.next(PATIENCE).kind is EventKind.PUT


@pytest.mark.parametrize("service", SERVICES)
def test_client_recovers_after_an_operator_empties_its_prefix(deployments, service):
    deployment = deployments.new(service, "plain")
    with connect(deployment.url) as client:
        client.increment("count")
        delete_directly(deployment.cluster, deployment.prefix)
        with pytest.raises(Indeterminate, match="session was lost"):
            client.increment("count")
        assert client.increment("count") == 1


@pytest.mark.parametrize("service", SERVICES)
def test_release_frees_the_lock_after_the_sessions_sentinel_is_gone(deployments, service):
    deployment = deployments.new(service, "plain")
    with connect(deployment.url) as client, connect(deployment.url) as other:
        lock = client.lock("x")
        assert lock.acquire()
        delete_directly(deployment.cluster, f"{deployment.prefix}/.quorate/backend/sessions")
        with pytest.raises(LockLost):
            lock.release()
        with other.lock("x", timeout=PATIENCE) as successor:
            assert successor.held


def test_queue(service_url):
    with connect(service_url) as client:
        client.queue("jobs").put(b"first")
        with client.queue("jobs").get(PATIENCE) as item:
            assert item.value == b"first"


def test_delete_range_beyond_one_transaction(service_url):
    with connect(service_url) as client, client.lock("x") as lock:
        client.put_many({f"{start}{number:03}": b"" for start in "!k" for number in range(150)})
        with pytest.raises(Rejected):
            client.delete_range(if_fence=("x", lock.token + 1))
        expected = len(client.range("", "k140"))  # the keys of the backend lie in between
        assert client.delete_range("", "k140", if_fence=("x", lock.token)) == expected >= 290
        assert [row.key for row in client.range("", "l")] == [b"k%d" % number for number in range(140, 150)]
        assert len(lock.holders()) == 1


@pytest.mark.parametrize(
    ("service", "count"),
    [
        ("zookeeper-3.8", 3000),  # more than one page
        pytest.param("zookeeper-3.8", 20_000, marks=pytest.mark.slow),
        (ETCD, 20_000),
        (CONSUL, 20_000),
        (POSTGRES, 20_000),
    ],
)
def test_many_keys(deployments, service, count):
    keys = [b"many/%05d" % number for number in range(count)]
    url = deployments.new(service, "plain").url
    with connect(url) as client, client.lock("unrelated") as lock:
        for at in range(0, len(keys), 1000):
            client.put_many(dict.fromkeys(keys[at : at + 1000], b"value"))
        assert [row.key for row in client.range(prefix="many/")] == keys
        assert client.count(prefix="many/") == len(keys)
        with connect(url) as other, other.watch("many/", prefix=True) as watch:
            client.put(keys[7], b"new")
            assert watch.next(PATIENCE).value == b"new"
            client.delete(keys[8])
            assert watch.next(PATIENCE).kind is EventKind.DELETE
        assert client.delete_range(prefix="many/") == len(keys) - 1
        assert client.count() == 0
        assert lock.held


@pytest.mark.parametrize(
    ("service", "settings"),
    [
        ("zookeeper-3.8", {"minSessionTimeout": 15_000}),
        pytest.param(ETCD, {"election-timeout": 8000}, marks=pytest.mark.slow),
        (CONSUL, {"session_ttl_min": "15s"}),
    ],
)
def test_plain_calls_work_where_sessions_must_be_long(service, settings):
    with cluster_of(service, settings=settings) as cluster:
        with connect(cluster.url) as client:
            assert client.get("a") is None
            client.put("a", b"")
        with connect(cluster.url) as client:
            client.put_many({"b": b""})
            assert client.count() == 2
            with pytest.raises(LimitExceeded, match="choose a longer lease"):
                client.lock("x", lease=10).acquire()
