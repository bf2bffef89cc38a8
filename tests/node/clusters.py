"""Small clusters for the tests of the node: all members run in one process, on ports that the system chooses."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Any, TypeVar

from polling import until as until
from quorate._process.system import USES_LINUX
from quorate.client._requests import LoopAnswers
from quorate.config import RaftConfig
from quorate.errors import Rejected
from quorate.node.memory import MemoryBudget
from quorate.node.node import NativeNode
from quorate.storage import Faults

NAMES = "abcdefg"
PATIENT = RaftConfig(election_timeout_min_ms=300, election_timeout_max_ms=600)
"""Election timeouts for busy machines, where an unwanted election would fail a test."""
STORE_VERSION = 4
"""The store version to which a cluster of an earlier release upgrades by itself. A new cluster begins above it."""
WATCHES_PROCESSES = USES_LINUX
"""Whether a node learns of the end of a client's process."""
T = TypeVar("T")


class TightBudget(MemoryBudget):
    """Has room for 5 MiB, which is less than two stores of 3 MB."""

    log_growth_max = 640 << 10


TIGHT = TightBudget(64 << 20)


def free_sockets(count: int) -> list[socket.socket]:
    """Return listening sockets on free ports. A node can take one over, or bind its port after it is closed.

    Each port has a connection in the state TIME_WAIT, so that for a minute the system gives it to no other program.
    """
    listeners = [socket.create_server(("127.0.0.1", 0), backlog=128) for _ in range(count)]
    for listener in listeners:
        with socket.create_connection(listener.getsockname()) as caller:
            listener.accept()[0].close()  # the side that closes first keeps its port
            caller.recv(1)
    return listeners


def members_of(addresses: Iterable[str]) -> dict[int, tuple[str, str]]:
    return {number + 1: (NAMES[number], address) for number, address in enumerate(addresses)}


class Cluster:
    """``count`` nodes that are started together, each with ``settings``; with ``path`` they store their data there."""

    def __init__(self, count: int = 3, path: Path | None = None, *, faults: bool = False, **settings: Any) -> None:
        sockets = free_sockets(count)
        members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
        self.nodes: dict[str, NativeNode] = {}
        self.faults: dict[str, Faults] = {}
        for (id, (name, _)), listener in zip(members.items(), sockets, strict=True):
            storage: dict[str, Any] = {"durability": "memory"}
            if faults:
                self.faults[name] = Faults()
            if path is not None:
                storage = {"data_dir": path / name, "segment_bytes": 1 << 20, "faults": self.faults.get(name)}
            self.nodes[name] = NativeNode(
                name, id, members, listen=listener, **{"config": PATIENT, **storage, **settings}
            )

    def __enter__(self) -> Cluster:
        for node in self.nodes.values():
            node.start()
        return self

    def __exit__(self, *exception: object) -> None:
        for node in self.nodes.values():
            node.stop()

    @property
    def running(self) -> list[NativeNode]:
        return [node for node in self.nodes.values() if node.running]

    def leader(self, timeout: float = 10.0) -> NativeNode:
        """Return the leader of the newest term, once all running nodes agree on it."""

        def agreed() -> NativeNode | None:
            seen = [
                status
                for status in (node.status() for node in self.running)
                if status["standing"] in ("voter", "learner")
            ]
            if any(status["store"]["version"] < STORE_VERSION for status in seen):
                return None  # the entry that raises the version is still to come, and tests count entries
            names = {status["leader"] for status in seen}
            if len(names) == 1 and len({status["term"] for status in seen}) == 1 and None not in names:
                leader = self.nodes[names.pop()]
                return leader if leader.running else None
            return None

        return until(agreed, timeout)


def transfer(client: Any, to: str | None = None) -> None:
    """Transfer the leadership. A leader gives that up after one election timeout, which a slow disk can exceed."""

    def attempt() -> object:
        with contextlib.suppress(Rejected):
            return client.transfer_leadership(to, timeout=60.0)
        return None

    until(attempt)


def closed(connection: socket.socket) -> bool:
    """Wait until the node ends the connection, and ignore the data that it sends before."""
    try:
        while connection.recv(65536):
            pass
    except ConnectionError:
        pass
    return True


@contextlib.contextmanager
def completions_of(loop):
    """Yield completions whose attached futures are completed in an event loop, as those of the asyncio client are."""
    answers = LoopAnswers(loop)
    with answers.completions as completions:
        loop.add_reader(completions.fd, answers.deliver)
        yield completions
        loop.remove_reader(completions.fd)
