"""An invocation: one run of user code in a key, with exactly one answer."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, final

from quorate.app.hosting.capacity import Line
from quorate.app.hosting.traffic import Outcomes
from quorate.app.model.component import Component
from quorate.app.model.context import Context
from quorate.app.model.extensions import CallInfo, Finish, Proceed
from quorate.app.model.functions import resolve
from quorate.app.state.view import StateView
from quorate.errors import Overloaded, QuorateError

__all__ = ["Invocation", "Refused", "Work"]


class Refused(Exception):
    """Carries an error of the framework out of an invocation, so that it is not taken for one of the user's code."""

    def __init__(self, error: QuorateError) -> None:
        self.error = error


class Invocation(Context):
    """A call, read, cast, stream, message, reminder, timer or hook. Its activation decides when it runs."""

    __slots__ = (
        "arrived_at", "busy_seconds", "claimed_seconds", "headers", "info", "is_answered", "is_late", "is_prompt",
        "is_transaction", "kind", "limit", "line", "observers", "outcomes", "resumed_at", "resumed_seconds",
        "start_by", "started_at", "timeout",
    )  # fmt: skip

    line: Line
    """Where it waits for the worker."""
    arrived_at: float
    started_at: float
    """In seconds of ``time.monotonic()``, like all other times here."""
    busy_seconds: float
    """How long it is expected to keep its key busy, and later how long it did."""
    is_prompt: bool
    """Whether it found its key idle and the worker ready. Then no estimate refuses it."""

    def __init__(self, kind: str, name: str, limit: float | None, start_by: float = math.inf) -> None:
        Context.__init__(self, name)  # every call passes here, and super() is slow before Python 3.12
        self.kind = kind
        self.start_by = start_by
        """It is dropped if its turn has not come by then."""
        self.timeout = 0.0
        """How long its caller waits in all; 0 if it is never refused because of an estimate."""
        self.resumed_at = self.resumed_seconds = self.claimed_seconds = 0.0
        """When its task last resumed it, how long it has run in such steps, and how long it was expected to."""
        self.limit = limit
        """For how many seconds it may run. Without a limit of its own it is interrupted at ``start_by``."""
        self.headers: dict[str, str] | None = None
        self.info: CallInfo | None = None
        """Set if the app has middleware."""
        self.observers: Sequence[Finish] = ()
        self.outcomes: Outcomes | None = None
        """Where its failure is counted."""
        self.is_transaction = self.is_answered = self.is_late = False

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """Run the code."""
        raise NotImplementedError

    def seal(self, result: Any) -> Any:
        """Return the result in a form that later calls cannot change, because the answer has to wait."""
        return result

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """Deliver the outcome."""
        raise NotImplementedError

    def end(self, result: Any = None, error: QuorateError | None = None) -> None:
        """Answer, unless that has been done. Raises if the result cannot be encoded."""
        if not self.is_answered:
            self.answer(result, error)
            self.is_answered = True
            # Most streams end because their caller leaves.
            if error is not None and self.outcomes is not None and not self.is_stream:
                self.outcomes.add_error(error)
            for finish in self.observers:
                finish(error)

    def fail(self, error: QuorateError) -> None:
        """Answer with an error, unless the invocation has been answered."""
        self.end(None, error)

    def overloaded(self, key: object, reason: str) -> Overloaded:
        """Return the error for not starting the invocation."""
        return Overloaded(f"{key}: {self.name}() was not started, because it could not finish in time: {reason}")

    def around(self, proceed: Proceed) -> Awaitable[Any]:
        """Run the user's code inside the app's middleware."""
        return proceed() if self.info is None else resolve(self.runtime.extensions.around(self.info, proceed))


@final
class Work(Invocation):
    """An invocation that the worker itself starts. ``outcome`` becomes its error, or None."""

    def __init__(
        self, kind: str, name: str, limit: float, function: Callable[[Work, Component[Any], StateView], object]
    ) -> None:
        super().__init__(kind, name, limit)
        self.outcome: asyncio.Future[QuorateError | None] = asyncio.Future()
        self._function = function

    def run(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        """See :class:`Invocation`."""
        return resolve(self._function(self, component, state))

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        if not self.outcome.done():
            self.outcome.set_result(error)
