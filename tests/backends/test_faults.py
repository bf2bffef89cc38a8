"""Locks stay exclusive and their tokens increase when servers and clients are killed, paused and disconnected."""

from __future__ import annotations

import json
import threading
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from backends.endings import end_zookeeper_session
from backends.servers import CONSUL, ETCD, Cluster, Unavailable
from backends.torture import Servers, run
from polling import until
from quorate.backends.consul.names import id_of
from quorate.backends.etcd.lease_ids import session_of
from quorate.errors import LockLost, QuorateError, Rejected, SessionLost
from quorate.testing.child_process import Child, ChildFailed
from quorate.testing.torture.proxy import Network

SERVICES = ("zookeeper-3.8", ETCD, CONSUL)
SETTINGS = {"zookeeper-3.8": {"syncLimit": 15}}
"""ZooKeeper's followers leave a silent leader after 3 s, before the lease of a lock ends."""
LEASE = 2.0
PATIENCE = 30.0


# Three Java processes cost more than a plain run should.
@pytest.fixture(scope="module", params=[pytest.param(SERVICES[0], marks=pytest.mark.slow), *SERVICES[1:]])
def servers(request: pytest.FixtureRequest) -> Iterator[Servers]:
    """A cluster of three members behind a proxy."""
    with Network(1) as network:
        try:
            running = Servers(request.param, 3, network, SETTINGS.get(request.param))
        except Unavailable as trouble:
            pytest.skip(str(trouble))
        with running.cluster:
            yield running


@pytest.fixture
def url(servers: Servers, request: pytest.FixtureRequest) -> str:
    return f"{servers.url}/{request.node.originalname}/?timeout=20"


@pytest.fixture
def client(url: str) -> Iterator[quorate.Client]:
    with quorate.connect(url) as client:
        yield client


@pytest.fixture
def holder(url: str) -> Iterator[Child]:
    """A client in another process that can hold the lock "shared"."""
    child = Child("holder", "quorate.testing.torture.holder")
    child.start({"url": url})
    try:
        yield child
    finally:
        child.stop(kill=True)


def taken_by(holder: Child) -> int:
    order = {"command": "acquire", "name": "shared", "lease": LEASE, "timeout": PATIENCE}
    token: int = holder.ask(order, PATIENCE)["result"]
    return token


def test_lock_of_a_killed_holder_goes_to_the_next_client(client: quorate.Client, holder: Child) -> None:
    first = taken_by(holder)
    lock = client.lock("shared", lease=LEASE)
    assert not lock.acquire(timeout=0)
    holder.stop(kill=True)
    assert lock.acquire(timeout=PATIENCE)
    assert lock.token > first
    lock.release()


def test_stopped_holder_cannot_write_after_it_resumes(client: quorate.Client, holder: Child) -> None:
    first = taken_by(holder)
    holder.pause()
    with client.lock("shared", lease=LEASE) as lock:
        assert lock.token > first
        holder.resume()
        with pytest.raises(ChildFailed):
            holder.ask({"command": "put", "name": "shared", "token": first, "key": "state", "value": "old"}, PATIENCE)
        client.put("state", b"new", if_fence=("shared", lock.token))
    row = client.get("state")
    assert row is not None
    assert row.value == b"new"


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_lock_survives_a_failed_leader(servers: Servers, url: str, fault: str) -> None:
    """An election may take several rounds, so the lock and the write have longer leases than the default."""
    with (
        quorate.connect(url) as client,
        client.session(ttl=20) as session,
        client.lock(fault, lease=20) as lock,
    ):
        client.put("state", b"0")
        with servers.fault(fault, servers.cluster.leader()):
            deadline = lock.remaining + time.monotonic()
            client.put("state", b"1", if_fence=(fault, lock.token), session=session)
            until(lambda: time.monotonic() + lock.remaining > deadline + 1 or not lock.held)  # renewed by a new leader
            assert lock.held
        servers.cluster.leader()


def test_disconnected_client_loses_its_lock_before_others_get_it(servers: Servers, url: str) -> None:
    with quorate.connect(url) as cut, quorate.connect(url.replace(servers.url, servers.cluster.url)) as other:
        lock = cut.lock("shared", lease=LEASE)
        assert lock.acquire(timeout=PATIENCE)
        token = lock.token
        pairs = [pair for member in servers.cluster.members for pair in servers.pairs(member)]
        servers.network.set(pairs, cut=True)
        try:
            with other.lock("shared", lease=LEASE) as next_lock:
                assert not lock.held
                assert next_lock.token > token
        finally:
            servers.network.mend()
        with pytest.raises((LockLost, SessionLost)):
            lock.release()
        assert lock.acquire(timeout=PATIENCE)
        lock.release()


def ask(cluster: Cluster, path: str, body: Any = None, method: str = "POST") -> Any:
    """Send a request to the service without the client."""
    address = cluster.leader().address
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}{path}", data, method=method)
    return json.load(urllib.request.urlopen(request, timeout=PATIENCE))


def end_session(cluster: Cluster, number: int) -> None:
    """End a session as an operator can. To its client the session seems to have expired."""
    if cluster.name.startswith("zookeeper"):
        end_zookeeper_session([cluster.leader().address], number)
    elif cluster.name.startswith("etcd"):
        for lease in ask(cluster, "/v3/lease/leases", {})["leases"]:
            if session_of(int(lease["ID"])) == number:
                ask(cluster, "/v3/lease/revoke", lease)
    else:
        for session in ask(cluster, "/v1/session/list", method="GET"):
            if id_of(session["ID"]) == number:
                ask(cluster, f"/v1/session/destroy/{session['ID']}", method="PUT")


def test_session_that_the_service_ended_is_noticed(servers: Servers, client: quorate.Client) -> None:
    lock = client.lock("shared", lease=LEASE)
    assert lock.acquire(timeout=PATIENCE)
    token = lock.token
    (claim,) = lock.holders()
    end_session(servers.cluster, claim.session)
    until(lambda: not lock.held)
    with pytest.raises(Rejected):
        client.put("state", b"late", if_fence=("shared", token))
    assert client.get("state") is None
    with pytest.raises(LockLost):
        lock.release()
    assert lock.acquire(timeout=PATIENCE)
    assert lock.token > token
    lock.release()


def test_ended_session_gets_no_lock(servers: Servers, url: str) -> None:
    """etcd#11456: a waiter with an expired lease was told that it held the lock."""
    with quorate.connect(url) as first, quorate.connect(url) as second:
        results: list[object] = []
        waiter = second.lock("shared", lease=LEASE)

        def wait() -> None:
            try:
                results.append(waiter.acquire(timeout=PATIENCE) and waiter.token)
            except QuorateError as error:
                results.append(error)

        lock = first.lock("shared", lease=LEASE)
        assert lock.acquire(timeout=PATIENCE)
        thread = threading.Thread(target=wait)
        thread.start()
        (claim,) = until(lock.waiters)
        end_session(servers.cluster, claim.session)
        lock.release()
        thread.join()
        if isinstance(results[0], int):  # in a new session
            second.put("state", b"1", if_fence=("shared", results[0]))
            waiter.release()
        else:
            assert isinstance(results[0], SessionLost)


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVICES)
def test_torture(name: str) -> None:
    report = run(name, 30.0, 7, ["locks", "elections", "counters", "queues"], ["kill", "pause_leader", "cut", "reset"])
    assert not report.problems


@pytest.mark.slow
def test_consul_session_survives_an_unhealthy_agent() -> None:
    """patroni#522: a session ended after seven seconds of network trouble, because its node was unhealthy."""
    with Network(1) as network:
        try:
            servers = Servers(CONSUL, 3, network)
        except Unavailable as trouble:
            pytest.skip(str(trouble))
        with (
            servers.cluster as cluster,
            quorate.connect(f"{servers.url}/?timeout=20") as client,
            client.lock("shared", lease=20) as lock,
        ):
            node = cluster.members[0]  # the first agent of the URL, where the session was made
            node.kill()
            until(lambda: "critical" in json.dumps(ask(cluster, "/v1/health/node/m0", method="GET")))
            assert lock.held
            client.put("state", b"1", if_fence=("shared", lock.token))
            node.start()


def test_watcher_gets_the_latest_state(client: quorate.Client) -> None:
    """consul#4519: quick changes are reported as one, and the last one must not be lost."""
    with client.watch("state") as watch:
        for number in range(50):
            client.put("state", b"%d" % number)
        heard = []
        while b"49" not in heard:
            event = watch.next(timeout=PATIENCE)
            assert event is not None
            heard.append(event.value)
    assert heard == sorted(heard, key=int)
