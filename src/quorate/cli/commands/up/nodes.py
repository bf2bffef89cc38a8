"""The node processes of ``quorate up``. A single thread polls their status and restarts the ones that exit."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from quorate._process.system import wait_readable
from quorate.cli.data.cluster_directory import ClusterDirectory, NodeLayout
from quorate.cli.processes.children import Child, signal_name, stop_all
from quorate.engine.python import python_module
from quorate.errors import QuorateError

__all__ = ["Nodes"]

STATUS_SECONDS: Final = 0.5
"""The interval between status requests."""
POLL_SECONDS: Final = 0.1
STOP_SECONDS: Final = 5.0
"""The time that a node has to exit before it is killed."""
CRASH_LOOP_SECONDS: Final = 2.0
"""A node that fails this soon after its start will probably fail again. Being killed by a signal does not count."""
CRASHES_MAX: Final = 3

Report = Callable[..., object]


class CrashLoop(QuorateError):
    """A node keeps failing. The message has its last log line."""


class NodeProcess(Child):
    """The process of one node, and the socket on which it reports its status."""

    def __init__(self, layout: NodeLayout, arguments: list[str], report: Report) -> None:
        self.layout: Final = layout
        self._arguments = arguments
        self._report = report
        self._crashes = 0
        super().__init__()

    def spawn(self) -> subprocess.Popen[bytes]:
        self.connection, child_end = socket.socketpair()
        self.connection.setblocking(False)
        self.status: dict[str, Any] = {}
        """Empty until the new process has answered."""
        self._is_request_pending = False
        self._received = b""
        self._log_offset = self.layout.log.stat().st_size if self.layout.log.exists() else 0
        environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        with child_end, self.layout.log.open("ab") as log:
            return subprocess.Popen(
                [*python_module("quorate"), "serve", *self._arguments,
                 "--attend", str(child_end.fileno()), str(os.getpid())],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=[child_end.fileno()], env=environment,
                start_new_session=True,  # so that Ctrl-C reaches only this process, which then stops the nodes
            )  # fmt: skip

    def handle_exit(self, code: int) -> bool:
        name, log = self.layout.name, self.layout.log
        reason = f"killed by {signal_name(-code)}" if code < 0 else f"ended with exit code {code}"
        self._report("ended", node=name, process=self.process.pid, reason=reason)
        self.connection.close()
        if self.age >= CRASH_LOOP_SECONDS:
            self._crashes = 0
        elif code > 0:
            self._crashes += 1
            if self._crashes >= CRASHES_MAX or self.starts == 1:
                raise CrashLoop(
                    f"node {name} keeps failing: {last_line(log, self._log_offset) or reason}. Its log: {log}"
                )
        return True

    def request_status(self) -> None:
        if not self._is_request_pending:
            with contextlib.suppress(OSError):
                self.connection.send(b"?")
                self._is_request_pending = True

    def receive_status(self) -> None:
        try:
            self._received += self.connection.recv(1 << 16)
        except OSError:
            return
        *lines, self._received = self._received.split(b"\n")
        for line in lines:
            self.status, self._is_request_pending = json.loads(line), False


def last_line(log: Path, offset: int) -> str:
    """Return the last line that a log has after ``offset``, or an empty string."""
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(offset)
        lines = file.read()[-4096:].decode(errors="replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "")
    return ""


class Nodes:
    """All nodes of a directory. Leaving the context stops them.

    ``report(event, **fields)`` is called for the events ``started`` (node, process, address), ``leader`` (node, term),
    ``ended`` (node, process, reason) and ``restarted`` (node, process).
    """

    def __init__(self, directory: ClusterDirectory, report: Report, settings: list[str]) -> None:
        self.children: Final[list[NodeProcess]] = []
        self._report = report
        self._leader: tuple[str, int] | None = None
        self._status_due_at = 0.0
        members = ",".join(f"{node.name}={node.address}" for node in directory.nodes)
        try:
            for node in directory.nodes:
                arguments = ["--name", node.name, "--members", members, "--data-dir", str(node.data_dir), *settings]
                self.children.append(NodeProcess(node, arguments, report))
                report("started", node=node.name, process=self.children[-1].process.pid, address=node.address)
        except BaseException:
            self.stop()
            raise

    @property
    def leader(self) -> str | None:
        """The latest known leader."""
        return self._leader[0] if self._leader else None

    def poll(self) -> None:
        """Wait briefly for events and handle them. Raise CrashLoop if a node keeps failing."""
        now = time.monotonic()
        if now >= self._status_due_at:
            self._status_due_at = now + STATUS_SECONDS
            for child in self.children:
                child.request_status()
        ready = wait_readable([child.connection for child in self.children], POLL_SECONDS)
        for child in self.children:
            if child.connection in ready:
                child.receive_status()
            if child.restart_if_exited():
                self._report("restarted", node=child.layout.name, process=child.process.pid)
            elif child.connection in ready and not child.status:
                time.sleep(0.01)  # the connection is closed, and the process is about to exit
        self._update_leader()

    def _update_leader(self) -> None:
        """Find the leader of the newest known term, and report it once."""
        # A node that has just restarted cannot lead yet, although the others may still say so.
        starting = {child.layout.name for child in self.children if not child.status}
        leaders = [
            (status["term"], status["leader"])
            for child in self.children
            if (status := child.status).get("leader") and status["leader"] not in starting
        ]
        term, name = max(leaders, default=(0, None))
        if name is not None and self._leader != (name, term):
            self._leader = (name, term)
            self._report("leader", node=name, term=term)

    def stop(self) -> None:
        """Stop all nodes."""
        stop_all(self.children, STOP_SECONDS)
        for child in self.children:
            child.connection.close()

    def __enter__(self) -> Nodes:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()
