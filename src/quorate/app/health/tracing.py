"""OpenTelemetry spans for calls, invocations and commits. Uses only the API package: the program chooses the SDK.

The SDK takes about as long to drop a span as Quorate takes for a call. So if the sampler is known to drop every child
of an unsampled span, no child span is started, and the parent's context is used instead. Any other sampler is asked
about each span.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final, final

from opentelemetry import context, propagate, trace
from opentelemetry.trace import Span, SpanKind, StatusCode, TracerProvider

from quorate.app.common.variables import current_headers
from quorate.app.model.extensions import CallInfo, Finish, Observer, Outgoing, outcome_of
from quorate.errors import CallFailed
from quorate.version import __version__

__all__ = ["Tracing"]

_KINDS: Final = {
    **dict.fromkeys(("call", "read", "stream"), SpanKind.SERVER),
    **dict.fromkeys(("cast", "message", "broadcast"), SpanKind.CONSUMER),
}
CACHED_CONTEXTS_MAX: Final = 1024
"""How many parsed sets of headers are cached. A run looks up its headers for each step and each commit."""


@final
class _ParentContext:
    """The trace context that was extracted from a set of headers."""

    __slots__ = ("_fields", "context", "headers", "is_unsampled", "propagator")

    def __init__(self, headers: Mapping[str, str]) -> None:
        self.headers = headers
        self.propagator = propagate.get_global_textmap()  # keeps its id(), a cache key, from being reused
        self.context = self.propagator.extract(headers, context.Context())
        self.is_unsampled = _is_unsampled(self.context)
        self._fields: dict[str, str] | None = None

    def fields(self) -> dict[str, str]:
        """Return the headers that pass this context on."""
        if self._fields is None:
            fields: dict[str, str] = {}
            self.propagator.inject(fields, self.context)
            self._fields = fields
        return self._fields


@functools.lru_cache(maxsize=CACHED_CONTEXTS_MAX)
def _cached_parent_context(propagator_id: int, headers: tuple[tuple[str, str], ...]) -> _ParentContext:
    return _ParentContext(dict(headers))


_received_headers: Final[ContextVar[Mapping[str, str] | None]] = ContextVar("quorate.app received", default=None)
"""The headers that the running invocation has received."""
_attached_context: Final[ContextVar[_ParentContext | None]] = ContextVar("quorate.app origin", default=None)
"""The trace context that ``_attach_context`` last made current. Other code may have attached another one since."""


@final
class Tracing(Observer):
    """Continues the trace in the headers of a call. Keys and arguments are not recorded: they may be personal data."""

    def __init__(self, provider: TracerProvider | None) -> None:
        self._provider = provider
        self._tracer = trace.get_tracer("quorate.app", __version__, provider)
        self._drops_children: bool | None = None

    def _sampler_drops_children(self) -> bool:
        """Return whether the sampler drops every child of an unsampled span."""
        if self._drops_children is None:  # decided on first use: the provider may be set after this object exists
            sampler = getattr(self._provider or trace.get_tracer_provider(), "sampler", None)
            if sampler is None:
                return False
            self._drops_children = _drops_children(sampler)
        return self._drops_children

    def _would_drop_child(self, parent: context.Context) -> bool:
        origin = _attached_context.get()
        is_unsampled = origin.is_unsampled if origin is not None and origin.context is parent else _is_unsampled(parent)
        return is_unsampled and (self._drops_children or self._sampler_drops_children())

    def invoke(self, call: CallInfo) -> Finish | None:
        """See :class:`Observer`."""
        _received_headers.set(call.headers)
        origin = _attach_context(call.headers)
        if origin.is_unsampled and (self._drops_children or self._sampler_drops_children()):
            return None
        span = self._tracer.start_span(
            f"{call.component or call.kind}.{call.method}",
            origin.context,
            _KINDS.get(call.kind, SpanKind.INTERNAL),
            _span_attributes(call.kind, call.component, call.method),
        )
        # context.detach() is not needed, because the invocation has its own copy of the context variables.
        context.attach(trace.set_span_in_context(span, origin.context))
        return functools.partial(_end_span, span)

    def resume(self, headers: Mapping[str, str]) -> None:
        """See :class:`Observer`."""
        _attach_context(headers)

    def commit(self, component: str) -> Finish | None:
        """See :class:`Observer`."""
        if self._would_drop_child(context.get_current()):
            return None
        return functools.partial(_end_span, self._tracer.start_span(f"commit {component}", kind=SpanKind.CLIENT))

    def send(self, kind: str, component: str, method: str) -> Outgoing | None:
        """See :class:`Observer`."""
        parent = context.get_current()
        if self._would_drop_child(parent):
            return None
        # A caller without a span may pass a trace on with q.headers().
        headers = current_headers.get()
        if (
            headers
            and _received_headers.get() is None
            and not trace.get_current_span(parent).get_span_context().is_valid
        ):
            parent = propagate.extract(headers, parent)
        span_kind = SpanKind.PRODUCER if kind == "cast" else SpanKind.CLIENT
        span = self._tracer.start_span(
            f"{component}.{method}", parent, span_kind, _span_attributes(kind, component, method)
        )
        token = context.attach(trace.set_span_in_context(span, parent))
        return functools.partial(context.detach, token), functools.partial(_end_call_span, span)

    def inject(self, headers: dict[str, str]) -> None:
        """See :class:`Observer`."""
        # The received fields are in the context now. User code may have cleared them there, and a propagator never
        # removes headers, so remove them here.
        received, origin, propagator = _received_headers.get(), _attached_context.get(), propagate.get_global_textmap()
        if received:
            for name in propagator.fields:
                if name in headers and headers[name] == received.get(name):
                    del headers[name]
        if origin is not None and origin.context is context.get_current():
            headers.update(origin.fields())
        else:
            propagator.inject(headers)


def _attach_context(headers: Mapping[str, str]) -> _ParentContext:
    """Extract the trace context from ``headers``, and make it the current OpenTelemetry context."""
    origin = _attached_context.get()
    if not headers:  # not cached, because some propagators begin a new trace for empty headers
        _attached_context.set(origin := _ParentContext(headers))
    elif origin is None or origin.headers != headers:
        _attached_context.set(
            origin := _cached_parent_context(id(propagate.get_global_textmap()), tuple(headers.items()))
        )
    context.attach(origin.context)
    return origin


def _is_unsampled(parent: context.Context) -> bool:
    span = trace.get_current_span(parent).get_span_context()
    return span.is_valid and not span.trace_flags.sampled


def _drops_children(sampler: Any) -> bool:
    """Return whether a sampler is one of the SDK's that drop every child of an unsampled span."""
    sampling = sys.modules.get("opentelemetry.sdk.trace.sampling")
    if sampling is None:
        return False
    if type(sampler).should_sample is not sampling.ParentBased.should_sample:
        return sampler is sampling.ALWAYS_OFF
    # If the SDK renames these private attributes, this returns False, and the sampler is asked about each span.
    delegates = (getattr(sampler, f"_{place}_parent_not_sampled", None) for place in ("remote", "local"))
    return all(delegate is sampling.ALWAYS_OFF for delegate in delegates)


def _span_attributes(kind: str, component: str, method: str) -> dict[str, str]:
    return {"rpc.system.name": "quorate", "rpc.method": f"{component or kind}/{method}", "quorate.kind": kind}


def _end_call_span(span: Span, error: BaseException | None) -> None:
    cause = None if error is None else error.__cause__
    _end_span(span, cause if isinstance(cause, CallFailed) and outcome_of(cause) == "declared" else error)


def _end_span(span: Span, error: BaseException | None) -> None:
    if error is not None:
        name = error.type if isinstance(error, CallFailed) else type(error).__name__
        span.set_attribute("error.type", name)
        if outcome_of(error) != "declared":  # an expected answer, like an HTTP 4xx status
            span.set_status(StatusCode.ERROR, name)
    span.end()
