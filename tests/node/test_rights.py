"""The rights of a grant, and the ownership of sessions. The node that gets a request checks both."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import Cluster, until
from node.secret_files import quorate_secret
from quorate import op
from quorate.client._client import NativeClient
from quorate.client.flow import run
from quorate.engine._engine import Secret
from quorate.engine.messages import Kind
from quorate.errors import AccessDenied, ConnectionLost, RequestTimeout
from quorate.store import commands

GRANTS = {
    "billing": ["--write", "billing/", "--read", "shared/"],
    "shop": ["--write", "shop/"],
    "reader": ["--read", ""],
    "admin": ["--operator"],
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("grants")
    quorate_secret("new", folder / "cluster")
    for name, rights in GRANTS.items():
        quorate_secret("grant", name, "--secret", folder / "cluster", *rights, "-o", folder / name)
    return folder


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Iterator[Cluster]:
    with Cluster(1, secret=folder / "cluster") as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def client(cluster: Cluster, folder: Path) -> Iterator[Callable[[str], quorate.Client]]:
    clients: list[quorate.Client] = []

    def connect(name: str) -> quorate.Client:
        clients.append(quorate.connect(f"quorate://{cluster.leader().address}", secret=folder / name))
        return clients[-1]

    yield connect
    for opened in clients:
        opened.close()


def test_grant_covers_keys_locks_and_recipes_below_its_prefix(client: Callable[[str], quorate.Client]) -> None:
    billing = client("billing")
    billing.put("billing/a", b"1")
    assert billing.increment("billing/n") == 1
    assert [row.key for row in billing.range(prefix="billing/")] == [b"billing/a", b"billing/n"]
    assert billing.get("shared/a") is None
    with billing.lock("billing/job") as lock:
        billing.put("billing/a", b"2", if_fence=("billing/job", lock.token))
    with billing.session() as session:
        billing.put("billing/mine", b"1", session=session)
    until(lambda: billing.get("billing/mine") is None)
    watch = billing.watch("billing/", prefix=True)
    billing.delete("billing/a")
    assert next(iter(watch)).key == b"billing/a"
    watch.close()


def test_only_a_write_that_is_allowed_raises_the_store_version(folder: Path) -> None:
    with Cluster(1, secret=folder / "cluster", begins_at_clock=False) as cluster:
        node = cluster.leader()
        with quorate.connect(f"quorate://{node.address}", secret=folder / "billing") as billing:
            with pytest.raises(AccessDenied):
                billing.put("shared/a", b"1", ttl=0.01)
            with pytest.raises(AccessDenied):
                billing.transaction().then(op.put("billing/a", b"1", ttl=1), op.put("shop/a", b"1", ttl=1)).commit()
            with pytest.raises(quorate.InvalidArgument):  # the request of a follower
                run(billing._core.backend._ask(Kind.MEMBERS, b"\4", 20.0))
            billing.put("billing/a", b"1")
            assert node.status()["store"]["version"] == 4
            billing.put("billing/a", b"1", ttl=0.01)
            until(lambda: billing.get("billing/a") is None)


DENIED: dict[str, Callable[[Any], Any]] = {
    "read": lambda client: client.get("shop/a"),
    "read locally": lambda client: client.get("shop/a", consistency="local"),
    "read several": lambda client: client.get_many(["billing/a", "shop/a", "billing/b"]),
    "time to live": lambda client: client.ttl("shop/a"),
    "range": lambda client: client.range("billing/", "z"),
    "range to the last key": lambda client: client.range("billing/"),
    "count": lambda client: client.count(prefix="shop/"),
    "write": lambda client: client.put("shop/a", b"1"),
    "write where it may read": lambda client: client.put("shared/a", b"1"),
    "delete": lambda client: client.delete("shop/a"),
    "delete a range": lambda client: client.delete_range("billing/", "z"),
    "compare": lambda client: (
        client.transaction().when(op.version("shop/a") == 0).then(op.put("billing/a", b"1")).commit()
    ),
    "transaction": lambda client: client.transaction().then(op.put("billing/a", b"1"), op.put("shop/a", b"1")).commit(),
    "otherwise": lambda client: (
        client.transaction().then(op.put("billing/a", b"1")).otherwise(op.get("shop/a")).commit()
    ),
    "lock": lambda client: client.lock("shop/job").acquire(),
    "limits": lambda client: client.set_limits(session_keys=20_000),
    "remove": lambda client: client.remove_member("a"),
    "transfer": lambda client: client.transfer_leadership(),
}


@pytest.mark.parametrize("action", DENIED)
def test_grant_covers_nothing_else(cluster: Cluster, client: Callable[[str], quorate.Client], action: str) -> None:
    node = cluster.leader()
    before = node.status()["clients"]["denied"]
    with pytest.raises(AccessDenied, match=r"grant|operator"):
        DENIED[action](client("billing"))
    until(lambda: node.status()["clients"]["denied"] > before)


def test_refusal_names_a_command_that_grants_the_missing_right(
    client: Callable[[str], quorate.Client], folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(AccessDenied) as denied:
        client("billing").put("shop/a b", b"1")
    reason, _, command = str(denied.value).partition(": ")
    assert reason.startswith("grant 'billing' does not allow writing or locking 'shop/a b'")
    shutil.copy(folder / "cluster", tmp_path / "cluster.key")
    monkeypatch.chdir(tmp_path)
    quorate_secret(*shlex.split(command)[2:])
    shutil.copy("new.key", folder / "wider")
    wider = client("wider")
    assert wider.put("shop/a b", b"1")
    assert wider.put("billing/a", b"1")
    assert wider.get("shared/a") is None


def test_reader_of_everything_cannot_write(client: Callable[[str], quorate.Client]) -> None:
    reader = client("reader")
    assert isinstance(reader.range(), list)
    with pytest.raises(AccessDenied):
        reader.put("a", b"1")


def test_operator_changes_limits_and_frees_locks(client: Callable[[str], quorate.Client]) -> None:
    admin, shop = client("admin"), client("shop")
    admin.set_limits(session_keys=20_000)
    lock = shop.lock("shop/held")
    lock.acquire()
    assert admin.get("shop/a") is None
    remote = admin._core.backend.native
    remote.propose(commands.force_release("shop/held", "a test", now_ms=1), 5.0).wait()
    until(lambda: not lock.held)


def test_session_belongs_to_the_client_that_opened_it(
    cluster: Cluster, client: Callable[[str], quorate.Client], folder: Path
) -> None:
    """The number of a session is the index of a log entry, so other clients can guess it."""
    billing = client("billing")
    with billing.session(ttl=5.0) as session:
        number = session.id
        with NativeClient(cluster.leader().address, secret=Secret(folder / "shop")) as shop:
            stolen = [
                (Kind.PROPOSE, commands.put("shop/a", "1", session=number, owned=True)),
                (Kind.PROPOSE, commands.release(session=number, acquisition=1)),
                (Kind.PROPOSE, commands.session_end(number, 1)),
                (Kind.PROPOSE, commands.session_open(b"n" * 16, 1000, label=b"billing@here")),
                (Kind.RENEW, (1).to_bytes(2, "little") + number.to_bytes(8, "little")),
                (Kind.AWAIT, number.to_bytes(8, "little") + (1).to_bytes(8, "little")),
                (Kind.QUERY, bytes([1]) + bytes(8) + bytes([4]) + number.to_bytes(8, "little")),
            ]
            for kind, body in stolen:
                with pytest.raises(AccessDenied, match=r"belongs to another client|begins with the name"):
                    shop.ask(int(kind), body, 5.0).wait()
        assert session.alive


def test_grant_stores_data_only_within_a_session(
    cluster: Cluster, client: Callable[[str], quorate.Client], folder: Path
) -> None:
    """Otherwise the data would count for none of the clients."""
    with NativeClient(cluster.leader().address, secret=Secret(folder / "billing")) as billing:
        with pytest.raises(AccessDenied, match="within a session"):
            billing.propose(commands.put("billing/a", "1"), 5.0).wait()
        billing.propose(commands.delete("billing/a"), 5.0).wait()
    load = client("billing")._core.backend.load  # type: ignore[attr-defined]
    assert load([commands.put("billing/a", "1")], count=50, window=8, timeout=5.0)["done"] == 50


def test_denied_command_does_not_block_later_commands_of_its_session(client: Callable[[str], quorate.Client]) -> None:
    billing = client("billing")
    with billing.session() as session:
        with pytest.raises(AccessDenied):
            billing.put("shop/a", b"1", session=session)
        assert billing.put("billing/a", b"1", session=session)


def test_client_with_a_revoked_grant_is_disconnected_and_refused(tmp_path: Path) -> None:
    key, grant = tmp_path / "cluster", tmp_path / "grant"
    quorate_secret("new", key)
    quorate_secret("grant", "old", "--secret", key, "--write", "a/", "-o", grant)
    with Cluster(1, secret=key) as one, quorate.connect(f"quorate://{one.leader().address}", secret=grant) as client:
        client.put("a/1", b"1")
        key.write_text(key.read_text() + 'refuse older, "old"  # leaked\n')
        assert one.leader().reload_secret()

        def put() -> None:
            with contextlib.suppress(RequestTimeout):  # the client was not refused yet
                client.put("a/1", b"1", timeout=1.0)

        with pytest.raises(AccessDenied, match="this grant was revoked"):
            until(put)


def test_names_of_held_locks_are_listed_within_the_grant(client: Callable[[str], quorate.Client]) -> None:
    billing = client("billing")
    backend = billing._core.backend
    names = [b"billing/listed/%04d" % number for number in range(2100)]  # more than one answer covers
    with billing.session(600) as session:
        own = {"session": session._client_session.session}
        acquires = [commands.acquire(name, acquisition=number, **own) for number, name in enumerate(names, 1)]
        releases = [commands.release(acquisition=number, **own) for number in range(2, len(names) - 1)]
        run(backend.write_many(acquires + releases, 60, session._client_session))
        held = [names[0], *names[-2:]]
        assert run(backend.permit_names(names[0], b"billing/listed0", 0, 60)) == held
        assert run(backend.permit_names(names[0], b"billing/listed0", 2, 60)) == held[:2]
        assert run(backend.permit_names(names[1], names[-1], 9, 60)) == held[1:2]
        with pytest.raises(AccessDenied):
            run(backend.permit_names(b"", b"", 1, 60))


def test_expiries_are_read_within_the_grant(client: Callable[[str], quorate.Client]) -> None:
    billing = client("billing")
    billing.put(b"billing/\xff", b"")
    assert run(billing._core.expiries([b"billing/\xff"], False, 60)) == {b"billing/\xff": None}
    billing.delete(b"billing/\xff")
    with pytest.raises(AccessDenied):
        run(billing._core.expiries([b"billing/a", b"other"], False, 60))


def test_grant_reads_its_own_bytes_and_not_those_of_others(client: Callable[[str], quorate.Client]) -> None:
    shop = client("shop")
    backend: Any = shop._core.backend
    before = run(backend.client_bytes(30))
    shop.put("shop/measured", bytes(5000))
    assert 5000 < run(backend.client_bytes(30)) - before < 5100
    with pytest.raises(AccessDenied):
        run(backend._ask(Kind.STATUS, b"billing@", 30))


def test_denied_write_that_lost_its_connection_does_not_block_later_ones(cluster: Cluster, folder: Path) -> None:
    value = bytes(4000)
    dropped, tasks = [], []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if len(data) > len(value) and not dropped:
                    dropped.append(data)
                    return
                writer.write(data)

    async def relay(requests: asyncio.StreamReader, caller: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.current_task())
        answers, node = await asyncio.open_connection(*str(cluster.leader().address).split(":"))
        await asyncio.gather(forward(requests, node), forward(answers, caller))

    async def write() -> None:
        async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:
            url = f"quorate://127.0.0.1:{proxy.sockets[0].getsockname()[1]}?follow=false"
            async with quorate.aio.connect(url, secret=folder / "shop", timeout=20) as shop:
                with pytest.raises(ConnectionLost):
                    await shop.put("billing/lost", value)
                assert await shop.put("shop/later", b"")
            await asyncio.gather(*tasks)

    asyncio.run(write())
