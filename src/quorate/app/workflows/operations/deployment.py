"""Checks that a worker's code can replay the waiting runs in its slots that another version of the app last ran.

A waiting run is not loaded until it wakes up, which may take months. This check replays the run earlier, so that the
health report shows a bad deployment while there is time to roll back. Runs that are not waiting need no check, because
the worker that takes over their slot loads them at once.

The workflow's code may kill or block the worker during such a replay. To detect that, the worker stores a *replay
marker* in the cluster before the replay, and deletes it afterward::

    checks/<workflow>/<session>

A marker whose session has ended shows that a worker died during a replay. From then on, the workers of that version
replay one run at a time, and put the run's id into the marker. The workers stop checking a workflow once ``DEATHS_MAX``
such leftover markers name runs that still need a check. The health report then says so.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final, final

import msgspec

from quorate.aio import Client
from quorate.app.core._core import slot_of
from quorate.app.core.records.runs import RunRecord
from quorate.app.core.records.slots import SlotId
from quorate.app.health.status import Forecast, StuckGroup
from quorate.app.model.context import Runtime
from quorate.app.placement.table import Table
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import Address
from quorate.app.stats.problems import first_line
from quorate.app.workflows.operations.checking import BATCH_RUNS, Checker, read_head
from quorate.app.workflows.replay.program import Program
from quorate.errors import QuorateError, SessionLost

__all__ = ["DeploymentCheck"]

MARKER_PREFIX: Final = "checks/"
"""The prefix of the rows that workers store while they replay runs. A row that is left behind reveals a crash."""
DEATHS_MAX: Final = 2
"""The check of a workflow stops once this many workers have died while they replayed its runs one at a time."""
PAUSE_SECONDS: Final = 2.0
"""How long a check waits after the worker takes a slot, because more slots may follow. It is also the shortest pause
between two rounds of checks."""
PAGE_KEYS: Final = 64
"""How many runs are listed or read in one go."""
REST_FACTOR: Final = 9.0
"""The ratio of the check's pauses to its working time, which limits its load on the worker."""
FINDINGS_MAX: Final = 1000
"""How many runs that would become stuck a worker remembers per workflow. Beyond that, it reports a lower bound."""

_log = logging.getLogger("quorate.app")


class _ReplayMarker(msgspec.Struct, frozen=True):
    """The row that a worker stores during a replay. ``run`` is the run's id, if only one run is being replayed."""

    version: str
    run: str | None = None


@final
class DeploymentCheck:
    """Replays a worker's waiting runs in the background, to predict which of them this version would leave stuck.

    A worker has this check only if the app has workflows and an ``App(version=)``.
    """

    def __init__(
        self, host: Host, runtime: Runtime, resources_by_program: Mapping[Program, dict[str, object]],
        client: Client, table: Table, version: str,
    ) -> None:  # fmt: skip
        self._host = host
        self._checks = {
            program.name: _WorkflowCheck(host, Checker(program, runtime, resources), client, table, version)
            for program, resources in resources_by_program.items()
        }
        self._wake = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        host.listen(self._on_slot_change)

    @property
    def is_idle(self) -> bool:
        """Whether the runs of all slots have been checked."""
        return not any(check.pending for check in self._checks.values())

    def forecasts(self) -> dict[str, Forecast]:
        """Return, by workflow, the runs found so far that would become stuck. Omits workflows with no report."""
        return {name: forecast for name, check in self._checks.items() if (forecast := check.forecast()) is not None}

    def start(self, worker: str) -> None:
        """Start checking in the background. ``worker`` is the name of this worker."""
        repeat = self._host.environment.tasks.repeat
        self._tasks = [repeat(lambda: self._check_all_pending(worker), after=math.inf, wake=self._wake)]
        self._tasks += [
            repeat(check.drop_stale_findings, after=math.inf, wake=check.has_new_findings)
            for check in self._checks.values()
        ]

    async def stop(self) -> None:
        """Stop checking. Wait up to a second, so that a replay under way can delete its :class:`_ReplayMarker`."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks, timeout=1.0)

    def _on_slot_change(self, slot_id: SlotId) -> None:
        if (check := self._checks.get(slot_id[0])) is not None:
            check.on_slot_change(slot_id)
            self._wake.set()

    async def _check_all_pending(self, worker: str) -> float:
        await asyncio.sleep(PAUSE_SECONDS)
        for name, check in self._checks.items():
            try:
                await check.check_pending(worker)
            except QuorateError as error:  # the health report already shows the outage
                _log.debug("cannot check the waiting runs of %s, and will try again: %s", name, error)
        return math.inf if self.is_idle else 0.0


@final
class _WorkflowCheck:
    """The check of one workflow. A *finding* is a waiting run that this version would leave stuck."""

    def __init__(self, host: Host, checker: Checker, client: Client, table: Table, version: str) -> None:
        self.pending: Final[dict[SlotId, OwnedSlot]] = {}
        """The owned slots in which some runs have not been checked yet."""
        self._findings: dict[Address, tuple[str, str]] = {}
        """For each run that would become stuck, the source line and the reason."""
        self.has_new_findings: Final = asyncio.Event()
        self._host = host
        self._store = host.storage.store
        self._checker = checker
        self._name = checker.program.name
        self._client = client
        self._table = table
        self._version = version
        self._skip_reason = ""
        """Why the pending slots are being skipped, or an empty string."""

    def on_slot_change(self, slot_id: SlotId) -> None:
        """Forget the findings for a slot that the worker has gained or lost. Queue a gained slot for a new check."""
        if findings := self._findings:
            self._findings = {address: finding for address, finding in findings.items() if address.slot != slot_id[1]}
        self.pending.pop(slot_id, None)
        if (owned := self._host.owned.get(slot_id)) is not None and not owned.closing:
            self.pending[slot_id] = owned

    def forecast(self) -> Forecast | None:
        """Return the findings grouped by source line, or None if there is nothing to report."""
        if not (self._findings or self._skip_reason):
            return None
        counts, reasons = Counter(line for line, _ in self._findings.values()), dict(self._findings.values())
        groups = tuple(StuckGroup(line, reasons[line], count) for line, count in counts.most_common())
        skip_reason = self._skip_reason if self.pending else ""
        return Forecast(self._version, groups, bool(self.pending), skip_reason) if groups or skip_reason else None

    async def check_pending(self, worker: str) -> None:
        """Check the pending slots. Does nothing while there are more than ``FINDINGS_MAX // 2`` findings."""
        if not self.pending or len(self._findings) > FINDINGS_MAX // 2:
            return
        markers = await self._find_markers_of_dead_workers()
        run_ids = [marker.run for marker in markers if marker.run is not None]
        suspects = await self._filter_needing_check([self._address(id.encode()) for id in run_ids])
        if len(suspects) < DEATHS_MAX:
            self._skip_reason = ""
            await self._check_slots(worker, dict(self.pending), is_one_at_a_time=bool(markers))
        elif not self._skip_reason:
            ids = " and ".join(sorted({repr(address.key.decode()) for address in suspects[:DEATHS_MAX]}))
            self._skip_reason = f"workers have died or lost their slots while they replayed {ids}"
            _log.warning(
                "the waiting runs of %s are not checked against this version, because %s; look for code in run() that "
                "blocks or ends the process",
                self._name, self._skip_reason,
            )  # fmt: skip

    def _address(self, key: bytes) -> Address:
        return Address(self._name, slot_of(key, self._table.declarations[self._name].slots), key)

    def _needs_check(self, record: RunRecord | None) -> bool:
        """Return whether a run is waiting, and was last run by another version of the app."""
        if record is None or record.ended is not None or record.is_repairing:
            return False
        return record.is_waiting and record.status != "stuck" and record.app_version != self._version

    async def _filter_needing_check(self, addresses: Sequence[Address]) -> list[Address]:
        heads = await asyncio.gather(*(read_head(self._store, address) for address in addresses))
        return [address for address, (_, record) in zip(addresses, heads, strict=True) if self._needs_check(record)]

    async def drop_stale_findings(self) -> float:
        """Drop the findings for runs that no longer need a check, because they have been loaded or have ended.

        Returns the seconds until this should be called again.
        """
        addresses, began = list(self._findings), time.monotonic()
        with contextlib.suppress(QuorateError):  # the health report already shows an outage of the store
            for page in (addresses[start : start + PAGE_KEYS] for start in range(0, len(addresses), PAGE_KEYS)):
                for address in set(page).difference(await self._filter_needing_check(page)):
                    self._findings.pop(address, None)
        return max((time.monotonic() - began) * REST_FACTOR, PAUSE_SECONDS) if self._findings else math.inf

    async def _check_slots(self, worker: str, slots: Mapping[SlotId, OwnedSlot], *, is_one_at_a_time: bool) -> None:
        def is_ours(address: Address) -> bool:
            owned = slots.get((self._name, address.slot))
            return owned is not None and not owned.closing and self.pending.get(owned.slot_id) is owned

        for owned in slots.values():
            # Fence off the slot's former owner, so that its writes fail. Otherwise it could store a run as waiting
            # after the scan has passed that run.
            await owned.state.take()
        scan = scan_keys(functools.partial(self._store.keys, self._name), b"", PAGE_KEYS)
        batch_size = 1 if is_one_at_a_time else BATCH_RUNS
        async for keys in scan:
            addresses = filter(is_ours, map(self._address, keys))
            unchecked = await self._filter_needing_check(
                [address for address in addresses if address not in self._findings]
            )
            for batch in (unchecked[start : start + batch_size] for start in range(0, len(unchecked), batch_size)):
                async with self._with_replay_marker(worker, batch[0].key.decode() if is_one_at_a_time else None):
                    verdicts = await self._checker.check(self._store, batch)
                for address, record, fault, _ in verdicts:
                    if fault is not None and self._needs_check(record) and is_ours(address):
                        self._add_finding(address, fault.line, fault.reason)
                if len(self._findings) >= FINDINGS_MAX:
                    return
            await scan.rest(REST_FACTOR)
        for slot_id, owned in slots.items():
            if self.pending.get(slot_id) is owned:
                del self.pending[slot_id]

    def _add_finding(self, address: Address, line: str, reason: str) -> None:
        if all(line != known_line for known_line, _ in self._findings.values()):
            _log.warning("%s %r would be stuck at %s: %s", self._name, address.key.decode(), line, reason)
        self._findings[address] = line, first_line(reason, 400)
        if len(self._findings) == 1:
            self.has_new_findings.set()

    # Markers that reveal a crash during a replay

    @contextlib.asynccontextmanager
    async def _with_replay_marker(self, worker: str, run: str | None) -> AsyncIterator[None]:
        """Store a :class:`_ReplayMarker` while the block runs. It remains if the worker dies or loses its session."""
        if (worker_entry := self._table.workers.get(worker)) is None or not self._host.is_alive():
            raise SessionLost("the worker has lost its session and is rejoining")
        marker_key = f"{MARKER_PREFIX}{self._name}/{worker_entry.session}"
        try:
            await self._client.put(marker_key, msgspec.json.encode(_ReplayMarker(self._version, run)))
            yield
        finally:
            if self._host.is_alive() and self._table.workers.get(worker, worker_entry).session == worker_entry.session:
                await self._client.delete(marker_key)

    async def _find_markers_of_dead_workers(self) -> list[_ReplayMarker]:
        """Return the replay markers that dead workers of this version left behind.

        Also deletes the markers of versions that no worker runs any more.
        """
        markers = []
        for row in await self._client.range(prefix=f"{MARKER_PREFIX}{self._name}/"):
            marker, workers = msgspec.json.decode(row.value, type=_ReplayMarker), self._table.workers.values()
            if any(row.key.endswith(f"/{worker.session}".encode()) for worker in workers):
                continue
            if marker.version == self._version:
                markers.append(marker)
            elif all(worker.version != marker.version for worker in workers):
                await self._client.delete(row.key)
        return markers
