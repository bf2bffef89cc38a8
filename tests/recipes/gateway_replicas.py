"""Replicas of `examples/gateway` under a real server, and callers that judge its answers."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx

import quorate
from polling import until
from python_path import python_path
from quorate.testing.processes import reserve_port

EXAMPLE = Path(__file__).parents[2] / "examples/gateway"
RATE = 20
PATIENCE = 180.0
SERVERS = {
    "uvicorn": "uvicorn probed:app --no-access-log --fd={}",
    "gunicorn": "gunicorn probed:app -k asgi -w 4 --timeout=600 --graceful-timeout=120 --bind=fd://{}",
}
PROBED = '''
"""The gateway, with a risk check that fails or hangs once for a user if the test has left a file for that."""
import asyncio, contextlib, os
import backend
from gateway import app

async def approve(user, amount, approve=backend.approve):
    with contextlib.suppress(FileNotFoundError):
        os.remove(f"fail-{user}")
        raise RuntimeError("the risk check has failed")
    with contextlib.suppress(FileNotFoundError):
        os.rename(f"hang-{user}", f"hanging-{user}")
        while os.path.exists(f"hanging-{user}"):
            with contextlib.suppress(asyncio.CancelledError):  # so that it comes to its commit without its lock
                await asyncio.sleep(0.02)
    return await approve(user, amount)

backend.approve = approve
'''


class Replicas(contextlib.ExitStack):
    """The replicas a, b and c form the cluster, and d may join it."""

    def __init__(self, folder: Path, server: str, lease: float) -> None:
        super().__init__()
        self.folder, self._server, self._lease = folder, server, lease
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.urls: dict[str, str] = {}
        self._addresses = {name: f"127.0.0.1:{self.enter_context(reserve_port()).getsockname()[1]}" for name in "abcd"}
        self._peers = ",".join(self._addresses[name] for name in "abc")
        self.cluster_url = f"quorate://{self._peers}"
        self._http = self.enter_context(httpx.Client(trust_env=False, limits=httpx.Limits(max_keepalive_connections=0)))
        self._customers = itertools.count()
        (folder / "probed.py").write_text(PROBED)

    def start(self, names: str) -> None:
        """Start replicas, and wait until they answer."""
        paths = python_path(EXAMPLE)
        for name in names:
            settings = {"NODE": name, "LISTEN": self._addresses[name], "PEERS": self._peers, "PYTHONPATH": paths}
            settings |= {"RATE": str(RATE), "LEASE": str(self._lease), "HOME": str(self.folder)}
            with socket.create_server(("127.0.0.1", 0)) as listener, (self.folder / "log").open("ab") as log:
                command = [sys.executable, "-B", "-m", *SERVERS[self._server].format(listener.fileno()).split()]
                self.processes[name] = process = subprocess.Popen(
                    command, cwd=self.folder, env=os.environ | settings, stdout=log, stderr=log,
                    pass_fds=[listener.fileno()], start_new_session=True,
                )  # fmt: skip
                self.urls[name] = f"http://127.0.0.1:{listener.getsockname()[1]}"
            self.callback(self._kill, process)
        for name in names:
            until(lambda: self._is_up(name), PATIENCE)  # noqa: B023

    def start_nodes(self, names: str) -> None:
        """Run nodes in this process in place of replicas."""
        for name in names:
            place = {"peers": self._peers.split(","), "listen": self._addresses[name], "data_dir": self.folder / name}
            self.enter_context(quorate.Node(name, **place))

    def _is_up(self, name: str) -> bool:
        assert self.processes[name].poll() is None, self.log
        return self.ask(name, "GET", "/users/0").status_code == 404

    def _kill(self, process: subprocess.Popen[bytes]) -> None:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def kill(self, name: str) -> None:
        self._kill(self.processes[name])

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        assert self.processes[name].wait(PATIENCE) in (0, -signal.SIGTERM)

    @contextlib.contextmanager
    def paused(self, name: str) -> Iterator[None]:
        group = self.processes[name].pid
        with contextlib.closing(
            sqlite3.connect(self.folder / "gateway.db", timeout=PATIENCE, autocommit=True)
        ) as database:
            database.execute("BEGIN EXCLUSIVE")  # a process that was paused with a lock of SQLite would stop all
            os.killpg(group, signal.SIGSTOP)
        yield
        os.killpg(group, signal.SIGCONT)

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def query(self, statement: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self.folder / "gateway.db", timeout=PATIENCE)) as database:
            return database.execute(statement).fetchall()

    def ask(
        self, name: str, method: str, path: str, *, customer: str = "", key: str = "", timeout: float = 5.0
    ) -> httpx.Response:
        """Send a request, by default as a new customer. Without an answer, the status is 599."""
        headers = {"X-Customer": customer or f"customer-{next(self._customers)}", "Idempotency-Key": key}
        try:
            return self._http.request(method, self.urls[name] + path, headers=headers, timeout=timeout)
        except httpx.TransportError:
            return httpx.Response(599)

    def add_credits(self, name: str, user: int, amount: int = 5, timeout: float = 5.0) -> httpx.Response:
        """Send the one request that adds credits for this user, or a retry of it."""
        path = f"/users/{user}/credits?amount={amount}"
        return self.ask(name, "POST", path, customer=f"owner-{user}", key="key", timeout=timeout)

    def hang(self, pool: ThreadPoolExecutor, name: str, user: int) -> Callable[[], httpx.Response]:
        """Begin a request that hangs in its handler. Return a function that lets it go on, and returns its answer."""
        (self.folder / f"hang-{user}").touch()
        answer = pool.submit(insist, lambda: self.add_credits(name, user, timeout=PATIENCE), self._has_hung(user))
        until((self.folder / f"hanging-{user}").exists, PATIENCE)

        def finish() -> httpx.Response:
            (self.folder / f"hanging-{user}").unlink()
            return answer.result()

        return finish

    def _has_hung(self, user: int) -> Callable[[], bool]:
        return lambda: not (self.folder / f"hang-{user}").exists()


def insist(ask: Callable[[], httpx.Response], is_enough: Callable[[], bool] = lambda: False) -> httpx.Response:
    """Repeat a request for as long as its answer asks for that."""
    deadline = time.monotonic() + PATIENCE
    while (answer := ask()).status_code in (409, 429, 503, 599) and not is_enough():
        assert answer.status_code == 599 or int(answer.headers["Retry-After"]) >= 1
        assert time.monotonic() < deadline, answer.text
        time.sleep(0.1)
    return answer


class Load(contextlib.ExitStack):
    """Callers that use any replica, whether or not it runs. A wrong answer is raised at the end."""

    def __init__(self, replicas: Replicas) -> None:
        super().__init__()
        self.credited: list[int] = []
        self.renamed = 0
        self.allowed: list[tuple[float, float]] = []  # when each allowed request of the flood was sent and answered
        self._replicas, self._random, self._users = replicas, random.Random(0), itertools.count(1000)
        self._ends = threading.Event()
        pool = self.enter_context(ThreadPoolExecutor(6))
        self._callers = [pool.submit(self._repeat, act) for act in (self._add_credits, self._rename, self._flood) * 2]
        for caller in self._callers:
            self.callback(caller.result)
        self.callback(self._ends.set)

    def wait_for_progress(self) -> None:
        def counts() -> tuple[int, ...]:
            assert not [caller.result() for caller in self._callers if caller.done()]
            return len(self.credited), self.renamed, len(self.allowed)

        before = counts()
        until(lambda: all(now > then + 1 for now, then in zip(counts(), before, strict=True)), PATIENCE)

    def _repeat(self, act: Callable[[], None]) -> None:
        while not self._ends.wait(0.02):
            act()

    def _any(self) -> str:
        return self._random.choice(list(self._replicas.urls))

    def _add_credits(self) -> None:
        user = next(self._users)
        first, again = (insist(lambda: self._replicas.add_credits(self._any(), user)) for _ in range(2))
        assert (first.status_code, again.status_code, again.json()) == (200, 200, first.json())
        self.credited.append(user)

    def _rename(self) -> None:
        path = f"/users/{next(self._users)}"
        for name in "Anna", "Ben":
            if self._replicas.ask(self._any(), "PUT", f"{path}?name={name}").status_code != 200:
                return  # it may still be applied, at any time
            for replica in list(self._replicas.urls):
                answer = self._replicas.ask(replica, "GET", path, timeout=1.0)
                assert answer.status_code in (503, 599) or answer.json() == f"Hello, {name}"
        self.renamed += 1

    def _flood(self) -> None:
        sent = time.monotonic()
        status = self._replicas.ask(self._any(), "GET", "/users/0", customer="flood", timeout=1.0).status_code
        assert status in (404, 429, 503, 599)
        if status == 404:
            self.allowed.append((sent, time.monotonic()))

    def check_rate(self) -> None:
        """Check that no stretch of time has more allowed requests than the bucket permits."""
        allowed = sorted(self.allowed)
        for first, (began, _) in enumerate(allowed):
            for count, ended in enumerate(sorted(ended for _, ended in allowed[first:]), 1):
                assert count <= RATE + RATE * (ended - began)
