"""Finds out whether the rows that ``enqueue`` has stored up to some moment have become runs.

That moment is a revision of the coordination service. The names of the rows do not show which rows are earlier, because
they are sorted by priorities, groups and the clocks of the senders.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Final, final

from quorate.aio import Client
from quorate.app.calling.arrival import RunWaitResult
from quorate.app.delivery.row_starts import RowSources
from quorate.app.model.retry import backoff
from quorate.app.placement.table import COMPONENTS, Table
from quorate.app.tasks.intake.listing import RowReader, name_cache_of, open_row_reader, peek_rows
from quorate.app.tasks.intake.relay import RELAY
from quorate.app.tasks.intake.rows import folder_of
from quorate.client.keys import prefix_end

__all__ = ["EarlierRows", "PendingStarts"]

PAGE_ROWS: Final = 256
PAGE_BYTES: Final = 1 << 20
PAUSE_SECONDS: Final = (0.002, 0.5)
"""The first and the longest pause between two checks while a request waits for its run."""
READ_PAUSE_SECONDS: Final = 0.02
"""The least time between a worker's checks of one task's rows, however many requests wait."""


@final
class EarlierRows:
    """The rows of a task that were stored at or before ``revision``.

    This set can only shrink, so each check continues where the previous check stopped. While the first row of the set
    remains, a check reads only that row. A newer row that one check has skipped is not read again.
    """

    def __init__(self, client: Client, task: str, revision: int) -> None:
        self.revision: Final = revision
        self._client = client
        self._reader: RowReader | None = None
        self._start = folder_of(task)
        self._end = prefix_end(self._start)

    async def are_gone(self, deadline: float = math.inf) -> bool:
        """Return whether all these rows are deleted. Returns False if that is still unknown at the ``deadline``."""
        name_cache = name_cache_of(self._client) if self._reader is None else None
        if name_cache is not None and await name_cache.sample_has_earlier_row(self._start, self.revision):
            return False  # this avoids opening the reader, for which Consul would send all names
        self._reader, limit = self._reader or await open_row_reader(self._client, self._start), 1
        while rows := await self._reader.range(self._start, self._end, limit=limit):
            for row in rows:
                if row.create_revision <= self.revision:
                    self._start = row.key
                    return False
            if not rows.more:
                break
            self._start = rows[-1].key + b"\0"
            if time.monotonic() >= deadline:
                return False
            limit = min(4 * limit, PAGE_ROWS, 1 + PAGE_BYTES // max(len(row.value) + 1 for row in rows))
        return True


@final
class _SharedCheck:
    """Checks one task's rows for many requests. Requests that arrive during a scan share the next scan."""

    def __init__(self, client: Client, task: str) -> None:
        self.request_count = 0
        self._client, self._task = client, task
        self._rows: EarlierRows | None = None
        self._wanted_revision = self._gone_revision = -1
        self._next_read_at = -math.inf

    async def are_gone(self, revision: int, deadline: float) -> bool:
        """Return whether the rows up to a revision are known to be deleted."""
        self._wanted_revision = max(self._wanted_revision, revision)
        if revision > self._gone_revision and time.monotonic() >= self._next_read_at:
            rows = self._rows = self._rows or EarlierRows(self._client, self._task, self._wanted_revision)
            self._next_read_at = math.inf
            try:
                if await rows.are_gone(deadline):
                    self._gone_revision, self._rows = rows.revision, None
            finally:
                self._next_read_at = time.monotonic() + READ_PAUSE_SECONDS
        return revision <= self._gone_revision


@final
class PendingStarts:
    """Serves the requests of ``calling/arrival.py`` in one worker. It has no state while no request waits."""

    def __init__(self, client: Client, sources: RowSources, table: Table) -> None:
        self._client, self._sources, self._table = client, sources, table
        self._checks: dict[str, _SharedCheck] = {}

    async def wait(
        self, task: str, key: bytes, has_run: Callable[[], bool], seconds: float, revision: int | None
    ) -> RunWaitResult:
        """Wait until a key has a run, or cannot get one from the rows up to ``revision``, which defaults to now."""
        deadline, folder = time.monotonic() + seconds, folder_of(task)
        has_rows, latest_revision = await peek_rows(self._client, folder)
        revision, check_count = latest_revision if revision is None else revision, 0
        with self._share_check(task) as check:
            while not has_run():
                # A start moves from its row to a message, if any, and then to its run. Looking in that order cannot
                # miss one that moves meanwhile.
                has_rows = has_rows and not await check.are_gone(revision, deadline)
                if not (has_rows or await self._may_be_message(task, key) or has_run()):
                    return RunWaitResult("absent")
                if (seconds_left := deadline - time.monotonic()) <= 0 and not has_run():
                    return RunWaitResult("pending", revision)
                await asyncio.sleep(min(backoff(check_count := check_count + 1, *PAUSE_SECONDS), seconds_left))
        return RunWaitResult("started")

    @contextlib.contextmanager
    def _share_check(self, task: str) -> Iterator[_SharedCheck]:
        check = self._checks.setdefault(task, _SharedCheck(self._client, task))
        check.request_count += 1
        try:
            yield check
        finally:
            check.request_count -= 1
            if not check.request_count:
                del self._checks[task]

    async def _may_be_message(self, task: str, key: bytes) -> bool:
        """Return whether the relay may have a stored message for a run, as after a failure."""
        if RELAY not in self._table.declarations:  # the table may be behind
            return await self._client.get(COMPONENTS + RELAY) is not None
        return bool(await self._sources.find_receivers(RELAY, task, [key]))
