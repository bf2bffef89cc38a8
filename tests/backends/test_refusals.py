"""Clear errors for requests that etcd and Consul refuse, and for data of other programs."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pytest

import quorate
from backends.servers import CONSUL, ETCD, Cluster
from backends.setups import put_directly
from quorate.errors import ConfigError, LimitExceeded, NoQuorum
from recipes.waiting import until

SERVICES = (ETCD, CONSUL)


@pytest.fixture(params=SERVICES)
def cluster(request: pytest.FixtureRequest, shared_cluster: Callable[[str], Cluster]) -> Cluster:
    return shared_cluster(request.param)


@pytest.fixture
def url(cluster: Cluster, request: pytest.FixtureRequest) -> str:
    return f"{cluster.url}/{request.node.originalname}/?timeout=10"


def test_version_with_defective_leases_is_refused(shared_cluster: Callable[[str], Cluster]) -> None:
    """etcd#12528: an expired lease was renewed, so that two clients held a lock."""
    url = shared_cluster("etcd-3.4").url
    with quorate.connect(f"{url}/?timeout=10") as client:
        with pytest.raises(ConfigError, match=r"3\.4\.23.*upgrade to 3\.4\.31"):
            client.put("key", b"value")
        with pytest.raises(ConfigError, match="check_version=no"):
            client.lock("lock").acquire()
    with quorate.connect(f"{url}/?check_version=no") as client:
        assert client.put("key", b"value")


@pytest.mark.parametrize("service", ["etcd", "consul"])
def test_unreachable_server_error_has_the_reason(service: str) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound, but it does not listen
        url = f"{service}://127.0.0.1:{closed.getsockname()[1]}/?timeout=0.5"
        with quorate.connect(url) as client:
            with pytest.raises(NoQuorum):
                client.put("key", b"value")
            until(lambda: client._core.backend.service.trouble)  # a busy machine may not have tried to connect yet
            with pytest.raises(NoQuorum, match="refused"):
                client.put("key", b"value")
            with pytest.raises(NoQuorum, match="refused"):
                client.get("key")


@pytest.mark.parametrize("service", ["etcd", "consul"])
def test_server_with_another_protocol_is_reported(service: str, shared_cluster: Callable[[str], Cluster]) -> None:
    other = shared_cluster({"etcd": CONSUL, "consul": ETCD}[service])
    with quorate.connect(f"{service}://{other.members[0].address}/?timeout=1") as client:

        def error_of_put() -> str:
            with pytest.raises(quorate.QuorateError) as caught:
                client.put("key", b"value")
            return str(caught.value)

        until(lambda: "HTTP" in error_of_put())  # on a busy machine, the first put may end before the server answers


def test_too_short_lease_error_names_the_shortest_one(url: str) -> None:
    with quorate.connect(url) as client, pytest.raises(LimitExceeded, match=r"(?i)keeps leases for 1 s|TTL"):
        client.lock("lock", lease=0.5).acquire()


def test_values_above_the_limit_are_refused(url: str) -> None:
    with quorate.connect(url) as client:
        most = min(client.capabilities.value_max, 1 << 20)
        client.put("key", b"x" * most)
        row = client.get("key")
        assert row is not None
        assert len(row.value) == most
        with pytest.raises(LimitExceeded):
            client.put("key", b"x" * 2_000_000)
        assert client.put("key", b"") > row.mod_revision


def test_data_of_other_programs_is_ignored(cluster: Cluster, url: str) -> None:
    namespace = "test_data_of_other_programs_is_ignored"
    for key in ("plain", ".quorate/backend/permits/lock/nonsense", ".quorate/backend/permits/lock/1.2.x", "lock"):
        put_directly(cluster, f"{namespace}/{key}", "\xff\0 of others")
    with quorate.connect(url) as client:
        assert [row.key for row in client.range()] == [b"lock", b"plain"]
        with client.lock("lock") as lock:
            assert lock.token
        with pytest.raises(quorate.QuorateError, match="decimal integer"):
            client.increment("plain")


@pytest.mark.parametrize("key", ["a//b", "/a", "a/../b", ".", "café/ü", "100%", "a b?c#d&e", "%2F", "a/", "a\0b"])
def test_unusual_keys_are_stored_unchanged(url: str, key: str) -> None:
    with quorate.connect(url) as client:
        revision = client.put(key, b"1")
        row = client.get(key)
        assert row is not None
        assert (row.key, row.value, row.mod_revision) == (key.encode(), b"1", revision)
        assert key.encode() in [entry.key for entry in client.range(prefix=key[:1])]
        assert client.delete(key)
        assert client.get(key) is None
