"""The auction house without other servers: each replica is a node and a worker, and has a volume.

examples/deploy/kubernetes-embedded.yaml runs it. This is all of its administration:

    kubectl scale statefulset auction --replicas 7
"""

import asyncio
import logging
import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import uvicorn
from auction import app
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

import quorate
import quorate.aio

node = quorate.aio.Node(  # it takes the host's name, and the secret in QUORATE_SECRET
    peers=os.environ["QUORATE_PEERS"],
    size=int(os.environ["QUORATE_SIZE"]),
    cluster=os.environ.get("QUORATE_CLUSTER"),
    zone=os.environ.get("QUORATE_ZONE"),
    listen=os.environ["QUORATE_LISTEN"],
    data_dir=os.environ["QUORATE_DATA_DIR"],
    config=quorate.RaftConfig(heartbeat_ms=100, election_timeout_min_ms=1000, election_timeout_max_ms=2000),
)
worker = app.run(node, ttl=10)


async def work() -> None:
    await node.wait_ready(math.inf)
    async with worker:
        await asyncio.Future()


@asynccontextmanager
async def lifespan(api: Starlette) -> AsyncIterator[None]:
    """Start without waiting for the other replicas. On SIGTERM, hand over the keys, and then stop the node."""
    async with node:
        api.state.work = asyncio.create_task(work())
        yield
        api.state.work.cancel()
        with suppress(asyncio.CancelledError):
            await api.state.work


async def live(request: Request) -> Response:
    return Response(status_code=200 if node.running and not api.state.work.done() else 503)


async def ready(request: Request) -> Response:
    return Response(status_code=200 if worker.is_ready else 503)


api = Starlette(routes=[Route("/live", live), Route("/ready", ready)], lifespan=lifespan)

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    host, _, port = os.environ["QUORATE_HTTP"].rpartition(":")
    uvicorn.run(api, host=host.strip("[]"), port=int(port), access_log=False)
