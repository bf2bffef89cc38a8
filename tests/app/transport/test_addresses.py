"""Workers have an address that other machines can reach, over every kind of cluster."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

import quorate
import quorate.aio
import quorate.app as q
from quorate.app.transport import addresses
from quorate.app.transport.addresses import find_hosts, find_own_host

app = q.App("embedded")


@app.sharded(slots=4)
class Cart(q.Component[str]):
    @q.call
    async def add(self, cents: int) -> int:
        total = await self.state.get(int, default=0) + cents
        await self.state.put(total)
        return total


@pytest.mark.parametrize(
    ("url", "hosts"),
    [
        ("quorate://h1,h2:7500/space?timeout=3", ["h1", "h2"]),
        ("quorate://[fd00::1]:7400", ["fd00::1"]),
        (" 'quorate:h1:7400' ", ["h1"]),
        ("unix:/run/quorate.sock", []),
        ("zookeeper://user:secret@z1:2181,z2/prefix", ["z1", "z2"]),
        (None, ["from-environment"]),
    ],
)
def test_hosts_of_a_cluster_are_read_from_its_url(
    url: str | None, hosts: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_URL", "quorate://from-environment:7400")
    assert asyncio.run(find_hosts(url)) == hosts


def test_own_host_is_the_local_address_toward_other_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Debian the name of the machine itself stands for 127.0.1.1. Unknown hosts are passed over."""
    routes = {"me": "127.0.1.1", "other": "10.0.0.7", "six": "fd00::7"}

    class Probe:
        def __init__(self, *_: object) -> None: ...
        def __enter__(self) -> Probe:
            return self

        def __exit__(self, *_: object) -> None: ...
        def connect(self, place: tuple[str, int]) -> None:
            self.host = place[0]

        def getsockname(self) -> tuple[str, int]:
            return routes[self.host], 1

    def resolve(host: str, port: int, **_: Any) -> list[Any]:
        if host not in routes:
            raise OSError("unknown name")
        return [(0, 0, 0, "", (host, port))]

    monkeypatch.setattr(addresses.socket, "socket", Probe)
    monkeypatch.setattr(addresses.socket, "getaddrinfo", resolve)
    assert find_own_host(["unknown", "me", "other"]) == "10.0.0.7"
    assert find_own_host(["six"]) == "fd00::7"
    assert find_own_host(["me"]) == find_own_host([]) == "127.0.0.1"


def test_app_runs_in_a_program_with_its_own_node() -> None:
    async def main(node: quorate.Node | quorate.aio.Node) -> None:
        async with app.run(node, name="w1") as running:
            (worker,) = running.watcher.table.workers.values()
            assert worker.address.startswith("127.0.0.1:"), "as the node, which has no other machine"
            assert await Cart.at("anna").add(5) == 5

    async def embedded() -> None:
        async with quorate.aio.Node("a", durability="memory") as node:
            await node.wait_ready()
            await main(node)

    asyncio.run(asyncio.wait_for(embedded(), 60))
    with quorate.Node("a", durability="memory") as node:
        node.wait_ready()
        asyncio.run(asyncio.wait_for(main(node), 60))
        assert node.client().get("nothing") is None, "the node continues after the end of the app"


def test_worker_is_called_at_the_address_that_it_advertises() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, advertise="localhost") as running:
            (worker,) = running.watcher.table.workers.values()
            assert worker.address.startswith("localhost:")
            async with app.connect(client):
                assert await Cart.at("anna").add(5) == 5

    asyncio.run(asyncio.wait_for(main(), 60))


def test_worker_that_listens_everywhere_advertises_a_reachable_address() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, listen="0.0.0.0:0") as running:
            (worker,) = running.watcher.table.workers.values()
            assert worker.address.startswith("127.0.0.1:")
            async with app.connect(client):
                assert await Cart.at("anna").add(5) == 5

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize(
    ("listen", "advertise"),
    [(None, "::1"), ("0.0.0.0:0", "::1"), ("[::]:0", "::1"), ("[::1]:0", "[::1]"), ("[::]:0", "127.0.0.1"),
     ("[::]:0", None)],
)  # fmt: skip
def test_worker_is_reachable_at_a_bare_address_of_either_family(listen: str | None, advertise: str | None) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")

    async def main() -> int:
        async with (
            quorate.aio.local() as client,
            app.run(client, listen=listen, advertise=advertise, ttl=60),
            app.connect(client),
        ):
            return await Cart.at("anna", timeout=30).add(1)

    assert asyncio.run(main()) == 1


@pytest.mark.parametrize("advertise", ["0.0.0.0", "::", ":7500", "h:port", "h:0", "::1:::7500", "unix:/path"])
def test_address_that_nobody_could_use_is_not_advertised(advertise: str) -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, advertise=advertise):
            pass

    with pytest.raises(quorate.ConfigError, match="cannot advertise"):
        asyncio.run(main())
