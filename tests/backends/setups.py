"""The services as teams run them: behind a proxy, with narrow rights, and beside the data of other programs.

An operator prepares each set-up through the service's own interface, without Quorate.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import socket
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import pytest

import quorate
from backends.servers import CONSUL, ETCD, Cluster, Member, Unavailable
from quorate.errors import Unsupported
from quorate.testing import PgBouncer, PostgresServer
from quorate.testing.torture.proxy import Network

POSTGRES = "postgres"
SERVICES = ("zookeeper-3.8", ETCD, CONSUL, POSTGRES)
SETUPS = ("plain", "proxy", "prefix-user", "proxy-user", "read-only", "foreign-keys")
SETTINGS = {
    "consul-1.8": {"session_ttl_min": "1s"},
    "consul-1.22": {"session_ttl_min": "1s"},
    "etcd-3.5": {"heartbeat-interval": 50, "election-timeout": 600},
    "etcd-3.6": {"heartbeat-interval": 50, "election-timeout": 600},
}
"""Settings of the shared servers. They allow short sessions."""
TOKEN = "6f1e4a3c-9d0b-4c0e-8f53-0a4f7f3d2b11"
PATIENCE = 60.0

_numbers = itertools.count()


def cluster_of(name, members=1, **options):
    """Return a cluster that is not started, or skip the test if this machine lacks the server."""
    try:
        return Cluster(name, members, **options)
    except Unavailable as trouble:
        pytest.skip(str(trouble))


def installed(kind, *arguments, **options):
    """Return a server that is not started yet, or skip the test."""
    pytest.importorskip("asyncpg")
    if not Path(os.environ.get("QUORATE_SERVERS") or ".").exists():
        pytest.skip("PostgreSQL is not prepared: the directory QUORATE_SERVERS does not exist, which hides all servers")
    try:
        return kind(*arguments, **options)
    except Unsupported as reason:
        pytest.skip(str(reason))


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def ask(cluster, path, body=None, method=None, member=None):
    """Send a request to etcd or Consul with full rights."""
    method = method or ("POST" if cluster.name.startswith("etcd") else "PUT")
    data = None if body is None else json.dumps(body).encode()
    address = (member or cluster.members[0]).address
    request = urllib.request.Request(f"http://{address}{path}", data, cluster.headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE) as response:
            return json.loads(response.read() or b"null")
    except urllib.error.HTTPError as error:
        error.close()
        raise


@contextlib.contextmanager
def kazoo_of(cluster):
    from kazoo.client import KazooClient

    client = KazooClient(cluster.members[0].address)
    client.start(PATIENCE)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def put_directly(cluster, key, value="theirs"):
    """Write a key as another program does."""
    if cluster.name.startswith("etcd"):
        ask(cluster, "/v3/kv/put", {"key": encoded(key), "value": encoded(value)})
    elif cluster.name.startswith("consul"):
        ask(cluster, "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": encoded(value)}}])
    else:
        with kazoo_of(cluster) as kazoo:
            kazoo.create(f"/{key}", value.encode(), makepath=True)


def delete_directly(cluster, directory):
    """Delete all keys below a directory, as an operator does."""
    if isinstance(cluster, PostgresServer):
        schema = directory.partition("/")[0].replace("-", "_")
        cluster.sql(f"DELETE FROM {schema}.quorate_kv_rows WHERE key LIKE '{directory}/%'")
    elif cluster.name.startswith("etcd"):
        ask(cluster, "/v3/kv/deleterange", {"key": encoded(f"{directory}/"), "range_end": encoded(f"{directory}0")})
    elif cluster.name.startswith("consul"):
        ask(cluster, f"/v1/kv/{directory}/?recurse", method="DELETE")
    else:
        with kazoo_of(cluster) as kazoo:
            kazoo.delete(f"/{directory}", recursive=True)


@dataclass(frozen=True)
class Deployment:
    """A namespace in a set-up. ``url`` is for the client under test, and ``writer_url`` for one that may write."""

    setup: str
    cluster: Cluster | PostgresServer
    prefix: str
    url: str
    writer_url: str


class Deployments(contextlib.ExitStack):
    """The servers that tests share. Each is started when a test first needs it."""

    def __init__(self):
        super().__init__()
        self._clusters = {}
        self._secured = {}
        self._fronts = {}

    def cluster(self, name):
        """Return a server on which everybody may do everything."""
        if name not in self._clusters:
            self._clusters[name] = self.enter_context(cluster_of(name, settings=SETTINGS.get(name)))
        return self._clusters[name]

    def secured(self, name):
        """Return a server that checks rights."""
        if name.startswith("zookeeper"):
            return self.cluster(name)
        if name not in self._secured:
            if name.startswith("etcd"):
                settings = {**SETTINGS[name], "bcrypt-cost": 4, "auth-token-ttl": 86_400}
                cluster = self.enter_context(cluster_of(name, settings=settings))
                root = {"name": "root", "password": "secret"}
                ask(cluster, "/v3/auth/user/add", root)
                ask(cluster, "/v3/auth/user/grant", {"user": "root", "role": "root"})
                ask(cluster, "/v3/auth/enable", {})
                cluster.headers["Authorization"] = ask(cluster, "/v3/auth/authenticate", root)["token"]
            else:
                acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN, "agent": TOKEN}}
                settings = {**SETTINGS[name], "acl": acl}
                cluster = self.enter_context(cluster_of(name, settings=settings, headers={"X-Consul-Token": TOKEN}))
            self._secured[name] = cluster
        return self._secured[name]

    def front(self, cluster):
        """Return the address of `etcd grpc-proxy`, of a client agent of Consul, or of a TCP proxy for ZooKeeper."""
        if cluster not in self._fronts:
            if cluster.name.startswith("zookeeper"):
                self._fronts[cluster] = self.enter_context(Network(1)).open("m0", 0, cluster.members[0].address)
            else:
                self._fronts[cluster] = cluster.add_front().address
        return self._fronts[cluster]

    def new(self, name, setup):
        """Return a new namespace in one of the SETUPS."""
        prefix = f"test-{next(_numbers)}"
        if name == POSTGRES:
            return self._new_schema(setup, prefix)
        if setup in ("prefix-user", "proxy-user", "read-only"):
            cluster = self.secured(name)
            writer, reader = _limited_urls(cluster, prefix)
            url = reader if setup == "read-only" else writer
            if setup == "proxy-user":
                # etcd's proxy opens all watches with the rights of its first user, so each user gets a new proxy.
                front = _new_etcd_proxy(cluster) if name.startswith("etcd") else self.front(cluster)
                url = url.replace(cluster.members[0].address, front)
            return Deployment(setup, cluster, prefix, url, writer)
        cluster = self.cluster(name)
        url = direct = f"{cluster.url}/{prefix}/"
        if setup == "proxy":
            url = f"{cluster.service.scheme}://{self.front(cluster)}/{prefix}/"
        elif setup == "foreign-keys":
            _add_foreign_keys(cluster, prefix)
        return Deployment(setup, cluster, prefix, url, direct)

    def _new_schema(self, setup, prefix):
        """In PostgreSQL the proxy is PgBouncer, rights are those of a schema, and other programs have tables in it."""
        if POSTGRES not in self._clusters:
            self._clusters[POSTGRES] = self.enter_context(installed(PostgresServer, {"fsync": "off"}))
        server, schema = self._clusters[POSTGRES], prefix.replace("-", "_")
        url = writer = f"{server.store_url(schema)}&namespace={prefix}"
        if setup == "foreign-keys":
            server.sql(f"CREATE SCHEMA {schema}", f"CREATE TABLE {schema}.sessions (key text)")
        elif setup not in ("plain", "proxy"):
            server.sql(
                *(f"CREATE ROLE {schema}{role} LOGIN PASSWORD '{server.password}'" for role in ("", "_reader")),
                f"CREATE SCHEMA {schema}; GRANT USAGE, CREATE ON SCHEMA {schema} TO {schema}",
                f"GRANT USAGE ON SCHEMA {schema} TO {schema}_reader",
                f"ALTER DEFAULT PRIVILEGES FOR ROLE {schema} GRANT SELECT ON TABLES TO {schema}_reader",
            )
            url = writer = url.replace("//postgres:", f"//{schema}:")
        if setup == "read-only":
            with quorate.connect(writer) as first:
                first.wait_ready(PATIENCE)  # creates the tables
            url = url.replace(f"//{schema}:", f"//{schema}_reader:")
        if setup.startswith("proxy"):
            if server not in self._fronts:
                self._fronts[server] = self.enter_context(installed(PgBouncer, server))
            url = self._fronts[server].route(url)
        return Deployment(setup, server, prefix, url, writer)


def _new_etcd_proxy(cluster):
    """Start a proxy and return its address. Its health check, which `add_front` awaits, fails if etcd has users."""
    front = Member(cluster, len(cluster.members) + len(cluster.fronts))
    cluster.fronts.append(front)
    front.start()
    deadline = time.monotonic() + PATIENCE
    while True:
        with socket.socket() as probe:
            if not probe.connect_ex(("127.0.0.1", front.ports[0])):
                return front.address
        assert time.monotonic() < deadline, front.last_words()
        time.sleep(0.05)


def _limited_urls(cluster, prefix):
    """Return the URLs of a user who may only use a prefix, and of one who may only read it."""
    place = f"{cluster.members[0].address}/{prefix}/"
    urls = []
    if cluster.name.startswith("etcd"):
        for right in ("READWRITE", "READ"):
            name = f"{prefix}-{right}"
            permission = {"permType": right, "key": encoded(f"{prefix}/"), "range_end": encoded(f"{prefix}0")}
            ask(cluster, "/v3/auth/role/add", {"name": name})
            ask(cluster, "/v3/auth/role/grant", {"name": name, "perm": permission})
            ask(cluster, "/v3/auth/user/add", {"name": name, "password": "secret"})
            ask(cluster, "/v3/auth/user/grant", {"user": name, "role": name})
            urls.append(f"etcd://{name}:secret@{place}")
    elif cluster.name.startswith("consul"):
        for right, sessions in (("write", 'session_prefix "" { policy = "write" }'), ("read", "")):
            rules = f'key_prefix "{prefix}/" {{ policy = "{right}" }}\n{sessions}'
            policy = ask(cluster, "/v1/acl/policy", {"Name": f"{prefix}-{right}", "Rules": rules})
            token = ask(cluster, "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
            urls.append(f"consul://:{token['SecretID']}@{place}")
    else:
        from kazoo.security import make_digest_acl

        acl = [make_digest_acl("writer", "secret", all=True), make_digest_acl("reader", "secret", read=True)]
        with kazoo_of(cluster) as kazoo:
            kazoo.create(f"/{prefix}")
            kazoo.create(f"/{prefix}/team", acl=acl)
            kazoo.set_acls(f"/{prefix}", [make_digest_acl("operator", "secret", all=True)])
        urls = [f"zookeeper://writer:secret@{place}team?acl=inherit", f"zookeeper://reader:secret@{place}team"]
    return urls


def _add_foreign_keys(cluster, prefix):
    names = ["50%", "a%2Fb", "with space", "x/694d7a1c", "YQ==", ".quorate/backend/permits/x/lock-0000000001"]
    if not cluster.name.startswith("zookeeper"):
        for name in names:
            put_directly(cluster, f"{prefix}/{name}")
        return
    from kazoo.security import make_digest_acl

    with kazoo_of(cluster) as kazoo:
        for name in [*names, "config/theirs/deep"]:
            kazoo.create(f"/{prefix}/{name}", b"theirs", makepath=True)
        for name in ("private", "config/private"):  # a protected key raises; see test_zookeeper_neighbors.py
            kazoo.create(f"/{prefix}/{name}", b"theirs", acl=[make_digest_acl("other", "secret", all=True)])
