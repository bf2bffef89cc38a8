"""The base of the workloads that call components."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from quorate import errors
from quorate.errors import CallFailed, QuorateError
from quorate.testing.torture.workloads.base import Settings, User, Workload, outcome_of

if TYPE_CHECKING:  # the framework needs packages that the other workloads do not need
    from quorate.app.sync import SyncRunning

__all__ = ["AppWorkload"]

TIMEOUTS: Final = (10.0, 3.0, 0.5)
GIVE_UP_CHANCE: Final = 0.1
GIVE_UP_SECONDS: Final = 0.01
"""The mean time after which an impatient caller cancels its call."""
SETTLE_SECONDS: Final = 150.0
"""How long messages and reminders may take after the last fault. Their pauses grow to a minute."""
EXPECTED: Final = {*errors.__all__, "PermissionError", "OperationalError", "TimeoutError", "ResultErased"}
"""What the components may raise during faults."""


class AppWorkload(Workload):
    """Calls to the components in :mod:`quorate.testing.torture.components`. All users share one connection."""

    def __init__(self, settings: Settings) -> None:
        from quorate.testing.torture.components import app

        super().__init__(settings)
        self._app = app
        self._lock = threading.Lock()
        self._stack = contextlib.ExitStack()
        self._running: SyncRunning | None = None
        logging.getLogger("quorate.app").setLevel(logging.ERROR)  # lost workers are expected here

    def _connect(self) -> SyncRunning:
        with self._lock:
            if self._running is None:
                self._running = self._stack.enter_context(self._app.connect_sync(self.settings.url))
            return self._running

    def act(self, user: User) -> None:
        """See :class:`Workload`."""
        try:
            running = self._connect()
        except QuorateError:
            return  # the first fault has begun already
        running.call(self.make_calls(user))

    def finish(self, user: User) -> None:
        """See :class:`Workload`."""
        with self._stack:
            self._connect().call(self.read_back(user))

    @abstractmethod
    async def make_calls(self, user: User) -> None:
        """Do one turn of a user."""

    @abstractmethod
    async def read_back(self, user: User) -> None:
        """Record what is stored at the end."""

    def at(self, component: str, key: str, user: User | None = None, **options: Any) -> Any:
        """Return a reference with a random timeout for a user, or else with a long one."""
        timeout = 30.0 if user is None else user.random.choice(TIMEOUTS)
        return self._app.definitions[component].cls.at(key, timeout=timeout, **options)

    async def attempt(self, user: User, key: str, kind: str, argument: Any, call: Awaitable[Any]) -> None:
        """Make a call and record it. Now and then, give up on it after a moment."""
        number = user.record.invoke(user.name, self.name, key, kind, argument)
        patience = user.random.expovariate(1 / GIVE_UP_SECONDS) if user.random.random() < GIVE_UP_CHANCE else None
        try:
            user.record.reply(number, "ok", await asyncio.wait_for(call, patience))
        except QuorateError as error:
            user.record.reply(number, outcome_of(error), error=f"{type(error).__name__}: {error}")
            if isinstance(error, CallFailed) and error.type not in EXPECTED:
                user.record.add_error(f"a component of {self.name}", error)
        except TimeoutError:
            user.record.reply(number, "unknown", error="CancelledError: the caller gave up")

    async def read_final(
        self,
        user: User,
        key: str,
        kind: str,
        read: Callable[[], Awaitable[Any]],
        is_settled: Callable[[Any], bool] = lambda value: True,
    ) -> None:
        """Record a value once the work in the background is done, or as it is when the time is up."""
        number, deadline = user.record.invoke(user.name, self.name, key, kind), time.monotonic() + SETTLE_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(QuorateError):
                if is_settled(value := await read()):
                    break
            await asyncio.sleep(1.0)
        else:
            value = await read()
        user.record.reply(number, "ok", value)
