"""A Flask service with service discovery, live settings, and sticky routing.

Each instance registers itself in the cluster, reloads its settings when they change, and redirects each user to the
instance that owns that user. Install the dependencies with `pip install '.[app]' flask`, and run these
commands in three terminals:

    quorate up
    python examples/flask_service.py --port 8001
    python examples/flask_service.py --port 8002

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
import signal
import threading
from collections import Counter

import msgspec
from flask import Flask, redirect
from flask.typing import ResponseReturnValue
from werkzeug.serving import make_server

import quorate
from quorate.services import HTTPCheck

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
SERVICE = "greeter"
DRAIN_SECONDS = 0.5  # time for clients to switch to other instances before this one stops


class Settings(msgspec.Struct):
    """The settings, read from the keys config/greeting and config/excited."""

    greeting: str = "Hello"
    excited: bool = True


def create_app(client: quorate.Client, settings: quorate.LiveMapping[Settings]) -> Flask:
    """Create the application. The caller must set ``app.config["ENDPOINT"]`` to its host and port."""
    app = Flask(__name__)
    visits: Counter[str] = Counter()  # in memory, for the users that this instance owns
    visits_lock = threading.Lock()

    @app.get("/health")
    def health() -> ResponseReturnValue:
        return {"healthy": True}

    @app.get("/greet/<name>")
    def greet(name: str) -> ResponseReturnValue:
        current = settings.value  # a consistent snapshot of all settings
        return {"message": f"{current.greeting}, {name}{'!' if current.excited else '.'}"}

    @app.get("/visits/<name>")
    def visit(name: str) -> ResponseReturnValue:
        owner = client.services.pick(SERVICE, key=name)  # consistent hashing
        if (owner.address, owner.port) != app.config["ENDPOINT"]:
            return redirect(f"http://{owner}/visits/{name}")
        with visits_lock:
            visits[name] += 1
            return {"visits": visits[name], "instance": str(owner)}

    return app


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
        client.wait_ready(math.inf)
        app = create_app(client, client.mapping("config/", type=Settings))
        server = make_server(args.host, args.port, app, threaded=True)
        endpoint = app.config["ENDPOINT"] = (args.host, server.server_port)
        with client.services.register(SERVICE, *endpoint, check=HTTPCheck("/health")) as registration:

            def stop() -> None:
                with contextlib.suppress(quorate.QuorateError):  # stop in an outage too
                    registration.drain(DRAIN_SECONDS)
                server.shutdown()

            # shutdown() waits for serve_forever() to return, so it must run in another thread.
            for signum in (signal.SIGTERM, signal.SIGINT):
                signal.signal(signum, lambda *_: threading.Thread(target=stop).start())
            server.serve_forever()


if __name__ == "__main__":
    main()
