"""Keeps the table of an app up to date with one watch, and notifies the tasks that wait for a change."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, final

from quorate.aio import Client
from quorate.api.watch import POLL_SECONDS, WatchedHistory
from quorate.app.common.repeats import Repeats
from quorate.app.placement.table import LIVE, WORKERS, Table, Worker, decode_worker
from quorate.app.stores.binding import postgres_of
from quorate.backends.service import KeyRow
from quorate.client.keys import prefix_end
from quorate.errors import Compacted, InvalidArgument, QuorateError
from quorate.store import KeyValue
from quorate.store.views import EventKind, WatchEvent

__all__ = ["TableWatcher", "read_rows_of_live_workers", "read_workers"]

RETRY_SECONDS: Final = 0.2
APPLYING_SECONDS: Final = 0.01
"""How long events are applied before other tasks may run. When a zone is lost, hundreds of workers leave at once."""

_UNREADABLE: Final = "ignored the key %r of the app, which cannot be read: %s"
"""Such a row was written by hand, or by a later version."""

_log = logging.getLogger("quorate.app")


@final
class TableWatcher:
    """Watches the table of one app. It belongs to one event loop."""

    def __init__(self, client: Client) -> None:
        self.table: Final = Table()
        self.outdated_by = ""
        """Why the table cannot be read again, as after a restore of the cluster. Empty while the table is current."""
        self._client = client
        self._repeats = Repeats()
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._listeners: list[Callable[[], None]] = []
        self._task: asyncio.Task[None] | None = None

    @property
    def replacement_seconds(self) -> float:
        """The longest time until a dead worker with the default lease loses its slots, plus a margin."""
        return 35.0 if self._client.capabilities.service == "consul" else 10.0  # Consul needs three leases of 10 s

    @property
    def paused_until(self) -> float:
        """The end of the pause after PostgreSQL's latest failover, as a time of ``time.monotonic()``."""
        service = postgres_of(self._client)
        return 0.0 if service is None else service.withheld_until

    async def is_in_contact(self) -> bool:
        """Return whether the cluster or database answers this process."""
        try:
            await self._client.get(LIVE)
        except QuorateError:
            return False
        return True

    async def read_revision(self) -> int:
        """Return the cluster's present revision, which the table's may be behind."""
        core = self._client._core
        return await self._client._runner.run(core.backend.barrier(core.timeout))

    async def start(self) -> None:
        """Read the whole placement table, and then watch it for changes."""
        await self._read()
        self._task = asyncio.get_running_loop().create_task(self._watch(), name="quorate.app table")

    async def stop(self) -> None:
        """Stop watching."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        self._wake()

    def listen(self, listener: Callable[[], None]) -> None:
        """Register a function that the event loop calls after each change."""
        self._listeners.append(listener)

    async def change(self, timeout: float) -> bool:
        """Wait for the next change. Returns False if there is none within ``timeout`` seconds."""
        future = asyncio.get_running_loop().create_future()
        self._waiting[future] = None
        try:
            done, _ = await asyncio.wait([future], timeout=timeout)
        finally:
            self._waiting.pop(future, None)
        return bool(done)

    async def _fetch_rows(self) -> tuple[Sequence[KeyValue | KeyRow], int]:
        """Return all rows of the table, and their revision."""
        core = self._client._core
        if (read_and_follow := getattr(core.backend, "read_and_follow", None)) is not None:
            start, skip = core.prefix + LIVE.encode(), len(core.prefix)
            if state := await self._client._runner.run(read_and_follow(start, prefix_end(start), core.seconds(None))):
                return [row._replace(key=row.key[skip:]) for row in state.rows], state.revision
        rows = await self._client.range(prefix=LIVE)
        return rows, rows.revision

    async def _read(self) -> None:
        rows, revision = await self._fetch_rows()
        self.outdated_by = ""
        self.table.clear()
        for row in rows:
            try:
                self.table.put(row.key, row.value, row.create_revision, row.mod_revision, row.session)
            except (ValueError, InvalidArgument) as error:
                _log.warning(_UNREADABLE, row.key, error)
        self.table.revision = revision
        self._wake()

    async def _apply(self, events: Iterable[WatchEvent]) -> None:
        table, skip, put = self.table, len(self._client._core.prefix), EventKind.PUT
        pause_at = time.monotonic() + APPLYING_SECONDS
        for event in events:
            key, revision = event.name[skip:], event.revision
            try:
                if event.kind is put:
                    table.put(key, event.value, revision if event.version == 1 else None, revision, event.session)
                else:
                    table.delete(key)
            except (ValueError, InvalidArgument) as error:
                _log.log(logging.WARNING if event.kind is put else logging.DEBUG, _UNREADABLE, key, error)
            if event.last_of_revision:
                table.revision = revision
                self._wake()
                if time.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    pause_at = time.monotonic() + APPLYING_SECONDS

    async def _watch(self) -> None:
        while True:
            # Every process sees two events for each slot that moves. Client.watch() would copy and await each one.
            history = WatchedHistory(self._client._core, LIVE, True, self.table.revision)
            try:
                while True:
                    await self._client._runner.run(history.fetch(POLL_SECONDS))
                    await self._apply(history.events)
                    history.events.clear()
                    await asyncio.sleep(0)  # let other tasks run: fetch() does not yield if the next page is ready
            except Compacted:
                # This process was cut off for so long that the history has been compacted.
                await self._read_again()
            except QuorateError as error:
                if self._repeats.may_log("watch"):
                    _log.warning("cannot watch the app's table: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _read_again(self) -> None:
        while True:
            try:
                return await self._read()
            except QuorateError as error:
                self.outdated_by = str(error)
                if self._repeats.may_log("read"):
                    _log.warning("cannot read the app's table: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for future in waiting:
            if not future.done():
                future.set_result(None)
        for listener in self._listeners:
            listener()


async def read_workers(client: Client) -> list[Worker]:
    """Return the workers that have joined by now. A watched table may be behind."""
    return [decode_worker(row.value) for row in await client.range(prefix=WORKERS)]


async def read_rows_of_live_workers(client: Client) -> Sequence[KeyValue]:
    """Return the rows of the workers. On PostgreSQL, those of killed workers stay until a client outlasts them."""
    rows = await client.range(prefix=WORKERS)
    if rows and (service := postgres_of(client)) is not None:
        outlasted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        service.outlast(row.session for row in rows).attach(None, outlasted)
        await outlasted
        rows = await client.range(prefix=WORKERS)
    return rows
