"""Behavior specific to Consul: sessions that end early, restored snapshots, and the names of keys."""

from __future__ import annotations

import base64
import contextlib
import http.client
import http.server
import re
import threading
import time
import urllib.request
from urllib.parse import unquote

import pytest

import quorate
from backends.endings import end_from_outside
from backends.servers import CONSUL
from backends.setups import PATIENCE, ask, cluster_of, put_directly
from quorate import op
from quorate.backends.consul.wire import AgentConnection
from quorate.errors import Compacted, LockLost, NotHappened
from quorate.store import commands
from quorate.store.views import PermitKind
from recipes.waiting import ThreadCall, until

LEASE = 4.0
LONG_LEASE = 600.0
"""Longer than any test waits."""


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


@pytest.fixture
def deployment(deployments):
    return deployments.new(CONSUL, "plain")


@pytest.fixture
def client(deployment):
    with connect(deployment.url) as client:
        yield client


@pytest.fixture
def other(deployment):
    with connect(deployment.url) as client:
        yield client


def claim(client, session, **options):
    """Claim a key as a worker claims a slot."""
    return (
        client.transaction()
        .when(op.missing("slot"))
        .then(op.put("slot", b"", owned=True))
        .commit(session=session, **options)
    )


def names_in(deployment):
    names = ask(deployment.cluster, "/v1/kv/?keys", method="GET")
    return [name.partition("/")[2] for name in names if name.startswith(f"{deployment.prefix}/")]


def lose(client, lease):
    end_from_outside(client._core.backend.pooled(lease)._session)


# Sessions that end early


def test_successors_wait_for_a_holder_whose_agent_was_removed(deployment, client):
    agent = deployment.cluster.add_front()
    with connect(f"consul://{agent.address}/{deployment.prefix}") as holder, client.session() as next_session:
        locks, session = [holder.lock(name, lease=LEASE) for name in "xy"], holder.session(LEASE)
        assert all(lock.acquire() for lock in locks)
        assert claim(holder, session)

        def wait():
            with client.lock("x", timeout=PATIENCE):
                return locks[0].held

        def try_with_new_clients():
            for _ in range(300):
                with (
                    connect(deployment.url) as short_lived,
                    contextlib.suppress(NotHappened),
                    short_lived.lock("y", timeout=0),
                ):
                    return locks[1].held
                time.sleep(0.2)
            raise AssertionError("the lock stays reserved")

        waiter = ThreadCall(wait)
        until(locks[0].waiters, PATIENCE)
        deployment.cluster.remove_front(agent)
        trier = ThreadCall(try_with_new_clients)
        until(lambda: claim(client, next_session), PATIENCE)
        assert not session.alive
        assert waiter.result() is False
        assert trier.result() is False
    assert not [name for name in names_in(deployment) if "/permits/" in name]


def test_lost_permit_has_no_holder_until_it_is_released_by_force(client, other):
    lock = other.lock("x", lease=LONG_LEASE)
    assert lock.acquire()
    token = lock.token
    successor = client.lock("x")
    waiter = ThreadCall(lambda: successor.acquire(PATIENCE))
    until(lock.waiters, PATIENCE)
    lose(other, LONG_LEASE)
    with pytest.raises(LockLost):
        lock.release()
    assert not client.lock("x").acquire(0.5)
    assert not client.lock("x").holders()
    client.lock("x").force_release("the host is off")
    assert waiter.result()
    assert successor.token > token
    successor.release()


def test_lost_holder_keeps_only_its_units_of_a_semaphore(client, other):
    permit = other.semaphore("x", 2, lease=LONG_LEASE).acquire()
    lose(other, LONG_LEASE)
    with client.semaphore("x", 2).acquire(), pytest.raises(NotHappened):
        client.semaphore("x", 2).acquire(timeout=0)
    with pytest.raises(LockLost):
        permit.release()


def test_guard_key_is_not_requested_while_it_has_an_owner(client, other, monkeypatch):
    """Consul checks the lock delay before it orders a write, so a request that meets the owner's end would succeed."""
    lock = other.lock("x", lease=LONG_LEASE)
    assert lock.acquire()
    lose(other, LONG_LEASE)
    agents, paths = client._core.backend.service.agents, []
    with client.lock("opens the session"), monkeypatch.context() as patch:
        send = agents.ask
        patch.setattr(agents, "ask", lambda method, path, body=None: paths.append(path) or send(method, path, body))
        assert not client.lock("x").acquire(0)
    assert "/v1/txn" not in paths


def test_lease_beyond_the_longest_lock_delay_is_waited_for(client, other, monkeypatch):
    monkeypatch.setattr("quorate.backends.consul.guard.DELAY_SECONDS_MAX", 1.0)
    lock = other.lock("x", lease=3.0)
    assert lock.acquire()
    promised = time.monotonic() + lock.remaining
    lose(other, 3.0)
    with client.lock("x", timeout=PATIENCE):
        assert time.monotonic() > promised


def test_lost_waiter_delays_no_one(client, other):
    with client.lock("x") as lock:
        session = other._core.backend.pooled(LONG_LEASE)
        command = commands.acquire(other._core.prefix + b"x", session=1, acquisition=1, kind=PermitKind.MUTEX)
        session.submit(command, PATIENCE).wait()
        assert lock.waiters()
        lose(other, LONG_LEASE)
        assert not client.lock("x").acquire(0)
    with client.lock("x", timeout=0) as lock:
        assert lock.held


def test_clean_end_reserves_nothing(client, other, deployment):
    lock, session = other.lock("x", lease=LONG_LEASE), other.session(LONG_LEASE)
    assert lock.acquire()
    assert claim(other, session)
    other.put_many({f"owned/{number}": b"" for number in range(50)}, session=session)
    client.put("owned/7", b"taken over")
    session.close()
    other._core.backend.pooled(LONG_LEASE).close(PATIENCE).wait()
    with client.lock("x", timeout=0), client.session() as next_session:
        assert claim(client, next_session, timeout=20)
    assert [row.value for row in client.range()] == [b"taken over"]


def test_reserved_key_is_explained(client, other):
    session = other.session(LONG_LEASE)
    assert claim(other, session)
    end_from_outside(session._client_session._session)
    with client.session() as next_session, pytest.raises(NotHappened, match="stays reserved for one lease"):
        next_session._client_session.submit(
            op.put("slot", b"").command(client._core.prefix, session=1), PATIENCE
        ).wait()


# Restored snapshots


@pytest.fixture
def restorable(monkeypatch):
    monkeypatch.setattr("quorate.backends.consul.watch.WATCH_SECONDS", 10)  # for a restore between two queries
    with cluster_of(CONSUL) as cluster:
        yield cluster


def snapshot(cluster, saved=None):
    """Save a snapshot, or restore one."""
    url, method = f"http://{cluster.members[0].address}/v1/snapshot", "GET" if saved is None else "PUT"
    with urllib.request.urlopen(urllib.request.Request(url, saved, method=method), timeout=PATIENCE) as response:
        return response.read()


@pytest.mark.parametrize("key", ["rate", pytest.param("new", marks=pytest.mark.slow)])
def test_watch_from_before_a_restore_raises_compacted(restorable, key):
    with connect(restorable.url) as client, connect(restorable.url) as writer:
        client.put("config/rate", b"1")
        saved = snapshot(restorable)
        watches = [client.watch("config/", prefix=True), client.watch(f"config/{key}")]
        with client.mapping("config/") as settings:
            client.put(f"config/{key}", b"2")
            assert [watch.next(PATIENCE).value for watch in watches] == [b"2", b"2"]
            until(lambda: settings.get(key) == 2, PATIENCE)
            snapshot(restorable, saved)
            until(lambda: settings.value == {"rate": 1}, PATIENCE)
            for watch in watches:
                with pytest.raises(Compacted):
                    watch.next(PATIENCE)
            with client.watch("config/", prefix=True, revision=client.range(prefix="config/").revision) as watch:
                revision = writer.put("config/rate", b"3")
                assert watch.next(PATIENCE).revision == revision
            until(lambda: settings.value == {"rate": 3}, PATIENCE)


@pytest.mark.slow
def test_range_whose_index_went_back_can_be_watched_from_a_new_read(restorable):
    """The index also goes back when Consul forgets a deletion, after 15 minutes."""
    with connect(restorable.url) as client, connect(restorable.url) as writer:
        client.put("config/rate", b"1")
        saved = snapshot(restorable)
        client.put("config/gone", b"")
        client.delete("config/gone")
        client.watch("config/", prefix=True)
        snapshot(restorable, saved)

        def can_watch():
            with contextlib.suppress(Compacted):
                return not client.watch("config/", prefix=True, revision=client.range(prefix="config/").revision).next(
                    0.1
                )

        until(can_watch, PATIENCE)
        with client.watch("config/", prefix=True, revision=client.range(prefix="config/").revision) as watch:
            writer.put("config/rate", b"2")
            assert watch.next(PATIENCE).value == b"2"


# Names


@pytest.mark.parametrize("name", ["50%", "a%2Fb", "%zz/c"])
def test_foreign_key_with_a_percent_sign_is_an_ordinary_key(deployment, client, name):
    with client.watch(name) as watch:
        put_directly(deployment.cluster, f"{deployment.prefix}/{name}")
        assert watch.next(PATIENCE).value == b"theirs"
    assert [row.key.decode() for row in [*client.range(), *client.range(prefix=name)]] == [name, name]
    assert client.compare_and_set(name, b"ours", client.get(name).mod_revision)
    assert [stored for stored in names_in(deployment) if "%" in stored] == [name]
    put_directly(deployment.cluster, f"{deployment.prefix}/{name.replace('%', '%25')}", "of an earlier release")
    assert [row.value for row in client.range()] == [client.get(name).value] == [b"of an earlier release"]
    assert client.delete(name)
    assert client.count() == 0


def test_key_that_no_path_can_hold_is_read_without_its_neighbors(client, monkeypatch):
    for number in range(10):
        client.put(b"rows/\0%d" % number, b"neighbor")
    answers, ask = [], AgentConnection.ask

    def note_answer(*arguments, **options):
        answers.append(answer := ask(*arguments, **options))
        return answer

    revision = client.put(b"rows/\0a", b"value")
    monkeypatch.setattr(AgentConnection, "ask", note_answer)
    assert (client.get(b"rows/\0a").mod_revision, client.get(b"rows/\0b")) == (revision, None)
    assert client.delete(b"rows/\0a")
    assert not [answer for answer in answers if base64.b64encode(b"neighbor").decode() in str(answer.body)]


class StrictAgent(http.server.BaseHTTPRequestHandler):
    """Refuses the paths that Consul 1.21.5 refuses, and passes all other requests to a real agent."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = unquote(self.path.partition("?")[0]).partition("/v1/kv/")[2]
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(self.server.agent)) as agent:
            if ".." in key or not re.fullmatch(r"[\w,./?&=-]*", key, re.ASCII):
                status, index, content = 500, "0", b"invalid key name"
            else:
                agent.request(self.command, self.path.replace("wait=60s", "wait=1s"), body)
                response = agent.getresponse()
                status, index, content = response.status, response.getheader("X-Consul-Index", "0"), response.read()
            self.send_response_only(status)
            self.send_header("X-Consul-Index", index)
            self.end_headers()
            self.wfile.write(content)

    do_PUT = do_GET


def test_agent_that_refuses_characters_in_paths_shares_locks_with_others(deployment, other):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), StrictAgent) as server:
        server.agent, server.daemon_threads = deployment.cluster.members[0].address, False
        threading.Thread(target=server.serve_forever).start()
        url = f"consul://127.0.0.1:{server.server_port}/{deployment.prefix}"
        try:
            with connect(url) as client, client.watch("a b") as watch:
                for key in ("a b", "a..b", "50%", "café", "host:80"):
                    client.put(key, b"value")
                    assert client.get(key).value == other.get(key).value == b"value"
                assert watch.next(PATIENCE).key == b"a b"
            with connect(url) as client:
                lock = client.lock("billing/nightly")
                with other.lock("billing/nightly") as first:
                    assert not lock.acquire(0)
                    waiter = ThreadCall(lambda: lock.acquire(PATIENCE))
                    until(first.waiters, PATIENCE)
                assert waiter.result()
                assert any("/permits/billing%252Fnightly/" in name for name in names_in(deployment))
                lock.release()
        finally:
            server.shutdown()
