"""Keeps Quorate's own requests, such as polls and renewals, from starting traces in the program's tracer.

OpenTelemetry and Sentry wrap the drivers that Quorate shares with the program, and start a new trace for each request
outside of a span. This module imports neither of them, and does nothing unless the program has.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

__all__ = ["starts_no_trace"]


_OPENTELEMETRY: Final = "opentelemetry.instrumentation.utils"
_SENTRY: Final = "sentry_sdk.traces"


@contextlib.contextmanager
def _no_new_traces() -> Iterator[None]:
    """Record no spans in the block, unless it runs in a span that is being recorded."""
    with contextlib.ExitStack() as stack:
        if suppress := getattr(sys.modules.get(_OPENTELEMETRY), "suppress_instrumentation", None):
            trace = sys.modules["opentelemetry.trace"]
            if not trace.get_current_span().is_recording():
                stack.enter_context(suppress())
                # Some instrumentations ignore that, but the default sampler drops the children of an unsampled span.
                stack.enter_context(trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=False))))
        # Version 2 of Sentry's SDK lacks this class, and sends no span outside of a transaction.
        if new_unsampled_span := getattr(sys.modules.get(_SENTRY), "NoOpSpan", None):
            sdk = sys.modules["sentry_sdk"]
            if getattr(sdk, "is_initialized", bool)() and sdk.get_current_span() is None:
                stack.enter_context(new_unsampled_span(scope=stack.enter_context(sdk.new_scope())))
        yield


def starts_no_trace[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Run a coroutine function without starting a trace. Without a tracer, this adds no frame to its awaits."""

    async def run_untraced(*arguments: P.args, **options: P.kwargs) -> T:
        with _no_new_traces():
            return await function(*arguments, **options)

    @functools.wraps(function)
    def start(*arguments: P.args, **options: P.kwargs) -> Coroutine[Any, Any, T]:
        has_tracer = _OPENTELEMETRY in sys.modules or _SENTRY in sys.modules
        return (run_untraced if has_tracer else function)(*arguments, **options)

    return start
