"""Callbacks for the events of a client's sessions, and for the state of the client that follows from them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import final

from quorate.backends.link import Link
from quorate.client.backend import ClientSession, State
from quorate.client.background import run_callback
from quorate.errors import QuorateError

__all__ = ["Listeners"]


def _subscribe[T](callbacks: list[T], callback: T) -> Callable[[], None]:
    """Add a callback to a list, and return a function that removes it."""
    callbacks.append(callback)

    def unsubscribe() -> None:
        with contextlib.suppress(ValueError):
            callbacks.remove(callback)

    return unsubscribe


@final
class Listeners:
    """The callbacks of one client. They run in its background loop."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._of_state: list[Callable[[State], None]] = []
        self.reset()

    def reset(self) -> None:
        """Forget all sessions. A forked child keeps only the callbacks for the state."""
        self._of_sessions: dict[int, list[Callable[[str], None]]] = {}
        self._state: State | None = None

    def clear(self) -> None:
        """Stop reporting the state, because the client is being closed."""
        self._of_state.clear()

    def on_session_event(self, client_session: ClientSession, callback: Callable[[str], None]) -> Callable[[], None]:
        self._link.check_open()
        return _subscribe(self._of_sessions.setdefault(client_session.id, []), callback)

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        self._link.check_open()
        return _subscribe(self._of_state, callback)

    def notify(self, session_id: int, event: str) -> None:
        """Report that a session is ``"lost"``, ``"suspended"`` or ``"connected"`` again."""
        listeners = self._of_sessions.get(session_id, [])
        if event == "lost":
            self._of_sessions.pop(session_id, None)
        state = State(event.upper())

        def run() -> None:
            for listener in list(listeners):
                run_callback(listener, event)
            if state is not self._state:
                self._state = state
                for callback in list(self._of_state):
                    run_callback(callback, state)

        with contextlib.suppress(QuorateError):  # the client is closed
            self._link.background.call(run)
