"""The releases of one client that were submitted and not awaited, for locks with ``background_release``.

The session sends a release by itself, so only its answer is left to read. The next release reads the answers that have
arrived, and a timer reads the rest. A program that locks in a loop therefore wakes no other Python thread.
"""

from __future__ import annotations

import atexit
import contextlib
import time
from typing import Final, Protocol, final

from quorate._process.forks import after_fork
from quorate.client.backend import ClientSession
from quorate.client.background import BackgroundLoop
from quorate.client.flow import Flow, Future, Pause, run
from quorate.engine.slot import Slot
from quorate.errors import QuorateError
from quorate.recipes.weak_values import WeakValues

__all__ = ["ReleaseQueue"]

CHECK_SECONDS: Final = 0.5
"""How late a loss is reported if no other release follows."""
POLL_SECONDS_MIN: Final = 0.0005
POLL_SECONDS_MAX: Final = 0.05


class Borrower(Protocol):
    """Holds something that no session owns, such as the tokens of a limiter."""

    def give_back(self, timeout: float) -> None:
        """Return it, and wait for that at most so many seconds. Never raises."""


@final
class _Release:
    __slots__ = ("__weakref__", "client_session", "future")

    def __init__(self, client_session: ClientSession, future: Future[None]) -> None:
        self.client_session: Final = client_session
        self.future: Final = future

    def answered(self, deadline: float) -> Flow[None]:
        """Wait for the answer until the deadline. This polls, because an answer can wake only one event loop."""
        pause = POLL_SECONDS_MIN
        while not self.future.done and (left := deadline - time.monotonic()) > 0:
            yield Pause(min(pause, left))
            pause = min(2 * pause, POLL_SECONDS_MAX)


@final
class ReleaseQueue:
    """Releases whose answers were not read yet. All threads and signal handlers may call the methods.

    ``timeout`` is how many seconds :meth:`drain` waits.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self.is_used = False  # whether a release was ever submitted
        self._borrowers: WeakValues[int, Borrower] = WeakValues()
        self._reset()

    def _reset(self) -> None:
        self._releases: list[_Release] = []  # oldest first; changed only by atomic operations
        self._latest: WeakValues[bytes, _Release] = WeakValues()  # by the name of the lock
        self._timer_is_off = Slot(True)  # taken by the caller that sets the timer

    def submit(self, name: bytes, client_session: ClientSession, flow: Flow[None], background: BackgroundLoop) -> None:
        """Start a flow that sends one release and handles its answer. Raises the error if it cannot be sent."""
        if not self.is_used:
            self.is_used = True
            _drain_at_exit(self)
        release = self._latest[name] = _Release(client_session, Future(flow))
        self._releases.append(release)
        if self._timer_is_off:
            self._set_timer(background)
        while (oldest := next(iter(self._releases), release)) is not release and oldest.future.done:
            self._finish(oldest)

    def add_borrower(self, borrower: Borrower) -> None:
        """Let :meth:`drain` call a borrower, without keeping it alive."""
        self._borrowers[id(borrower)] = borrower
        _drain_at_exit(self)

    def wait_for_other_session(self, name: bytes, client_session: ClientSession, deadline: float) -> Flow[None]:
        """Wait until a request in this session cannot overtake the last release of a lock.

        A session keeps the order of its own commands. A lock with another lease, or with ``max_hold``, uses another
        session.
        """
        release = self._latest.get(name)
        if release is not None and release.client_session is not client_session:
            yield from release.answered(deadline)

    def drain(self) -> None:
        """Wait for the answers to all releases, and report losses. Blocks."""
        deadline = time.monotonic() + self._timeout
        for borrower in self._borrowers.values():
            borrower.give_back(max(deadline - time.monotonic(), 0.0))
        for release in list(self._releases):
            run(release.answered(deadline))
        self._finish_answered()

    def _finish(self, release: _Release) -> None:
        try:
            self._releases.remove(release)
        except ValueError:
            return  # another thread has it
        # The flow reports a loss. After any other error it goes on releasing in the background.
        with contextlib.suppress(QuorateError):
            release.future.result()

    def _finish_answered(self) -> None:
        for release in list(self._releases):
            if release.future.done:
                self._finish(release)

    def _set_timer(self, background: BackgroundLoop) -> None:
        def check() -> None:
            self._timer_is_off.put(True)
            self._finish_answered()
            if self._releases:
                self._set_timer(background)

        if self._timer_is_off.take():
            try:
                background.at(time.monotonic() + CHECK_SECONDS, check)
            except QuorateError:
                pass  # the client is closed, and its sessions have released everything
            except BaseException:
                self._timer_is_off.put(True)
                raise


_used_queues: Final[WeakValues[int, ReleaseQueue]] = WeakValues()


def _drain_at_exit(queue: ReleaseQueue) -> None:
    _used_queues[id(queue)] = queue
    # The newest exit handler runs first, and this one has to run before those that stop nodes and clients.
    atexit.unregister(_drain_all)
    atexit.register(_drain_all)


def _drain_all() -> None:
    for queue in _used_queues.values():
        queue.drain()


def _reset_in_child() -> None:
    """Forget the releases of the parent process, which gets their answers."""
    for queue in _used_queues.values():
        queue._reset()


after_fork(_reset_in_child)
