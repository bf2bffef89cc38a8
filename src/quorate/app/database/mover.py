"""Turns the starts of tasks in an outbox into rows of tasks, exactly once, for the relay of that outbox.

Three rules keep a row of the outbox from starting a second run. ``delivery/row_starts.py`` has those for workflows.

1. A start is inserted under a fence. A relay advances that fence before it handles its first start, and after each
   insertion whose outcome is unknown. So no insertion takes effect after the relay has deleted its row.
2. The task's row names its source, and the relay deletes the source only after that row is durable.
3. The task's row is erased only after its source is gone, and after any message that the relay has made of it.

The mover declines every unusual case, such as an id that is taken. The relay then makes an ordinary message of the row.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Final, final

import msgspec

from quorate.app.delivery.start_sender import RelayedRow
from quorate.app.limits.records import check_group, check_priority
from quorate.app.model.clock import Clock
from quorate.app.model.definition import Definition
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.new_rows import input_in, new_row
from quorate.app.tasks.row import TaskRow
from quorate.app.tasks.stores.interface import InsertFence
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.journal.send_time import pop_send_time
from quorate.app.workflows.workflow import check_run_id
from quorate.errors import InvalidArgument, LimitExceeded

__all__ = ["OutboxMover", "options_in"]

_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_options: Final = msgspec.msgpack.Decoder(StartOptions).decode


def options_in(method: str, arguments: bytes) -> StartOptions:
    """Return the options among the arguments of a start. Raises DecodeError or IndexError."""
    return _decode_options(_split(arguments)[1]) if method == "start_with" else StartOptions()


@final
class OutboxMover:
    """The mover of one instance of a relay. ``confirm`` commits the relay's state, which fails in a former relay."""

    def __init__(
        self, name: str, editor: RowEditor, definitions: Mapping[str, Definition], clock: Clock,
        confirm: Callable[[], Awaitable[None]],
    ) -> None:  # fmt: skip
        self._name, self._editor, self._definitions, self._clock = name, editor, definitions, clock
        self._confirm = confirm
        self._fence: InsertFence | None = None

    async def _shut_out_others(self) -> InsertFence:
        """Keep all earlier insertions from taking effect."""
        if self._fence is None:
            fence = await self._editor.store.read_fence(self._name, advance=True)
            await self._confirm()  # so the next relay advances the fence after this one
            self._fence = fence
        return self._fence

    async def move(self, starts: Sequence[RelayedRow]) -> set[Hashable]:
        """Insert the rows of starts that have different runs, and return the ids of those that are durable.

        Call this before any row for a task is settled, even if there is no start to move.
        """
        fence, now = await self._shut_out_others(), self._clock.now()
        rows = {start.id: row for start in starts if (row := self._row_of(start, now)) is not None}
        if not rows:
            return set()
        self._fence = None
        try:
            are_new = await self._editor.insert(list(rows.values()), may_use_reserve=True, fence=fence)
        except LimitExceeded:  # as messages, these wait for room without holding up the other rows of the outbox
            self._fence = fence
            return set()
        self._fence = fence
        if taken := [id for id, is_new in zip(rows, are_new, strict=True) if not is_new]:
            for id, stored in zip(taken, await self._editor.store.get([rows[id].key for id in taken]), strict=True):
                if stored is None or stored.row.source != rows[id].source:
                    del rows[id]
        return set(rows)

    def _row_of(self, start: RelayedRow, now: float) -> TaskRow | None:
        """Return the row of a start, or None if it is not valid. Another program may have written it."""
        message = start.message
        definition = self._definitions[message.component]
        try:
            id = check_run_id(message.key, message.component).decode()
            input, options = input_in(message.arguments), options_in(message.method, message.arguments)
            check_group(options.group or None)
            check_priority(options.priority or 0)
        except InvalidArgument, msgspec.DecodeError, ValueError, IndexError:
            return None
        headers = dict(message.headers or {})
        sent_at = pop_send_time(headers, message.component, message.key)
        since = options.since or sent_at or now
        times = since, options.after, options.deadline or 0.0
        if len(input) > self._editor.store.value_max or not all(0 <= seconds < math.inf for seconds in times):
            return None
        program, signature = definition.cls.__quorate_program__, message.signature  # type: ignore[attr-defined]
        if signature == definition.methods[message.method].signature:
            signature = definition.methods["start"].signature
        return new_row(
            program, id, input, msgspec.structs.replace(options, since=since), now, headers=headers or None,
            signature=signature, has_random_id=start.has_random_id, source=start.start,
        )  # fmt: skip
