"""``quorate app run --http``: liveness, readiness and metrics of one worker, or of the workers of a supervisor.

The server runs in its own threads, so it also answers while user code blocks the event loop. A supervisor queries its
workers over Unix sockets.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, Final

from quorate.app import Running
from quorate.errors import ConfigError, Unreachable
from quorate.node.health import Health
from quorate.node.metrics import MISSING

__all__ = ["supervisor_server", "worker_server"]

LOOP_SECONDS: Final = 3.0
"""A worker is not live if its event loop does not answer within this time."""
REQUEST_SECONDS: Final = LOOP_SECONDS + 1.0


def worker_server(address: str, running: Running) -> Health:
    """Return the server of the worker in the current event loop."""
    loop = asyncio.get_running_loop()

    def live() -> bool:
        answered = threading.Event()
        loop.call_soon_threadsafe(answered.set)
        return answered.wait(LOOP_SECONDS)

    def ready(timeout: float) -> None:
        if not running.is_ready:
            raise Unreachable("the worker is starting, is stopping, or has lost contact with the cluster")

    return Health(address, live=live, ready=ready, metrics=lambda: _prometheus().generate_latest())


def supervisor_server(address: str, paths: Sequence[str]) -> Health:
    """Return the server for the workers that listen at these paths."""

    def get_all(page: str) -> list[tuple[int, bytes]]:
        with ThreadPoolExecutor(min(len(paths), 32)) as threads:
            return list(threads.map(lambda path: _get(path, page), paths))

    def live() -> bool:
        return all(status != 503 for status, _ in get_all("/live"))  # the supervisor replaces a worker that has exited

    def ready(timeout: float) -> None:
        for number, (status, body) in enumerate(get_all("/ready"), 1):
            if status != 200:
                reason = json.loads(body)["reason"] if body else "the worker does not answer"
                raise Unreachable(f"process {number}: {reason}")

    return Health(address, live=live, ready=ready, metrics=lambda: _merge(get_all("/metrics")))


def _get(path: str, page: str) -> tuple[int, bytes]:
    """Return the status and the body of a worker's response. The status is 0 if the worker is not running."""
    with contextlib.closing(http.client.HTTPConnection("worker")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(REQUEST_SECONDS)
        try:
            connection.sock.connect(path)
            connection.request("GET", page)
            with connection.getresponse() as response:
                return response.status, response.read()
        except (TimeoutError, BlockingIOError):
            return 503, b""
        except (OSError, http.client.HTTPException):
            return 0, b""


def _merge(responses: list[tuple[int, bytes]]) -> bytes:
    """Label the samples of each process with its number. A sum would drop whenever a process restarts."""
    prometheus = _prometheus()
    families: dict[str, Any] = {}
    for number, (status, body) in enumerate(responses, 1):
        for family in prometheus.parser.text_string_to_metric_families(body.decode() if status == 200 else ""):
            samples, family.samples = family.samples, []
            families.setdefault(family.name, family).samples += [
                sample._replace(labels={**sample.labels, "process": str(number)}) for sample in samples
            ]
    return bytes(prometheus.generate_latest(SimpleNamespace(collect=families.values)))


def _prometheus() -> Any:
    try:
        import prometheus_client.parser
    except ImportError:
        raise ConfigError(MISSING) from None
    return prometheus_client
