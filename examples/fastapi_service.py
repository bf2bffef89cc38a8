"""A FastAPI service with service discovery, live settings, and sticky routing.

Each instance registers itself in the cluster, reloads its settings when they change, and redirects each user to the
instance that owns that user. Install the dependencies with `pip install '.[app]' fastapi uvicorn`, and run these
commands in three terminals:

    quorate up
    python examples/fastapi_service.py --port 8001
    python examples/fastapi_service.py --port 8002

Then try it:

    curl http://127.0.0.1:8001/greet/anna
    curl --location http://127.0.0.1:8001/visits/anna   # the same instance counts, whichever port you use
    quorate put config/greeting Welcome                 # takes effect without a restart
    quorate services list greeter
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator

import msgspec
import uvicorn
from fastapi import FastAPI
from fastapi.responses import RedirectResponse

import quorate.aio
from quorate.services import HTTPCheck

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
SERVICE = "greeter"
DRAIN_SECONDS = 0.5  # time for clients to switch to other instances before this one stops


class Settings(msgspec.Struct):
    """The settings, read from the keys config/greeting and config/excited."""

    greeting: str = "Hello"
    excited: bool = True


def create_app(url: str, host: str, port: int) -> FastAPI:
    """Create the application for the instance at this host and port."""

    @contextlib.asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with (
            quorate.aio.connect(url) as client,
            client.mapping("config/", type=Settings) as settings,
            client.services.register(SERVICE, host, port, check=HTTPCheck("/health")) as registration,
        ):
            app.state.client = client
            app.state.settings = settings
            app.state.registration = registration
            yield

    app = FastAPI(lifespan=lifespan)
    visits: Counter[str] = Counter()  # in memory, for the users that this instance owns

    @app.get("/health")
    async def health() -> dict[str, bool]:
        return {"healthy": True}

    @app.get("/greet/{name}")
    async def greet(name: str) -> dict[str, str]:
        settings = app.state.settings.value  # a consistent snapshot of all settings
        return {"message": f"{settings.greeting}, {name}{'!' if settings.excited else '.'}"}

    @app.get("/visits/{name}", response_model=None)
    async def visit(name: str) -> dict[str, int | str] | RedirectResponse:
        owner = await app.state.client.services.pick(SERVICE, key=name)  # consistent hashing
        if (owner.address, owner.port) != (host, port):
            return RedirectResponse(f"http://{owner}/visits/{name}")
        visits[name] += 1
        return {"visits": visits[name], "instance": str(owner)}

    return app


class DrainingServer(uvicorn.Server):
    """A server that drains its registration before it stops accepting connections."""

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        with contextlib.suppress(quorate.QuorateError):  # stop in an outage too
            await self.config.app.state.registration.drain(DRAIN_SECONDS)
        await super().shutdown(sockets)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--host", default="127.0.0.1", help="address to listen on and to register (default: %(default)s)"
    )
    parser.add_argument("--port", type=int, default=0, help="port to listen on (default: any free port)")
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    args = parser.parse_args()
    with quorate.connect(args.url) as client:
        client.wait_ready(math.inf)  # not in the lifespan, where uvicorn would put off SIGTERM
    # Bind first, because the app needs to know its port.
    with socket.create_server((args.host, args.port)) as listener:
        app = create_app(args.url, args.host, listener.getsockname()[1])
        DrainingServer(uvicorn.Config(app)).run(sockets=[listener])


if __name__ == "__main__":
    main()
