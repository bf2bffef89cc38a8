"""An idempotent call from the run of a workflow, as its receiver sees it.

It waits for its turn as a message does, and keeps its result as a call with an ``idempotency_key=`` does;
``state/runs.py`` decides for how long. A run that gives up on a call sends it once more with ``skip``. The receiver
then returns the result if there is one, and otherwise records the skip in its place, so that no copy can run later.

A call that creates a child run stores only a remnant, a result without contents. The child's record answers a repeated
call, so erasing the child has no result to look for.
"""

from __future__ import annotations

import contextlib
import time
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import ANSWER_SECONDS, MESSAGE_SECONDS, Line
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.wire import Call, SendAnswer
from quorate.app.delivery.poison import PoisonDetector, worker_lost
from quorate.app.delivery.reminders import begin_trial
from quorate.app.delivery.work import Later
from quorate.app.model.component import Component
from quorate.app.model.methods import Method
from quorate.app.placement.table import Table
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.invocation import Refused
from quorate.app.state.store import Entry
from quorate.app.state.view import StateView
from quorate.errors import CallFailed, InvalidArgument, Moved, NoSuchRun, Overloaded, QuorateError

__all__ = ["DIFFERENT", "ERASED", "SKIPPED", "StepCall", "encode_verdict", "verdict_of"]

SKIPPED: Final = 127
ERASED: Final = 126
DIFFERENT: Final = 125
"""The MessagePack extension types of answers that are not results.

A skip contains the reason that the run gave, and ``DIFFERENT`` the field that differs, if it is known.
"""
_CREATED: Final = msgspec.Raw(msgspec.msgpack.encode(True))


def encode_verdict(code: int, data: bytes = b"") -> msgspec.Raw:
    """Return an answer that is not a result."""
    return msgspec.Raw(msgspec.msgpack.encode(msgspec.msgpack.Ext(code, data)))


def verdict_of(answer: bytes) -> tuple[int, bytes]:
    """Return the extension type and the contents of an answer. The type of a result is 0."""
    if answer[0] in b"\xc7\xc8\xc9\xd4\xd5\xd6\xd7\xd8":
        value = msgspec.msgpack.decode(answer)
        if isinstance(value, msgspec.msgpack.Ext) and value.code in (SKIPPED, ERASED, DIFFERENT):
            return value.code, bytes(value.data)
    return 0, answer


@final
class StepCall(Incoming):
    """One attempt at a call from a run, or its skip."""

    limit: float

    def __init__(
        self,
        call: Call,
        method: Method,
        line: Line,
        send: SendAnswer,
        arrived_at: float,
        poison: PoisonDetector,
        table: Table,
    ) -> None:
        super().__init__(call, method, line, send, arrived_at)
        self.kind, self.timeout, self.id.is_for_message = "message", 0.0, True
        self.limit = method.timeout or MESSAGE_SECONDS
        self.start_by = arrived_at + max(call.seconds - self.limit - ANSWER_SECONDS, call.seconds / 10)
        self._poison = poison
        self._table = table

    def check_sender(self) -> None:
        """Raise Moved for a call from a former owner of the run."""
        assert self.extra.sender is not None, "a run names itself"
        claim = self._table.claim(*self.extra.sender[:2])
        if claim is None or claim.epoch != self.extra.after:  # a later owner may have settled the call long ago
            raise Moved("the run that made this call does not belong to its worker any more")

    async def _find_earlier(self, state: StateView) -> Any:
        self.check_sender()
        if self.extra.skip:  # its arguments are the reason
            self.id.arguments = b""
        elif start := state.definition.methods.get("start"):
            self.id.method, self.id.arguments = start.unwrap(self.method, self.call.arguments)
        is_start = bool(self.id.arguments) and self.id.method is not self.method and state.definition.is_workflow
        try:
            earlier = await super()._find_earlier(state)
        except CallFailed:
            return await self._answer_repeated_start(state) if is_start else encode_verdict(ERASED)
        except InvalidArgument:
            return encode_verdict(DIFFERENT, self.id.difference.encode())
        self.id.keeps_no_result = is_start and not state.key.latest.value
        return earlier

    async def _answer_repeated_start(self, state: StateView) -> msgspec.Raw:
        run: Any = state.home.component
        try:
            difference = await run._compare_repeated_start(*self.method.decode_arguments(self.call.arguments)[:2])
        except NoSuchRun:
            return encode_verdict(ERASED)
        return _CREATED if difference is None else encode_verdict(DIFFERENT, difference.encode())

    async def _run_method(self, component: Component[Any], state: StateView) -> Any:
        if self.extra.skip:
            return None
        if not self.extra.inherited:
            return await self._run_code(component, state)
        async with contextlib.AsyncExitStack() as stack:
            subject = Entry("result", fingerprint(self.id.caller).encode(), None, 0.0)
            try:
                verdict = await begin_trial(state.key, subject, self._poison, stack)
            except QuorateError as error:
                raise Refused(error) from None
            if isinstance(verdict, Later):
                raise Refused(
                    Overloaded("it was running when a worker lost its slots, and that worker may still be alive")
                )
            if verdict is not None:
                raise Refused(worker_lost(f"{state.key.shown}: {self.name}()"))
            return await self._run_code(component, state)

    async def _run_code(self, component: Component[Any], state: StateView) -> Any:
        try:
            return await super()._run_method(component, state)
        except Exception as error:
            exceptions = self.runtime.extensions.exceptions
            if not exceptions.encode(error):
                raise
            # A declared error is an answer that the run handles, so it is not logged, unlike the error of a message.
            raise Refused(exceptions.capture(error, f"{state.key.shown}: {self.name}()", has_caller=True)) from None

    def _encode(self, result: Any) -> bytes:
        return bytes(encode_verdict(SKIPPED, self.call.arguments)) if self.extra.skip else super()._encode(result)

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`. A call that can never finish counts as failed, or its run would retry forever."""
        if error is not None and self.is_started and self.deadline is not None and self.deadline <= time.monotonic():
            error = CallFailed(str(error), type="TimeoutError", text=f"it took longer than {self.limit:g} s")
        super().answer(result, error)
