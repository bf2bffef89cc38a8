"""Taking back what a recipe began: one algorithm for permits and for keys."""

from __future__ import annotations

from typing import Final

from quorate.client.backend import Backend, ClientSession
from quorate.client.flow import Answer, Flow, Pause
from quorate.errors import Indeterminate, LimitExceeded, NotHappened, QuorateError

__all__ = ["FOREVER", "undo"]

FOREVER: Final = 1e9
"""Timeout in seconds of a command that is repeated until it is applied or its session is over."""
RETRY_SECONDS: Final = 0.02
RETRY_SECONDS_MAX: Final = 0.5


def undo(backend: Backend, client_session: ClientSession, command: bytes) -> None:
    """Submit a command that takes back what was submitted before it in the same session.

    The session applies commands in order, so this one finds what it takes back even if that was never answered. It is
    sent at once, and again until it is applied, so applying it twice must do no harm. A full database refuses even a
    deletion while the session lives on. If the session is over, everything that it owned is gone anyway.

    Never blocks and never raises, because callers are handling another exception. Takes no lock, because signal
    handlers and ``__del__`` call this too.
    """
    answer: Answer | None = None
    try:
        answer = client_session.submit(command, FOREVER)
    except (NotHappened, MemoryError):
        pass  # the queue is full; the background flow tries again
    except QuorateError:
        return  # the session is over
    try:
        backend.background.start(_until_applied(client_session, command, answer))
    except QuorateError:
        pass  # the client is closed, and so is the session


def _until_applied(client_session: ClientSession, command: bytes, answer: Answer | None) -> Flow[None]:
    seconds = RETRY_SECONDS
    while True:
        try:
            if answer is None:
                answer = client_session.submit(command, FOREVER)
            yield answer
            return
        except (NotHappened, LimitExceeded, Indeterminate):
            answer = None
        except QuorateError:
            return
        yield Pause(seconds)
        seconds = min(2 * seconds, RETRY_SECONDS_MAX)
