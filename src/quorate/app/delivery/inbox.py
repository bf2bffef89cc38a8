"""Receives messages from outboxes, and calls from runs. A duplicate message is recognized by its sequence number."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Mapping
from typing import Final, NamedTuple, final

import msgspec

from quorate.app.core._core import MESSAGE_SECONDS, BaseIncomingMessage, Changes, Line, TooLarge
from quorate.app.core.records.messages import Receipt
from quorate.app.core.records.slots import SlotId
from quorate.app.core.records.wire import Call, SendAnswer
from quorate.app.delivery.poison import PoisonDetector, Trial, TrialNote, worker_lost
from quorate.app.delivery.receipts import is_in_outbox, sweep_of
from quorate.app.delivery.row_starts import RowSources, RowStart
from quorate.app.delivery.step_calls import StepCall
from quorate.app.model.methods import Method
from quorate.app.placement.table import Table
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import KeyState
from quorate.app.state.store import Address
from quorate.app.state.view import StateView
from quorate.errors import CallFailed, Moved, Overloaded, QuorateError

__all__ = ["Inbox"]

READ_AHEAD_MESSAGES: Final = 64
"""How many waiting messages of a key have their receipts read at the same time."""

_decode_receipt: Final = msgspec.msgpack.Decoder(Receipt).decode


class _ReceiptLookup(NamedTuple):
    """A receipt as it was read from the store, with two counters that show whether it has become out of date."""

    state: StateView
    failures: int
    """How many commits of the key had failed by then."""
    releases: int
    """How many receipts and results the key had deleted by then."""
    receipt: Receipt
    refusal: str
    """Why the message must not run, or an empty string."""


@final
class IncomingMessage(BaseIncomingMessage, Incoming):
    """A message from an outbox. Its result says whether it was skipped.

    A *pair* is one sender and one receiver. Its messages take effect in order, so the receiver stores only the last
    sequence number, in a *receipt*. ``delivery/receipts.py`` has the rules for a receipt that may have been deleted.

    A method that ``tolerates_duplicates`` needs no receipt, which saves two reads and a sweep. Its messages are sent
    one at a time, so each first arrives after the one before it has taken effect.
    """

    __slots__ = ("_lookup", "_trial")

    limit: float
    _poison: PoisonDetector
    _trial: Trial
    _lookup: _ReceiptLookup

    def _end_trial(self, key: KeyState, has_failed: bool) -> Awaitable[None] | None:
        if has_failed and self._trial.note.is_alone and self._poison.is_alive():  # the worker has survived the attempt
            return self._remove_trial_note(key)
        self._release_turn()
        return None

    async def _remove_trial_note(self, key: KeyState) -> None:
        try:
            with contextlib.suppress(QuorateError):
                await self._store_trial_note(key, key.slot.epoch, 0)
        finally:
            self._release_turn()

    def _release_turn(self) -> None:
        """Let other suspected messages run, once this one has been answered and its code has also ended."""
        if self._turn_holders:
            self._turn_holders -= 1
            if not self._turn_holders:
                self._trial.end()

    def _before_answer(self, error: QuorateError | None) -> QuorateError | None:
        """Return the error to send. A message that can never finish counts as failed, so it is set aside later."""
        if isinstance(error, TooLarge):
            error = CallFailed(str(error), type="TooLarge", text=str(error))
        elif error is not None and self.is_started and self.deadline is not None and self.deadline <= time.monotonic():
            error = CallFailed(str(error), type="TimeoutError", text=f"it took longer than {self.limit:g} s")
        if self.task is not None:  # code that ignores its interruption must not hold up other suspects
            self._release_turn()
        self._release_turn()
        return error

    async def _check_receipt(self, state: StateView) -> bool | None:
        """Return None if the message may run. For a duplicate, return whether the original was skipped."""
        lookup = getattr(self, "_lookup", None)
        if lookup is None or lookup.state is not state or lookup.failures != state.key.failures:
            lookup = await self._read_receipts_ahead(state)
        last = self._last = lookup.receipt
        self._releases = lookup.releases
        if self._sequence <= last.sequence:
            return last.is_skipped and self._sequence == last.sequence
        # Also refuse this message if the one before it was skipped. This message would overwrite the receipt, which the
        # sender may still need in order to learn of the skip.
        if self.extra.after and (last.sequence < self.extra.after or last.is_skipped):
            raise Moved("the message before this one has not been handled")
        if lookup.refusal:
            raise Moved(lookup.refusal)
        if self.extra.inherited and not self._is_skipped:
            await self._begin_crash_trial(state.key)
        return None

    async def _read_receipts_ahead(self, state: StateView) -> _ReceiptLookup:
        """Read this message's receipt, and at the same time those of the messages that wait behind it.

        Otherwise the key would wait for the store before each message.

        Only the first waiting message of each sender reads ahead. No other message can change that sender's receipt
        before it runs. A background sweep may delete the receipt, but then the key's counter ``releases`` changes.
        """
        first = {self._pair: self}
        for other in (state.home.messages or ())[:READ_AHEAD_MESSAGES] if state.home is not None else ():
            if isinstance(other, IncomingMessage):
                first.setdefault(other._pair, other)
        others = [other for other in first.values() if other is not self and other._needs_receipt_read(state.key)]
        if not others:
            return await self._read_receipt(state)
        # Ignore the errors of the other messages. Each of them reads again in its turn, and then reports its own error.
        own, *_ = await asyncio.gather(
            *(message._read_receipt(state) for message in (self, *others)), return_exceptions=True
        )
        if isinstance(own, BaseException):
            raise own
        return own

    def _needs_receipt_read(self, key: KeyState) -> bool:
        return not (
            hasattr(self, "_lookup") or self.method.tolerates_duplicates or key.in_memory("received", self._pair)
        )

    async def _read_receipt(self, state: StateView) -> _ReceiptLookup:
        key = state.key
        failures, releases = key.failures, key.releases
        entry = await key.get("received", self._pair)
        receipt = Receipt(0) if entry is None or entry.value is None else _decode_receipt(entry.value)
        refusal = "" if receipt.sequence or self.extra.after else await self._explain_if_late_copy(key)
        self._lookup = _ReceiptLookup(state, failures, releases, receipt, refusal)
        return self._lookup

    async def _explain_if_late_copy(self, key: KeyState) -> str:
        """Return why a message without a receipt is refused as a late copy, or an empty string if it may run.

        A late copy is a duplicate that the sender's former worker delivers after the receiver has deleted the receipt.
        """
        if self.extra.sender is None:
            return "the message does not name its sender, so it may be a late copy; it was not run"
        if await is_in_outbox(key.slot.storage, Address(*self.extra.sender), self.extra.message, self.id.caller):
            return ""
        return "this is a late copy of a message that has left its outbox; it was not run again"

    async def _begin_crash_trial(self, key: KeyState) -> None:
        """Note this attempt in the receipt, so that it is blamed if it crashes the worker; see ``poison.py``."""
        stored = TrialNote(self._last.epoch, self._last.suspect == self._sequence)
        trial = self._poison.prepare(key.slot, f"{self._pair.decode()}/{self._sequence}", stored)
        self._set_deadline(MESSAGE_SECONDS)  # the preparation does not use up the time of the method
        if trial.verdict_at is not None:
            if trial.verdict_at > key.slot.storage.clock.now():
                raise Overloaded("it was running when a worker lost its slots, and that worker may still be alive")
            await self._store_trial_note(key, self._last.epoch, 0)
            raise worker_lost(f"{key.shown}: {self.name}()")
        await trial.begin()
        self._trial, self._has_trial, self._turn_holders = trial, True, 1 if self.is_answered else 2
        if (trial.note.epoch, trial.note.is_alone) != stored[:2]:
            await self._store_trial_note(key, trial.note.epoch, self._sequence if trial.note.is_alone else 0)
        self._set_deadline(self.limit)

    def _set_deadline(self, seconds: float) -> None:
        self.deadline = time.monotonic() + seconds
        self._poison.deadlines.move(self, self.deadline)

    async def _store_trial_note(self, key: KeyState, epoch: int, suspect: int) -> None:
        await key.load()
        changes = Changes()
        self._add_receipt(key, changes, self._last.sequence, self._last.is_skipped, epoch, suspect)
        changes.may_use_reserve = True
        await key.submit(changes).wait()

    def _add_sweep(self, key: KeyState, changes: Changes) -> None:
        changes.add(sweep_of(key, self._pair))

    async def _skip(self) -> None:
        pass


@final
class Inbox:
    """Creates the objects with which a worker executes incoming messages, and calls from runs."""

    message_class = IncomingMessage

    def __init__(self, table: Table, poison: PoisonDetector, sources: RowSources) -> None:
        self.poison = poison
        self.sources = sources
        self._table = table

    def receive_row(
        self,
        call: Call,
        method: Method,
        line: Line,
        send: SendAnswer,
        arrived_at: float,
        owned: Mapping[SlotId, OwnedSlot],
    ) -> RowStart:
        """Return the invocation for a relay's request to start a row's run. ``owned`` has the worker's slots."""
        return RowStart(call, method, line, send, arrived_at, self.sources, owned)

    def receive_step(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> StepCall:
        """Return the invocation of a call from a run."""
        return StepCall(call, method, line, send, arrived_at, self.poison, self._table)
