"""Classes for threads. Generated from api/session.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final

from quorate.api.core import Core
from quorate.api.session import SessionProperties
from quorate.client.backend import ClientSession
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.callback_checks import check_callback
from quorate.recipes.context import ThreadRunner
from quorate.recipes.keep_alive import keep_session
from quorate.recipes.undo import abandon_session, suppress_node_failed_on_exit

__all__ = ["Session"]


@final
class Session(SessionProperties, ThreadBlock):
    """A session that owns keys and locks. They are released when it ends.

    It ends when it or its client is closed, or ``ttl`` seconds after the last sign of life of this process. Native
    threads renew it, also while Python is busy. A context manager, made by :meth:`Client.session`.
    """

    def __init__(self, core: Core, client_session: ClientSession, runner: ThreadRunner, label: str = "") -> None:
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

    def close(self, *, timeout: float | None = None) -> None:
        """End the session in the cluster, with its keys and locks, even if it was lost here.

        A second call does nothing.
        """
        self._keep_alive.end()
        self._runner.run(self._core.backend.close_session(self._client_session, self._core.seconds(timeout)))

    def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            self.close()

    def _abandon(self) -> None:
        self._keep_alive.end()
        abandon_session(self._client_session)
