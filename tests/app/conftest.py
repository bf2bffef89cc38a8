"""Workers of the test app, each in its own process."""

from __future__ import annotations

import importlib
import itertools
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from api.faces import shared_node, url_of
from app.support.event_loop import LONGEST_WAIT
from app.support.interpreted import interpreted
from app.support.paths import APPS
from quorate.app import App
from quorate.testing import ProcessCluster, apps

_numbers = itertools.count(time.time_ns() // 1_000_000)  # an external server may still have the keys of earlier runs

CART_WORKER = APPS / "cart_worker.py"


class WorkerProcess:
    """A worker process."""

    def __init__(self, url: str, name: str, program: Path, ttl: float) -> None:
        self.name = name
        self.process = subprocess.Popen(
            [sys.executable, str(program), url, name, str(ttl)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def wait_ready(self) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"ready\n"

    def kill(self) -> None:
        self.process.kill()
        self._closed()

    def _closed(self) -> int:
        code = self.process.wait(60)
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()
        return code

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def stop(self) -> int:
        """Let the worker hand over its slots and end. Return its exit code."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self._closed()


@pytest.fixture(autouse=True)
def _settle_patiently(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``settle()`` and the test clock wait as long as ``until()``. Some tests have thousands of runs to finish."""
    monkeypatch.setattr(apps, "SETTLE_SECONDS", LONGEST_WAIT)
    monkeypatch.setattr(apps.AppRig.settle, "__defaults__", (LONGEST_WAIT,))


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(durability="memory") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    """The address of the cluster, or of the service that ``--over`` names."""
    if request.config.option.over is None:
        yield request.getfixturevalue("cluster").url
    else:
        with shared_node(request.config.option.over) as service:
            yield url_of(service)


@pytest.fixture
def url(address: str) -> str:
    """The URL of the cluster, with a separate namespace for each test."""
    if address.startswith("postgres"):  # the path is the database, and an app's name is unique in its schema
        return f"{address}{'&' if '?' in address else '?'}schema=test_{next(_numbers)}"
    return f"{address}/test-{next(_numbers)}"


@pytest.fixture
def start_workers(url: str) -> Iterator[Callable[..., list[WorkerProcess]]]:
    """``start_workers("w1", "w2")``: processes that are ready; they are killed at the end of the test."""
    started: list[WorkerProcess] = []

    def start(*names: str, program: Path = CART_WORKER, ttl: float = 2.0) -> list[WorkerProcess]:
        new = [WorkerProcess(url, name, program, ttl) for name in names]
        started.extend(new)
        for worker in new:
            worker.wait_ready()
        return new

    yield start
    for worker in started:
        worker.kill()


@pytest.fixture
def driver_class() -> Iterator[type]:
    """The class ``Driver``, interpreted, so that a test can patch its methods."""
    with interpreted():
        yield importlib.import_module("quorate.app.workflows.operations.driver").Driver


@pytest.fixture
def patient_handshakes(monkeypatch):
    """Give a worker as much time as it needs to greet a caller, and to write its stamp."""
    for name in "CONNECT_SECONDS", "STAMP_CHECK_SECONDS":
        monkeypatch.setattr(f"quorate.app.transport.peers.{name}", LONGEST_WAIT)


@pytest.fixture
def attempts_end_with_sessions(monkeypatch):
    """Run workers with ``frozen_seconds=0``, also those of rigs."""
    monkeypatch.setitem(App.run.__kwdefaults__, "frozen_seconds", 0)
