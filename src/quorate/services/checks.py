"""Health checks of a registered instance, and the thresholds at which its status changes.

A check runs in a thread of its own. A check that hangs counts as failed, and is not restarted until it ends. HTTP and
TCP checks connect only to the address that this process has registered.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import math
import numbers
import socket
from collections.abc import Callable, Sized
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, final

from quorate._process.fork_delay import lazy_import
from quorate.client.callbacks import await_fully, refuse_unfinished
from quorate.errors import InvalidArgument
from quorate.mapping.spawner import Spawner

__all__ = ["CallCheck", "Check", "CheckMonitor", "HTTPCheck", "TCPCheck", "TTLCheck", "check_of"]

STARTUP_INTERVAL_SECONDS: Final = 0.2
"""Interval of checks until the first one passes. It is short because the server may start listening at any moment."""


class CheckFailed(Exception):
    """A check did not pass. The message says why."""


@dataclass(frozen=True, kw_only=True)
class Check:
    """The timing and thresholds of a health check.

    A check runs every ``interval`` seconds and fails if it takes more than ``timeout`` seconds. The instance is failing
    after ``fall`` failures in a row, and passing again after ``rise`` successes.
    """

    interval: float = 5.0
    timeout: float = 1.0
    rise: int = 1
    fall: int = 2

    def __post_init__(self) -> None:
        for name in ("interval", "timeout"):
            _check_positive(name, getattr(self, name))
        for name in ("rise", "fall"):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise InvalidArgument(f"invalid {name} {value!r}: expected a number of consecutive checks, at least 1")

    def probe(self, address: str, port: int) -> Callable[[], Any]:
        """Return a function that raises an exception if the instance is unhealthy.

        :meta private:
        """
        raise NotImplementedError


@dataclass(frozen=True)
class HTTPCheck(Check):
    """Passes if ``GET path`` is answered with a status of 200 to 299. Redirects are not followed."""

    path: str = "/"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.path, str) or not self.path.startswith("/") or not self.path.isprintable():
            raise InvalidArgument(
                f'invalid path {self.path!r}: expected a path on the registered address, as "/health"'
            )

    def probe(self, address: str, port: int) -> Callable[[], Any]:
        with lazy_import():
            import http.client  # most programs that use the client have no such check

        def request() -> None:
            connection = http.client.HTTPConnection(address, port, timeout=self.timeout)
            try:
                connection.request("GET", self.path, headers={"User-Agent": "quorate-check", "Connection": "close"})
                status = connection.getresponse().status
            finally:
                connection.close()
            if not 200 <= status < 300:
                raise CheckFailed(f"GET {self.path} was answered with {status}")

        return request


@dataclass(frozen=True)
class TCPCheck(Check):
    """Passes if the port accepts a connection."""

    def probe(self, address: str, port: int) -> Callable[[], Any]:
        return lambda: socket.create_connection((address, port), self.timeout).close()


@dataclass(frozen=True)
class CallCheck(Check):
    """Passes if ``function()`` does not raise, and returns neither False nor a false object such as a failed response.

    None, numbers and empty containers pass.

    With asyncio, an awaitable result is awaited in the event loop. With threads, such a result fails the check.
    """

    function: Callable[[], Any]

    def __post_init__(self) -> None:
        super().__post_init__()
        if not callable(self.function):
            raise InvalidArgument(f"invalid check {self.function!r}: expected a function without arguments")

    def probe(self, address: str, port: int) -> Callable[[], Any]:
        return self.function


@dataclass(frozen=True)
class TTLCheck(Check):
    """Passes as long as the program calls ``registration.beat()`` at least every ``ttl`` seconds."""

    ttl: float

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_positive("ttl", self.ttl)


def _check_positive(name: str, value: float) -> None:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value < math.inf:
        raise InvalidArgument(f"invalid {name} {value!r}: expected a number of seconds above 0")


def check_of(check: Any) -> Check:
    """Return the check for a user's argument: a function, or an instance of one of the classes above."""
    if isinstance(check, Check) and type(check) is not Check:
        return check
    if callable(check) and not inspect.isclass(check):
        return CallCheck(check)
    raise InvalidArgument(
        f'invalid check {check!r}: expected HTTPCheck("/health"), TCPCheck(), TTLCheck(30) or a function'
    )


@final
class CheckMonitor:
    """Runs one check periodically. Its owner calls :meth:`step` when that is due, and after each call of ``wake``."""

    def __init__(self, check: Check, address: str, port: int, spawner: Spawner, wake: Callable[[], None]) -> None:
        self.is_passing = False
        self.reason = "it has not passed a check yet"
        self._check = check
        self._probe = None if isinstance(check, TTLCheck) else check.probe(address, port)
        self._spawner = spawner
        self._wake = wake
        self._has_passed = False
        self._streak = 0  # consecutive results that contradict the current state
        self._due_at = 0.0  # the next check, or the time limit of the running one
        self._results: list[Any] | None = None  # of the running check; empty until it ends
        self._is_late = False

    def beat(self, now: float) -> None:
        """Record a heartbeat for a TTLCheck."""
        if isinstance(self._check, TTLCheck):
            self._due_at = now + self._check.ttl
            self._wake()

    def step(self, now: float) -> float:
        """Collect or start a check if that is due, and return the time of the next step."""
        if self._probe is None:
            self.is_passing = now < self._due_at
            self.reason = "" if self.is_passing else "the program has not called beat() in time"
            return self._due_at if self.is_passing else math.inf
        if self._results:
            result = self._results[0]
            self._results = None
            if self._is_late:
                self._due_at = now
            else:
                self._record(_failure_of(result))
                pause = self._check.interval
                self._due_at = now + (pause if self._has_passed else min(pause, STARTUP_INTERVAL_SECONDS))
        elif self._results is not None and now >= self._due_at:
            self._is_late = True
            self._record(f"the check did not end within {self._check.timeout:g} s")
            self._due_at = now + self._check.interval
        if self._results is None and now >= self._due_at:
            self._start()
            self._due_at = now + self._check.timeout
        return self._due_at

    def _start(self) -> None:
        self._is_late = False
        self._results = results = []
        loop = None if self._spawner.may_block else asyncio.get_running_loop()

        def done(result: Any) -> None:
            try:
                if loop is not None and inspect.isawaitable(result):  # as from `lambda: ping()`, which ran in a thread
                    loop.call_soon_threadsafe(self._spawner.call, functools.partial(await_fully, result), done)
                    return
                refuse_unfinished(result)
            except (TypeError, RuntimeError) as error:  # RuntimeError: the event loop is closed
                result = error
            results.append(result)
            self._wake()

        assert self._probe is not None, "only checks with a probe are started"
        self._spawner.call(self._probe, done)

    def _record(self, failure: str | None) -> None:
        self._has_passed = self._has_passed or failure is None
        if (failure is None) == self.is_passing:
            self._streak = 0
        else:
            self._streak += 1
            if self._streak >= (self._check.rise if failure is None else self._check.fall):
                self.is_passing, self._streak = failure is None, 0
        if not self.is_passing and failure is not None:
            self.reason = failure


def _failure_of(result: Any) -> str | None:
    if isinstance(result, CheckFailed):
        return str(result)
    if isinstance(result, Exception):
        return f"{type(result).__name__}: {result}"
    if result is False:
        return "the check returned False"
    return f"the check returned a false {type(result).__name__}" if _is_false_verdict(result) else None


def _is_false_verdict(result: Any) -> bool:
    """Return whether a result is false, and not just None, 0 or empty, which functions also return after a success."""
    if result is None or isinstance(result, (numbers.Number, timedelta, Sized)):
        return False
    try:
        return not result
    except Exception:  # it has no truth value
        return False
