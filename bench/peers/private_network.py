"""A private network for peers that listen on all addresses, or look for updates."""

from __future__ import annotations

import os
import sys


def is_isolated() -> bool:
    return os.environ.get("BENCH_NETWORK") == "private"


def isolate_network(*, as_root: bool = True) -> None:
    """Start this program again with only a loopback device. Needs `unshare` and `ip`."""
    if not is_isolated():
        os.environ["BENCH_NETWORK"] = "private"
        user = ["--map-root-user"] if as_root else ["--map-current-user", "--keep-caps"] if os.geteuid() else []
        shell = ["sh", "-c", 'PATH=$PATH:/usr/sbin ip link set lo up && exec "$@"', "sh"]
        os.execvp("unshare", ["unshare", *user, "--net", *shell, sys.executable, *sys.orig_argv[1:]])
