"""An instance that this process has registered, kept for as long as the process wants.

One script in the background is the only one that writes its listing: it runs the checks, writes what methods have
changed, and writes again when the listing is due.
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
from types import TracebackType
from typing import Any, Final, final

from quorate.client.flow import seconds
from quorate.errors import AccessDenied, QuorateError, Rejected, RequestTimeout
from quorate.mapping.scripts import Bell, Runner, Script
from quorate.services.checks import Check, Monitor
from quorate.services.instance import DRAINING, FAILING, PASSING, Instance, instance_of
from quorate.services.listing import Listing

__all__ = ["AsyncRegistration", "Entry", "Registration"]

RETRY_SECONDS: Final = 0.5
PAUSE_SECONDS: Final = 0.05
"""The least time between two writes without a change."""

_log = logging.getLogger("quorate.services")


class _Wish:
    """A change that a caller waits for."""

    def __init__(self, bell: Bell) -> None:
        self.bell = bell
        self.is_written = False


@final
class Entry:
    """What a registration does, as scripts."""

    def __init__(
        self, listing: Listing, runner: Runner, instance: Instance, checks: Sequence[Check], ttl: float
    ) -> None:
        listing.check(instance)
        self.ended = False
        self.runner = runner
        self._listing = listing
        self._details = instance  # what methods change
        self._status = (PASSING, "")  # what the background script changes, with the reason
        self._ttl = ttl
        self._process = os.getpid()
        self._bell = runner.bell()
        self._is_draining = False
        self._written: Instance | None = None
        self._wishes: deque[_Wish] = deque()
        self._monitors = [Monitor(check, instance.address, instance.port, runner, self._bell.ring) for check in checks]
        self._job: Any = None

    @property
    def instance(self) -> Instance:
        """The instance as others see it, or will soon."""
        status, reason = self._status
        return replace(self._details, status=status, reason=reason)

    def begin(self, timeout: float | None) -> Script[None]:
        """Register, and keep the entry up to date from then on."""
        self._look()
        try:
            yield from self._write(0, timeout)
        except GeneratorExit:
            raise
        except BaseException:  # the entry may have been written, and must not stay
            self.ended = True
            with contextlib.suppress(QuorateError):
                yield from self._listing.remove(RETRY_SECONDS)
            raise
        self._job = self.runner.start(self._keep, f"quorate registers {self.instance.service!r} at {self.instance}")

    def _keep(self) -> Script[None]:
        while not self.ended:
            wishes = len(self._wishes)  # counted first, so that the status below includes them
            again_at = self._look()
            try:
                if wishes or self.instance != self._written or self._listing.due_at() <= time.monotonic():
                    yield from self._write(wishes, None)
                again_at = min(again_at, max(self._listing.due_at(), time.monotonic() + PAUSE_SECONDS))
            except QuorateError as error:
                if isinstance(error, Rejected) and not isinstance(error, AccessDenied):
                    self.ended = True  # the client is closed
                    self._listing.abandon()
                    break
                _log.warning("cannot register %s now, and try again: %s", self.instance, error)
                again_at = min(again_at, time.monotonic() + RETRY_SECONDS)
            if not self.ended:
                # A closed client sends no notification, so check it periodically.
                yield self._bell.wait(min(max(again_at - time.monotonic(), 0.0), self._ttl))
        while self._wishes:
            self._wishes.popleft().bell.ring()

    def _look(self) -> float:
        """Run the checks that are due, and set the status. Return when the next one is."""
        now = time.monotonic()
        again_at = min((monitor.step(now) for monitor in self._monitors), default=math.inf)
        failing = next((monitor for monitor in self._monitors if not monitor.is_passing), None)
        status = DRAINING if self._is_draining else PASSING if failing is None else FAILING
        if status != self._status[0]:  # another reason alone is not worth a write
            self._status = (status, failing.reason if failing is not None else "")
        return again_at

    def _write(self, wishes: int, timeout: float | None) -> Script[None]:
        """Write the listing, which fulfills so many wishes."""
        instance = self.instance
        yield from self._listing.write(instance, self._bell.ring, timeout)
        self._written = instance
        for _ in range(wishes):
            wish = self._wishes.popleft()
            wish.is_written = True
            wish.bell.ring()
        if self.ended:  # while this was on its way
            yield from self._listing.remove(None)

    def _settle(self, timeout: float | None) -> Script[None]:
        """Wait until others can see what was changed."""
        wish = _Wish(self.runner.bell())
        deadline = time.monotonic() + (5.0 if timeout is None else seconds(timeout))
        self._wishes.append(wish)
        self._bell.ring()
        while not wish.is_written:
            self.check()
            left = deadline - time.monotonic()
            if left <= 0:
                raise RequestTimeout("the change was not written in time; it will be when the cluster answers")
            yield wish.bell.wait(left)

    def check(self) -> None:
        """Raise Rejected if this process does not have the registration any more."""
        if self._process != os.getpid():
            raise Rejected(f"{self.instance} was registered by the parent process; register it in this one, too")
        if self.ended:
            raise Rejected(f"{self.instance} is not registered any more")

    def drain(self, pause: float, timeout: float | None) -> Script[None]:
        """Let others choose other instances, and wait."""
        pause = seconds(pause)
        self.check()
        self._is_draining = True
        yield from self._settle(timeout)
        deadline = time.monotonic() + pause
        bell = self.runner.bell()
        while (left := deadline - time.monotonic()) > 0:
            yield bell.wait(left)

    def update(
        self,
        tags: Iterable[str] | None,
        metadata: Mapping[str, Any] | None,
        weight: float | None,
        timeout: float | None,
    ) -> Script[None]:
        """Change what others see."""
        self.check()
        now = self._details
        details = instance_of(
            now.service, now.address, now.port, now.tags if tags is None else tags,
            now.metadata if metadata is None else metadata, now.weight if weight is None else weight,
        )  # fmt: skip
        self._listing.check(details)
        self._details = details
        yield from self._settle(timeout)

    def beat(self) -> None:
        self.check()
        for monitor in self._monitors:
            monitor.beat(time.monotonic())

    def end(self) -> None:
        """Write no more, because the client is being closed."""
        was_listed = not self.ended and self._process == os.getpid()
        self.ended = True
        self._bell.ring()
        if was_listed:
            self._listing.abandon()

    def close(self, timeout: float | None) -> Script[None]:
        """Remove the entry. A forked child has none."""
        if self.ended or self._process != os.getpid():
            return
        self.ended = True
        self._bell.ring()
        try:
            yield from self._listing.remove(timeout)
        except QuorateError as error:
            _log.warning("%s is removed %g s after this process was last heard of: %s", self.instance, self._ttl, error)


class RegistrationView:
    """What a registration tells, the same in threads and in asyncio."""

    __slots__ = ("_entry",)

    def __init__(self, entry: Entry) -> None:
        self._entry = entry

    @property
    def instance(self) -> Instance:
        """The instance as others see it."""
        return self._entry.instance

    def beat(self) -> None:
        """Tell a :class:`TTLCheck` that the program is well."""
        self._entry.beat()

    def __repr__(self) -> str:
        instance = self._entry.instance
        state = "removed" if self._entry.ended else instance.status
        return f"<{type(self).__name__} {instance.service!r} at {instance}, {state}>"


@final
class AsyncRegistration(RegistrationView):
    """An instance of a service that this process has registered. A context manager that removes it at the end."""

    __slots__ = ()

    async def drain(self, pause: float = 0.0, *, timeout: float | None = None) -> None:
        """Let others choose other instances, and wait ``pause`` seconds, in which running requests can end."""
        await self._entry.runner.run(self._entry.drain(pause, timeout))

    async def update(
        self,
        *,
        tags: Iterable[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        weight: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the tags, the metadata or the weight."""
        await self._entry.runner.run(self._entry.update(tags, metadata, weight, timeout))

    async def close(self, *, timeout: float | None = None) -> None:
        """Remove the instance. A second call does nothing."""
        await self._entry.runner.run(self._entry.close(timeout))

    async def __aenter__(self) -> AsyncRegistration:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


# Generated from the asyncio classes above by tools/sync_faces.py. Do not edit.


@final
class Registration(RegistrationView):
    """An instance of a service that this process has registered. A context manager that removes it at the end."""

    __slots__ = ()

    def drain(self, pause: float = 0.0, *, timeout: float | None = None) -> None:
        """Let others choose other instances, and wait ``pause`` seconds, in which running requests can end."""
        self._entry.runner.run(self._entry.drain(pause, timeout))

    def update(
        self,
        *,
        tags: Iterable[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        weight: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the tags, the metadata or the weight."""
        self._entry.runner.run(self._entry.update(tags, metadata, weight, timeout))

    def close(self, *, timeout: float | None = None) -> None:
        """Remove the instance. A second call does nothing."""
        self._entry.runner.run(self._entry.close(timeout))

    def __enter__(self) -> Registration:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
