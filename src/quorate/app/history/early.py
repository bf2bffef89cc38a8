"""Implements ``min_retention``: while the nodes are nearly full, the oldest completed and canceled runs are erased.

A single worker selects the runs, so that the oldest go first across all slots and tasks. A run's owner checks again
whether the run may be erased, so it does no harm if two workers briefly select at the same time.

``tasks/erasure.py`` erases the tasks that were marked for it at their end. Tasks are selected here too, because setting
``min_retention`` has to make room in a store that is full already.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, final

from quorate.aio import Client
from quorate.app.calling.caller import Caller
from quorate.app.calling.worker_requests import ask_worker
from quorate.app.common.repeats import Repeats
from quorate.app.core.records.tasks import TASK
from quorate.app.history.figures import RUN_KEYS
from quorate.app.history.oldest import ERASABLE_STATUSES, EndedRun, OldestRuns
from quorate.app.history.requests import EraseRuns, FindNeeded, split_by_slot
from quorate.app.model.clock import Clock
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.store import IndexStore
from quorate.app.stores.reserve import StoreUsage, client_name, read_usage
from quorate.app.tasks import remnants
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.stores.interface import Change
from quorate.errors import Moved, QuorateError
from quorate.store.views import Limit

__all__ = ["EarlyErasure"]

ERASE_ABOVE_SHARE: Final = 0.8
BATCH_RUNS_MIN: Final = 8
BATCH_RUNS_MAX: Final = 1024
BATCH_GROWTH: Final = 4
"""The largest factor by which a batch may exceed the previous batch. Batches grow gradually because the sizes of runs
are unknown, so a large first batch could erase more than necessary."""
KEYS_PER_SECOND: Final = 100_000
BYTES_PER_SECOND: Final = 100 << 20
"""The fastest expected growth of the store. Its size is read again before it could reach a limit at these rates."""
PAUSE_SECONDS_MIN: Final = 0.05
PAUSE_SECONDS_MAX: Final = 2.0
SCAN_SECONDS: Final = 60.0
"""After this long the search restarts from the oldest run, and so retries the runs that could not be erased."""
SEARCH_PAUSE_FACTOR: Final = 10.0
"""The pause after a search that could not fill a batch, as a multiple of the search's duration."""
OWNER_WAIT_SECONDS: Final = 5.0
"""How long a batch waits for the new owner of a slot. Skipping that slot would erase younger runs first."""
REQUEST_SECONDS: Final = 10.0

_log = logging.getLogger("quorate.app")


@final
class EarlyErasure:
    """One worker's part in early erasure. ``min_retentions`` maps workflows to their ``min_retention`` in seconds."""

    def __init__(
        self, watcher: TableWatcher, caller: Caller, worker_name: Callable[[], str], clock: Clock, client: Client,
        store: IndexStore, min_retentions: Mapping[str, float], editor: RowEditor | None, find_needed: FindNeeded,
    ) -> None:  # fmt: skip
        self._watcher, self._table = watcher, watcher.table
        self._caller, self._worker_name = caller, worker_name
        self._clock = clock
        self._client = client
        self._store = store
        self._min_retentions = min_retentions
        self._editor, self._find_needed = editor, find_needed
        self._workflows: list[str] = []
        """The workflows whose runs this worker selects for erasure."""
        self._worker_changes = -1
        self._scan: OldestRuns | None = None
        self._scan_expires_at = 0.0
        self._batch_runs = BATCH_RUNS_MIN // BATCH_GROWTH
        self._has_announced = False
        self._repeats = Repeats()

    async def update(self) -> float:
        """Erase one batch of runs if the store needs room. Return the seconds until the next call."""
        self._update_workflows()
        if time.monotonic() >= self._scan_expires_at:
            self._scan = None
        if not self._workflows:
            await self._watcher.change(PAUSE_SECONDS_MAX)
            return PAUSE_SECONDS_MIN
        try:
            if not (usage := await read_usage(self._client)):
                return math.inf
            if any(used > most * ERASE_ABOVE_SHARE for used, most in usage.values()):
                return await self._erase_batch(usage)
        except QuorateError:  # health reports the outage
            self._scan = None
            return PAUSE_SECONDS_MAX
        self._batch_runs = max(self._batch_runs // 2, BATCH_RUNS_MIN // BATCH_GROWTH)
        return _choose_pause(usage)

    def _update_workflows(self) -> None:
        """Update ``_workflows``. The newest worker that has a workflow's ``min_retention`` selects its runs.

        Workers with different grants select independently, because a client can read only its own use of
        ``CLIENT_BYTES``.
        """
        table = self._table
        if self._worker_changes == table.worker_changes:
            return
        self._worker_changes, own = table.worker_changes, table.workers.get(self._worker_name())
        workflows, client = [] if own is None else list(self._min_retentions), client_name(self._client)
        for worker in table.workers.values():
            if own is not None and worker.joined > own.joined:
                offers = worker.offers
                workflows = [
                    name for name in workflows if name not in offers or offers[name].erases_early_for != client
                ]
        workflows = [name for name in workflows if self._is_task(name) or table.candidates(name)]  # it needs an owner
        if workflows != self._workflows:
            self._workflows, self._scan = workflows, None

    def _is_task(self, name: str) -> bool:
        return self._table.declarations.get(name) == TASK

    async def _erase_batch(self, usage: Mapping[Limit, StoreUsage]) -> float:
        began, now = time.monotonic(), self._clock.now()
        is_new_scan = self._scan is None
        if self._scan is None:
            cutoffs = {name: now - self._min_retentions[name] for name in self._workflows}
            tasks = set(filter(self._is_task, cutoffs))
            self._scan = OldestRuns(self._store, cutoffs, self._editor and self._editor.store, tasks)
            self._scan_expires_at = began + SCAN_SECONDS
        self._batch_runs = min(_estimate_excess(usage), BATCH_GROWTH * self._batch_runs, BATCH_RUNS_MAX)
        runs = await self._scan.take(self._batch_runs)
        search_seconds = time.monotonic() - began
        if runs and not self._has_announced:
            self._has_announced = True
            _log.info("the cluster's store is above 80% of a limit, so ended runs are erased after their min_retention")
        requests = split_by_slot(self._table, (run for run in runs if not self._is_task(run.workflow)), is_early=True)
        erased = sum(await asyncio.gather(*map(self._send, requests)))
        erased += await self._erase_tasks([run for run in runs if self._is_task(run.workflow)])
        if len(runs) < self._batch_runs:
            self._scan = None
            return (
                max(min(SEARCH_PAUSE_FACTOR * search_seconds, SCAN_SECONDS), _choose_pause(usage))
                if is_new_scan
                else 0.0
            )
        return 0.0 if erased else PAUSE_SECONDS_MIN

    async def _erase_tasks(self, runs: Sequence[EndedRun]) -> int:
        """Erase those of some tasks that have not changed and that nothing needs, and return their number."""
        if self._editor is None or not runs:
            return 0
        rows = await self._editor.store.get([(run.workflow, run.key.decode()) for run in runs])
        unchanged = [
            stored
            for run, stored in zip(runs, rows, strict=True)
            if stored and stored.row.ended == run.ended and stored.row.state in ERASABLE_STATUSES
            if not stored.row.is_erased and stored.row.cancel != "parent"  # its parent's resume() may continue it
        ]
        needed, now = await self._find_needed([stored.row for stored in unchanged]), self._clock.now()
        changes = [
            Change(stored, remnants.erase(stored.row, now)) for stored in unchanged if stored.row.key not in needed
        ]
        return sum(await self._editor.apply(changes)) if changes else 0

    async def _send(self, request: EraseRuns) -> int:
        """Send a request to the owner of its slot, and return the number of erased runs."""
        workflow, deadline = request.address.component, time.monotonic() + OWNER_WAIT_SECONDS
        while time.monotonic() < deadline:
            if (claim := self._table.claim(workflow, request.address.slot)) is not None:
                try:
                    spared = await ask_worker(self._caller, claim.worker, request, dict, REQUEST_SECONDS)
                    return len(request.ends) - len(spared)
                except Moved:
                    pass
                except QuorateError as error:
                    if self._repeats.may_log():
                        _log.warning("%s cannot erase the ended runs of %s early: %s", claim.worker, workflow, error)
                    break
            await asyncio.sleep(PAUSE_SECONDS_MIN)
        return 0


def _estimate_excess(usage: Mapping[Limit, StoreUsage]) -> int:
    """Estimate how many runs to erase, assuming that the store holds only equal runs of ``RUN_KEYS`` keys each."""
    share = max(1 - ERASE_ABOVE_SHARE * most / used for used, most in usage.values() if used)
    return max(math.ceil(share * usage[Limit.KEYS].used / RUN_KEYS), BATCH_RUNS_MIN)


def _choose_pause(usage: Mapping[Limit, StoreUsage]) -> float:
    seconds = min(
        (most - min(used, most * ERASE_ABOVE_SHARE)) / (KEYS_PER_SECOND if limit is Limit.KEYS else BYTES_PER_SECOND)
        for limit, (used, most) in usage.items()
    )
    return min(max(seconds, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX)
