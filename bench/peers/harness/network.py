"""A private network in which every packet takes time, as it does between hosts. Linux only; needs no privileges.

This process moves into a new network namespace, which its children inherit. There, all traffic to 127.0.0.1 is routed
through `delay.c`. So members, clients and the floor keep their addresses, and all of them see the same delay.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import statistics
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from common.processes import compile_c
from common.workloads import time_calls

CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000
DEVICE = "delay0"
ROUTING = f"""
link set lo up
link set {DEVICE} up mtu 65535 txqueuelen 30000
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100
rule add priority 10 iif lo lookup 100
rule add priority 20 lookup local
rule delete priority 0
"""
"""Outgoing packets (`iif lo`) go to the device. When they come back from it, they are delivered as usual."""


def _enter_namespace() -> None:
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNET):
        raise OSError(f"unshare: {os.strerror(ctypes.get_errno())}")
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"0 {user} 1")
    Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    for setting, value in (("route_localnet", "1"), ("accept_local", "1"), ("rp_filter", "0")):
        for devices in ("all", "default"):
            Path("/proc/sys/net/ipv4/conf", devices, setting).write_text(value)


@contextmanager
def delayed_network(round_trip_seconds: float, folder: Path) -> Iterator[None]:
    """Delay each packet by half of a round trip. This process stays in the namespace afterward."""
    ip = shutil.which("ip") or shutil.which("ip", path="/usr/sbin:/sbin")
    try:
        if ip is None:
            raise OSError("the program ip is not installed")
        program = compile_c(Path(__file__).with_name("delay.c"), folder)
        _enter_namespace()
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(_unavailable(error)) from None
    command = [str(program), DEVICE, str(round(round_trip_seconds / 2 * 1e6))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as relay:
        assert relay.stdout is not None
        if not relay.stdout.readline() or subprocess.run([ip, "-batch", "-"], input=ROUTING, text=True).returncode:
            raise SystemExit(_unavailable("see the error above"))
        yield


def _unavailable(reason: object) -> str:
    return f"cannot delay packets ({reason}): --round-trip needs user namespaces, /dev/net/tun, iproute2 and cc"


def measure_round_trip() -> float:
    """Return the median seconds of a round trip on loopback."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        probe.connect(probe.getsockname())
        probe.settimeout(10.0)

        def one_way(number: int) -> None:
            probe.send(b"x")
            probe.recv(1)

        return 2 * statistics.median(time_calls(one_way, 200))
