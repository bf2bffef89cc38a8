"""OpenTelemetry spans for invocations and commits. Uses only the API package: the program chooses the SDK."""

from __future__ import annotations

import functools
from typing import Final, final

from opentelemetry import context, propagate, trace
from opentelemetry.trace import Span, SpanKind, StatusCode, TracerProvider

from quorate.app.model.extensions import CallInfo, Finish, Observer, outcome_of
from quorate.errors import CallFailed
from quorate.version import __version__

__all__ = ["Tracing"]

_KINDS: Final = {
    **dict.fromkeys(("call", "read", "stream"), SpanKind.SERVER),
    **dict.fromkeys(("cast", "message", "broadcast"), SpanKind.CONSUMER),
}


@final
class Tracing(Observer):
    """Continues the trace in the headers of a call. Keys and arguments are not recorded: they may be personal data."""

    def __init__(self, provider: TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("quorate.app", __version__, provider)

    def invoke(self, call: CallInfo) -> Finish:
        """See :class:`Observer`."""
        parent = propagate.extract(call.headers, context.Context())
        span = self._tracer.start_span(
            f"{call.component or call.kind}.{call.method}",
            parent,
            _KINDS.get(call.kind, SpanKind.INTERNAL),
            {
                "rpc.system": "quorate",
                "rpc.service": call.component,
                "rpc.method": call.method,
                "quorate.kind": call.kind,
            },
        )
        context.attach(trace.set_span_in_context(span, parent))  # the context variables end with the invocation
        return functools.partial(_end, span)

    def commit(self, component: str) -> Finish:
        """See :class:`Observer`."""
        return functools.partial(_end, self._tracer.start_span(f"commit {component}", kind=SpanKind.CLIENT))

    def inject(self, headers: dict[str, str]) -> None:
        """See :class:`Observer`."""
        propagate.inject(headers)


def _end(span: Span, error: BaseException | None) -> None:
    if error is not None:
        name = error.type if isinstance(error, CallFailed) else type(error).__name__
        span.set_attribute("error.type", name)
        if outcome_of(error) != "declared":  # an expected answer, like a status 4xx of a server
            span.set_status(StatusCode.ERROR, name)
    span.end()
