"""Processes that tests start and control: one JSON object a line for each request, and one for each reply.

The first request has the settings of the child, which replies when it is ready. :class:`Child` is the side of the test.
A module that runs as a child calls :func:`serve_requests`, so it ends when its standard input does: at the latest when
the parent has ended for any reason.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, Final

from quorate._process import system
from quorate.engine.python import python_module
from quorate.errors import NodeFailed, QuorateError, RequestTimeout

__all__ = ["Child", "ChildFailed", "die_with_parent", "error_reply", "send_reply", "serve_requests"]

PARENT: Final = "QUORATE_TEST_PARENT"
"""The environment variable with the process id of the parent."""
EXIT_SECONDS: Final = 10.0

Message = dict[str, Any]


# In the child


def die_with_parent() -> None:
    """Have this process killed when the test that started it ends."""
    system.die_with_parent(int(os.environ.get(PARENT, "-1")))


def send_reply(reply: Message) -> None:
    """Write one line to the parent."""
    print(json.dumps(reply, default=str), flush=True)


def error_reply(error: BaseException) -> Message:
    """Return the reply that raises ChildFailed in the parent."""
    return {"error": f"{type(error).__name__}: {error}"}


def serve_requests(
    answer: Callable[[Message], Message], describe: Callable[[QuorateError], Message] = error_reply
) -> None:
    """Answer each request until standard input ends. ``describe`` makes the reply for an error of Quorate."""
    for line in sys.stdin:
        try:
            reply = answer(json.loads(line))
        except QuorateError as error:
            reply = describe(error)
        send_reply(reply)


# In the test


class ChildFailed(NodeFailed):
    """A child replied with an error. ``reply`` is the whole reply."""

    def __init__(self, name: str, reply: Message) -> None:
        super().__init__(f"{name}: {reply['error']}")
        self.reply = reply


class Child:
    """A module of Quorate that runs as a process, as often as it is started."""

    def __init__(self, name: str, module: str) -> None:
        self.name = name
        self.process: subprocess.Popen[bytes] | None = None
        self.paused = False
        self._module = module
        self._guard: system.ChildGuard | None = None
        self._buffer = b""
        self._replies_due = 0

    @property
    def running(self) -> bool:
        """Whether there is a process. It may be paused."""
        if self.process is not None and self.process.poll() is None:
            return True
        self._release_guard()
        return False

    def _release_guard(self) -> None:
        if self._guard is not None:
            self._guard.release()

    def start(self, settings: Message, *, environment: Mapping[str, str] = {}, errors: IO[bytes] | None = None) -> None:
        """Start the process, with the settings as its first request. Standard error goes to the file ``errors``."""
        # The child imports the same package, even if a test has changed sys.path.
        path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")]).rstrip(os.pathsep)
        self._buffer, self._replies_due, self.paused = b"", 0, False
        self.process = subprocess.Popen(
            python_module(self._module),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            env={**os.environ, "PYTHONPATH": path, PARENT: str(os.getpid()), **environment},
            bufsize=0,
            start_new_session=True,  # Ctrl-C in the terminal must not reach it
        )
        self._release_guard()
        self._guard = system.ChildGuard(self.process.pid)
        self.send(settings)

    def send(self, request: Message) -> None:
        """Send a request without waiting for the reply."""
        if self.process is None or self.process.stdin is None:
            raise NodeFailed(f"{self.name} is not running")
        try:
            self.process.stdin.write(json.dumps(request).encode() + b"\n")
        except BrokenPipeError:
            raise self._exited() from None
        self._replies_due += 1

    def reply(self, timeout: float) -> Message:
        """Wait for the reply to the last request, and drop those to earlier ones. ``timeout`` is for each reply.

        Raises ChildFailed if the reply is an error, and NodeFailed if the process has ended.
        """
        while True:
            reply = self._next_reply(timeout)
            self._replies_due -= 1
            if self._replies_due == 0:
                break
        if "error" in reply:
            raise ChildFailed(self.name, reply)
        return reply

    def _next_reply(self, timeout: float) -> Message:
        if self.process is None or self.process.stdout is None:
            raise NodeFailed(f"{self.name} is not running")
        deadline = time.monotonic() + timeout
        descriptor = self.process.stdout.fileno()
        while b"\n" not in self._buffer:
            if not system.wait_readable([descriptor], deadline - time.monotonic()):
                raise RequestTimeout(f"{self.name} did not answer within {timeout:g} s")
            data = os.read(descriptor, 1 << 16)
            if not data:
                raise self._exited()
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        reply: Message = json.loads(line)
        return reply

    def _exited(self) -> NodeFailed:
        return NodeFailed(f"{self.name} has exited; its error output says why")

    def ask(self, request: Message, timeout: float) -> Message:
        """Send a request and wait for its reply."""
        if not self.running or self.paused:
            raise NodeFailed(f"{self.name} is {'paused' if self.paused else 'not running'}")
        self.send(request)
        return self.reply(timeout)

    def pause(self) -> None:
        """Pause the process with SIGSTOP, and wait for that. Its threads go on until one of them takes the signal."""
        self._signal(signal.SIGSTOP)
        if not self.paused and self.process is not None and self.running:
            system.wait_stopped(self.process.pid, EXIT_SECONDS)
        self.paused = True

    def resume(self) -> None:
        """Continue the process with SIGCONT."""
        self._signal(signal.SIGCONT)
        self.paused = False

    def _signal(self, number: int) -> None:
        if self.running and self.process is not None:
            self.process.send_signal(number)

    def close_input(self) -> None:
        """Let the process end in an orderly way, and do not wait for it."""
        if self.process is not None and self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.close()

    def stop(self, *, kill: bool = False) -> None:
        """End the process in an orderly way, or with ``kill`` at once, and wait until it has ended."""
        process = self.process
        if process is None:
            return
        if kill or self.paused:
            process.kill()
        self.close_input()
        if process.stdout is not None:
            with contextlib.suppress(OSError):
                process.stdout.close()
        try:
            process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        self._release_guard()
        self.process, self.paused = None, False
