"""A private network for the servers of other systems. Some listen on all addresses, and some look for updates."""

from __future__ import annotations

import os
import shutil
import sys

NAMESPACE = "/proc/self/ns/net"
ENTER = f'PATH=$PATH:/usr/sbin ip link set lo up && export BENCH_NETWORK="$(readlink {NAMESPACE})" && exec "$@"'


def is_isolated() -> bool:
    """Return whether this process is in a namespace that ``isolate_network`` has created."""
    return os.environ.get("BENCH_NETWORK") == os.readlink(NAMESPACE)


def isolate_network() -> None:
    """Start this program again with only a loopback device."""
    if is_isolated():
        return
    if not shutil.which("unshare"):
        raise SystemExit("cannot create a private network without `unshare` and `ip`: install util-linux and iproute2")
    user = ["--map-current-user", "--keep-caps"] if os.geteuid() else []  # PostgreSQL refuses a user mapped to root
    os.execvp("unshare", ["unshare", *user, "--net", "sh", "-c", ENTER, "sh", sys.executable, *sys.orig_argv[1:]])


def require_isolation(server: str) -> None:
    if not is_isolated():
        raise RuntimeError(f"cannot start {server} outside a private network: call isolate_network() first")
