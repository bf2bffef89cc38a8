"""The state that all parts of a backend share: the service, and the loop for background work."""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Callable
from typing import Any, cast, final

from quorate._process.fork_delay import lazy_import
from quorate.backends.service import Service
from quorate.client.background import BackgroundLoop
from quorate.errors import QuorateError, Rejected

__all__ = ["Link", "weakly"]


def weakly(method: Callable[..., Any]) -> Callable[..., None]:
    """Return a function that calls a method while its object exists, without keeping the object alive."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: Any) -> None:
        if (bound := reference()) is not None:
            bound(*arguments)

    return call


def _new_loop() -> BackgroundLoop:
    """Return a loop for flows and timers. A program that gevent has patched can run only gevent's own loop."""
    if "gevent.monkey" in sys.modules:
        with lazy_import():
            from quorate.client import greenlets  # other programs need not import it

        if greenlets.is_patched():
            # Replies need no such replacement, because gevent patches their locks.
            return cast(BackgroundLoop, greenlets.GreenletLoop())
    return BackgroundLoop()


@final
class Link:
    """A client's link to a service. The service and the loop are closed when the link is garbage collected.

    ``connect`` returns a new service. ``shown`` is its URL without credentials.
    """

    def __init__(self, connect: Callable[[], Service], shown: str) -> None:
        self.shown = shown
        self.is_closed = False
        self._connect = connect
        self._finalizers: list[weakref.finalize[[], Link]] = []
        self.reset()

    def reset(self) -> None:
        """Create the service and the loop of this process. Those of a parent process are left alone."""
        for finalizer in self._finalizers:
            finalizer.detach()
        self.service = self._connect()
        self.background = _new_loop()
        self.is_reachable = False  # as last reported by a session
        self._finalizers = [weakref.finalize(self, end) for end in (self.background.abandon, self.service.close)]
        for finalizer in self._finalizers:
            finalizer.atexit = False

    def check_open(self) -> None:
        """Raise Rejected if the client is closed."""
        if self.is_closed:
            raise Rejected("the client is closed")

    def at(self, when: float, call: Callable[[], Any]) -> None:
        """Run a callback at a time of ``time.monotonic()``, unless the client is closed by then."""
        with contextlib.suppress(QuorateError):
            self.background.at(when, call)

    def explained(self, message: str) -> str:
        """Append the reason why the service does not answer to an error message, if the reason is known."""
        return f"{message}: {self.service.trouble}" if self.service.trouble else message
