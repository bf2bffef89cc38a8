"""A network that loses every packet for a while: how soon a cluster and its clients recover afterwards.

A socket filter drops packets before TCP can acknowledge them. It affects no other sockets.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from node.clusters import PATIENT, Cluster, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")

ATTACH_FILTER = 26
DETACH_FILTER = 27
SYN_SENT = 2
OUTAGE_SECONDS = 3.3
"""TCP sends a lost packet again after 0.2, 0.6, 1.4, 3.0 and 6.2 seconds: the next attempt is 2.9 seconds away."""
BUSY_SECONDS = 1.0
"""The time that a busy machine may add."""


def tcp_sockets() -> Iterator[socket.socket]:
    """Yield every TCP socket of this process, with a duplicated descriptor."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                if connection.family == socket.AF_INET and connection.type == socket.SOCK_STREAM:
                    yield connection


@contextlib.contextmanager
def silence() -> Iterator[None]:
    """Drop every packet that arrives at a TCP socket of this process."""
    instruction = ctypes.create_string_buffer(bytes([6, 0, 0, 0, 0, 0, 0, 0]))  # return 0: keep nothing of the packet

    class Program(ctypes.Structure):
        _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_void_p))

    program = bytes(Program(1, ctypes.addressof(instruction)))
    try:
        for tcp_socket in tcp_sockets():
            tcp_socket.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, program)
    except PermissionError:
        pytest.skip("this kernel lets only privileged users filter a TCP socket")
    try:
        yield
    finally:
        for tcp_socket in tcp_sockets():
            with contextlib.suppress(OSError):  # a socket that was created later has no filter
                tcp_socket.setsockopt(socket.SOL_SOCKET, DETACH_FILTER, 0)


def wait_for_second_attempt(addresses: list[str]) -> None:
    """Wait until an unanswered attempt to connect to one of the addresses has ended and another one has begun.

    TCP alone would keep the old connection, and then the first attempt, for minutes.
    """
    ports = {int(address.rpartition(":")[2]) for address in addresses}
    seen: set[str] = set()

    def replaced() -> bool:
        time.sleep(0.05)  # the table of the whole machine is expensive to read
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        attempts = {row[1] for row in rows if int(row[3], 16) == SYN_SENT and int(row[2][-4:], 16) in ports}
        seen.update(attempts)
        return bool(attempts and seen - attempts)

    until(replaced)


def test_members_connect_again_without_waiting_for_tcp() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        with silence():
            wait_for_second_attempt([node.address for node in cluster.running])
        for node in cluster.running:
            node.wait_ready(60)


def test_client_connects_again_without_waiting_for_tcp() -> None:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        node.wait_ready()
        with quorate.connect(f"quorate://{node.address}") as client:
            before = client.put("key", b"before")
            with silence():
                with pytest.raises(quorate.QuorateError):
                    client.put("key", b"meanwhile", timeout=0.1)
                wait_for_second_attempt([node.address])
            assert client.put("key", b"after", timeout=60) > before


@pytest.mark.slow
def test_cluster_elects_a_leader_soon_after_a_network_outage() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        with silence():
            time.sleep(OUTAGE_SECONDS)
        back = time.monotonic()
        for node in cluster.nodes.values():
            node.wait_ready(20)
        assert time.monotonic() - back < PATIENT.election_timeout_max_ms / 1000 + 1 + BUSY_SECONDS


@pytest.mark.slow
def test_client_continues_soon_after_a_network_outage() -> None:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        node.wait_ready()
        with quorate.connect(f"quorate://{node.address}") as client:
            client.put("key", b"before")
            with silence(), pytest.raises(quorate.QuorateError):
                client.put("key", b"meanwhile", timeout=OUTAGE_SECONDS)
            back = time.monotonic()
            client.put("key", b"after", timeout=20)
            assert time.monotonic() - back < 1 + BUSY_SECONDS
