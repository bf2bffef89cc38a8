"""A private network for peers that listen on all addresses, or look for updates."""

from __future__ import annotations

import os
import sys


def is_isolated() -> bool:
    return os.environ.get("BENCH_NETWORK") == "private"


def isolate_network() -> None:
    """Start this program again with only a loopback device. Needs `unshare` and `ip`."""
    if not is_isolated():
        os.environ["BENCH_NETWORK"] = "private"
        shell = ["sh", "-c", 'PATH=$PATH:/usr/sbin ip link set lo up && exec "$@"', "sh"]
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", *shell, sys.executable, *sys.argv])
