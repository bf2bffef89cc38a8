"""Connections between workers are encrypted if the cluster is used with a secret."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import quorate.aio
import quorate.app as q
from node.secret_files import quorate_secret
from quorate import AccessDenied, ConfigError
from quorate.app.placement import certificates
from quorate.app.placement.certificates import new_certificate
from quorate.app.placement.table import CERTIFICATES, WORKERS, Table
from quorate.app.transport.encryption import Encryption
from quorate.cli import main as cli

ARGUMENT = b"the argument that nobody may read"


def mirror(encrypt: bool | None = None) -> tuple[q.App, Any]:
    """One app as each of several programs declares it."""
    app = q.App("mirror", encrypt=encrypt)

    class Mirror(q.Component[str]):
        @q.read
        async def show(self, data: bytes) -> bytes:
            return data

    return app, app.sharded(slots=4, state="memory")(Mirror)


@contextlib.asynccontextmanager
async def wiretap(port: int) -> AsyncIterator[tuple[int, bytearray]]:
    """A proxy before a port of this machine, and the bytes that have passed it in both directions."""
    seen = bytearray()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65_536):
                seen.extend(data)
                writer.write(data)
        writer.close()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        to_reader, to_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, to_writer), copy(to_reader, writer))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    with contextlib.closing(server):
        yield server.sockets[0].getsockname()[1], seen


def port_of(running: q.Running) -> int:
    (worker,) = running.watcher.table.workers.values()
    return int(worker.address.rpartition(":")[2])


async def redirect(running: q.Running, port: int) -> None:
    """Let callers find the one worker at another port."""
    (row,) = await running.client.range(prefix=WORKERS)
    old = b":%d" % port_of(running)
    await running.client.put(row.key, row.value.replace(old, b":%d" % port))
    while port_of(running) != port:
        assert await running.watcher.change(30)


@pytest.mark.parametrize("encrypt", [True, False])
def test_bytes_on_the_wire_hold_arguments_only_without_encryption(encrypt: bool) -> None:
    async def main() -> None:
        app, Mirror = mirror(encrypt)
        async with (
            quorate.aio.local() as client,
            app.run(client) as worker,
            wiretap(port_of(worker)) as (port, seen),
            app.connect(client) as caller,
        ):
            await redirect(caller, port)
            assert await Mirror.at("a").show(ARGUMENT) == ARGUMENT
            assert len(seen) > 2 * len(ARGUMENT)
            assert (ARGUMENT in seen) is not encrypt

    asyncio.run(asyncio.wait_for(main(), 60))


def test_peers_without_the_certificate_are_refused() -> None:
    async def main() -> None:
        app, Mirror = mirror(True)
        async with quorate.aio.local() as client, app.run(client) as running, app.connect(client):
            port = port_of(running)

            async def first_bytes(context: ssl.SSLContext | None) -> bytes:
                reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
                writer.write(b"\x02\x00\x00\x00\x93\x01")
                try:
                    return await reader.read(100)
                finally:
                    writer.close()

            anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
            table = Table()
            table.certificates[1] = new_certificate(1)
            stranger = Encryption(table.certificates).connecting
            with pytest.raises(ssl.SSLCertVerificationError):
                await first_bytes(stranger)
            stranger.verify_mode = ssl.CERT_NONE
            for context in (anybody, stranger):
                with contextlib.suppress(ssl.SSLError, ConnectionError):  # or the connection just ends
                    assert await first_bytes(context) == b""
            with contextlib.suppress(ConnectionError):
                assert len(await first_bytes(None)) < 10, "no greeting, and at most an alert of TLS"
            assert await Mirror.at("a").show(b"1") == b"1"

    asyncio.run(asyncio.wait_for(main(), 60))


def test_secret_of_the_cluster_switches_encryption_on(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    quorate_secret("new", key)

    async def main() -> None:
        app, Mirror = mirror()
        async with (
            quorate.aio.Node("a", listen="127.0.0.1:0", durability="memory", secret=key) as node,
            app.run(node) as running,
            app.connect(f"quorate://{node.address}?secret={key}"),
        ):
            assert await Mirror.at("a").show(b"1") == b"1"
            (worker,) = running.watcher.table.workers.values()
            assert worker.encrypted
        async with quorate.aio.local() as client, app.run(client) as running:
            assert not running.watcher.table.certificates

    asyncio.run(asyncio.wait_for(main(), 60))


def test_package_for_certificates_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)

    async def main() -> None:
        app, _ = mirror(True)
        async with quorate.aio.local() as client:
            with pytest.raises(ConfigError, match=r"need the package cryptography: pip install cryptography"):
                await app.run(client).__aenter__()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_processes_that_start_together_agree_on_one_certificate() -> None:
    async def main() -> None:
        app, Mirror = mirror(True)
        async with quorate.aio.local() as client:
            workers = [app.run(client, name="w1"), app.run(client, name="w2")]
            await asyncio.gather(*(worker.__aenter__() for worker in workers))
            async with app.connect(client) as caller:
                assert list(caller.watcher.table.certificates) == [1]
                while {claim.worker for claim in caller.watcher.table.claims.get("Mirror", {}).values()} != {
                    "w1",
                    "w2",
                }:
                    assert await caller.watcher.change(30)
                assert await asyncio.gather(*(Mirror.at(str(key)).show(b"1") for key in range(20))) == [b"1"] * 20
            for worker in workers:
                await worker.__aexit__(None, None, None)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_caller_encrypts_more_than_it_demands_but_never_less() -> None:
    async def main() -> None:
        (plain, _), (strict, Mirror), (easy, EasyMirror) = mirror(False), mirror(True), mirror(False)
        async with quorate.aio.local() as client:
            async with plain.run(client), strict.connect(client):
                with pytest.raises(AccessDenied, match=r"Mirror 'a': .* encrypts connections between workers, and .*"):
                    await Mirror.at("a").show(b"1")
            async with strict.run(client), easy.connect(client):
                assert await EasyMirror.at("a").show(b"1") == b"1"

    asyncio.run(asyncio.wait_for(main(), 60))


def test_command_replaces_the_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "OVERLAP_SECONDS", 0.0)

    async def main() -> None:
        app, Mirror = mirror(True)
        with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
            url = f"quorate://{node.address}"
            async with app.run(url) as running:

                async def command(*arguments: str) -> str:
                    result = await asyncio.to_thread(CliRunner().invoke, cli, ["app", *arguments, "--url", url])
                    assert result.exit_code == 0, result.output
                    return result.output

                (first,) = running.watcher.table.certificates
                assert "new certificate" in await command("replace-certificate", "mirror")
                while set(running.watcher.table.certificates) != {first + 1}:
                    assert await running.watcher.change(30)
                assert await Mirror.at("a").show(b"1") == b"1"
                assert await command("slots") == await command("slots", "mirror", "Mirror")

    asyncio.run(asyncio.wait_for(main(), 60))


def test_certificate_can_be_replaced_during_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "OVERLAP_SECONDS", 0.2)

    async def main() -> None:
        app, Mirror = mirror(True)
        async with quorate.aio.local() as client, app.run(client) as running, app.connect(client):
            (first,) = running.watcher.table.certificates
            replacing = asyncio.ensure_future(app.replace_certificate())
            while not replacing.done():
                async with app.connect(client):  # with connections of its own
                    assert await Mirror.at("a").show(b"1") == b"1"
            await replacing
            rows = await running.client.range(prefix=CERTIFICATES)
            assert [row.key for row in rows] == [f"{CERTIFICATES}{first + 1}".encode()]
            async with app.connect(client):
                assert await Mirror.at("a").show(b"1") == b"1"

    asyncio.run(asyncio.wait_for(main(), 60))
