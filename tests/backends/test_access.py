"""TLS, users and tokens in URLs, with real servers."""

from __future__ import annotations

import base64
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
from backends.servers import CONSUL, ETCD, Cluster, Tls, Unavailable
from quorate.errors import AccessDenied, ConfigError, NoQuorum

TOKEN = "6f1e4a3c-9d0b-4c0e-8f53-0a4f7f3d2b11"


def start(name: str, **options: Any) -> Cluster:
    try:
        return Cluster(name, **options).__enter__()
    except Unavailable as trouble:
        pytest.skip(str(trouble))


def with_options(cluster: Cluster, credentials: str = "", **options: Any) -> str:
    query = "&".join(f"{name}={value}" for name, value in options.items())
    return cluster.url.replace("://", f"://{credentials}") + f"/app/?timeout=10&{query}"


@pytest.fixture(scope="module")
def etcd() -> Iterator[Cluster]:
    """A cluster with TLS, a root user, and a user who may only use `app/`."""
    cluster = start(ETCD, tls=True)
    assert cluster.tls is not None
    context = cluster.tls.context()

    def ask(path: str, **body: Any) -> None:
        url = f"https://{cluster.members[0].address}/v3/auth/{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), method="POST")
        urllib.request.urlopen(request, timeout=30, context=context).read()

    def text(value: bytes) -> str:
        return base64.b64encode(value).decode()

    ask("user/add", name="root", password="secret")
    ask("user/grant", user="root", role="root")
    ask("role/add", name="app")
    ask("role/grant", name="app", perm={"permType": "READWRITE", "key": text(b"app/"), "range_end": text(b"app0")})
    ask("user/add", name="anna", password="a:b@c/d")
    ask("user/grant", user="anna", role="app")
    ask("enable")
    yield cluster
    cluster.close()


@pytest.fixture(scope="module")
def consul() -> Iterator[Cluster]:
    """A cluster with TLS that requires a token for everything."""
    settings = {"acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN}}}
    cluster = start(CONSUL, tls=True, settings=settings, headers={"X-Consul-Token": TOKEN})
    yield cluster
    cluster.close()


def use(url: str) -> None:
    with quorate.connect(url) as client:
        client.put("key", b"value")
        with client.lock("lock") as lock:
            assert lock.token


def test_etcd_reads_user_password_and_authority_from_the_url(etcd: Cluster) -> None:
    assert etcd.tls is not None
    use(with_options(etcd, "root:secret@", ca=etcd.tls.authority))
    use(with_options(etcd, "anna:a%3Ab%40c%2Fd@", ca=etcd.tls.authority))


@pytest.mark.parametrize("credentials", ["root:wrong@", "nobody:secret@", ""])
def test_etcd_refuses_a_wrong_password_at_once(etcd: Cluster, credentials: str) -> None:
    assert etcd.tls is not None
    url = with_options(etcd, credentials, ca=etcd.tls.authority)
    with quorate.connect(url) as client, pytest.raises(AccessDenied, match="check the user and password"):
        client.put("key", b"value")


def test_etcd_refuses_keys_without_permission(etcd: Cluster) -> None:
    assert etcd.tls is not None
    url = with_options(etcd, "anna:a%3Ab%40c%2Fd@", ca=etcd.tls.authority).replace("/app/", "/other/")
    with quorate.connect(url) as client, pytest.raises(AccessDenied, match="permission denied"):
        client.put("key", b"value")


def test_consul_reads_token_and_authority_from_the_url(consul: Cluster) -> None:
    assert consul.tls is not None
    use(with_options(consul, f":{TOKEN}@", ca=consul.tls.authority))


def test_credentials_and_certificates_come_from_the_environment(etcd, consul, monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("ETCDCTL_USER", "anna:a:b@c/d")
    monkeypatch.setenv("ETCDCTL_CACERT", str(etcd.tls.authority))
    use(f"{etcd.url}/app?timeout=30")
    (tmp_path / "ca.pem").write_bytes(consul.tls.authority.read_bytes())
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    monkeypatch.setenv("CONSUL_CAPATH", str(tmp_path))
    monkeypatch.setenv("CONSUL_TLS_SERVER_NAME", "localhost")
    use(f"{consul.url}/app?timeout=30")
    with pytest.raises(NoQuorum, match="mismatch"):
        use(f"{consul.url}/app?timeout=2&server_name=server.dc1.consul")


@pytest.mark.parametrize("credentials", ["", f":{TOKEN[:-1]}0@"])
def test_consul_refuses_a_wrong_token_at_once(consul: Cluster, credentials: str) -> None:
    assert consul.tls is not None
    url = with_options(consul, credentials, ca=consul.tls.authority)
    with quorate.connect(url) as client, pytest.raises(AccessDenied, match="check the token"):
        client.put("key", b"value")


@pytest.mark.parametrize("service", ["etcd", "consul"])
def test_server_with_an_unknown_certificate_authority_is_refused(
    service: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    cluster: Cluster = request.getfixturevalue(service)
    other = Tls(tmp_path)
    url = with_options(cluster, "root:secret@", ca=other.authority).replace("timeout=10", "timeout=2")
    with quorate.connect(url) as client, pytest.raises(NoQuorum, match=r"(?i)certificate"):
        client.put("key", b"value")


@pytest.mark.parametrize("service", ["etcd", "consul"])
def test_missing_certificate_file_is_named(service: str) -> None:
    with pytest.raises(ConfigError, match=r"missing\.pem"):
        quorate.connect(f"{service}://127.0.0.1/?ca=missing.pem")
