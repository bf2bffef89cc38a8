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
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, Final

from quorate.app import Running
from quorate.app.health.metrics import merge_processes
from quorate.app.health.queue_metrics import collect_queues
from quorate.app.health.status import QueueLoad
from quorate.errors import ConfigError, Unreachable
from quorate.node.reports.health import Health
from quorate.node.reports.metrics import MISSING

__all__ = ["queue_server", "supervisor_server", "worker_server"]

LOOP_SECONDS: Final = 3.0
"""A worker is not live if its event loop does not answer within this time."""
REQUEST_SECONDS: Final = LOOP_SECONDS + 1.0


def worker_server(address: str, workers: Sequence[Running]) -> Health:
    """Return the server of the workers in the current event loop, one for each app."""
    loop = asyncio.get_running_loop()

    def live() -> bool:
        answered = threading.Event()
        loop.call_soon_threadsafe(answered.set)
        return answered.wait(LOOP_SECONDS)

    def ready(timeout: float) -> None:
        if not all(worker.is_ready for worker in workers):
            raise Unreachable("the worker is starting, is stopping, or has lost contact with the cluster")

    return Health(address, live=live, ready=ready, metrics=lambda: _prometheus().generate_latest())


def queue_server(address: str, app: str, read: Callable[[], Coroutine[Any, Any, list[QueueLoad]]]) -> Health:
    """Return a server with only the metrics of an app's queues. A scrape calls ``read`` in the current event loop."""
    loop, prometheus = asyncio.get_running_loop(), _prometheus()

    def metrics() -> bytes:
        queues = asyncio.run_coroutine_threadsafe(read(), loop).result()
        return bytes(prometheus.generate_latest(SimpleNamespace(collect=lambda: collect_queues({app: queues}))))

    return Health(address, live=lambda: True, ready=lambda timeout: None, metrics=metrics)


def supervisor_server(address: str, paths: Sequence[str], crashes: Callable[[], Sequence[int]]) -> Health:
    """Return the server for the workers that listen at these paths. ``crashes`` returns how often each has exited."""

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

    def metrics() -> bytes:
        with ThreadPoolExecutor(1) as thread:  # a process that hangs must not delay the scrape twice
            readiness = thread.submit(get_all, "/ready")
            return _merge(get_all("/metrics"), readiness.result(), crashes())

    return Health(address, live=live, ready=ready, metrics=metrics)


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
        except TimeoutError, BlockingIOError:
            return 503, b""
        except OSError, http.client.HTTPException:
            return 0, b""


def _merge(metrics: list[tuple[int, bytes]], readiness: list[tuple[int, bytes]], crashes: Sequence[int]) -> bytes:
    """Return the metrics of all processes, and those about the processes, which a dead one cannot report itself."""
    prometheus = _prometheus()
    ready = prometheus.core.GaugeMetricFamily(
        "quorate_app_process_ready", "Whether the process runs and its worker has joined.", labels=["process"]
    )
    restarts = prometheus.core.CounterMetricFamily(
        "quorate_app_process_restarts", "How often the process has exited and was restarted.", labels=["process"]
    )
    for number, (status, _) in enumerate(readiness, 1):
        ready.add_metric([str(number)], status == 200)
    for number, count in enumerate(crashes, 1):
        restarts.add_metric([str(number)], count)
    texts = {str(number): body.decode() for number, (status, body) in enumerate(metrics, 1) if status == 200}
    families = [*merge_processes(texts), ready, restarts]
    return bytes(prometheus.generate_latest(SimpleNamespace(collect=lambda: families)))


def _prometheus() -> Any:
    try:
        import prometheus_client.core
    except ImportError:
        raise ConfigError(MISSING) from None
    return prometheus_client
