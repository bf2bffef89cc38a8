"""A cluster with a secret: accepted and refused peers, their errors, and the replacement of the secret."""

from __future__ import annotations

import os
import re
import shutil
import struct
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import quorate
from node.client_wire import frame
from node.clusters import Cluster, closed, free_sockets, until
from node.secret_files import quorate_secret
from quorate.engine import _engine
from quorate.errors import AccessDenied, ConfigError, NoQuorum
from quorate.node.cluster.joining import learn
from quorate.node.node import NativeNode, cluster_of
from quorate.raft import Message, encode
from quorate.store import commands


def url_of(cluster: Cluster) -> str:
    return "quorate://" + ",".join(node.address for node in cluster.nodes.values())


def count(node: NativeNode, counter: str) -> int:
    group, name = counter.split(".")
    return int(node.status()[group][name])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("secrets")
    quorate_secret("new", folder / "cluster.key")
    quorate_secret("new", folder / "other.key")
    return folder


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Iterator[Cluster]:
    with Cluster(secret=folder / "cluster.key") as cluster:
        cluster.leader()
        yield cluster


def test_nodes_and_clients_with_the_same_secret_communicate(cluster: Cluster, folder: Path) -> None:
    with quorate.connect(url_of(cluster), secret=folder / "cluster.key") as client:
        client.put("a", b"x" * 1_000_000)  # more than the buffers of a connection hold
        row = client.get("a")
        assert row is not None
        assert row.value == b"x" * 1_000_000
        with client.lock("job"):
            assert client.get("a", consistency="local") is not None
        assert len(client.members()) == 3
    for node in cluster.nodes.values():
        until(lambda node=node: node.status()["connections"]["members"] == 2)


def test_client_finds_its_secret_in_the_url_and_in_the_environment(
    cluster: Cluster, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with quorate.connect(f"{url_of(cluster)}?secret={folder}/cluster.key") as client:
        client.put("secret from", b"the URL")
    monkeypatch.setenv("QUORATE_SECRET", f"{folder}/cluster.key")
    with quorate.connect(url_of(cluster)) as client:
        assert client.get("secret from").value == b"the URL"


@pytest.mark.parametrize(
    ("file", "message"), [(None, r"\?secret=FILE"), ("other.key", "replaced, or belongs to another cluster")]
)
def test_client_without_the_secret_gets_an_error_that_says_what_to_do(
    cluster: Cluster, folder: Path, file: str | None, message: str
) -> None:
    node = cluster.leader()
    before = count(node, "connections.no_secret") + count(node, "connections.wrong_secret")
    with quorate.connect(url_of(cluster), secret=None if file is None else folder / file, timeout=1.0) as client:
        with pytest.raises(AccessDenied) as denied:
            client.put("a", b"1")
        assert len(re.findall(message, str(denied.value))) == 1  # once for all nodes
        until(lambda: count(node, "connections.no_secret") + count(node, "connections.wrong_secret") > before)


CALLS = {
    "get": lambda client: client.get("a"),
    "put": lambda client: client.put("a", b"1"),
    "put_many": lambda client: client.put_many({"a": b"1"}),
    "session": lambda client: client.session(),
    "lock": lambda client: client.lock("a").acquire(timeout=3600),
    "watch": lambda client: client.watch("a", revision=1).next(3600),
    "wait_ready": lambda client: client.wait_ready(3600),
    "members": lambda client: client.members(timeout=3600),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("file", [None, "other.key"])
def test_client_without_the_secret_does_not_wait_for_its_timeout(
    cluster: Cluster, folder: Path, file: str | None, call: str
) -> None:
    url = f"{url_of(cluster)},127.0.0.1:1"  # one address is down
    with ThreadPoolExecutor() as pool, quorate.connect(url, secret=file and folder / file, timeout=3600) as client:
        assert isinstance(pool.submit(CALLS[call], client).exception(60), AccessDenied)


def test_denied_client_connects_when_its_file_is_corrected(cluster: Cluster, folder: Path, tmp_path: Path) -> None:
    key = shutil.copy(folder / "other.key", tmp_path)
    with quorate.connect(url_of(cluster), secret=key, timeout=60) as client:
        with pytest.raises(AccessDenied):
            client.put("denied", b"1")
        shutil.copy(folder / "cluster.key", key)
        until(lambda: client._core.backend.native.connected)
        client.put("allowed", b"1")
        assert client.get("denied") is None


def test_client_with_a_secret_gets_an_error_from_a_node_without_one(folder: Path) -> None:
    with Cluster(1) as plain:
        node = plain.leader()
        with (
            quorate.connect(f"quorate://{node.address}", secret=folder / "cluster.key", timeout=1.0) as client,
            pytest.raises(AccessDenied, match="the node has no secret"),
        ):
            client.put("a", b"1")
        until(lambda: count(node, "connections.encrypted"))


def test_unix_socket_needs_the_secret_too(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with quorate.Node("a", listen="unix:a", durability="memory", secret=folder / "cluster.key") as node:
        node.wait_ready()
        with quorate.connect("unix:a", secret=folder / "cluster.key") as client:
            client.put("a", b"1")
        with quorate.connect("unix:a", timeout=1.0) as client, pytest.raises(AccessDenied):
            client.put("a", b"1")


def test_node_without_the_secret_cannot_join(folder: Path, tmp_path: Path) -> None:
    with Cluster(path=tmp_path, secret=folder / "cluster.key") as three:
        leader = three.leader()
        outside = next(node for node in three.nodes.values() if node is not leader)
        outside.stop()
        outside._secret_path = folder / "other.key"
        outside.start()
        until(lambda: count(leader, "connections.wrong_secret") and count(outside, "connections.wrong_secret"))
        assert leader.status()["connections"]["members"] == 1
        with pytest.raises(NoQuorum):
            outside.wait_ready(0.2)


def test_heartbeat_with_a_members_name_but_without_its_key_is_refused(cluster: Cluster, folder: Path) -> None:
    """A client that has the secret is refused too: its key is not that of a member."""
    node = cluster.leader()
    other = next(id for id in node.first_members if id != node.id)
    place = bytes([1]) + node.first_members[other][0].encode() + bytes([11]) + b"127.0.0.1:1"
    body = bytes([1]) + cluster_of(node.first_members)
    hello = frame(1, body + struct.pack("<QQQQH", other, 77, node.id, 1 << 40, len(place)) + place)
    heartbeat = Message.make("Heartbeat", sender=other, receiver=node.id, incarnation=77, term=(1 << 62) - 1)
    said = hello + frame(2, encode(heartbeat))
    for secret in (None, _engine.Secret(folder / "cluster.key")):
        before = count(node, "connections.no_secret") + count(node, "connections.wrong_secret")
        address = node.first_members[node.id][1]
        with _connected(address.host, address.port) as connection:
            if secret is None:
                connection.sendall(said)
                assert closed(connection)
            else:
                _engine.Channel(secret, connection).send(said, time.monotonic() + 20)
                connection.settimeout(20)
                assert closed(connection)
        until(
            lambda before=before: (
                count(node, "connections.no_secret") + count(node, "connections.wrong_secret") > before
            )
        )
    node.execute(commands.put("k", "v"), timeout=20)
    assert node.status()["term"] < 1 << 32
    until(lambda: node.status()["connections"]["members"] == 2)


def _connected(host: str, port: int) -> Any:
    import socket

    connection = socket.create_connection((host, port))
    connection.settimeout(20)
    return connection


def test_member_with_only_the_secret_can_be_added(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(1, secret=folder / "cluster.key") as one:
        leader = one.leader()
        [listener] = free_sockets(1)
        joins: dict[str, Any] = {"join": [leader.address], "listen": listener, "durability": "memory"}
        with monkeypatch.context() as patched:
            patched.setattr("quorate.node.node.learn", partial(learn, timeout=1e6))  # the error comes without a wait
            with pytest.raises(ConfigError, match="start this node with the secret that the members use"):
                NativeNode("d", None, {}, **joins).start()
        [listener] = free_sockets(1)
        with NativeNode("d", None, {}, **{**joins, "listen": listener}, secret=folder / "cluster.key") as added:
            leader.add_member("d", added.address)
            until(lambda: added.status()["standing"] == "voter")


def test_secret_can_be_introduced_while_the_cluster_runs(folder: Path, tmp_path: Path) -> None:
    """First each node restarts with --secret and --insecure, then with --secret alone."""
    with Cluster(path=tmp_path) as three:
        three.leader()
        plain = quorate.connect(url_of(three))
        for insecure in (True, False):
            for node in three.nodes.values():
                node.stop()
                node._secret_path, node._insecure = folder / "cluster.key", insecure
                node.start()
                leader = three.leader()
                until(lambda leader=leader: leader.status()["connections"]["members"] == 2)
                if insecure:
                    plain.put("a", node.name.encode())
        with quorate.connect(url_of(three), secret=folder / "cluster.key") as client:
            assert client.get("a").value == node.name.encode()  # the last write without a secret
            client.put("a", b"1")
        plain.close()


@pytest.mark.slow
def test_secret_can_be_replaced_under_load(tmp_path: Path) -> None:
    """No request fails, and no connection is replaced."""
    key = tmp_path / "cluster.key"
    quorate_secret("new", key)
    with Cluster(secret=key) as three, quorate.connect(url_of(three), secret=key) as client:
        three.leader()
        client.put("a", b"0")
        connections = client.status() and client._core.backend.native.status()["connections"]["made"]
        ended = threading.Event()
        failures: list[Exception] = []
        done = [0, 0]

        def work(number: int, own: Any) -> None:
            while not ended.is_set():
                try:
                    own.put(f"{number}", b"1")
                    done[number] += 1
                except Exception as error:
                    failures.append(error)

        follower = next(node for node in three.nodes.values() if node is not three.leader())
        embedded = quorate.Client(quorate.api.core.Core(quorate.client.embedded.EmbeddedBackend(follower)))
        threads = [threading.Thread(target=work, args=numbered) for numbered in enumerate((client, embedded))]
        for thread in threads:
            thread.start()

        def changed(lines: list[str]) -> None:
            key.write_text("\n".join(lines))
            for node in three.nodes.values():
                assert node.reload_secret()
            now = list(done)
            until(lambda: all(one > before + 20 for one, before in zip(done, now, strict=True)))

        quorate_secret("new", key, "--add")
        old, new = key.read_text().splitlines()
        changed([old, new])
        changed([new, old])
        changed([new])
        time.sleep(5.2)  # the time after which connections that did not prove the new secret are closed
        ended.set()
        for thread in threads:
            thread.join()
        assert failures == []
        assert client._core.backend.native.status()["connections"]["made"] == connections
        assert all(node.status()["connections"]["members"] == 2 for node in three.nodes.values())


@pytest.mark.slow
def test_client_whose_secret_was_removed_is_disconnected(tmp_path: Path) -> None:
    key, old = tmp_path / "cluster.key", tmp_path / "old.key"
    quorate_secret("new", key)
    old.write_bytes(key.read_bytes())
    with Cluster(1, secret=key) as one, quorate.connect(url_of(one), secret=old, timeout=8.0) as client:
        client.put("a", b"1")
        key.unlink()
        quorate_secret("new", key)
        assert one.leader().reload_secret()
        until(lambda: one.leader().status()["clients"]["connected"] == 0)
        with pytest.raises(AccessDenied, match="replaced"):
            client.put("a", b"2", timeout=1.0)


def test_embedded_node_revokes_a_grant_without_a_call_of_the_program(tmp_path: Path) -> None:
    key, grant = tmp_path / "cluster.key", tmp_path / "shop.key"
    quorate_secret("new", key)
    quorate_secret("grant", "shop", "--secret", key, "--write", "shop/", "-o", grant)

    def is_refused() -> bool:
        with quorate.connect(f"quorate://{node.address}", secret=grant) as client:
            try:
                client.get("shop/a")
            except AccessDenied:
                return True
        return False

    with quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=key) as node:
        assert not is_refused()
        key.write_text(f"{key.read_text()}refuse shop\n")
        until(is_refused)
        assert (node.reload_secret(), node.reload_secret()) == (True, False)


def test_damaged_secret_file_leaves_the_old_secret_in_use(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    quorate_secret("new", key)
    with Cluster(1, secret=key) as one:
        node = one.leader()
        assert not node.reload_secret()
        lines = key.read_text()
        key.write_text("quorate1 cluster 12")
        with pytest.raises(ConfigError, match="line 1: the key at its end does not have 64 hexadecimal digits"):
            node.reload_secret()
        key.write_text(lines)
        with quorate.connect(f"quorate://{node.address}", secret=key) as client:
            client.put("a", b"1")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "No such file or directory"),
        ("", "it has no secret"),
        ("hello", "line 1: it is neither a secret"),
        ("quorate1 0123abcd client a z=1 " + 64 * "0", "a grant that this version does not understand"),
    ],
)
def test_unusable_secret_file_is_refused_with_a_reason(tmp_path: Path, text: str | None, message: str) -> None:
    if text is not None:
        (tmp_path / "key").write_text(text)
    with pytest.raises(ConfigError, match=message):
        quorate.connect("quorate://127.0.0.1:1", secret=tmp_path / "key")


@pytest.fixture
def open_key() -> Iterator[Path]:
    """A secret in a folder that every user can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o711)
        quorate_secret("new", key := Path(folder, "the cluster.key").resolve())
        yield key


@pytest.mark.parametrize("user", ["client", "node", "shared node"])
def test_secret_that_every_user_can_read_is_refused(
    open_key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    """A file that the service shares with a group is usual, and so is one that a container runtime mounted."""
    (link := tmp_path / "link").symlink_to(open_key)  # every user can read any link

    def use() -> None:
        if user == "client":
            quorate.connect(f"unix:{tmp_path}/socket", secret=link).close()
        else:
            options: dict[str, Any] = {"data_dir": tmp_path / "a", "secret": link, "shared": user != "node"}
            quorate.Node("a", listen="127.0.0.1:0", **options).start().stop()

    open_key.chmod(0o644)
    with pytest.raises(ConfigError, match=re.escape(f"can read the secret {open_key}; run: chmod o= '{open_key}'")):
        use()
    with monkeypatch.context() as patched:
        read_only = SimpleNamespace(f_flag=os.ST_RDONLY)
        patched.setattr(os, "statvfs", lambda path, real=os.statvfs: read_only if path == open_key else real(path))
        use()
    open_key.chmod(0o440)
    use()
    open_key.chmod(0o644)
    open_key.parent.chmod(0o750)
    use()


def test_running_node_reloads_a_secret_that_every_user_can_read(
    open_key: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=open_key) as node:
        open_key.write_text(open_key.read_text() + "refuse billing\n")
        open_key.chmod(0o644)
        assert node.reload_secret()
        assert f"cannot start again: every user of this machine can read the secret {open_key}" in caplog.text
        node.start()


def test_missing_openssl_error_names_the_package(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_engine, "libraries", lambda: ["no-such-library.so"])
    with pytest.raises(ConfigError, match="Debian, Ubuntu: libssl3"):
        quorate.connect("quorate://127.0.0.1:1", secret=folder / "cluster.key")
    with Cluster(1) as plain:
        plain.leader()  # only --secret needs it


def test_node_refuses_a_grant_and_an_open_address_without_a_secret(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not (folder / "grant.key").exists():
        quorate_secret("grant", "a", "--secret", folder / "cluster.key", "--operator", "-o", folder / "grant.key")
    with pytest.raises(ConfigError, match="a node needs the secret of the cluster"):
        quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=folder / "grant.key").start()
    with pytest.raises(ConfigError, match="quorate secret new"):
        quorate.Node("a", listen="0.0.0.0:0", durability="memory").start()
    with quorate.Node("a", listen="0.0.0.0:0", durability="memory", secret=folder / "cluster.key") as node:
        node.wait_ready()
