"""Real servers of etcd, ZooKeeper and Consul, which the script of the tests starts."""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from common.private_network import isolate_network

SERVERS = Path(__file__).resolve().parents[2] / "tests" / "backends" / "servers.py"


def isolate_services(names: Iterable[str]) -> None:
    """Download the servers that are missing, and then start this program again in a private network."""
    for name in names:
        runpy.run_path(str(SERVERS))["prepare"](name)
    isolate_network()


@contextmanager
def running_service(name: str, members: int = 1) -> Iterator[str]:
    """Yield the URL of a new cluster of a service such as ``etcd-3.5``."""
    command = [sys.executable, str(SERVERS), "run", name, f"--members={members}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as servers:
        assert servers.stdout is not None
        try:
            if not (url := servers.stdout.readline().strip()):
                raise SystemExit(f"cannot start {name}: see the error above")
            yield url
        finally:
            servers.terminate()


def new_cluster(name: str, members: int) -> Any:
    """Return a ``Cluster`` of that script, as a context manager, for a benchmark that kills servers."""
    servers = runpy.run_path(str(SERVERS))
    servers["prepare"](name)
    return servers["Cluster"](name, members)
