"""Makes a request take effect once, although its sender may repeat it at any worker.

A copy that finds the request's receipt changes nothing; see ``tasks/remnants.py``. So the receipt has to outlast all
copies, of which there are two kinds:

* The sender has got no answer, and repeats the request. A caller does so only until its deadline. A step or a message
  may do so much later, and is named as the ``origin`` of a row that it creates, which holds off the erasure.
* The first copy is held up, as in a frozen worker, and goes on after its repetition. It is refused if its sender has
  stopped waiting by then. But a worker may also freeze between that check and its write. So a request that is a
  repetition leaves a receipt for an hour.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Final, Literal, NamedTuple, final

from msgspec.structs import replace

from quorate.app.core.records.call_id import fingerprint
from quorate.app.runtime.incoming import Incoming
from quorate.app.state.runs import HOLD_SECONDS
from quorate.app.tasks import remnants
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import RequestReceipt, RowKey, TaskRow
from quorate.app.tasks.stores.interface import Change
from quorate.errors import LimitExceeded, Moved

__all__ = ["Effect", "RowRequest"]

RETRY_MARGIN_SECONDS: Final = 40.0
"""A caller extends its default timeout while it waits for a worker, but by less than this."""

type Decide = Callable[[TaskRow | None], TaskRow | None]
"""Takes the run, or None if there is none. Returns the run to store, the same run, or None to decline."""


class Effect(NamedTuple):
    """What a request has done. ``row`` is what is stored afterward, which may be a remnant."""

    row: TaskRow | None
    outcome: Literal["created", "done", "skipped", "replaced", "nothing", "declined"]
    is_repetition: bool = False
    """Whether an earlier copy has done it."""


@final
class RowRequest:
    """One copy of an idempotent call or of a message. ``now`` is the time of the app's clock."""

    __slots__ = ("_editor", "_incoming", "_insert", "_key", "id", "now")

    def __init__(
        self, incoming: Incoming, key: RowKey, now: float, editor: RowEditor,
        insert: Callable[[TaskRow], Awaitable[bool]],
    ) -> None:  # fmt: skip
        self._incoming, self._key, self.now, self._editor, self._insert = incoming, key, now, editor, insert
        # An operator's retry gives a message another name in its outbox, and then it may take effect after a skip.
        self.id = bytes.fromhex(fingerprint(incoming.id.caller, incoming.id.number, incoming.extra.message)[:24])

    def _new_receipt(self, outcome: Literal["created", "done", "skipped"]) -> RequestReceipt:
        incoming, seconds = self._incoming, 0.0
        if incoming.kind != "message":
            seconds = incoming.id.expires - time.monotonic() + (RETRY_MARGIN_SECONDS if incoming.id.number else 0.0)
            seconds = seconds if incoming.id.origin is None else min(seconds, HOLD_SECONDS)
        if incoming.extra.inherited or outcome == "skipped":
            seconds = max(seconds, HOLD_SECONDS)
        return RequestReceipt(self.id, self.now + seconds if seconds else 0.0, outcome)

    def _find_receipt(self, row: TaskRow | None) -> RequestReceipt | None:
        receipt = None if row is None else remnants.find_receipt(row, self.id)
        has_key_expired = receipt is not None and self._incoming.id.is_from_key and receipt.until < self.now
        return None if has_key_expired else receipt

    async def has_taken_effect(self) -> bool:
        """Return whether a copy has changed the row."""
        stored = await self._editor.get(self._key)
        return self._find_receipt(stored and stored.row) is not None

    async def apply(self, decide: Decide, *, expects_no_row: bool = False) -> Effect:
        """Change the row, unless a copy has. Raises the errors of ``decide`` and of the store."""
        stored = None if expects_no_row else await self._editor.get(self._key)
        while True:
            old = None if stored is None else stored.row
            effect = self._plan(old, decide)
            if effect.row is None or effect.row is old:
                return effect
            if time.monotonic() >= self._incoming.start_by:
                raise Moved("its sender is no longer waiting, so nothing was changed")
            if stored is not None:
                if (await self._editor.apply([Change(stored, effect.row)]))[0]:
                    return effect
            elif await self._insert_unless_taken(effect.row):
                return effect
            stored = await self._editor.get(self._key)

    async def _insert_unless_taken(self, row: TaskRow) -> bool:
        if row.is_erased:  # a run must be able to give up on a start that a full store refuses
            return (await self._editor.insert([row], may_use_reserve=True))[0]
        try:
            return await self._insert(row)
        except LimitExceeded:
            if await self._editor.get(self._key) is None:
                raise
            return False

    def _plan(self, old: TaskRow | None, decide: Decide) -> Effect:
        extra = self._incoming.extra
        if old is not None and (receipt := self._find_receipt(old)) is not None:
            if receipt.outcome == "skipped" and not extra.skip:
                raise Moved("this is a late copy of a request that its sender has given up; it was not run")
            if extra.inherited and receipt.until < self.now + HOLD_SECONDS / 2:
                old = remnants.add_receipt(old, replace(receipt, until=self.now + HOLD_SECONDS))
            return Effect(old, receipt.outcome, is_repetition=True)
        if extra.skip:
            row = old or remnants.new_remnant(self._key, self.now)
            return Effect(remnants.add_receipt(row, self._new_receipt("skipped")), "skipped")
        run = None if old is None or old.is_erased else old
        if (new := decide(run)) is None:
            return Effect(old, "declined")
        if new is run and not extra.inherited:
            return Effect(old, "nothing")
        if run is not None and new.incarnation == run.incarnation:
            return Effect(remnants.add_receipt(new, self._new_receipt("done")), "done")
        new = replace(new, receipts=(self._new_receipt("created"),))
        return Effect(new if old is None else remnants.succeed(old, new), "created")
