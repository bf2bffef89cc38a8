"""Many clients that do not read their large answers, and a node with a cap on its memory."""

from __future__ import annotations

import re
import resource
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, Command, until
from node.client_wire import WireClient
from node.clusters import free_sockets
from quorate import op
from quorate.engine import messages
from quorate.engine.messages import Kind

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the peak of memory from /proc")

MIB = 1 << 20
CLIENTS = 150


def memory(process: int, name: str) -> int:
    return int(re.search(rf"{name}:\s*(\d+) kB", Path(f"/proc/{process}/status").read_text())[1]) * 1024


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A node that may grow by 1 GiB. Its own bound has to stop it well before that."""
    monkeypatch.setattr("quorate.client.native.TTL_SECONDS", PATIENCE)  # a slow machine copies for many seconds
    with free_sockets(1)[0] as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    with Command("serve", "--name=a", "--durability=memory", "--listen", address, cwd=tmp_path) as node:
        node.line("started")
        process = node.process.pid
        if "san.so" in Path(f"/proc/{process}/maps").read_text():
            pytest.skip("a sanitizer keeps freed memory")
        resource.prlimit(process, resource.RLIMIT_AS, (memory(process, "VmSize") + 1024 * MIB,) * 2)
        yield address
        print(f"peak: {memory(process, 'VmHWM') // MIB} MiB")
        assert memory(process, "VmHWM") < 512 * MIB


def write_large_transaction(client: quorate.Client) -> None:
    client.transaction().then(*(op.put(f"big/{number}", bytes(MIB)) for number in range(15))).commit()


def test_unread_events_use_bounded_memory(address: str) -> None:
    with ExitStack() as stack, quorate.connect(f"quorate://{address}", timeout=PATIENCE) as client:
        body = messages.watch_request(b"big/", b"big0", after=client.put("small", b"1"))
        for _ in range(CLIENTS):
            stack.enter_context(WireClient(address, small_window=True)).ask(Kind.WATCH, body, 600)
        until(lambda: client.status()["queues"]["parked"] == CLIENTS)
        watch = client.watch("big/", prefix=True)
        write_large_transaction(client)
        assert client.get("small").value == b"1"
        assert [len(watch.next(PATIENCE).value) for _ in range(15)] == [MIB] * 15


@pytest.mark.slow
def test_unread_ranges_use_bounded_memory(address: str) -> None:
    with ExitStack() as stack, quorate.connect(f"quorate://{address}", timeout=PATIENCE) as client:
        write_large_transaction(client)
        for _ in range(CLIENTS):
            stack.enter_context(WireClient(address, small_window=True)).ask(
                Kind.QUERY, messages.range_query(b"big/", b"big0")
            )
        assert len(client.range(prefix="big/")) == 15


@pytest.mark.slow
def test_clients_that_read_get_all_their_large_answers(address: str) -> None:
    with ExitStack() as stack, ThreadPoolExecutor(40) as pool:
        clients = [stack.enter_context(quorate.connect(f"quorate://{address}", timeout=PATIENCE)) for _ in range(40)]
        events = [pool.submit(client.watch("big/", prefix=True).next, PATIENCE) for client in clients]
        write_large_transaction(clients[0])
        assert {event.result().key for event in events} == {b"big/0"}
