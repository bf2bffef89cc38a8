"""The open candidates of this process, which step down before their client, their node or the program ends.

Each of these would pass the leadership on while the leader's work still runs. `candidacy.py` has one candidate's logic.
"""

from __future__ import annotations

import contextvars
import functools
import os
import sys
import threading
from collections.abc import Callable
from typing import Final, Protocol

from quorate._process.forks import after_fork
from quorate.backends.reply import Reply
from quorate.client.backend import Backend
from quorate.client.callbacks import CallbackThread
from quorate.client.flow import Flow, run
from quorate.engine.shutdown import before_end

__all__ = ["close_candidates", "register", "step_down_before"]


class OpenCandidacy(Protocol):
    """See :class:`~quorate.recipes.candidacy.Candidacy`."""

    backend: Backend
    closed: Reply[None]

    def is_inside(self) -> bool: ...
    def close(self) -> Flow[None]: ...
    def retire(self) -> Flow[None]: ...
    def suspend(self, resumed: Reply[None]) -> Flow[None]: ...
    def run_at_exit(self, flow: Flow[None]) -> None: ...


_open: Final[set[OpenCandidacy]] = set()  # changed by single steps that are atomic
after_fork(_open.clear)


def register(candidacy: OpenCandidacy) -> None:
    """Keep a candidacy until it is closed."""
    _open.add(candidacy)
    candidacy.closed.then(lambda _: _open.discard(candidacy))
    _install_exit_handler(os.getpid())


def close_candidates(backend: Backend, afterwards: Callable[[], None]) -> Flow[bool] | None:
    """Close the candidates of a client. Return None if it has none, and otherwise a flow that waits for them.

    The flow returns False if a callback still runs, which may be the caller. ``afterwards`` is then called at its end.
    """
    candidacies = [candidacy for candidacy in set(_open) if candidacy.backend is backend]
    closings = [candidacy.close() for candidacy in candidacies]  # all begin before the first wait

    def wait() -> Flow[bool]:
        if not any(candidacy.is_inside() for candidacy in candidacies):
            for closing in closings:
                yield from closing
        if all(candidacy.closed.done for candidacy in candidacies):
            return True
        _when_closed(candidacies, afterwards)
        return False

    return wait() if candidacies else None


def _when_closed(candidacies: list[OpenCandidacy], call: Callable[[], None]) -> None:
    for candidacy in candidacies:
        if not candidacy.closed.done:
            candidacy.closed.then(lambda _: _when_closed(candidacies, call))
            return
    call()


def step_down_before(stop: Callable[[], None], is_affected: Callable[[Backend], bool]) -> None:
    """Let the candidates of a node step down, and ``stop`` it. They stay open, because the node may start again.

    In one of their callbacks this returns at once, and another thread waits.
    """
    candidacies = [candidacy for candidacy in set(_open) if is_affected(candidacy.backend)]
    stopped: Reply[None] = Reply()
    suspensions = [candidacy.suspend(stopped) for candidacy in candidacies]

    def finish() -> None:
        try:
            for suspension in suspensions:
                run(suspension)
        finally:
            try:
                stop()
            finally:
                stopped.set(None)

    if any(candidacy.is_inside() for candidacy in candidacies):
        CallbackThread().call(contextvars.Context().run, finish)
    else:
        finish()


@functools.cache
def _install_exit_handler(process: int) -> None:
    """Arrange, once for each process, that its candidates retire when it exits."""
    before_end(_retire_all)
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        # Its forked children skip `atexit`. They run these finalizers, and then wait for their threads.
        last_thread = threading.Thread(target=_retire_after_threads, name="quorate-exit", daemon=False)
        multiprocessing.util.Finalize(None, last_thread.start, exitpriority=0)


def _retire_after_threads() -> None:
    current = threading.current_thread()
    while others := [one for one in threading.enumerate() if not one.daemon and one.is_alive() and one is not current]:
        others[0].join()
    _retire_all()


def _retire_all() -> None:
    retirements = {candidacy: candidacy.retire() for candidacy in set(_open)}
    for candidacy, retirement in retirements.items():
        candidacy.run_at_exit(retirement)
