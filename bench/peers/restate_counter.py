"""The counter of stored_state.py as a virtual object of Restate, and the servers that run it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import restate

from quorate.testing.processes import reserve_port

START_SECONDS = 120.0

counter = restate.VirtualObject("Counter")


async def add(context: Any) -> int:
    total: int = (await context.get("total") or 0) + 1
    context.set("total", total)
    return total


counter.handler()(add)
app = restate.app([counter])


class Http:
    """Posts over open connections to a Unix socket. A full client would take processor time from Restate."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def post(self, path: str, header: str, body: str = "") -> Any:
        reader, writer = self._idle.pop() if self._idle else await asyncio.open_unix_connection(self._path)
        request = f"POST {path} HTTP/1.1\r\nhost: localhost\r\n{header}\r\ncontent-length: {len(body)}\r\n\r\n{body}"
        writer.write(request.encode())
        head = await reader.readuntil(b"\r\n\r\n")
        data = await reader.readexactly(int(head.lower().partition(b"content-length:")[2].split()[0]))
        self._idle.append((reader, writer))
        if not head.startswith(b"HTTP/1.1 2"):
            raise ConnectionError(f"Restate answered {path} with {data!r}")
        return json.loads(data)


@contextlib.contextmanager
def _process(command: str, *arguments: str, **environment: str) -> Iterator[None]:
    with subprocess.Popen(
        [command, *arguments], cwd=Path(__file__).parent, env=os.environ | environment, stdout=subprocess.DEVNULL
    ) as process:
        try:
            yield
        finally:
            process.terminate()


async def _when_ready(request: Callable[[], Awaitable[Any]]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            await request()
            return
        await asyncio.sleep(0.2)
    await request()


@contextlib.asynccontextmanager
async def serve(program: str, asgi: str, folder: Path) -> AsyncIterator[Callable[[str], Awaitable[Any]]]:
    """Start one Restate server and one worker, and yield a function that increments a key idempotently."""
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
    worker = {
        "granian": f"--interface asginl --http 2 --loop uvloop --host 127.0.0.1 --port {port} --workers-kill-timeout 2",
        "hypercorn": f"--worker-class uvloop --bind 127.0.0.1:{port} --log-level error",
    }[asgi]
    server = "--listen-mode unix --bind-ip 127.0.0.1 --advertised-host 127.0.0.1 --node-name one --log-filter error"
    with (
        _process(sys.executable, "-m", asgi, *worker.split(), "restate_counter:app"),
        _process(program, *server.split(), f"--base-dir={folder}", RESTATE_DISABLE_TELEMETRY="true"),
    ):
        admin, ingress = Http(folder / "one" / "admin.sock"), Http(folder / "one" / "ingress.sock")
        deployment = json.dumps({"uri": f"http://127.0.0.1:{port}"})

        def increment(key: str) -> Awaitable[Any]:
            return ingress.post(f"/Counter/{key}/add", f"idempotency-key: {uuid.uuid4()}")

        await _when_ready(lambda: admin.post("/deployments", "content-type: application/json", deployment))
        await _when_ready(lambda: increment("first"))
        yield increment
