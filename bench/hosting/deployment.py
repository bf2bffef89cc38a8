"""The processes of one scenario: workers, which are restarted if they exit, and one sender."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from hosting.databases import Database
from hosting.log import LOG, PROCESS, URL
from peers.durable.common import BENCH, process

WORKERS = 3
RESTART_SECONDS = 1.0


class System(NamedTuple):
    module: str
    database: Callable[[bool], contextlib.AbstractAsyncContextManager[Database]]
    python: str = sys.executable


class Deployment:
    """Starts the processes. The workers are killed when ``stack`` is closed."""

    def __init__(self, system: System, database: Database, log: Path, stack: contextlib.ExitStack) -> None:
        self.database = database
        self.log = log
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        """The workers that should be running. Each leads a process group."""
        self.restarts = 0
        self._command = [system.python, "-m", "hosting.program", system.module]
        self._stack = stack
        self._numbers = itertools.count(1)
        self._sender_lock = asyncio.Lock()

    def start_worker(self) -> None:
        name = f"worker-{next(self._numbers)}"
        self.workers[name] = self._stack.enter_context(process(*self._command, "work", **self._environment(name)))

    async def supervise(self) -> None:
        while True:
            await asyncio.sleep(RESTART_SECONDS)
            for name in [name for name, worker in self.workers.items() if worker.poll() is not None]:
                del self.workers[name]
                self.restarts += 1
                self.start_worker()

    async def start_sender(self) -> None:
        environment = os.environ | self._environment("sender")
        self._sender = await asyncio.create_subprocess_exec(
            *self._command, "send", cwd=BENCH, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    async def ask_sender(self, *request: object) -> Any:
        """Return the reply to one of the requests in `program.py`."""
        assert self._sender.stdin is not None
        assert self._sender.stdout is not None
        async with self._sender_lock:
            self._sender.stdin.write(f"{json.dumps(request)}\n".encode())
            if not (line := await self._sender.stdout.readline()):
                raise self.failure("the sender has exited")
            return json.loads(line)

    def failure(self, message: str) -> RuntimeError:
        """Return an error with the last output of each process."""
        outputs = [f"{path.stem}: {path.read_text('utf-8')[-1000:]}" for path in sorted(self.log.parent.glob("*.log"))]
        return RuntimeError("\n".join([message, *outputs]))

    async def kill_sender(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._sender.kill()
        await self._sender.wait()

    def _environment(self, name: str) -> dict[str, str]:
        return {LOG: str(self.log), URL: self.database.url, PROCESS: name}
