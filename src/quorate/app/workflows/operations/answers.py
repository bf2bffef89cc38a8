"""Answers the callers that wait for a run's outcome, and tells the run from later runs that reuse its id.

Reuse of an id matters for the answers to ``execute()`` and ``result()``, and for the idempotency keys of signals.

The remote method ``execute()`` only starts the run. The worker then holds back the answer until the run has an outcome.
A held answer needs no asyncio task. If the run begins to wait, moves to another worker or takes long, the worker
answers without an outcome. The caller then asks for the result in a second request, as it does after ``start()``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import Final, final

import msgspec

from quorate.app.common.transient import is_transient
from quorate.app.core._core import Deadlines, divert_answer
from quorate.app.core.records.failures import encode_error
from quorate.app.core.records.head import Head
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.wire import Message, Reply
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.invocation import Invocation
from quorate.app.state.runs import record_of
from quorate.app.workflows.journal.records import identity_of
from quorate.app.workflows.journal.stored import StoredRun
from quorate.errors import CallFailed, QuorateError, RequestTimeout

__all__ = [
    "HOLD_SECONDS", "HeldAnswer", "Waiters", "add_run_identity", "deactivate_ended", "deactivate_soon",
    "scope_of_signal",
]  # fmt: skip

HOLD_SECONDS: Final = 1.0
"""The longest time that the answer to ``execute()`` is held back. Half of the call's timeout applies if it is less."""
DEACTIVATION_DELAY_SECONDS: Final = 0.1
"""How long an ended run stays in memory, unless its caller has the outcome and it has no messages to send."""

_encode: Final = msgspec.msgpack.Encoder().encode


def add_run_identity(answer: JournalEntry, stored: StoredRun) -> JournalEntry:
    """Add to an answer of ``result()`` the facts that tell this run from other runs with the same id.

    Two fields of the entry are reused for this: ``digest`` gets the digest of the run's input, and ``line`` gets the
    run's identity, a token that differs between runs with the same id.
    """
    return msgspec.structs.replace(answer, line=identity_of(stored.record.incarnation), digest=stored.record.digest)


def scope_of_signal(head: Head, name: str) -> str:
    """Return the scope within which the ``idempotency_key`` of the signal ``name`` must be unique.

    A run that has replaced an earlier run with the same id gets its own scope, so the earlier run's keys do not apply.
    """
    record = record_of(head)
    return f"{name}/{identity_of(record.incarnation)}" if record.has_replaced else name


def deactivate_ended(activation: Activation) -> None:
    """Deactivate a run whose outcome has reached its caller, because such a run is rarely read again.

    If the run has unsent messages, wait a moment first. Otherwise the run would be loaded again to send them.
    """
    if activation.state.key.latest.unsent:
        deactivate_soon(activation)
    else:
        activation.end_if_idle()


def deactivate_soon(activation: Activation) -> None:
    """Deactivate an ended run after a moment, in which its messages are sent and its caller may ask for the result."""
    at = time.monotonic() + DEACTIVATION_DELAY_SECONDS
    activation.environment.deadlines.add(at, Activation.end_if_idle, activation)


class HeldAnswer:
    """Intercepts the answer to the running ``execute()`` call, and holds it until :meth:`send`.

    An error is never held. If the run has already ended, pass its ``outcome``. The outcome is then sent at once,
    because the run could be erased before a second request. Middleware, if there is any, still sees the outcome first.
    """

    __slots__ = (
        "_activation",
        "_deadlines",
        "_has_middleware",
        "_headers",
        "_outcome",
        "_reply",
        "_result_invocation",
        "_send",
        "_until",
        "is_sent",
    )  # fmt: skip

    def __init__(self, call: Incoming, activation: Activation, outcome: JournalEntry | None = None) -> None:
        self.is_sent = False
        self._send = divert_answer(call, self._intercept)
        self._until = call.arrived_at + min(call.timeout / 2, HOLD_SECONDS)
        self._activation, self._deadlines = activation, activation.environment.deadlines
        self._headers, self._has_middleware = call.headers, call.info is not None
        self._outcome = outcome
        self._reply: Reply | None = None
        self._result_invocation: _ResultInvocation | None = None

    def _intercept(self, answer: Message) -> None:
        if isinstance(answer, Reply) and (
            self._outcome is not None or (not self.is_sent and time.monotonic() < self._until)
        ):
            self._reply = answer
            self._deadlines.add(self._until, HeldAnswer._send_without_outcome, self)
            if self._outcome is not None:
                self.send(self._outcome)
        else:
            self.is_sent = True
            self._send(answer)

    def send(self, outcome: JournalEntry | None) -> None:
        """Answer with a durable outcome, after passing it through any middleware. None answers without an outcome.

        If ``execute()`` has not returned yet, there is no answer to send. It then answers later, without an outcome.
        """
        self.is_sent = True
        if outcome is None or not self._has_middleware:
            self.release(outcome)
        elif self._reply is None or self._activation.ending is not None:
            self.release(None)
        else:
            self._result_invocation = _ResultInvocation(self, self._activation, outcome, self._headers)
            self._activation.receive(self._result_invocation)

    def release(self, outcome: JournalEntry | CallFailed | None) -> None:
        """Send the held answer now, without involving middleware. Does nothing if no answer is held."""
        reply, self._reply, self._result_invocation = self._reply, None, None
        if reply is None:
            return
        self._deadlines.remove(self)
        if isinstance(outcome, CallFailed):
            self._send(msgspec.structs.replace(encode_error(reply.id, outcome), is_open=reply.is_open))
        else:
            self._send(Reply(reply.id, msgspec.Raw(_encode(outcome)), reply.is_open))

    def _send_without_outcome(self) -> None:
        invocation = self._result_invocation
        self.send(None)
        if invocation is not None:
            invocation.abandon()


@final
class _ResultInvocation(Invocation):
    """A synthetic call of ``result``, so that middleware can refuse to hand out the outcome of an ``execute()``.

    The outcome is sent when the middleware lets that call proceed. If the middleware refuses the call, the caller gets
    the error. If the middleware does neither, the answer has no outcome, and the caller sends a real ``result`` call.
    """

    __slots__ = ("_activation", "_held", "_outcome")

    def __init__(
        self, held: HeldAnswer, activation: Activation, outcome: JournalEntry, headers: dict[str, str] | None
    ) -> None:
        super().__init__("stream", "result", None)
        self.is_stream, self.headers, self.arrived_at = True, headers, time.monotonic()
        self.line = activation.environment.capacity.line(activation.state.definition.name, "result", "stream")
        self._held, self._activation, self._outcome = held, activation, outcome

    def run(self, component: object, state: object) -> Awaitable[None]:
        """See :class:`Invocation`."""
        return self.around(self._send_outcome)

    async def _send_outcome(self) -> None:
        self._held.release(self._outcome)

    def answer(self, result: object, error: QuorateError | None) -> None:
        """See :class:`Invocation`."""
        self._held.release(error if isinstance(error, CallFailed) and not is_transient(error) else None)
        if error is None:
            self.runtime.loop.call_soon(deactivate_ended, self._activation)

    def abandon(self) -> None:
        """End the invocation, because the answer has been sent without the outcome."""
        if self.task is not None:
            self.task.cancel()
        self.fail(RequestTimeout(f"{self._activation}: the caller of result() is no longer waiting"))


class Waiters:
    """The ``result`` streams and the held answers that wait for the end of one run."""

    __slots__ = ("answers", "results")

    def __init__(self) -> None:
        self.results: dict[asyncio.Future[None], None] = {}
        """One future for each ``result`` stream that is in :meth:`wait`."""
        self.answers: list[HeldAnswer] = []

    async def wait(self, seconds: float, deadlines: Deadlines) -> None:
        """Wait for :meth:`wake`, at most ``seconds``."""
        waiter = asyncio.Future[None]()
        self.results[waiter] = None
        deadlines.add(time.monotonic() + seconds, _wake, waiter)
        try:
            await waiter
        finally:
            del self.results[waiter]
            deadlines.remove(waiter)

    def wake(self) -> None:
        """Wake the streams that are in :meth:`wait`, because the run has ended."""
        for waiter in self.results:
            _wake(waiter)

    def hold(self, answer: HeldAnswer) -> None:
        """Hold an answer until :meth:`answer` is called."""
        self.answers = [*(held for held in self.answers if not held.is_sent), answer] if self.answers else [answer]

    def answer(self, outcome: JournalEntry | None) -> bool:
        """Send the held answers with ``outcome``, which may be None. Return whether any caller was sent an outcome."""
        answers, self.answers = self.answers, []
        for answer in answers:
            answer.send(outcome)
        return bool(answers) and outcome is not None


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
