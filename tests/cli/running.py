"""Helpers to run commands.

``invoke`` runs a command in this process, because starting Python takes longer than most commands. ``Command`` is a
process that runs for a while. Tests read its output line by line, and it is cleaned up at the end.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import logging
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from click.testing import CliRunner, Result

from polling import until as until
from quorate.cli import main

QUORATE = [sys.executable, "-m", "quorate"]
PATIENCE = 60.0
"""Seconds to wait for an event on a busy machine."""


def _is_installed(name: str) -> bool:
    """Return whether a module belongs to Quorate or a library. A second import would duplicate its classes."""
    package = name.partition(".")[0]
    file = getattr(sys.modules.get(name), "__file__", None) or getattr(sys.modules.get(package), "__file__", None)
    return package == "quorate" or package in sys.stdlib_module_names or "site-packages" in Path(file or "").parts


def invoke(*arguments: str, cwd: Path, **environment: str) -> Result:
    """Run a command in this process as a shell does in ``cwd``, without the settings of this process."""
    own = {name: None for name in os.environ if name.startswith("QUORATE_")}
    log = logging.getLogger("quorate")
    state = log.handlers[:], log.propagate, log.level
    modules, path, before = set(sys.modules), sys.path[:], os.getcwd()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    os.chdir(cwd)
    try:
        return CliRunner().invoke(main, arguments, env={**own, **environment}, catch_exceptions=False)
    finally:
        os.chdir(before)
        sys.path[:] = path
        for name in [name for name in set(sys.modules) - modules if not _is_installed(name)]:
            del sys.modules[name]  # a module of this test; a later test may use the same name
        log.handlers[:], log.propagate, log.level = state
        for number, handler in handlers.items():  # uvloop leaves its own handlers
            signal.signal(number, handler)


class Command:
    """A running command. Its output and error lines come through one queue, and leaving the context kills it."""

    def __init__(self, *arguments: str, cwd: Path, python: str | None = None, **environment: str) -> None:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.process = subprocess.Popen(
            [*(QUORATE if python is None else [python, "-m", "quorate"]), *arguments],
            cwd=cwd,
            env={**clean, "PYTHONUNBUFFERED": "1", **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.seen: list[str] = []
        self._lines: queue.Queue[str | None] = queue.Queue()
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        self._threads = [
            threading.Thread(target=self._read, args=(stream,), daemon=True)
            for stream in (self.process.stdout, self.process.stderr)
        ]
        for thread in self._threads:
            thread.start()

    def _read(self, stream: IO[str]) -> None:
        with stream:
            for line in stream:
                self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def lines(self) -> Iterator[str]:
        """Yield further lines until the command ends. Fail if none comes in time."""
        ends = 0
        while ends < 2:
            try:
                line = self._lines.get(timeout=PATIENCE)
            except queue.Empty:
                raise AssertionError(f"nothing more came; until then: {self.seen}") from None
            if line is None:
                ends += 1
                continue
            self.seen.append(line)
            yield line

    def line(self, part: str) -> str:
        """Return the next line that contains ``part``."""
        for line in self.lines():
            if part in line:
                return line
        raise AssertionError(f"{part!r} did not come: {self.seen}")

    def event(self, name: str, **wanted: Any) -> dict[str, Any]:
        """Return the next event with this name and these fields, for a command that prints JSON."""
        for line in self.lines():
            report: dict[str, Any] = json.loads(line)
            if report["event"] == name and all(report.get(field) == value for field, value in wanted.items()):
                return report
        raise AssertionError(f"{name!r} did not come: {self.seen}")

    def end(self, number: int = signal.SIGTERM) -> int:
        """Send a signal, and return the exit code."""
        self.process.send_signal(number)
        return self.process.wait(PATIENCE)

    def __enter__(self) -> Command:
        return self

    def __exit__(self, *exception: object) -> None:
        self.process.kill()
        self.process.wait()
        for thread in self._threads:
            thread.join(PATIENCE)


def is_alive(process: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    with contextlib.suppress(OSError):
        state = Path(f"/proc/{process}/stat").read_text(encoding="utf-8").rpartition(") ")[2][0]
        return state != "Z"
    return False


class _Local(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=PATIENCE)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(PATIENCE)
        self.sock.connect(self.path)


def is_listening(path: str) -> bool:
    """Return whether a Unix socket accepts connections. Its file exists a moment earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


def fetch(path: str, target: str, method: str = "GET") -> tuple[int, bytes]:
    """Send an HTTP request over a Unix socket. Return the status code and the body."""
    connection = _Local(path)
    with contextlib.closing(connection):
        connection.request(method, target)
        answer = connection.getresponse()
        return answer.status, answer.read()
