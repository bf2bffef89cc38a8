"""Taking back what a recipe began: one algorithm for permits and for keys."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

from quorate.client.backend import Backend, ClientSession
from quorate.client.flow import Answer, Flow, Pause
from quorate.errors import Indeterminate, LimitExceeded, NodeFailed, NotHappened, QuorateError

__all__ = ["FOREVER", "abandon_session", "suppress_node_failed_on_exit", "undo"]

FOREVER: Final = 1e9
"""Timeout in seconds of a command that is repeated until it is applied or its session is over."""
RETRY_SECONDS: Final = 0.02
RETRY_SECONDS_MAX: Final = 0.5
CLOSE_SECONDS: Final = 5.0
"""The timeout of closing an abandoned session. If that fails, the session expires."""


def undo(
    backend: Backend, client_session: ClientSession, command: bytes, on_end: Callable[[], object] = lambda: None
) -> None:
    """Submit a command that takes back what was submitted before it in the same session.

    The session applies commands in order, so this one finds what it takes back even if that was never answered. It is
    sent at once, and again until it is applied, so applying it twice must do no harm. A full database refuses even a
    deletion while the session lives on. If the session is over, everything that it owned is gone anyway.
    ``on_end`` is called as soon as nothing is left to take back.

    Never blocks and never raises, because callers are handling another exception. Takes no lock, because signal
    handlers and ``__del__`` call this too.
    """
    answer: Answer | None = None
    try:
        answer = client_session.submit(command, FOREVER)
    except NotHappened, MemoryError:
        pass  # the queue is full; the background flow tries again
    except QuorateError:
        on_end()  # the session is over
        return
    try:
        backend.background.start(_until_applied(client_session, command, answer, on_end))
    except QuorateError:
        on_end()  # the client is closed, and so is the session


def abandon_session(client_session: ClientSession) -> None:
    """End a session without waiting. Never raises, and a second call does no harm."""
    with suppress(QuorateError):  # it has ended, or belongs to the parent process
        client_session.close(CLOSE_SECONDS)


def suppress_node_failed_on_exit(error: BaseException | None) -> AbstractContextManager[None]:
    """Return a context manager for ``__exit__`` methods that suppresses NodeFailed if ``error`` is a SystemExit.

    A forked child gets NodeFailed if it releases what its parent holds. That error must not replace the child's exit
    code.
    """
    return suppress(NodeFailed) if isinstance(error, SystemExit) else nullcontext()


def _until_applied(
    client_session: ClientSession, command: bytes, answer: Answer | None, on_end: Callable[[], object]
) -> Flow[None]:
    seconds = RETRY_SECONDS
    while True:
        try:
            if answer is None:
                answer = client_session.submit(command, FOREVER)
            yield answer
            break
        except NotHappened, LimitExceeded, Indeterminate:
            answer = None
        except QuorateError:
            break
        yield Pause(seconds)
        seconds = min(2 * seconds, RETRY_SECONDS_MAX)
    on_end()
