"""The idle sessions of locks with ``max_hold``. Each lock needs its own session, and opening one takes a commit."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from typing import Final, final

from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundLoop
from quorate.errors import QuorateError
from quorate.recipes.undo import abandon_session

__all__ = ["SpareSessions"]

IDLE_SECONDS: Final = 5.0
"""A session is closed after it was unused for this long, and at most for twice as long."""


@final
class SpareSessions:
    """Sessions with the same lease. Signal handlers come here too, so each change is one atomic step."""

    def __init__(self) -> None:
        self._idle: Final[deque[tuple[float, ClientSession]]] = deque()  # each with its time to close, oldest first
        self._sweep_at = 0.0  # when the last timer is due
        self._background: BackgroundLoop | None = None  # of that timer; a forked child has another

    def take(self) -> ClientSession | None:
        """Return the session that was used last, so that light use does not keep all sessions of a burst alive."""
        try:
            while True:
                _, client_session = self._idle.pop()
                if client_session.held():  # not if it has ended, or belongs to the parent process
                    return client_session
        except IndexError:
            return None

    def put(self, client_session: ClientSession, background: BackgroundLoop) -> None:
        """Keep a session for the next lock."""
        close_at = time.monotonic() + IDLE_SECONDS
        self._idle.append((close_at, client_session))
        if close_at > self._sweep_at or background is not self._background:
            sweep_at = close_at + IDLE_SECONDS  # one timer serves many locks
            with contextlib.suppress(QuorateError):  # the client is closed
                background.at(sweep_at, lambda: self._sweep(sweep_at))
            self._sweep_at, self._background = sweep_at, background

    def _sweep(self, now: float) -> None:
        with contextlib.suppress(IndexError):  # there are no more
            while self._idle[0][0] <= now:
                _, client_session = self._idle.popleft()
                if client_session.held():
                    abandon_session(client_session)
