"""The public class `Node`: start, stop, quorum, forks, interrupts and repr."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import PATIENT, free_sockets
from quorate import (
    ConfigError,
    NodeFailed,
    NoQuorum,
    NotHappened,
    QuorateError,
    RaftConfig,
    Rejected,
    RequestTimeout,
    op,
)
from recipes.waiting import end_session


@contextlib.contextmanager
def three_nodes(path: Path | None = None) -> Iterator[dict[str, quorate.Node]]:
    """Yield three nodes of a cluster, not started."""
    sockets = dict(zip("abc", free_sockets(3), strict=True))
    members = {name: f"127.0.0.1:{listener.getsockname()[1]}" for name, listener in sockets.items()}
    kept: dict[str, Any] = {"durability": "memory"} if path is None else {}
    nodes = {
        name: quorate.Node(
            name,
            members=members,
            listen=listener,
            config=PATIENT,
            **(kept or {"data_dir": path / name}),  # type: ignore[operator]
        )
        for name, listener in sockets.items()
    }
    try:
        yield nodes
    finally:
        for node in nodes.values():
            node.stop()
        for listener in sockets.values():
            with contextlib.suppress(OSError):
                listener.close()


def test_clients_of_every_node_see_the_same_cluster() -> None:
    with three_nodes() as nodes:
        for node in nodes.values():
            node.start()
        clients = {name: node.client() for name, node in nodes.items()}
        for node in nodes.values():
            node.wait_ready(30)
        for name, client in clients.items():
            client.put(f"from/{name}", name.encode())
        for client in clients.values():
            assert [entry.value for entry in client.range(prefix="from/")] == [b"a", b"b", b"c"]
            members = client.members()
            assert sorted(member.name for member in members) == ["a", "b", "c"]
            assert sum(member.leader for member in members) == 1
            assert client.status()["leader"] in nodes
        # A local read returns the client's own write at once.
        for number in range(50):
            for client in clients.values():
                revision = client.put("k", str(number).encode())
                row = client.get("k", consistency="local")
                assert row is not None
                assert row.mod_revision >= revision


def test_writes_without_a_majority_provably_did_not_happen() -> None:
    with three_nodes() as nodes:
        node = nodes["a"].start()
        with pytest.raises(NoQuorum):
            node.wait_ready(0.2)
        client = node.client()
        # The write was sent to no other node, so it provably did not happen.
        for write in (
            lambda: client.put("k", b"", timeout=0.2),
            lambda: client.put_many({"k": b""}, timeout=0.2),
            lambda: client.submit(op.delete("k"), timeout=0.2).result(),
        ):
            with pytest.raises(NotHappened):
                write()
        with pytest.raises((NoQuorum, RequestTimeout)):
            client.get("k", timeout=0.2)
        with pytest.raises(NoQuorum, match="majority"):
            client.put("k", b"", timeout=1.5)
        with pytest.raises(NoQuorum, match="never caught up"):
            client.get("k", consistency="local", timeout=0.2)
        assert "follower" in repr(node) or "candidate" in repr(node)


def test_write_waits_until_there_is_a_majority() -> None:
    with three_nodes() as nodes:
        nodes["a"].start()
        later = threading.Timer(0.2, nodes["b"].start)
        later.start()
        assert nodes["a"].client().put("k", b"v", timeout=30) > 0
        later.join()


def test_node_can_be_started_and_stopped_repeatedly(tmp_path: Path) -> None:
    node = quorate.Node("a", data_dir=tmp_path / "a")
    client = node.client()
    assert not node.running
    with pytest.raises(NodeFailed, match="not running") as caught:
        client.put("k", b"v")
    assert isinstance(caught.value.outcome, NotHappened)
    seen = 0
    for number in range(3):
        assert node.start() is node
        node.start()
        node.wait_ready(30)
        row = client.get("k", consistency="local")
        assert (None if row is None else row.value) == (str(number - 1).encode() if number else None)
        revision = client.put("k", str(number).encode())
        assert revision > seen
        seen = revision
        node.stop()
        node.stop()
        assert "stopped" in repr(node)
        assert "Node('a'" in repr(node)
        with pytest.raises(NodeFailed):
            client.get("k", timeout=1)


def test_local_reads_do_not_go_back_after_a_restart(tmp_path: Path) -> None:
    node = quorate.Node("a", data_dir=tmp_path / "a")
    client = node.client()
    for number in range(5):
        node.start()
        if number:
            # Read at once, when the restarted node may not have applied its log again.
            row = client.get("k", consistency="local", timeout=30)
            assert row is not None
            assert row.value == str(number - 1).encode()
            assert len(client.range(consistency="local", timeout=30)) == 1
        client.put("k", str(number).encode(), timeout=30)
        client.get("k", consistency="local", timeout=30)
        node.stop()


def test_losses_are_reported_after_a_restart(tmp_path: Path) -> None:
    node = quorate.Node("a", data_dir=tmp_path / "a")
    client = node.client()
    for _ in range(2):
        limited, stopped = threading.Event(), threading.Event()
        with node:
            client.session(30, timeout=30).on_lost(stopped.set)
            session = client.session(30, timeout=30)
            session.on_lost(limited.set)
            session.limit(0)
            assert limited.wait(30)
        assert stopped.wait(30)


def test_watch_of_settings_survives_a_restart_and_ends_with_its_client(tmp_path: Path) -> None:
    with quorate.Node("a", data_dir=tmp_path / "a") as node, node.client() as client:
        client.put("settings/rate", b"1", timeout=30)
        updates = client.mapping("settings/", timeout=30).watch()
        assert updates.next(30) == {"rate": 1}
        node.stop()
        node.start()
        client.put("settings/rate", b"2", timeout=30)
        assert updates.next(30) == {"rate": 2}
        node.stop()
        client.close()
        assert list(updates) == []


def test_closed_client_raises_rejected() -> None:
    client = quorate.local()
    inside = client.namespace("app/")
    inside.close()  # a namespace has no connection of its own, so this closes nothing
    client.put("k", b"v")
    client.close()
    client.close()
    assert "closed" in repr(client)
    for call in (lambda: client.put("k", b""), lambda: client.get("k"), lambda: inside.get("k", consistency="local")):
        with pytest.raises(Rejected, match="closed"):
            call()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"name": "x", "members": {"a": "127.0.0.1:1"}}, "must name this node"),
        ({"name": "a"}, "data_dir"),
        ({"name": "a", "durability": "memory", "data_dir": "x"}, "has no effect"),
        ({"name": "a", "members": {"a": "nowhere"}, "durability": "memory"}, "invalid address"),
        (
            {"name": "a", "members": {"a": "127.0.0.1:1", "": "127.0.0.1:2"}, "durability": "memory"},
            "invalid member names",
        ),
    ],
)
def test_invalid_settings_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        quorate.Node(**arguments)


def test_port_in_use_and_open_address_are_refused() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(ConfigError, match="already in use in this process"):
            quorate.Node("a", listen=address, durability="memory").start()
    with pytest.raises(ConfigError, match="insecure=True"):
        quorate.Node("a", listen="0.0.0.0:7400", durability="memory").start()


def test_port_zero_chooses_a_free_port() -> None:
    node = quorate.Node("a", listen="127.0.0.1:0", durability="memory")
    with node:
        address = node.address
        assert not address.endswith(":0")
        with quorate.connect(f"quorate://{address}") as client:
            client.put("k", b"v")
            assert [member.address for member in client.members()] == [address]
    with node:
        assert node.address == address


def test_data_directory_can_be_used_with_another_port(tmp_path: Path) -> None:
    for number in range(2):
        with (
            quorate.Node("a", listen="127.0.0.1:0", data_dir=tmp_path) as node,
            quorate.connect(f"quorate://{node.address}") as client,
        ):
            assert client.increment("starts") == number + 1


def test_port_zero_is_refused_in_a_list_of_members() -> None:
    with pytest.raises(ConfigError, match="write the port"):
        quorate.Node("a", members={"a": "127.0.0.1:0", "b": "127.0.0.1:1"}, durability="memory")


def test_nodes_communicate_over_unix_sockets() -> None:
    with tempfile.TemporaryDirectory(prefix="q-") as folder:
        members = {name: f"unix:{folder}/{name}" for name in "ab"}
        with (
            quorate.Node("a", members=members, durability="memory") as a,
            quorate.Node("b", members=members, durability="memory") as b,
        ):
            a.wait_ready(30)
            b.wait_ready(30)
            a.client().put("k", b"v")
            row = b.client().get("k")
            assert row is not None
            assert row.value == b"v"


def test_node_keeps_the_id_in_its_directory(tmp_path: Path) -> None:
    with quorate.Node("m", data_dir=tmp_path, config=RaftConfig(election_timeout_max_ms=200)) as node:
        node.wait_ready(30)
        assert node.status()["id"] == 1
    # A list whose other names come first changes nothing, because the list matters at the first start only.
    members = {"a": "unix:/nowhere/a", "m": "unix:/nowhere/m"}
    again = quorate.Node("m", data_dir=tmp_path, members=members)
    assert again._native.id == 1


FORKED = """
import os, sys, quorate
node = quorate.Node("a", durability="memory").start()
node.wait_ready(30)
client = node.client()
client.put("k", b"v")
child = os.fork()
if child == 0:
    said = []
    for call in (lambda: client.put("k", b"w"), lambda: client.get("k"), lambda: client.get("k", consistency="local")):
        try:
            call()
        except quorate.NodeFailed as error:
            said.append("forked child" in str(error) and isinstance(error.outcome, quorate.NotHappened))
    os._exit(0 if said == [True, True, True] else 1)
_, status = os.waitpid(child, 0)
assert client.get("k").value == b"v"
node.stop()
sys.exit(os.waitstatus_to_exitcode(status))
"""

INTERRUPTED = """
import os, signal, threading, time, quorate
node = quorate.Node("a", members={"a": "unix:%s/a", "b": "unix:%s/b"}, durability="memory").start()
client = node.client()
watch = None
with quorate.local() as other:
    watch = other.watch("k")
    calls = [lambda: client.put("k", b"v", timeout=100), lambda: client.get("k", timeout=100), lambda: next(watch)]
    for call in calls:
        threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT)).start()
        begun = time.monotonic()
        try:
            call()
        except KeyboardInterrupt:
            pass
        else:
            raise SystemExit("not interrupted")
        assert time.monotonic() - begun < 30
    other.put("k", b"v")
    assert watch.next(20).value == b"v"
node.stop()
"""


def assert_program_succeeds(text: str) -> None:
    done = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr


def test_forked_child_cannot_use_the_node() -> None:
    assert_program_succeeds(FORKED)


def test_interrupt_ends_every_wait(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="q-") as folder:
        assert_program_succeeds(INTERRUPTED % (folder, folder))


def test_importing_quorate_loads_no_large_modules() -> None:
    large = (
        "asyncio",
        "quorate.node",
        "quorate.api",
        "quorate.client",
        "quorate.store",
        "quorate.ring",
        "importlib.metadata",
    )
    assert_program_succeeds(
        "import sys, quorate\n"
        f"loaded = [name for name in {large} if name in sys.modules]\n"
        "assert not loaded, loaded\n"
        "assert all(getattr(quorate, name) is not None for name in quorate.__all__)\n"
        "assert set(quorate.__all__) <= set(dir(quorate))\n"
        "try:\n    quorate.nothing\nexcept AttributeError:\n    pass\nelse:\n    raise SystemExit('no error')\n"
    )


def test_many_threads_share_a_client() -> None:
    with quorate.local() as client:
        failed: list[BaseException] = []

        def work(number: int) -> None:
            try:
                for _ in range(50):
                    client.increment("sum")
                    client.put(f"k{number}", b"v")
                    client.get("sum", consistency="local")
            except QuorateError as error:
                failed.append(error)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert not failed
        row = client.get("sum")
        assert row is not None
        assert row.value == b"400"


def test_asyncio_node_and_client_work_together() -> None:
    async def body() -> None:
        async with quorate.aio.Node("a", durability="memory") as node:
            await node.wait_ready(30)
            assert node.running
            assert node.status()["leader"] == "a"
            assert repr(node).startswith("aio.Node('a'")
            client = node.client()
            results = await asyncio.gather(*(client.increment("n") for _ in range(500)))
            assert sorted(results) == list(range(1, 501))
            task = asyncio.ensure_future(client.put("k", b"v"))
            await asyncio.sleep(0)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            assert await client.count() >= 1
            async with client:
                pass
            with pytest.raises(Rejected):
                await client.get("k")
        assert not node.running
        connection = await quorate.aio.local()
        await connection.put("k", b"v")
        await connection.close()

    asyncio.run(body())


def test_closing_an_asyncio_client_ends_its_pending_calls() -> None:
    async def body(node: quorate.Node) -> None:
        twin = quorate.aio.Client(node.client()._core)
        tasks = [
            asyncio.ensure_future(twin.put("k", b"v", timeout=300)),
            asyncio.ensure_future(twin.get("k", timeout=300)),
        ]
        waker = twin._runner._waker
        while not waker._answers or waker._answers.completions.waiting < len(
            tasks
        ):  # without a majority no call is answered
            await asyncio.sleep(0.001)
        await twin.close()
        for task in tasks:
            with pytest.raises(QuorateError, match="closed"):
                await asyncio.wait_for(task, 20)

    with three_nodes() as nodes:
        asyncio.run(body(nodes["a"].start()))


def test_asyncio_client_belongs_to_one_event_loop() -> None:
    with quorate.local() as client:
        twin = quorate.aio.Client(client._core)
        asyncio.run(twin.put("k", b"1"))
        asyncio.run(twin.put("k", b"2"))  # the first loop is closed

        async def other() -> None:
            await twin.put("k", b"3")
            with pytest.raises(ConfigError, match="another event loop"):
                await asyncio.get_running_loop().run_in_executor(None, lambda: asyncio.run(twin.put("k", b"4")))
            await twin.close()

        asyncio.run(other())


def test_callbacks_move_to_a_new_event_loop_with_a_put() -> None:
    with quorate.local() as client:
        twin = quorate.aio.Client(client._core)
        states: asyncio.Queue[quorate.State] = asyncio.Queue()

        async def first() -> None:
            twin.on_state(states.put_nowait)

        async def second() -> None:
            await twin.put("k", b"1")
            end_session(client)
            while await asyncio.wait_for(states.get(), 20) is not quorate.State.LOST:
                pass
            await twin.close()

        asyncio.run(first())
        asyncio.run(second())


def test_stopping_node_ends_pending_calls() -> None:
    with three_nodes() as nodes:
        node = nodes["a"].start()
        client = node.client()
        errors: list[BaseException] = []
        waiting = threading.Event()

        def wait() -> None:
            waiting.set()
            try:
                client.put("k", b"v", timeout=60)
            except QuorateError as error:
                errors.append(error)

        thread = threading.Thread(target=wait)
        thread.start()
        assert waiting.wait(20)
        time.sleep(0.05)
        node.stop()
        thread.join(30)
        assert isinstance(errors[0], NodeFailed)
        assert errors[0].outcome is not None


def test_signals_are_handled_by_python_and_not_by_native_threads() -> None:
    """Native threads block all signals, so Python's handlers still run in the main thread."""
    received: list[int] = []
    before = signal.signal(signal.SIGUSR1, lambda number, frame: received.append(number))
    try:
        with quorate.local() as client:
            for _ in range(20):
                os.kill(os.getpid(), signal.SIGUSR1)
                client.put("k", b"v")
            assert received == [signal.SIGUSR1] * 20
    finally:
        signal.signal(signal.SIGUSR1, before)
