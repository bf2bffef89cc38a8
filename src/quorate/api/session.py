"""Sessions as users see them. Native threads keep them alive."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, final

from quorate._switches import refuse_boolean
from quorate.api.core import Core
from quorate.client.backend import ClientSession
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import TaskRunner
from quorate.recipes.keep_alive import keep_session
from quorate.recipes.undo import abandon_session, suppress_node_failed_on_exit

__all__ = ["AsyncSession"]


class SessionProperties:
    """Properties of a session, the same for threads and for asyncio."""

    def __init__(self, core: Core, client_session: ClientSession, label: str) -> None:
        self._core = core
        self._label = label
        self._client_session = client_session

    @property
    def id(self) -> int:
        """The id of the session."""
        return self._client_session.session

    @property
    def ttl(self) -> float:
        """Seconds without a sign of life after which the cluster ends the session."""
        return self._client_session.ttl

    @property
    def alive(self) -> bool:
        """Whether the session is certainly alive. This compares the clock with a deadline and sends no request."""
        return self._client_session.held()

    @property
    def remaining(self) -> float:
        """Seconds for which the session is certainly alive without another renewal, or 0."""
        return max(self._client_session.deadline - time.monotonic(), 0.0) if self._client_session.held() else 0.0

    def limit(self, seconds: float | None) -> None:
        """Let the session live for at most this many seconds from now, even if the process hangs.

        A program that calls this regularly loses its session when it hangs. Each call replaces the previous limit; None
        removes it. Raises InvalidArgument for a number below 0 or above 4,000,000.
        """
        refuse_boolean("seconds", seconds)
        self._client_session.limit(int(seconds) if isinstance(seconds, bool) else seconds)

    def __repr__(self) -> str:
        state = f"alive for at least {self.remaining:.1f} s" if self.alive else "not certainly alive"
        label = f" {self._label!r}" if self._label else ""
        return f"<Session {self.id}{label}, ttl {self.ttl:g} s, {state}>"


@final
class AsyncSession(SessionProperties, TaskBlock):
    """A session that owns keys and locks. They are released when it ends.

    It ends when it or its client is closed, or ``ttl`` seconds after the last sign of life of this process. Native
    threads renew it, also while Python is busy. A context manager, made by :meth:`Client.session`.
    """

    def __init__(self, core: Core, client_session: ClientSession, runner: TaskRunner, label: str = "") -> None:
        super().__init__(core, client_session, label)
        self._runner = runner
        self._keep_alive = keep_session(core, client_session)

    def on_lost(self, callback: Callable[[], Any]) -> Callable[[], None]:
        """Call ``callback`` once when the session is lost, or at once if it is lost already.

        It runs in a thread of its own, or in the event loop with asyncio, where it may be a coroutine function. Closing
        the session is not a loss. Returns a function that removes the callback.
        """
        check_callback("callback", callback, (), self._runner.can_await)
        self._runner.attach()
        return self._core.on_lost(self._client_session, lambda: self._runner.notify(callback))

    async def close(self, *, timeout: float | None = None) -> None:
        """End the session in the cluster, with its keys and locks, even if it was lost here.

        A second call does nothing.
        """
        self._keep_alive.end()
        await self._runner.run(self._core.backend.close_session(self._client_session, self._core.seconds(timeout)))

    async def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            await self.close()

    def _abandon(self) -> None:
        self._keep_alive.end()
        abandon_session(self._client_session)
