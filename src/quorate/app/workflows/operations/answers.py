"""Answers that belong to one run, and not to its id: that of ``execute()``, of ``result()``, and of a repeated signal.

The call of ``execute()`` only starts the run, and its answer waits for the outcome without a task. An answer without an
outcome tells the caller to ask for the result, as after ``start()``. So nothing is lost if the run waits, moves or
takes long.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, final

import msgspec

from quorate.app.core._core import Deadlines, divert_answer
from quorate.app.core.records.head import Head
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.wire import Message, Reply
from quorate.app.runtime.incoming import Incoming
from quorate.app.workflows.journal.records import identity_of
from quorate.app.workflows.journal.stored import StoredRun

__all__ = ["HOLD_SECONDS", "HeldAnswer", "Waiters", "name_sender", "scope_of_signal"]

HOLD_SECONDS: Final = 1.0
"""The longest time for which an answer waits. It also waits at most half of the call's timeout."""


class _Record(msgspec.Struct, gc=False):
    incarnation: str = ""
    has_replaced: bool = False


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(_Record).decode


def name_sender(answer: JournalEntry, stored: StoredRun) -> JournalEntry:
    """Return an answer of ``result`` whose ``line`` is the identity of the run, and ``digest`` that of its input."""
    if not stored.state.key.slot.storage.formats.has_newest_forms:  # an older worker's restart changes the identity
        return answer
    return msgspec.structs.replace(answer, line=identity_of(stored.record.incarnation), digest=stored.record.digest)


def scope_of_signal(head: Head, name: str) -> str:
    """Return the scope of a signal's ``idempotency_key``. A run that replaces another one does not share its keys."""
    record = _decode(head.value[0]) if head.value else None
    return f"{name}/{identity_of(record.incarnation)}" if record is not None and record.has_replaced else name


@final
class HeldAnswer:
    """Takes the answer of the running call, and holds it until :meth:`send`. An error passes at once.

    So does the ``outcome`` of a run that has ended already, which may be erased before its caller could ask for it.
    """

    __slots__ = ("_deadlines", "_outcome", "_reply", "_send", "_until", "is_sent")

    def __init__(self, call: Incoming, deadlines: Deadlines, outcome: JournalEntry | None = None) -> None:
        self.is_sent = False
        self._send = divert_answer(call, self._hold)
        self._until = call.arrived_at + min(call.timeout / 2, HOLD_SECONDS)
        self._deadlines = deadlines
        self._outcome = outcome
        self._reply: Reply | None = None

    def _hold(self, answer: Message) -> None:
        if isinstance(answer, Reply) and self._outcome is not None:
            self._send(Reply(answer.id, msgspec.Raw(_encode(self._outcome)), answer.is_open))
        elif isinstance(answer, Reply) and not self.is_sent and time.monotonic() < self._until:
            self._reply = answer
            self._deadlines.add(self._until, HeldAnswer.send, self)
        else:
            self.is_sent = True
            self._send(answer)

    def send(self, outcome: JournalEntry | None = None) -> None:
        """Answer with a durable outcome, or without one. If the call has not ended yet, it answers without one."""
        reply, self._reply, self.is_sent = self._reply, None, True
        if reply is not None:
            self._deadlines.remove(self)
            self._send(Reply(reply.id, msgspec.Raw(_encode(outcome)), reply.is_open))


@final
class Waiters:
    """The ``result`` streams and the held answers that wait for the end of one run."""

    __slots__ = ("answers", "results")

    def __init__(self) -> None:
        self.results: dict[asyncio.Future[None], None] = {}
        self.answers: list[HeldAnswer] = []

    async def wait(self, seconds: float, deadlines: Deadlines) -> None:
        """Wait for :meth:`wake`, at most so long."""
        waiter = asyncio.Future[None]()
        self.results[waiter] = None
        deadlines.add(time.monotonic() + seconds, _release, waiter)
        try:
            await waiter
        finally:
            del self.results[waiter]
            deadlines.remove(waiter)

    def wake(self) -> None:
        """End those waits, because the run has ended."""
        for waiter in self.results:
            _release(waiter)

    def hold(self, answer: HeldAnswer) -> None:
        """Keep an answer until :meth:`answer`."""
        self.answers = [*(held for held in self.answers if not held.is_sent), answer] if self.answers else [answer]

    def answer(self, outcome: JournalEntry | None) -> bool:
        """Send the held answers, and return whether a caller has got the outcome."""
        answers, self.answers = self.answers, []
        for answer in answers:
            answer.send(outcome)
        return bool(answers) and outcome is not None


def _release(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
