"""The members and clients of a system as processes on this machine. On Linux, they die with this process."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from common.processes import BENCH, TIMEOUT, processor_seconds, resident_bytes
from peers.harness.contract import Layout, Peer
from quorate._process.system import wait_readable
from quorate.testing.processes import reserve_port

PR_SET_PDEATHSIG = 1
IDLE_PERCENT = 20
"""Members that together use less of a core count as idle."""
_libc = ctypes.CDLL(None)


class PeerFailed(Exception):
    """A system did not start or could not be measured. The run continues with the other rows and systems."""


def _die_with_parent() -> None:
    if sys.platform == "linux":
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _start(command: Sequence[str], log: Path, **settings: Any) -> subprocess.Popen[bytes]:
    # The process has another working directory, so relative paths would point elsewhere.
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            stderr=output,
            start_new_session=True,  # Ctrl-C reaches only the runner, which then kills this process
            preexec_fn=_die_with_parent,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
            **settings,
        )


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def _last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").strip().splitlines()
    return lines[-1] if lines else "no output"


class ClientProcess:
    """A process that runs `worker.py`."""

    def __init__(self, peer: Peer, layout: Layout, log: Path) -> None:
        self.log = log
        command = [peer.python, "-m", "peers.harness.worker"]
        self.process = _start(command, log, cwd=BENCH, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._send(
            {
                "peer": peer.name,
                "folder": str(layout.folder),
                "ports": layout.ports,
                "leader": layout.leader,
                "member": layout.embedded_member,
            }
        )

    def wait_ready(self) -> None:
        self._receive(TIMEOUT)

    def call(self, command: str, **arguments: Any) -> Any:
        """Call a method of `Worker`. Return None if the system does not support it."""
        self._send([command, arguments])
        return self._receive(3 * TIMEOUT)

    def close(self) -> None:
        _kill(self.process)
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()

    def _send(self, message: Any) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(json.dumps(message).encode() + b"\n")
        except BrokenPipeError:
            raise PeerFailed(f"a client has exited: {_last_line(self.log)}") from None

    def _receive(self, timeout: float) -> Any:
        assert self.process.stdout is not None
        deadline = time.monotonic() + timeout
        line = bytearray()
        while not line.endswith(b"\n"):
            if not wait_readable([self.process.stdout], deadline - time.monotonic()):
                _kill(self.process)  # a late reply would be mistaken for that of the next command
                raise PeerFailed(f"a client did not reply within {timeout:g} s")
            data = os.read(self.process.stdout.fileno(), 1 << 16)
            if not data:
                raise PeerFailed(f"a client has exited: {_last_line(self.log)}")
            line += data
        reply = json.loads(line)
        if "error" in reply:
            raise PeerFailed(reply["error"])
        return reply["result"]


class Deployment:
    """A running system with its own folder, as a context manager. ``main`` is the client that most rows use."""

    def __init__(self, peer: Peer, folder: Path) -> None:
        self.peer = peer
        folder.mkdir()
        self.reserved = [[reserve_port() for _ in range(peer.ports_per_member)] for _ in range(peer.members)]
        self.layout = Layout(folder, [[port.getsockname()[1] for port in ports] for ports in self.reserved])
        self.log = folder / "log"
        self.log.touch()
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.embedded: dict[int, ClientProcess] = {}
        self.clients: list[ClientProcess] = []

    def __enter__(self) -> Deployment:
        try:
            self.peer.prepare(self.layout)
            for member in range(self.peer.members):
                self._start_member(member)
            for process in self.embedded.values():
                process.wait_ready()
            leader = self.leader()
            self.main = self.embedded[leader] if self.peer.is_embedded else self._start_client(leader)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for client in [*self.clients, *self.embedded.values()]:
            client.close()
        for server in self.servers.values():
            _kill(server)
        for ports in self.reserved:
            for port in ports:
                port.close()

    def leader(self) -> int:
        """Wait until all members are up and agree on a leader, and return it."""
        deadline = time.monotonic() + TIMEOUT
        while (leader := self._agreed_leader()) is None:
            if time.monotonic() > deadline:
                raise PeerFailed(f"the members did not agree on a leader within {TIMEOUT:g} s")
            time.sleep(0.02)
        return leader

    def stable_leader(self) -> int:
        """Return a leader that has lasted half a second. A member that has just restarted may cause an election."""
        leader = self.leader()
        while True:
            time.sleep(0.5)
            previous, leader = leader, self.leader()
            if leader == previous:
                return leader

    def extra_client(self, leader: int) -> ClientProcess:
        """Return a client outside the leader's process: a new one, or that of another embedded member."""
        if self.peer.is_embedded:
            return next(process for member, process in self.embedded.items() if member != leader)
        return self._start_client(leader)

    def pid(self, member: int) -> int:
        return self.embedded[member].process.pid if self.peer.is_embedded else self.servers[member].pid

    def restart(self, member: int) -> None:
        """Restart a killed member on its data, and wait until all members agree on a leader."""
        if self.peer.is_embedded:
            self.embedded[member].close()
            self._start_member(member)
            self.embedded[member].wait_ready()
        else:
            _kill(self.servers[member])
            self._start_member(member)
        self.leader()

    def usage(self, seconds: float) -> dict[str, float]:
        """Wait, and return what all members used meanwhile: percent of a core, and bytes of memory."""
        pids = [self.pid(member) for member in range(self.peer.members)]
        used_before, start = sum(map(processor_seconds, pids)), time.monotonic()
        time.sleep(seconds)
        used = sum(map(processor_seconds, pids)) - used_before
        return {"percent": 100 * used / (time.monotonic() - start), "bytes": sum(map(resident_bytes, pids))}

    def settle(self) -> None:
        """Wait up to a second for background work, such as the preallocation of a log, and flush the disks."""
        for _ in range(10):
            if self.usage(0.1)["percent"] < IDLE_PERCENT:
                break
        os.sync()

    def _start_member(self, member: int) -> None:
        if self.peer.is_embedded:
            self.embedded[member] = ClientProcess(self.peer, replace(self.layout, embedded_member=member), self.log)
        else:
            self.servers[member] = _start(
                self.peer.command(self.layout, member),
                self.log,
                cwd=self.layout.folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
            )

    def _start_client(self, leader: int) -> ClientProcess:
        client = ClientProcess(self.peer, replace(self.layout, leader=leader), self.log)
        self.clients.append(client)
        client.wait_ready()
        return client

    def _agreed_leader(self) -> int | None:
        if self.peer.is_embedded:
            leaders: set[int | None] = {process.call("leader") for process in self.embedded.values()}
            return leaders.pop() if len(leaders) == 1 else None
        for member, server in self.servers.items():
            if server.poll() is not None:
                raise PeerFailed(f"member {member} has exited: {_last_line(self.log)}")
        return self.peer.leader(self.layout)
