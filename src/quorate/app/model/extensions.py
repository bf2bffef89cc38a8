"""The extensions that apply to all calls of an app: a codec, declared exceptions, middleware and observers."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final, TypeAlias, final

import msgspec

from quorate.app.common.variables import current_headers
from quorate.app.core._core import BaseExtensions
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec
from quorate.app.values.exceptions import Exceptions
from quorate.errors import CallFailed, Indeterminate, NotHappened

__all__ = [
    "CallInfo",
    "Extensions",
    "Finish",
    "Middleware",
    "Observer",
    "Outgoing",
    "Proceed",
    "ThreadMiddleware",
    "outcome_of",
]


class CallInfo(msgspec.Struct, frozen=True):
    """The description of an invocation that middleware receives.

    * ``kind``: "call", "read", "cast", "stream", "message", "reminder", "timer", "job", "broadcast" or "step".
    * ``component``, ``key``, ``method``: what is invoked.
    * ``headers``: the :func:`~quorate.app.headers` that came with it.
    """

    kind: str
    component: str
    key: Any
    method: str
    headers: Mapping[str, str]


Proceed: TypeAlias = Callable[[], Awaitable[Any]]
Middleware: TypeAlias = Callable[[CallInfo, Proceed], Awaitable[Any]]
ThreadMiddleware: TypeAlias = Callable[[CallInfo, Callable[[], Any]], Any]
Finish: TypeAlias = Callable[[BaseException | None], None]
"""Called once when an observed operation ends, with its error. It may run in a different context than the start did."""
Outgoing: TypeAlias = tuple[Callable[[], None], Finish]
"""What ``Observer.send`` returns: a function that restores the caller's context, and one to call when the call ends."""


def outcome_of(error: BaseException | None) -> str:
    """Return how an invocation or a commit has ended: "ok", "declared", "error", "interrupted" or "refused"."""
    if error is None:
        return "ok"
    if isinstance(error, CallFailed):
        return "declared" if error._declared else "error"
    return "interrupted" if isinstance(error, Indeterminate) and not isinstance(error, NotHappened) else "refused"


class Observer:
    """Base class of metrics and tracing. The methods run in the event loop, and must not raise."""

    def invoke(self, call: CallInfo) -> Finish | None:
        """Called when an invocation starts in the current context. It ends with its reply, which follows its commit."""
        return None

    def commit(self, component: str) -> Finish | None:
        """Called when the current invocation submits changes to the store."""
        return None

    def send(self, kind: str, component: str, method: str) -> Outgoing | None:
        """Called when the current context makes an outgoing call, but only on observers that override ``inject``."""
        return None

    def inject(self, headers: dict[str, str]) -> None:
        """Add headers to an outgoing call or message."""

    def resume(self, headers: Mapping[str, str]) -> None:
        """Called when the current context resumes work that started with these headers, such as a workflow run."""

    def count(self, event: str, component: str) -> None:
        """Count an event, such as "activated", "slot_taken", "slot_moved", "interrupted" or "dropped"."""

    def late(self, kind: str, component: str, seconds: float) -> None:
        """Record that a reminder, message or job is handled this long after it was due."""


_current_call: Final[ContextVar[CallInfo]] = ContextVar("quorate.call")


class _CallRecorder(Observer):
    """Stores the ``CallInfo`` of each invocation in a context variable, where thread middleware finds it."""

    def invoke(self, call: CallInfo) -> None:
        _current_call.set(call)


@final
class Extensions(BaseExtensions):
    """The extensions of one app."""

    def __init__(self) -> None:
        super().__init__(CallInfo)
        self.codec: Final = Codec()
        self.checks: Final = Checks(self.codec)
        self.exceptions: Final = Exceptions(self.codec)
        self._thread_middleware: Final[list[ThreadMiddleware]] = []
        self.injectors: Final[list[Observer]] = []
        """The observers that add headers to outgoing calls. If there are none, calls skip all work on headers."""

    def add_observer(self, observer: Observer) -> None:
        """Add an observer, or replace the one of the same class."""
        self.observers[:] = [*(other for other in self.observers if type(other) is not type(observer)), observer]
        self.injectors[:] = [other for other in self.observers if type(other).inject is not Observer.inject]

    def add_thread_middleware(self, middleware: ThreadMiddleware) -> None:
        """Add middleware for plain functions. It runs inside the middleware that was added before."""
        self._thread_middleware.append(middleware)
        self.add_observer(_CallRecorder())

    def apply_thread_middleware(self, function: Callable[[], Any], default: CallInfo) -> Callable[[], Any]:
        """Wrap a function in all thread middleware.

        The middleware receives the ``CallInfo`` of the current invocation, or ``default`` if none has been recorded.
        """
        for middleware in reversed(self._thread_middleware):
            function = functools.partial(middleware, _current_call.get(default), function)
        return function

    def count(self, event: str, component: str) -> None:
        """See :class:`Observer`."""
        for observer in self.observers:
            observer.count(event, component)

    def resume(self, headers: Mapping[str, str] | None) -> None:
        """See :class:`Observer`."""
        for observer in self.injectors:
            observer.resume(headers or {})

    def late(self, kind: str, component: str, seconds: float) -> None:
        """See :class:`Observer`."""
        for observer in self.observers:
            observer.late(kind, component, max(seconds, 0.0))

    def outgoing_headers(self) -> dict[str, str] | None:
        """Return the headers for a call or message of the current context."""
        inherited = current_headers.get()
        if not (inherited or self.injectors):
            return None
        headers = dict(inherited or ())
        for observer in self.injectors:
            observer.inject(headers)
        return headers or None
