"""Restate: one server, and a worker under Granian. The caller posts over a Unix socket."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import restate

from common.private_network import require_isolation
from peers.durable.common import (
    CHILDREN,
    PARENTS,
    RETENTION,
    Run,
    System,
    free_port,
    held_step,
    process,
    python,
    until,
    when_ready,
)
from peers.http_client import Http

JSON = "content-type: application/json"
SETTINGS = {"RESTATE_DISABLE_TELEMETRY": "true", "RESTATE_DEFAULT_NUM_PARTITIONS": "1"}
"""One partition is one log, as in Quorate. On two cores, the default of 24 takes twice the processor time for a run."""


async def add(total: int) -> int:
    return total + 1


async def count(context: Any, steps: int) -> int:
    total = 0
    for _ in range(steps):
        total = await context.run_typed("add", add, total=total)
    return total


async def hold(context: Any, path: str) -> None:
    await context.run_typed("hold", held_step, path=path)


def create_app() -> Any:
    workflow, service = restate.Workflow("Workflow"), restate.Service("Service")
    seconds = os.environ.get(RETENTION)
    workflow.main(workflow_retention=timedelta(seconds=float(seconds)) if seconds else None)(count)

    async def count_once(context: Any, steps: int) -> int:
        return await count(context, steps)

    async def parent(context: Any, steps: int) -> int:
        children = [context.service_call(child_handler, arg=steps) for _ in range(CHILDREN)]
        return max([int(await child) for child in children])

    child_handler = service.handler()(count_once)
    service.handler()(parent)
    service.handler()(hold)
    return restate.app([workflow, service])


@contextlib.asynccontextmanager
async def serve(program: str, folder: Path) -> AsyncIterator[System]:
    require_isolation("Restate")
    port = free_port()
    granian = f"granian --interface asginl --http 2 --loop uvloop --host 127.0.0.1 --port {port} --log-level critical"
    worker = [*granian.split(), "--factory", "peers.durable.restate:create_app"]
    server = "--listen-mode unix --bind-ip 127.0.0.1 --advertised-host 127.0.0.1 --node-name one --log-filter error"
    settings = SETTINGS | {"RESTATE_DEFAULT_RETRY_POLICY__INITIAL_INTERVAL": "10ms"}
    if seconds := os.environ.get(RETENTION):
        settings["RESTATE_WORKER__CLEANUP_INTERVAL"] = f"{seconds}s"
    admin, ingress = Http(folder / "one" / "admin.sock"), Http(folder / "one" / "ingress.sock")

    async def as_workflow(steps: int) -> int:
        return int(await ingress.post(f"/Workflow/{uuid.uuid4()}/count", JSON, str(steps)))

    async def as_service(steps: int) -> int:
        return int(await ingress.post("/Service/count_once", f"{JSON}\r\nidempotency-key: {uuid.uuid4()}", str(steps)))

    async def as_parent(steps: int) -> int:
        return int(await ingress.post("/Service/parent", f"{JSON}\r\nidempotency-key: {uuid.uuid4()}", str(steps)))

    async def workloads() -> dict[str, list[Run]]:
        return {PARENTS: [as_parent]}

    with contextlib.ExitStack() as stack:

        async def start_held(paths: list[str]) -> None:
            stack.enter_context(python(*worker))  # shares the port, as if behind a load balancer
            await until(lambda: _listeners(port) > listeners)
            for path in paths:
                await ingress.post("/Service/hold/send", JSON, json.dumps(path))

        stack.enter_context(python(*worker))
        stack.enter_context(process(program, *server.split(), f"--base-dir={folder}", **settings))
        await when_ready(lambda: admin.post("/deployments", JSON, json.dumps({"uri": f"http://127.0.0.1:{port}"})))
        await when_ready(lambda: as_workflow(1))
        listeners = _listeners(port)
        version = subprocess.check_output([program, "--version"], text=True).split()[1]
        yield System(
            f"Restate {version}", "each step, on one server with one partition",
            {"workflow": as_workflow, "service with an idempotency key": as_service}, start_held,
            "the server retries on a second worker, after 10 ms", workloads=workloads, erases=True,
        )  # fmt: skip


def _listeners(port: int) -> int:
    return Path("/proc/self/net/tcp").read_text().count(f":{port:04X} 00000000:0000 0A")
