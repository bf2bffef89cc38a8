"""Keeps an instance registered until this process closes the registration or ends.

Only one background job writes the listing. It runs the health checks, writes the changes that methods have made, and
renews the listing when that is due.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, final

from quorate.backends.service import NoSpace
from quorate.client.flow import Flow, Pause, seconds
from quorate.engine.shutdown import is_over
from quorate.errors import AccessDenied, QuorateError, Rejected, RequestTimeout
from quorate.mapping.spawner import Spawner
from quorate.mapping.wakeup import Wakeup
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.context import TaskRunner
from quorate.services.checks import Check, CheckMonitor
from quorate.services.instance import DRAINING, FAILING, PASSING, Instance, instance_of
from quorate.services.listing import Listing

__all__ = ["AsyncRegistration", "Registrar"]

RETRY_SECONDS: Final = 0.5
RENEW_SECONDS_MIN: Final = 0.05
"""Minimum time between two writes without a change."""

_log = logging.getLogger("quorate.services")


class _Waiter:
    """A change that a caller waits for."""

    def __init__(self) -> None:
        self.wakeup = Wakeup()
        self.is_written = False


@final
class Registrar:
    """The logic of a registration, as flows."""

    def __init__(
        self, listing: Listing, spawner: Spawner, instance: Instance, checks: Sequence[Check], ttl: float
    ) -> None:
        listing.validate(instance)
        self.ended = False
        self._spawner = spawner
        self._listing = listing
        self._details = instance  # changed by update()
        self._status = (PASSING, "")  # status and reason; changed by the background job
        self._ttl = ttl
        self._process = os.getpid()
        self._wakeup = Wakeup()  # of the background job
        self._is_draining = False
        self._written: Instance | None = None
        self._waiters: deque[_Waiter] = deque()
        self._monitors = [
            CheckMonitor(check, instance.address, instance.port, spawner, self._wakeup.set) for check in checks
        ]

    @property
    def instance(self) -> Instance:
        """The instance as others see it, or will soon."""
        status, reason = self._status
        return replace(self._details, status=status, reason=reason)

    def start(self, timeout: float | None) -> Flow[None]:
        """Write the listing, then keep it up to date in the background."""
        self._run_checks()
        try:
            yield from self._write(0, timeout)
        except GeneratorExit:
            raise
        except BaseException:  # the listing may have been written, and must not stay
            self.ended = True
            with contextlib.suppress(QuorateError):
                yield from self._listing.remove(RETRY_SECONDS)
            raise
        self._spawner.start(self._maintain, f"quorate registers {self.instance.service!r} at {self.instance}")

    def _maintain(self) -> Flow[None]:
        logged_error: type[QuorateError] | None = None
        while not self.ended:
            waiters = len(self._waiters)  # counted first, so that the status below includes them
            next_at = self._run_checks()
            try:
                if waiters or self.instance != self._written or self._listing.due_at() <= time.monotonic():
                    yield from self._write(waiters, None)
                    logged_error = None
                next_at = min(next_at, max(self._listing.due_at(), time.monotonic() + RENEW_SECONDS_MIN))
            except QuorateError as error:
                if isinstance(error, Rejected) and not isinstance(error, (AccessDenied, NoSpace)):
                    self.ended = True  # the client is closed
                    self._listing.abandon()
                    break
                if is_over():
                    break
                if type(error) is not logged_error:
                    logged_error = type(error)
                    _log.warning("cannot register %s; trying again: %s", self.instance, error)
                next_at = min(next_at, time.monotonic() + RETRY_SECONDS)
            if not self.ended:
                # A closed client sends no notification, so check it periodically.
                yield from self._wakeup.wait(min(max(next_at - time.monotonic(), 0.0), self._ttl))
        while self._waiters:
            self._waiters.popleft().wakeup.set()

    def _run_checks(self) -> float:
        """Run the checks that are due, and set the status. Return the time of the next check."""
        now = time.monotonic()
        next_at = min((monitor.step(now) for monitor in self._monitors), default=math.inf)
        failing = next((monitor for monitor in self._monitors if not monitor.is_passing), None)
        status = DRAINING if self._is_draining else PASSING if failing is None else FAILING
        if status != self._status[0]:  # a new reason alone is not worth a write
            self._status = (status, failing.reason if failing is not None else "")
        return next_at

    def _write(self, waiters: int, timeout: float | None) -> Flow[None]:
        """Write the listing, which includes the oldest ``waiters`` pending changes."""
        instance = self.instance
        yield from self._listing.write(instance, self._wakeup.set, timeout)
        self._written = instance
        for _ in range(waiters):
            waiter = self._waiters.popleft()
            waiter.is_written = True
            waiter.wakeup.set()
        if self.ended:  # closed during the write
            yield from self._listing.remove(None)

    def _wait_until_written(self, timeout: float | None) -> Flow[None]:
        """Wait until the changes so far are written."""
        waiter = _Waiter()
        deadline = time.monotonic() + (5.0 if timeout is None else seconds(timeout))
        self._waiters.append(waiter)
        self._wakeup.set()
        while not waiter.is_written:
            self._check_open()
            left = deadline - time.monotonic()
            if left <= 0:
                raise RequestTimeout("the change was not written in time; it will be when the cluster answers")
            yield from waiter.wakeup.wait(left)

    def _check_open(self) -> None:
        """Raise Rejected if the registration is closed or belongs to the parent process."""
        if self._process != os.getpid():
            raise Rejected(f"{self.instance} was registered by the parent process; register it in this one, too")
        if self.ended:
            raise Rejected(f"{self.instance} is not registered any more")

    def drain(self, pause: float, timeout: float | None) -> Flow[None]:
        """Mark the instance as draining, then wait ``pause`` seconds."""
        pause = seconds(pause, "pause")
        self._check_open()
        self._is_draining = True
        yield from self._wait_until_written(timeout)
        yield Pause(pause)

    def update(
        self,
        tags: Iterable[str] | None,
        metadata: Mapping[str, Any] | None,
        weight: float | None,
        timeout: float | None,
    ) -> Flow[None]:
        """Change the tags, metadata or weight that are not None."""
        self._check_open()
        old = self._details
        details = instance_of(
            old.service, old.address, old.port, old.tags if tags is None else tags,
            old.metadata if metadata is None else metadata, old.weight if weight is None else weight,
        )  # fmt: skip
        self._listing.validate(details)
        self._details = details
        yield from self._wait_until_written(timeout)

    def beat(self) -> None:
        self._check_open()
        for monitor in self._monitors:
            monitor.beat(time.monotonic())

    def end(self) -> None:
        """Stop writing, because the client is being closed."""
        if not self.ended:
            self.abandon()

    def abandon(self) -> None:
        """Stop writing and remove the listing, however far :meth:`start` or :meth:`close` came."""
        self.ended = True
        self._wakeup.set()
        if self._process == os.getpid():
            self._listing.abandon()

    def close(self, timeout: float | None) -> Flow[None]:
        """Remove the listing. Does nothing in a forked child."""
        if self.ended or self._process != os.getpid():
            return
        try:
            self.ended = True
            self._wakeup.set()
            yield from self._listing.remove(timeout)
        except QuorateError as error:
            _log.warning("cannot deregister %s, so it will expire within %g s: %s", self.instance, self._ttl, error)
        except BaseException:
            self.abandon()
            raise


class RegistrationView:
    """The properties of a registration, the same for threads and for asyncio."""

    __slots__ = ("_registrar",)

    def __init__(self, registrar: Registrar) -> None:
        self._registrar = registrar

    @property
    def instance(self) -> Instance:
        """The instance as others see it."""
        return self._registrar.instance

    def beat(self) -> None:
        """Tell a :class:`TTLCheck` that the program is healthy."""
        self._registrar.beat()

    def __repr__(self) -> str:
        instance = self._registrar.instance
        state = "removed" if self._registrar.ended else instance.status
        return f"<{type(self).__name__} {instance.service!r} at {instance}, {state}>"


@final
class AsyncRegistration(RegistrationView, TaskBlock):
    """An instance of a service that this process has registered. A context manager that removes it at the end."""

    __slots__ = ("_runner",)

    def __init__(self, registrar: Registrar, runner: TaskRunner) -> None:
        super().__init__(registrar)
        self._runner = runner

    async def drain(self, pause: float = 0.0, *, timeout: float | None = None) -> None:
        """Stop clients from picking this instance, then wait ``pause`` seconds so that running requests can end."""
        await self._runner.run(self._registrar.drain(pause, timeout))

    async def update(
        self,
        *,
        tags: Iterable[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        weight: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the tags, the metadata or the weight."""
        await self._runner.run(self._registrar.update(tags, metadata, weight, timeout))

    async def close(self, *, timeout: float | None = None) -> None:
        """Remove the instance. A second call does nothing."""
        await self._runner.run(self._registrar.close(timeout))

    async def _end(self, error: BaseException | None) -> None:
        await self.close()

    def _abandon(self) -> None:
        self._registrar.abandon()
