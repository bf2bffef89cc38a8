"""The start of a workflow from a row of an outbox, as the run's owner sees it. ``database/mover.py`` starts tasks.

A relay sends the start directly, and stores no message. The run itself proves that its row was
delivered. Three rules keep a row from starting a second run:

1. The owner starts the run only if it finds no run, and *then* finds the row. Both happen in one turn of the key.
2. The run's record names the row, and the relay deletes the row only after that record is durable.
3. The run is erased only after its row is gone, and after any message that the relay has made of that row.

So a duplicate start, however late, finds either the run or no row. This needs no transaction across stores.

The owner declines every unusual case, such as an id that is taken. The relay then makes an ordinary message of the
row, as it does after any error. Retries, crashes of workers and setting aside are therefore left to ``outbox.py``.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.common.batches import in_batches, read_each
from quorate.app.core._core import MESSAGE_SECONDS, Line
from quorate.app.core.records.call_id import CallId, fingerprint
from quorate.app.core.records.head import Head, decode_head
from quorate.app.core.records.messages import pair_name
from quorate.app.core.records.slots import SlotId
from quorate.app.core.records.wire import Call, SendAnswer
from quorate.app.model.component import Component
from quorate.app.model.methods import Method
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import Storage
from quorate.app.state.runs import record_of
from quorate.app.state.store import Address
from quorate.app.state.view import StateView
from quorate.app.stores.batcher import Batcher
from quorate.client.keys import prefix_end

__all__ = [
    "ENQUEUE_SOURCE", "RELAY_PREFIX", "ROW_HEADER", "STARTED", "RowSources", "RowStart", "SourceRow", "message_id_of",
    "read_relay_head",
]  # fmt: skip

RELAY_PREFIX: Final = "outbox:"
"""The name of a relay's component is this prefix plus the name of its database."""
ENQUEUE_SOURCE: Final = b":enqueue/"
"""``TaskRow.source`` of a row that was staged is this prefix and its id. No database can be named ``:enqueue``."""
ROW_HEADER: Final = "quorate-row"
"""The header that names the source row when a start is sent as a stored message. Its value is ``RunRecord.row``,
decoded as Latin-1."""
STARTED: Final = msgspec.Raw(msgspec.msgpack.encode(None))
DECLINED: Final = msgspec.Raw(msgspec.msgpack.encode(False))
"""The two answers to a :class:`RowStart`."""
CHECKED_ROWS_MAX: Final = 512
CLOSING_POLL_SECONDS: Final = 0.1
"""While a start waits for the relay of an outbox, it checks this often whether its slot is closing."""


class SourceRow(NamedTuple):
    """A row that starts a run of ``workflow``. ``RunRecord.row`` is the name of its source, a slash, and ``id``."""

    workflow: str
    id: bytes


def message_id_of(row: bytes) -> str:
    """Return the id of the message that starts a row's run. Calls made by middleware derive their ids from it."""
    return fingerprint(row)[:24]


async def read_relay_head(storage: Storage, relay: str) -> Head:
    """Return the stored head of a relay, which may run in another worker."""
    _, data = await storage.read(storage.store.load(Address(relay, 0, b"")))
    return decode_head(data)


@final
class RowSources:
    """Checks whether rows still exist. ``read`` takes a relay's name and rows, and returns a boolean for each row."""

    def __init__(self, storage: Storage, read: Callable[[str, list[SourceRow]], Awaitable[Sequence[bool]]]) -> None:
        self._storage = storage
        self._read = read
        self._batchers: dict[bytes, Batcher[SourceRow, bool]] = {}

    async def close(self) -> None:
        """End the reads that are under way."""
        for batcher in list(self._batchers.values()):
            await batcher.close()

    def has_row(self, workflow: str, row: bytes) -> asyncio.Future[bool]:
        """Return a future that says whether a row exists.

        Concurrent checks are batched into one read. That read begins after this call, so its result is never stale.
        """
        source, _, id = row.partition(b"/")
        if source not in self._batchers:
            self._batchers[source] = Batcher(functools.partial(self._read, _relay_of(source)))
        return self._batchers[source].submit(SourceRow(workflow, id))

    async def find_unerasable_runs(self, workflow: str, rows: Mapping[bytes, bytes]) -> set[bytes]:
        """Return the keys of the runs that must not be erased yet. ``rows`` has ``RunRecord.row`` for each key."""
        by_source: dict[bytes, dict[bytes, SourceRow]] = {}
        for key, row in rows.items():
            source, _, id = row.partition(b"/")
            by_source.setdefault(source, {})[key] = SourceRow(workflow, id)
        remaining: set[bytes] = set()
        for source, source_rows in by_source.items():
            for keys in in_batches(list(source_rows), CHECKED_ROWS_MAX):
                answers = await self._read(_relay_of(source), [source_rows[key] for key in keys])
                remaining.update(key for key, exists in zip(keys, answers, strict=True) if exists)
            # A message is stored before its row is deleted, so messages have to be read second.
            if source + b"/" != ENQUEUE_SOURCE:
                remaining.update(await self.find_receivers(_relay_of(source), workflow, list(source_rows)))
        return remaining

    async def read_head(self, relay: str) -> Head:
        """Return the stored head of a relay."""
        return await read_relay_head(self._storage, relay)

    async def find_receivers(self, relay: str, workflow: str, keys: list[bytes]) -> list[bytes]:
        """Return the keys of the runs for which a relay has an undelivered message."""
        storage, sender = self._storage, Address(relay, 0, b"")

        async def has_message(pair: str) -> bool:
            name = pair.encode()
            return bool(await storage.read(storage.store.scan(sender, "message", name, prefix_end(name), 1)))

        if not (head := await self.read_head(relay)).unsent:
            return []
        pairs = {pair_name(sender, workflow, key, "", head.series or 0).decode(): key for key in keys}
        return [pairs[pair] for pair, is_found in (await read_each(pairs, has_message)).items() if is_found]


def _relay_of(source: bytes) -> str:
    return RELAY_PREFIX + source.decode(errors="replace")


@final
class RowStart(Incoming):
    """A relay's request to start the run of a row. It may be a duplicate. Middleware and observers see a message."""

    __slots__ = ("_owned", "_sources", "row")

    def __init__(
        self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float, sources: RowSources,
        owned: Mapping[SlotId, OwnedSlot],
    ) -> None:  # fmt: skip
        self._accept(call, method, line, send, arrived_at)
        assert call.extra is not None, "it marks the call as the start of a row"
        self.kind, self.timeout, self.limit = "message", 0.0, MESSAGE_SECONDS
        self.row = call.extra.digest
        self._sources, self._owned = sources, owned

    async def _find_earlier(self, state: StateView) -> msgspec.Raw | None:
        key = state.key
        if key.committed.value:
            return STARTED if record_of(key.committed).row == self.row else DECLINED
        return None if not key.queue and await self._check_row() else DECLINED

    def _check_row(self) -> Awaitable[bool]:
        check = self._sources.has_row(self.method.component, self.row)
        self._decline_if_closing(check)
        return check

    def _decline_if_closing(self, check: asyncio.Future[bool]) -> None:
        """Resolve the check with False once the slot closes, because the relay may be stopping and never answer."""
        if check.done():
            return
        owned = self._owned.get((self.method.component, self.call.slot))
        if owned is None or owned.closing:
            check.set_result(False)
        else:
            check.get_loop().call_later(CLOSING_POLL_SECONDS, self._decline_if_closing, check)

    def _run_middleware(self, component: Component[Any], state: StateView) -> Any:
        expires = time.monotonic() + self.method.retention
        self.call_id = CallId(message_id_of(self.row), 0, 0, expires, is_for_message=True, keeps_no_result=True)
        return super()._run_middleware(component, state)
