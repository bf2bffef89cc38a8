"""Clusters of Quorate on loopback. Each function that starts a process registers its end with an ExitStack."""

from __future__ import annotations

import atexit
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import quorate
import quorate.aio
from common.processes import TIMEOUT, child, stop
from quorate.config import RaftConfig
from quorate.testing.processes import reserve_port

NAMES = "abcdefg"
LEADER = RaftConfig(election_timeout_min_ms=100, election_timeout_max_ms=140)
"""For the first node. It times out long before the others, so it wins the election."""
FOLLOWER = RaftConfig(election_timeout_min_ms=2000, election_timeout_max_ms=4000)

Members = dict[int, tuple[str, str]]
"""The name and the address of each node, by id."""


def free_addresses(count: int = 3) -> dict[str, str]:
    """Return a free address for each of the nodes a, b, c, … They stay reserved until this process ends."""
    ports = {name: reserve_port() for name in NAMES[:count]}
    for port in ports.values():
        atexit.register(port.close)
    return {name: f"127.0.0.1:{port.getsockname()[1]}" for name, port in ports.items()}


def url_of(addresses: Mapping[str, str]) -> str:
    return f"quorate://{','.join(addresses.values())}"


def numbered(addresses: Mapping[str, str]) -> Members:
    return dict(enumerate(addresses.items(), 1))


def start_nodes(
    stack: ExitStack, addresses: Mapping[str, str], folder: str, *, leader: RaftConfig | None = LEADER
) -> list[subprocess.Popen[str]]:
    """Start a process for each node. With ``leader=None``, the caller runs the first node itself."""
    rows = [[node_id, *member] for node_id, member in numbered(addresses).items()]
    processes = []
    for node_id in range(1, len(addresses) + 1):
        if (config := leader if node_id == 1 else FOLLOWER) is not None:
            timing = {name: getattr(config, name) for name in ("election_timeout_min_ms", "election_timeout_max_ms")}
            command = [Path(__file__).with_name("native_node.py"), json.dumps([node_id, rows, folder, timing])]
            processes.append(stack.enter_context(child(command)))
    return processes


@asynccontextmanager
async def asyncio_client(target: quorate.Node | str) -> AsyncIterator[quorate.aio.Client]:
    """Open an asyncio client of an embedded node or of a URL."""
    if isinstance(target, str):
        async with quorate.aio.connect(target, timeout=TIMEOUT) as client:
            await client.wait_ready(TIMEOUT)
            yield client
    else:
        # The clients for threads and for asyncio share their core, so one node can serve both.
        yield quorate.aio.Client(target.client()._core)


class LedCluster:
    """Three nodes, of which the first leads, and a client. With ``embedded``, the leader runs in this process."""

    def __init__(self, stack: ExitStack, folder: str, *, embedded: bool) -> None:
        addresses = free_addresses()
        start_nodes(stack, addresses, folder, leader=None if embedded else LEADER)
        self.target: quorate.Node | str
        """The argument for `asyncio_client`."""
        if embedded:
            self.target = stack.enter_context(
                quorate.Node("a", members=addresses, data_dir=f"{folder}/1", config=LEADER)
            )
            self.client = self.target.client()
        else:
            self.target = url_of(addresses)
            self.client = stack.enter_context(quorate.connect(self.target, timeout=TIMEOUT))
        self.client.wait_ready(TIMEOUT)


def serve_command(name: str, addresses: Mapping[str, str], folder: str | Path, log_level: str = "warning") -> list[str]:
    """Return the arguments with which Python runs `quorate serve`."""
    members = ",".join(f"{member}={address}" for member, address in addresses.items())
    options = ["--name", name, "--members", members, "--data-dir", f"{folder}/{name}", "--log-level", log_level]
    return ["-m", "quorate", "serve", *options]


def run_quorate(*arguments: str | Path, python: str = sys.executable) -> None:
    """Run a command of `quorate`, and discard its output."""
    subprocess.run([python, "-m", "quorate", *arguments], check=True, capture_output=True)


class ServedCluster:
    """Three processes of `quorate serve` with default settings."""

    def __init__(self, stack: ExitStack, folder: str, secret: Path | None = None) -> None:
        self.stack, self.folder, self.secret = stack, folder, secret
        self.addresses = free_addresses()
        self.url = url_of(self.addresses)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for name in self.addresses:
            self.start(name)

    def start(self, name: str) -> None:
        """Start or restart a node."""
        command = [sys.executable, *serve_command(name, self.addresses, self.folder, "error")]
        if self.secret is not None:
            command += ["--secret", str(self.secret)]
        environment = {key: value for key, value in os.environ.items() if not key.startswith("QUORATE_")}
        self.processes[name] = subprocess.Popen(command, env=environment)
        self.stack.callback(stop, self.processes[name])

    def connect(self) -> quorate.Client:
        """Return a new client when the cluster is ready. The caller closes it."""
        client = quorate.connect(self.url, timeout=TIMEOUT, secret=self.secret)
        client.wait_ready(TIMEOUT)
        return client
