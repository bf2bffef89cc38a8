"""OpenTelemetry spans for calls, invocations and commits. Uses only the API package: the program chooses the SDK."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Final, final

from opentelemetry import context, propagate, trace
from opentelemetry.trace import Span, SpanKind, StatusCode, TracerProvider

from quorate.app.core.variables import current_headers
from quorate.app.model.extensions import CallInfo, Finish, Observer, Outgoing, outcome_of
from quorate.errors import CallFailed
from quorate.version import __version__

__all__ = ["Tracing"]

_KINDS: Final = {
    **dict.fromkeys(("call", "read", "stream"), SpanKind.SERVER),
    **dict.fromkeys(("cast", "message", "broadcast"), SpanKind.CONSUMER),
}
_received: Final[ContextVar[Mapping[str, str] | None]] = ContextVar("quorate.app received", default=None)
"""The headers that the running invocation has received."""


@final
class Tracing(Observer):
    """Continues the trace in the headers of a call. Keys and arguments are not recorded: they may be personal data."""

    def __init__(self, provider: TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("quorate.app", __version__, provider)

    def invoke(self, call: CallInfo) -> Finish:
        """See :class:`Observer`."""
        _received.set(call.headers)
        parent = propagate.extract(call.headers, context.Context())
        span = self._tracer.start_span(
            f"{call.component or call.kind}.{call.method}",
            parent,
            _KINDS.get(call.kind, SpanKind.INTERNAL),
            _attributes(call.kind, call.component, call.method),
        )
        context.attach(trace.set_span_in_context(span, parent))  # the context variables end with the invocation
        return functools.partial(_end, span)

    def resume(self, headers: Mapping[str, str]) -> None:
        """See :class:`Observer`."""
        context.attach(propagate.extract(headers, context.Context()))

    def commit(self, component: str) -> Finish:
        """See :class:`Observer`."""
        return functools.partial(_end, self._tracer.start_span(f"commit {component}", kind=SpanKind.CLIENT))

    @contextlib.contextmanager
    def send(self, kind: str, component: str, method: str) -> Iterator[Outgoing]:
        """See :class:`Observer`."""
        parent = context.get_current()
        # A caller without a span may pass a trace on with q.headers().
        if _received.get() is None and not trace.get_current_span().get_span_context().is_valid:
            parent = propagate.extract(current_headers.get() or {}, parent)
        span_kind = SpanKind.PRODUCER if kind == "cast" else SpanKind.CLIENT
        span = self._tracer.start_span(f"{component}.{method}", parent, span_kind, _attributes(kind, component, method))
        failure = None
        try:
            yield functools.partial(_attached, trace.set_span_in_context(span, parent))
        except (Exception, asyncio.CancelledError) as error:  # leaving a stream early is not a failure
            cause = error.__cause__
            failure = cause if isinstance(cause, CallFailed) and outcome_of(cause) == "declared" else error
            raise
        finally:
            _end(span, failure)

    def inject(self, headers: dict[str, str]) -> None:
        """See :class:`Observer`."""
        # The received fields are in the context now. User code may have cleared them there, and a propagator never
        # removes headers, so remove them here.
        received = _received.get()
        if received:
            for name in propagate.get_global_textmap().fields:
                if name in headers and headers[name] == received.get(name):
                    del headers[name]
        propagate.inject(headers)


def _attributes(kind: str, component: str, method: str) -> dict[str, str]:
    return {"rpc.system.name": "quorate", "rpc.method": f"{component or kind}/{method}", "quorate.kind": kind}


@contextlib.contextmanager
def _attached(new: context.Context) -> Iterator[None]:
    token = context.attach(new)
    try:
        yield
    finally:
        context.detach(token)


def _end(span: Span, error: BaseException | None) -> None:
    if error is not None:
        name = error.type if isinstance(error, CallFailed) else type(error).__name__
        span.set_attribute("error.type", name)
        if outcome_of(error) != "declared":  # an expected answer, like an HTTP 4xx status
            span.set_status(StatusCode.ERROR, name)
    span.end()
