"""The interface between the harness and a system that it measures.

A `Peer` starts the members of a system and finds their leader. Its `Client` runs in a separate process and uses the
system as an application would. Both get a `Layout`, which is all that the two processes share.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from common.workloads import Samples, lock_with_threads

LEASE_SECONDS = 2.0
"""The lease of a lock, in the systems that allow one this short."""
ASK_SECONDS = 0.02
"""How often a live member is asked for a write after its leader has failed."""

Put = Callable[[str, bytes], object]


@dataclass(frozen=True)
class Layout:
    """The folder and the ports of each member. ``embedded_member`` is the member that runs in this process, if any."""

    folder: Path
    ports: Sequence[Sequence[int]]
    leader: int = 0
    embedded_member: int | None = None

    def leader_first(self) -> list[int]:
        """Return the first port of each member, starting with the leader's."""
        return [self.ports[self.leader][0], *(ports[0] for n, ports in enumerate(self.ports) if n != self.leader)]


class Lock(ABC):
    """The lock of a system's library, for one contender."""

    @abstractmethod
    def acquire(self) -> None: ...

    @abstractmethod
    def release(self) -> None: ...

    def enter_and_exit(self) -> None:
        """Do what an empty ``with lock:`` block does."""
        self.acquire()
        self.release()

    def refresh(self) -> None:  # noqa: B027 - most libraries do this themselves
        """Extend the lease. The harness calls this three times per lease while it holds the lock."""


class Client(ABC):
    """A blocking client that connects to the leader first. An unsupported operation raises NotImplementedError."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None:
        """Write a value as durably as the system can."""

    @abstractmethod
    def flood(self, window: int, seconds: float) -> Samples:
        """Keep ``window`` puts outstanding, in the fastest way that the library offers."""

    def create_keys(self) -> None:  # noqa: B027 - in most systems, a put creates its key
        """Create the keys of `common.workloads`."""

    def put_at(self, member: int) -> contextlib.AbstractContextManager[Put]:
        """Connect to one member, for puts from many threads. An embedded member is only asked for itself."""
        raise NotImplementedError

    def read(self, key: str) -> None:
        """Read linearizably."""
        raise NotImplementedError

    def read_local(self, key: str) -> None:
        """Read the copy of one member, which may be stale."""
        raise NotImplementedError

    def lock(self, name: str) -> Lock:
        raise NotImplementedError

    def expiring_lock(self, name: str) -> Lock:
        """Return a lock for a holder that will be killed. Its lease is as close to LEASE_SECONDS as possible."""
        return self.lock(name)

    def background_lock(self, name: str) -> Lock:
        """Return a lock whose ``with`` block ends without waiting for the release."""
        raise NotImplementedError

    def lock_in_asyncio(self, name: str, seconds: float) -> Samples:
        """Acquire and release the library's asyncio lock in a loop."""
        raise NotImplementedError

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        """Create, acquire and release locks with ever new names: in tasks, or else in as many threads."""
        return lock_with_threads(lambda name: self.lock(name).enter_and_exit(), tasks, seconds)

    def leader(self) -> int | None:
        """Return the leader as the embedded member sees it."""
        raise NotImplementedError


class Peer(ABC):
    """A system in one configuration."""

    name: str
    """For the command line."""
    title: str
    """For the tables: the system and, after a comma, its configuration."""
    fsync: str
    """What a put has reached when it is acknowledged."""
    via: str
    """The client library, and the settings that differ from its defaults."""
    members = 3
    ports_per_member = 1
    is_embedded = False
    """Whether each member runs inside a client's process."""
    python = sys.executable
    """The interpreter that runs the clients."""
    warm_seconds = 0.3
    """Seconds of puts before the first measurement. A just-in-time compiler needs more."""
    without: Mapping[str, str] = {}
    """The kinds of rows that are not measured, each with the reason."""

    @abstractmethod
    def missing(self) -> list[str]:
        """Return what is not installed, each with the command that installs it."""

    @abstractmethod
    def version(self) -> str: ...

    @abstractmethod
    def client(self, layout: Layout) -> Client:
        """Connect, in the client's process. An embedded system also starts ``layout.embedded_member``."""

    def prepare(self, layout: Layout) -> None:  # noqa: B027 - most systems need no files
        """Write configuration files before the members start."""

    def command(self, layout: Layout, member: int) -> Sequence[str]:
        """Return the command that starts or restarts a member. Embedded systems have none."""
        raise NotImplementedError

    def leader(self, layout: Layout) -> int | None:
        """Return the leader, or None until all members are up and agree. Embedded systems use `Client.leader`."""
        raise NotImplementedError


def missing_module(name: str, package: str | None = None) -> list[str]:
    if importlib.util.find_spec(name) is not None:
        return []
    return [f"the Python package {package or name}: pip install {package or name}"]


def prepared_server(name: str) -> Path:
    """Return the folder into which `python tests/backends/servers.py prepare NAME` puts a server."""
    return Path(os.environ.get("QUORATE_SERVERS") or Path.home() / ".cache" / "quorate" / "servers").resolve() / name


def find_program(name: str, server: str) -> str | None:
    """Return the path of a program on PATH, or else in the folder of a prepared server."""
    return shutil.which(name) or shutil.which(name, path=prepared_server(server))


def missing_program(name: str, advice: str, server: str | None = None) -> list[str]:
    if find_program(name, server) if server else shutil.which(name):
        return []
    alternative = f", or python tests/backends/servers.py prepare {server}" if server else ""
    return [f"the program {name}: {advice}{alternative}"]
