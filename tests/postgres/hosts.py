"""Machines that reach nothing but PostgreSQL, as on a hosting service.

Each is a network namespace with one link to a *hub*, a further namespace in which the database runs and which forwards
nothing. A thread enters a namespace, so its sockets and all processes that it starts are in there.
"""

import contextlib
import ctypes
import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.testing import PgBouncer, PostgresServer

HUB = "10.9.0.1"
SAME_HOST, SAME_PORT = "172.17.0.2", 40001
NETWORKS = ("dropped", "refused", "same address")
_CLONE_NEWNET = 0x40000000


def _call(name, *arguments):
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), name)


def _ip(*commands):
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True, env=environment)


def _current():
    return open("/proc/thread-self/ns/net", "rb")


def _set(name, value):
    Path("/proc/sys/net/ipv4", name).write_text(value, encoding="ascii")


@contextlib.contextmanager
def inside(namespace=None):
    """Enter a namespace, by default a new one."""
    with _current() as former:
        _call("unshare") if namespace is None else _call("setns", namespace.fileno())
        try:
            yield
        finally:
            _call("setns", former.fileno())


class Hub:
    """Enters the hub until the ``stack`` ends. ``network`` says what a connection between two machines meets."""

    def __init__(self, stack, network):
        self._stack, self._network, self._count = stack, network, 0
        if sys.platform != "linux":
            pytest.skip("cannot create a network namespace")
        try:
            stack.enter_context(inside())
            self._namespace = stack.enter_context(_current())
            _ip("link set lo up", f"address add {HUB}/32 dev lo")
            _set("ip_forward", "0")
            self.laptop = self.new_machine()
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"cannot create a network namespace: {error}")

    def new_machine(self):
        self._count += 1
        link, subnet = f"link{self._count}", f"10.9.{self._count}"
        hub = f"/proc/{os.getpid()}/fd/{self._namespace.fileno()}"
        with inside():
            machine = self._stack.enter_context(_current())
            _ip(
                f"link add name eth0 type veth peer name {link} netns {hub}",
                "link set lo up", "link set eth0 up", f"address add {subnet}.2/24 dev eth0",
                f"route add default via {subnet}.1",
            )  # fmt: skip
            if self._network == "refused":  # its own kernel answers for the other machines
                _ip(*(f"route add local 10.9.{other}.2 dev lo" for other in range(1, 40) if other != self._count))
            elif self._network == "same address":
                # This stands in for NAT. A worker finds its address with a UDP socket, and bind() prefers odd ports.
                _ip(
                    f"address add {SAME_HOST}/32 dev eth0", "rule add ipproto udp table 7",
                    f"route add default via {subnet}.1 src {SAME_HOST} table 7",
                )  # fmt: skip
                _set("ip_local_port_range", f"{SAME_PORT - 1} {SAME_PORT + 1200}")
                _set("ip_local_reserved_ports", ",".join(map(str, range(SAME_PORT + 2, SAME_PORT + 1201, 2))))
        with inside(self._namespace):
            _ip(f"link set {link} up", f"address add {subnet}.1/24 dev {link}")
        return machine

    def unplug(self, machine):
        with inside(machine):
            _ip("link set eth0 down")


class HubPostgres(PostgresServer):
    def _prepare(self):
        command = super()._prepare()
        with (self.directory / "data/pg_hba.conf").open("a", encoding="ascii") as rules:
            rules.write("host all all 10.9.0.0/16 md5\n")
        return [*command, f"--listen_addresses=127.0.0.1,{HUB}"]


class HubPgBouncer(PgBouncer):
    def _prepare(self):
        command = super()._prepare()
        settings = Path(command[-1]).read_text(encoding="utf-8")
        self._write("pgbouncer.ini", settings.replace("listen_addr = ", f"listen_addr = {HUB},"))
        return command
