"""``client.services`` with ``catalog=yes``, seen through Quorate, and through Consul's HTTP and DNS."""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import quorate
import quorate.aio
from backends.servers import CONSUL, Cluster, Unavailable
from cli.running import PATIENCE, Command, until
from node.clusters import free_sockets
from quorate.services import CallCheck

pytestmark = pytest.mark.slow

ROOT = "catalog-test-root"


class Consul:
    """A real Consul with ACLs, as other programs use it."""

    def __init__(self, cluster: Cluster, dns: int) -> None:
        self.member, self.dns, self.url = cluster.members[0], dns, ""

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        with closing(http.client.HTTPConnection(self.member.address, timeout=PATIENCE)) as connection:
            connection.request(method, f"/v1/{path}", body and json.dumps(body), {"X-Consul-Token": ROOT})
            response = connection.getresponse()
            data = response.read()
        assert response.status == 200, data
        return json.loads(data or "null")

    def url_with(self, right: str) -> str:
        """Return a URL whose token has this right for services, and none for keys or sessions."""
        rules = f'service_prefix "" {{ policy = "{right}" }} node_prefix "" {{ policy = "read" }}'
        self.ask("PUT", "acl/policy", {"Name": right, "Rules": rules})
        token = self.ask("PUT", "acl/token", {"Policies": [{"Name": right}]})["SecretID"]
        return f"consul://:{token}@{self.member.address}?catalog=yes&timeout={PATIENCE}"

    def listed(self, name: str) -> list[Any]:
        return [entry["Service"] for entry in self.ask("GET", f"health/service/{name}")]

    def resolves(self, name: str, address: str) -> bool:
        labels = b"".join(bytes([len(label)]) + label.encode() for label in (name, "service", "consul", ""))
        with socket.socket(type=socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(PATIENCE)
            resolver.sendto(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + b"\0\1\0\1", ("127.0.0.1", self.dns))
            return b"\0\4" + socket.inet_aton(address) in resolver.recv(4096)


@pytest.fixture(scope="module", params=[CONSUL])
def consul(request: pytest.FixtureRequest) -> Iterator[Consul]:
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": ROOT, "default": ROOT}}
    try:
        cluster = Cluster(request.param, settings={"acl": acl, "primary_datacenter": "dc1"})
    except Unavailable as trouble:
        pytest.skip(str(trouble))
    with free_sockets(1)[0] as listener:
        dns = listener.getsockname()[1]
    ports = dict(zip(("http", "server", "serf_lan", "serf_wan"), cluster.members[0].ports, strict=True))
    cluster.settings["ports"] = {
        **ports,
        "dns": dns,
        "grpc": -1,
        **({} if "1.8" in request.param else {"grpc_tls": -1}),
    }
    with cluster:
        consul = Consul(cluster, dns)
        consul.url = consul.url_with("write")
        yield consul


@pytest.fixture
def client(consul: Consul) -> Iterator[quorate.Client]:
    with quorate.connect(consul.url) as client:
        yield client


@pytest.fixture
def name() -> str:
    return f"api-{os.urandom(4).hex()}"


def states(client: quorate.Client, name: str) -> list[tuple[str, str]]:
    return [(instance.status, instance.reason) for instance in client.services.discover(name, include_unavailable=True)]


def test_instance_appears_in_the_health_api_and_in_dns(consul: Consul, client: quorate.Client, name: str) -> None:
    with client.services.register(name, "127.0.0.5", 80, tags=["v2"], metadata={"a": "b"}, weight=2.7) as registration:
        [service] = consul.listed(name)
        assert (service["Tags"], service["Meta"]["a"], service["Weights"]["Passing"]) == (["v2"], "b", 3)
        assert consul.resolves(name, "127.0.0.5")
        registration.update(tags=["v3"])
        assert client.services.discover(name, tag="v3") == [registration.instance]
        registration.drain()
        assert states(client, name) == [("draining", "")]
        assert not consul.resolves(name, "127.0.0.5")
    assert consul.listed(name) == []


def test_service_of_another_program_is_found(consul: Consul, client: quorate.Client, name: str) -> None:
    definition = {"Name": name, "Port": 80, "Check": {"TTL": "1h", "Status": "warning"}}
    consul.ask("PUT", "agent/service/register", {**definition, "Weights": {"Passing": 9, "Warning": 2}})
    assert client.services.pick(name) == quorate.Instance(name, "127.0.0.1", 80, weight=2)
    consul.ask("PUT", f"agent/check/pass/service:{name}")
    until(lambda: client.services.pick(name).weight == 9)
    consul.ask("PUT", f"agent/check/fail/service:{name}?note=broken")
    assert states(client, name) == [("failing", "broken")]
    consul.ask("PUT", f"agent/service/maintenance/{name}?enable=true&reason=upgrade")
    assert states(client, name) == [("draining", "upgrade")]


def test_watch_of_all_services_sees_one_without_checks(consul: Consul, client: quorate.Client, name: str) -> None:
    name = f"team/{name} 50%"
    with client.services.watch() as watch:
        for port in (80, 81):
            consul.ask("PUT", "agent/service/register", {"Name": name, "Port": port})
            assert until(lambda port=port: quorate.Instance(name, "127.0.0.1", port) in (watch.next() or ()))


def test_own_check_decides_what_dns_returns(consul: Consul, client: quorate.Client, name: str) -> None:
    is_healthy = False
    with client.services.register(
        name, "127.0.0.5", 80, check=CallCheck(lambda: is_healthy, interval=0.05)
    ) as registered:
        assert not consul.resolves(name, "127.0.0.5")
        is_healthy = True
        until(lambda: consul.resolves(name, "127.0.0.5"))
        is_healthy = False
        until(lambda: states(client, name) == [("failing", registered.instance.reason)])


def test_instance_of_two_workers_ends_with_the_last_client(consul: Consul, client: quorate.Client, name: str) -> None:
    with quorate.connect(consul.url) as other:
        other.services.register(name, "127.0.0.5", 80)
        with client.services.register(name, "127.0.0.5", 80, tags=["newer"]):
            assert [instance.tags for instance in client.services.discover(name)] == [("newer",)]
        assert states(client, name) == [("passing", "")]
    until(lambda: consul.listed(name) == [])


def test_only_the_instance_of_a_killed_process_expires(
    consul: Consul, client: quorate.Client, name: str, tmp_path: Path
) -> None:
    client.services.register(name, "127.0.0.6", 80, ttl=2)
    with Command("services", "register", name, "127.0.0.5:80", "--no-check", cwd=tmp_path, QUORATE_URL=consul.url):
        until(lambda: consul.resolves(name, "127.0.0.5"))
    assert until(lambda: states(client, name) == [("passing", "")] and not consul.resolves(name, "127.0.0.5"))


def test_instance_that_the_agent_forgot_is_registered_again(consul: Consul, client: quorate.Client, name: str) -> None:
    with client.services.register(name, "127.0.0.5", 80, ttl=1):
        [registered] = consul.listed(name)
        consul.ask("PUT", f"agent/service/deregister/{registered['ID']}")
        until(lambda: consul.resolves(name, "127.0.0.5"))
        assert [service["ID"] for service in consul.listed(name)] == [registered["ID"]]


def test_invalid_metadata_leaves_the_registration_as_it_was(client: quorate.Client, name: str) -> None:
    with client.services.register(name, "127.0.0.5", 80) as registration:
        with pytest.raises(quorate.InvalidArgument, match="letters, digits"):
            registration.update(metadata={"a.b": "c"})
        registration.update(weight=2)
        assert client.services.pick(name).weight == 2


def test_read_only_token_finds_but_cannot_register(consul: Consul, name: str) -> None:
    with quorate.connect(consul.url_with("read")) as reader:
        assert reader.services.pick("consul").address == "127.0.0.1"
        with pytest.raises(quorate.AccessDenied):
            reader.services.register(name, "127.0.0.5", 80)


def test_catalog_works_with_asyncio(consul: Consul, name: str) -> None:
    async def main() -> None:
        async with quorate.aio.connect(consul.url) as client, client.services.watch(name) as watch:
            assert await watch.next() == ()
            registration = await client.services.register(name, "127.0.0.5", 80)
            assert await watch.next(PATIENCE) == (registration.instance,)

    asyncio.run(main())
    until(lambda: consul.listed(name) == [])


def test_registration_and_pick_survive_a_restart_of_the_agent(
    consul: Consul, client: quorate.Client, name: str
) -> None:
    registration = client.services.register(name, "127.0.0.5", 80)
    watch = client.services.watch(name)
    consul.member.kill()
    assert client.services.pick(name) == registration.instance
    consul.member.start()
    registration.update(tags=["after"], timeout=PATIENCE)
    until(lambda: watch.next() == (registration.instance,))
