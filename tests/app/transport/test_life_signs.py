"""What the port of a process reveals about it."""

from __future__ import annotations

import asyncio
import contextlib
import http.server
import os
import signal
import socket
import subprocess
import sys
import threading
import time

import pytest
from msgspec.structs import replace

import quorate
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.support.paths import APPS
from postgres.haproxy import haproxy
from quorate._process.system import keep_port
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement.certificates import new_certificate
from quorate.app.transport import life_signs, listener
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.life_signs import LifeSigns

ISOLATED = ["unshare", "--map-root-user", "--net"]


@pytest.fixture(autouse=True)
def _look_often(monkeypatch):
    monkeypatch.setattr(life_signs, "PAUSE_SECONDS", 0.02)


@contextlib.contextmanager
def listening(*certificate, prefix=()):
    """Yield a process with a worker's port, and its row."""
    command = [*prefix, sys.executable, APPS / "listening_worker.py", "127.0.0.1:0", *certificate]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            id, address, machine = process.stdout.readline().decode().split()
            yield process, WorkerProcess(id, "w1", address, 5.0, 60.0, bool(certificate), machine)
        finally:
            process.kill()


def freeze(process):
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def row_at(port_holder, machine=None):
    address = f"127.0.0.1:{port_holder.getsockname()[1]}"
    return WorkerProcess(
        "0" * 12, "w1", address, 5.0, 60.0, machine=LifeSigns().machine if machine is None else machine
    )


@contextlib.asynccontextmanager
async def watching(row, observer=None):
    """Yield the list of the reported signs, as soon as it has one."""
    signs = []
    task = asyncio.create_task((observer or LifeSigns()).watch(row, signs.append))
    try:
        await until(lambda: bool(signs) or task.done())
        yield signs
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def loss_of(row, observer=None):
    """Return the first sign other than "alive". On a busy machine, whatever has the port may seem frozen at first."""
    async with watching(row, observer) as signs:
        await until(lambda: signs[-1] != "alive")
        return next(sign for sign in signs if sign != "alive")


def record_connects(monkeypatch, before=lambda number: asyncio.sleep(0)):
    """Return a list that grows with each try to connect. Each try first awaits ``before`` with its number."""
    loop, tries = asyncio.get_running_loop(), []
    connect = loop.create_connection

    async def recording(*arguments):
        tries.append(arguments)
        await before(len(tries))
        return await connect(*arguments)

    monkeypatch.setattr(loop, "create_connection", recording)
    return tries


@pytest.mark.parametrize("is_encrypted", [False, True])
@in_event_loop
async def test_process_is_alive_until_it_is_killed(is_encrypted, tmp_path, monkeypatch, capfd, caplog):
    (file := tmp_path / "certificate").write_bytes(certificate := new_certificate(1))
    observer, tries = LifeSigns(None, Encryption({1: certificate})), record_connects(monkeypatch)
    with listening(*[file] * is_encrypted) as (process, row):
        assert await loss_of(replace(row, id="predecessor"), observer) == "ended"
        assert await loss_of(replace(row, id="predecessor", machine="other"), observer) == "silent"
        freeze(process)
        async with watching(row) as signs_without_certificate:
            assert signs_without_certificate == ["alive"]
        async with watching(row, observer):
            pass  # the process finds this connection abandoned
        async with watching(row, observer) as signs:
            tries.clear()
            await asyncio.sleep(10 * life_signs.PAUSE_SECONDS)
            assert not tries, "one connection is held"
            process.send_signal(signal.SIGCONT)
            await until(lambda: len(tries) > life_signs.HANG_UPS_MAX)
            freeze(process)
            assert signs == ["alive"]
            process.kill()
            await until(lambda: len(signs) > 1)
    assert signs == ["alive", "ended"]
    assert (capfd.readouterr().err, caplog.text) == ("", "")


@in_event_loop
async def test_fork_keeps_no_socket_of_its_worker():
    with listening() as (process, row):
        reader, writer = await asyncio.open_connection(*row.address.split(":"))
        with contextlib.closing(writer):
            assert await reader.read(1)
            process.stdin.write(b"fork\n")
            assert process.stdout.readline() == b"forked\n"
            async with watching(row) as signs:
                process.kill()
                await until(lambda: signs == ["alive", "ended"])
            await reader.read()  # returns at the end of the connection


@in_event_loop
async def test_refusal_proves_the_end_only_without_anything_in_between():
    forwarded = LifeSigns(is_forwarded=True)
    with keep_port("127.0.0.1") as port:
        assert await loss_of(row_at(port)) == "ended"
        assert await loss_of(row_at(port, "other")) == "silent"
        assert await loss_of(row_at(port, forwarded.machine)) == "silent"
        assert await loss_of(row_at(port, forwarded.machine), forwarded) == "silent"
        assert await loss_of(replace(row_at(port), address="none")) == "silent"


@in_event_loop
async def test_proxy_that_accepts_and_closes_is_no_sign():
    proxy = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with proxy, watching(row_at(proxy.sockets[0])) as signs:
        assert signs == ["silent"]


@in_event_loop
async def test_proxy_that_retries_a_killed_process_is_no_sign():
    with listening() as (process, row), haproxy(row.address) as address:
        freeze(process)
        async with watching(replace(row, address=address, machine="")) as signs:
            process.kill()
            await until(lambda: signs, ["alive", "silent"])


@pytest.mark.slow
@in_event_loop
async def test_idle_timeout_of_a_proxy_ends_no_sign(monkeypatch):
    monkeypatch.setattr(life_signs, "PROXY_TICKS", 2)
    tries = record_connects(monkeypatch)
    with listening() as (process, row), haproxy(row.address, idle="3s") as address:
        freeze(process)
        async with watching(replace(row, address=address, machine="")) as signs:
            await until(lambda: len(tries) > life_signs.FALSE_SIGNS_MAX + 1)
            assert signs == ["alive"]


@in_event_loop
async def test_web_server_on_the_same_port_is_no_sign():
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            assert await loss_of(row_at(server.socket)) == "silent"
        finally:
            await asyncio.to_thread(server.shutdown)


@pytest.mark.parametrize("trouble", ["lost packet", "no route", "stall"])
@in_event_loop
async def test_brief_trouble_is_not_held_against_the_process(trouble, monkeypatch):
    async def disturb(number):
        if trouble == "stall" and number == 1:
            time.sleep(1.2 * life_signs.FIRST_TRIES * life_signs.RETRY_TICKS * life_signs.TICK_SECONDS)
        elif trouble == "lost packet" and number in (1, 3, 4):
            await asyncio.Event().wait()
        elif trouble == "no route" and number in (1, 3, 4):
            raise OSError("no route to host")

    record_connects(monkeypatch, disturb)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        frozen.setblocking(False)
        async with watching(row_at(frozen)) as signs:
            for _ in range(2):  # break the held connection, and wait for the next one
                (await asyncio.get_running_loop().sock_accept(frozen))[0].close()
            assert signs == ["alive"]


@in_event_loop
async def test_worker_does_not_blame_a_stranger_for_its_own_freeze(monkeypatch):
    monkeypatch.setattr(listener, "GREETING_SECONDS", 0.05)
    loop, refusals = asyncio.get_running_loop(), []
    thawed = loop.create_future()

    def freeze_after_accept(visitor):
        time.sleep(0.1 + listener.STALL_SECONDS)
        loop.call_later(0.001, lambda: thawed.set_result((visitor, visitor.is_stranger)))

    with contextlib.closing(listener.Listener(freeze_after_accept, lambda _, why: refusals.append(why))) as port:
        with socket.create_connection(("127.0.0.1", await port.start("127.0.0.1", 0))):
            visitor, was_awaited = await thawed
            with visitor.socket:
                await until(lambda: refusals == ["it sent no handshake in time"])
        assert was_awaited


@pytest.mark.parametrize(("is_shared", "expected"), [(False, "ended"), (True, "silent")])
@in_event_loop
async def test_former_process_of_an_embedded_node_has_ended_on_any_machine(is_shared, expected, tmp_path):
    program = f"""
import socket, quorate
from quorate.app.transport.life_signs import LifeSigns
socket.gethostname = lambda: "former-container"
with quorate.Node("a", data_dir={str(tmp_path)!r}, shared={is_shared}) as node:
    print(LifeSigns(node).machine)
"""
    former = subprocess.check_output([sys.executable, "-c", program], text=True).strip()
    with quorate.Node("a", data_dir=tmp_path, shared=is_shared) as node, keep_port("127.0.0.1") as port:
        assert await loss_of(row_at(port, former), LifeSigns(node)) == expected
        assert await loss_of(row_at(port, former)) == "silent"
        neighbor = LifeSigns(node, is_forwarded=True)  # another worker of this process
        assert await loss_of(row_at(port, neighbor.machine), LifeSigns(node)) == "silent"


async def lose_the_network():
    """Runs in a network namespace of its own."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with listening(prefix=[*ISOLATED, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]) as (_, row):
        assert await loss_of(row) == "silent", "the same address leads elsewhere in another namespace"
    with listening() as (process, row):
        freeze(process)
        async with watching(row) as signs:
            subprocess.run(["ip", "link", "set", "lo", "down"], check=True)
            await until(lambda: signs == ["alive", "silent"])
            assert await loss_of(row) == "silent"
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            await until(lambda: signs == ["alive", "silent", "alive"])


@pytest.mark.slow
def test_vanished_machine_and_other_namespace_are_silent():
    if subprocess.run([*ISOLATED, "ip", "link", "set", "lo", "up"], check=False).returncode:
        pytest.skip("cannot create a network namespace")
    program = f"import asyncio, runpy; asyncio.run(runpy.run_path({__file__!r})['lose_the_network']())"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([*ISOLATED, sys.executable, "-c", program], env=environment, check=True)
