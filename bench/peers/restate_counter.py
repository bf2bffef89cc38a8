"""The counter of stored_state.py as a virtual object of Restate, and the servers that run it."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import restate

from common.private_network import require_isolation
from common.processes import BENCH
from peers.durable.restate import SETTINGS
from peers.http_client import Http, when_ready
from quorate.testing.processes import reserve_port

counter = restate.VirtualObject("Counter")


async def add(context: Any) -> int:
    total: int = (await context.get("total") or 0) + 1
    context.set("total", total)
    return total


counter.handler()(add)
app = restate.app([counter])


@contextlib.contextmanager
def _process(command: str, *arguments: str, **environment: str) -> Iterator[None]:
    with subprocess.Popen(
        [command, *arguments], cwd=BENCH, env=os.environ | environment, stdout=subprocess.DEVNULL
    ) as process:
        try:
            yield
        finally:
            process.terminate()


@contextlib.asynccontextmanager
async def serve(program: str, asgi: str, folder: Path) -> AsyncIterator[Callable[[str], Awaitable[Any]]]:
    """Start one Restate server and one worker, and yield a function that increments a key idempotently."""
    require_isolation("Restate")
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
    worker = {
        "granian": f"--interface asginl --http 2 --loop uvloop --host 127.0.0.1 --port {port} --workers-kill-timeout 2",
        "hypercorn": f"--worker-class uvloop --bind 127.0.0.1:{port} --log-level error",
    }[asgi]
    server = "--listen-mode unix --bind-ip 127.0.0.1 --advertised-host 127.0.0.1 --node-name one --log-filter error"
    with (
        _process(sys.executable, "-m", asgi, *worker.split(), "peers.restate_counter:app"),
        _process(program, *server.split(), f"--base-dir={folder}", **SETTINGS),
    ):
        admin, ingress = Http(folder / "one" / "admin.sock"), Http(folder / "one" / "ingress.sock")
        deployment = json.dumps({"uri": f"http://127.0.0.1:{port}"})

        def increment(key: str) -> Awaitable[Any]:
            return ingress.post(f"/Counter/{key}/add", f"idempotency-key: {uuid.uuid4()}")

        await when_ready(lambda: admin.post("/deployments", "content-type: application/json", deployment))
        await when_ready(lambda: increment("first"))
        yield increment
