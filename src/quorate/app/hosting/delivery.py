"""A message as its receiver sees it: an idempotent call that is recognized by its sequence number."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import Deadlines, TooLarge
from quorate.app.hosting.capacity import Line
from quorate.app.hosting.incoming import Incoming
from quorate.app.hosting.trials import Trials, next_step, worker_lost
from quorate.app.model.component import Component
from quorate.app.model.functions import resolve
from quorate.app.model.methods import Method
from quorate.app.state.changes import Changes
from quorate.app.state.key import KeyState
from quorate.app.state.messages import PAIR_BYTES, Receipt, sequence_of
from quorate.app.state.receipts import add_receipt, is_in_outbox, sweep_of
from quorate.app.state.store import Address
from quorate.app.state.view import StateView
from quorate.app.transport.wire import Call, SendAnswer
from quorate.errors import CallFailed, Moved, QuorateError

__all__ = ["MESSAGE_SECONDS", "Delivery"]

MESSAGE_SECONDS: Final = 30.0
"""The time limit of a message whose method has none."""
ANSWER_SECONDS: Final = 2.0
"""A message starts only if its sender will wait this long past its time limit, so that a timeout is counted."""
NO_RECEIPT: Final = Receipt(0)

_decode_receipt: Final = msgspec.msgpack.Decoder(Receipt).decode


@final
class Delivery(Incoming):
    """A message from an outbox. Its result says whether it was skipped.

    The messages of a pair take effect in order, so the last sequence number identifies all duplicates.
    ``state/receipts.py`` has the rules for a pair whose receipt may have been released.
    """

    __slots__ = (
        "_deadlines", "_is_alone", "_is_skipped", "_last", "_pair", "_releases", "_sequence", "_trials",
        "_turn_holders",
    )  # fmt: skip

    limit: float

    def __init__(
        self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float, trials: Trials,
        deadlines: Deadlines,
    ) -> None:  # fmt: skip
        self._accept(call, method, line, send, arrived_at)
        self.kind, self.timeout, self.id.is_for_message = "message", 0.0, True
        self.limit = method.timeout or MESSAGE_SECONDS
        self.start_by = arrived_at + max(call.seconds - self.limit - ANSWER_SECONDS, call.seconds / 10)
        self._pair, self._sequence = self.extra.message[:PAIR_BYTES], sequence_of(self.extra.message)
        self._is_skipped = self.extra.skip and not (method.retry and method.retry.attempts is None)
        self._trials = trials
        self._deadlines = deadlines
        self._last = NO_RECEIPT
        self._releases = 0
        self._is_alone = False
        self._turn_holders = 0
        """No other suspect runs until this one is answered, and its code has ended or was interrupted."""

    def _clean_up(self, state: StateView, has_failed: bool) -> Awaitable[None] | None:
        if has_failed and self._is_alone and self._trials.is_alive():  # the worker has survived the attempt
            return self._remove_mark(state.key)
        if self._turn_holders:
            self._release_turn()
        return None

    async def _remove_mark(self, key: KeyState) -> None:
        try:
            with contextlib.suppress(QuorateError):
                await self._mark(key, key.slot.epoch, 0)
        finally:
            self._release_turn()

    def _release_turn(self) -> None:
        if self._turn_holders:
            self._turn_holders -= 1
            if not self._turn_holders:
                self._trials.leave()

    def answer(self, result: Any, error: QuorateError | None) -> None:
        """See :class:`Invocation`. A message that can never finish counts as failed, so it is eventually set aside."""
        if isinstance(error, TooLarge):
            error = CallFailed(str(error), type="TooLarge", text=str(error))
        elif error is not None and self.is_started and self.deadline is not None and self.deadline <= time.monotonic():
            error = CallFailed(str(error), type="TimeoutError", text=f"it took longer than {self.limit:g} s")
        if self._turn_holders:
            if self.task is not None:  # code that ignores its interruption must not hold up other suspects
                self._release_turn()
            self._release_turn()
        Incoming.answer(self, result, error)

    def _find_earlier(self, state: StateView) -> Awaitable[bool | None] | None:
        self._releases = state.key.releases
        entry = state.key.in_memory("received", self._pair)
        if entry is not None and entry.value is not None and not self.extra.inherited:
            last = _decode_receipt(entry.value)
            if (self.extra.after or 1) <= last.sequence < self._sequence and not last.is_skipped:  # simply the next one
                self._last = last
                return None
        return self._check_receipt(state)

    async def _check_receipt(self, state: StateView) -> bool | None:
        entry = await state.key.get("received", self._pair)
        if entry is not None and entry.value is not None:
            self._last = _decode_receipt(entry.value)
        last = self._last
        if self._sequence <= last.sequence:
            return last.is_skipped and self._sequence == last.sequence
        # A skipped predecessor does not count: its sender may still have to learn that it was skipped.
        if self.extra.after and (last.sequence < self.extra.after or last.is_skipped):
            raise Moved("the message before this one has not been handled")
        if not last.sequence:
            await self._check_current(state.key)
        if self.extra.inherited and not self._is_skipped:
            await self._prepare_trial(state.key)
        return None

    async def _check_current(self, key: KeyState) -> None:
        """Raise Moved for a late copy from the sender's former owner, because its receipt may have been released."""
        if self.extra.sender is None:
            if key.slot.storage.formats.releases_receipts:
                raise Moved("the message does not name its sender, so it may be a late copy; it was not run")
        elif not await is_in_outbox(key, Address(*self.extra.sender), self.extra.message, self.id.caller):
            raise Moved("this is a late copy of a message that has left its outbox; it was not run again")

    async def _prepare_trial(self, key: KeyState) -> None:
        """Store a mark that identifies this attempt if it crashes the worker; see ``trials.py``."""
        epoch = key.slot.epoch
        step = next_step(self._last.epoch, self._last.suspect == self._sequence, epoch)
        if step == "run":
            return
        self._set_deadline(MESSAGE_SECONDS)  # the preparation does not use up the time of the method
        if step == "fail":
            await self._mark(key, self._last.epoch, 0)
            raise worker_lost(f"{key.shown}: {self.name}()")
        if step == "run alone":
            await self._trials.enter()
            self._is_alone, self._turn_holders = True, 1 if self.is_answered else 2
        await self._mark(key, epoch, self._sequence if step == "run alone" else 0)
        self._set_deadline(self.limit)

    def _set_deadline(self, seconds: float) -> None:
        self.deadline = time.monotonic() + seconds
        self._deadlines.move(self, self.deadline)

    async def _mark(self, key: KeyState, epoch: int, suspect: int) -> None:
        await key.load()
        changes = Changes()
        self._add_receipt(key, changes, self._last.sequence, self._last.is_skipped, epoch, suspect)
        changes.may_use_reserve = True
        await key.submit(changes).wait()

    def _add_receipt(
        self, key: KeyState, changes: Changes, sequence: int, is_skipped: bool, epoch: int, suspect: int = 0
    ) -> None:
        sender = self.extra.sender or self._last.sender
        add_receipt(key, changes, self._pair, Receipt(sequence, is_skipped, epoch, suspect, sender))
        if sender is not None and (self._last.sender is None or key.releases != self._releases):
            changes.add(sweep_of(key, self._pair))

    def _run_method(self, component: Component[Any], state: StateView) -> Awaitable[Any]:
        return resolve(None) if self._is_skipped else Incoming._run_method(self, component, state)

    def _encode(self, result: Any) -> bytes:
        return msgspec.msgpack.encode(self._is_skipped)

    def _record(self, state: StateView, changes: Changes, result: bytes) -> None:
        epoch = state.key.slot.epoch if self.extra.inherited > 1 else 0  # the next message needs no commit for its mark
        self._add_receipt(state.key, changes, self._sequence, self._is_skipped, epoch)
