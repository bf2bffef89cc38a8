"""The owner's side of :class:`EraseRuns`: erases runs before their retention has passed, if that is safe."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Container, Sequence
from typing import Final, final

from quorate.app.core._core import Changes
from quorate.app.core.records.rows import SWEEP_ERASED
from quorate.app.history.oldest import ERASABLE_STATUSES
from quorate.app.history.reminders import ReminderFinder
from quorate.app.history.requests import EraseRuns
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import KeyState
from quorate.app.state.runs import record_of
from quorate.app.state.store import Entry
from quorate.app.transport.waiting import gather_all
from quorate.app.workflows.journal.retention import Retention, may_have_rows, retentions_of
from quorate.errors import InvalidArgument, Rejected

__all__ = ["ERASABLE_WAIT_SECONDS", "RESUMED", "ROUNDING_SECONDS", "ROW_REMAINS", "UNDELIVERED", "RunEraser"]

ROUNDING_SECONDS: Final = 2e-6
"""By how much the end time in a request may differ from the run's stored end time. An operator's request takes its
times from a list of runs, which rounds them to microseconds."""
POLL_SECONDS: Final = 0.02
ERASABLE_WAIT_SECONDS: Final = 10.0
"""How long the erasure of a single run waits for the deletion of its row and the delivery of its outcome."""

RESUMED: Final = "it was resumed or started again since it was counted"
ROW_REMAINS: Final = "the row that has started it is not deleted yet, and would start it again: try again later"
UNDELIVERED: Final = "it is still delivering its outcome: try again later"


@final
class RunEraser:
    """Erases ended runs in the slots of one worker on request."""

    def __init__(self, host: Host, retention: Retention) -> None:
        self._host = host
        self._retention = retention
        self._finders: dict[str, ReminderFinder] = {}

    async def serve(self, owned: OwnedSlot, request: EraseRuns, start_by: float) -> dict[bytes, str]:
        """Erase runs, and return the reason for each one that is spared. A run that is gone counts as erased."""
        workflow, spared = owned.definition.name, dict[bytes, str]()
        if not owned.definition.is_workflow:
            raise InvalidArgument(f"{workflow} is not a workflow, so it has no runs to erase")
        if workflow not in self._finders:
            options = retentions_of(owned)
            self._finders[workflow] = ReminderFinder(
                self._host.storage.store, (options.retention, options.failed_retention)
            )

        async def erase(state: KeyState) -> None:
            try:
                if request.is_early and (origin := record_of(state.latest).origin) and origin not in done_origins:
                    raise Rejected("the step that has started it may be repeated")
                await self._erase(owned, state, request, gone_rows, reminders.get(state.address, ()), start_by)
            except Rejected as error:
                spared[state.address.key] = str(error)

        with contextlib.ExitStack() as stack:
            states = [stack.enter_context(contextlib.closing(owned.open(key))) for key in request.ends]
            await gather_all([state.load() for state in states if not state.prefetch()])
            for state in states:
                await state.load()  # prefetch() only starts the load
            records = {state.address: record_of(state.latest) for state in states}
            ends = {at: run.ended for at, run in records.items() if run.ended and not run.parents}
            reminders = await self._finders[workflow].find(ends)
            gone_rows = await self._retention.find_deleted_source_rows(workflow, states)
            done_origins = await self._retention.find_done_origins(states) if request.is_early else set()
            await gather_all(map(erase, states))
        return spared

    async def wait_until_erasable(self, owned: OwnedSlot, key: bytes, start_by: float) -> None:
        """Wait until a run passes :meth:`check_erasable`, for at most half of the request's remaining time."""
        now = time.monotonic()
        deadline = now + min((start_by - now) / 2, ERASABLE_WAIT_SECONDS)
        while time.monotonic() < deadline and not owned.closing:
            with contextlib.suppress(Rejected), contextlib.closing(owned.open(key)) as state:
                await self.check_erasable(state)
                return
            await asyncio.sleep(POLL_SECONDS)

    async def check_erasable(self, state: KeyState) -> None:
        """Raise Rejected if erasing the key of an ended run would repeat that run, or leave a parent waiting."""
        await state.load()
        record = record_of(state.latest)
        if record.parents:
            raise Rejected(f"{state.shown} was not erased, because {UNDELIVERED}")
        if record.row and not await self._retention.find_deleted_source_rows(state.address.component, [state]):
            raise Rejected(f"{state.shown} was not erased, because {ROW_REMAINS}")

    async def _erase(
        self, owned: OwnedSlot, state: KeyState, request: EraseRuns, gone_rows: Container[bytes],
        reminders: Sequence[bytes], start_by: float,
    ) -> None:  # fmt: skip
        changes = Changes(*(Entry("reminder", name, None) for name in reminders))

        async def erase_with_rows() -> None:
            rows = await self._retention.read_rows(state, other_entries=len(reminders))
            if self._has_erasable_run(owned, state, request, gone_rows):
                await self._retention.submit_erasure(state, changes, rows).wait()

        await state.load()
        # Check before deactivating the key, which would interrupt a run that was resumed.
        if not self._has_erasable_run(owned, state, request, gone_rows):
            return
        key, record = state.address.key, record_of(state.latest)
        if key in owned.activations or may_have_rows(state.latest, record):
            await self._host.between_instances(owned, key, erase_with_rows, start_by)
        else:
            await self._retention.submit_erasure(state, changes, []).wait()
        # The rows of a large run are deleted in the background. Wait for that, or the store would still look full, and
        # more runs would be erased than necessary.
        while request.is_early and state.latest.incarnation and time.monotonic() < start_by:
            if await state.get("sweep", SWEEP_ERASED) is None:
                break
            await asyncio.sleep(POLL_SECONDS)

    def _has_erasable_run(
        self, owned: OwnedSlot, state: KeyState, request: EraseRuns, gone_rows: Container[bytes]
    ) -> bool:
        """Return whether a loaded key still has a run. Raises Rejected if that run has to stay."""
        head, record = state.latest, record_of(state.latest)
        if not head.value:
            return False
        if record.ended is None or abs(record.ended - request.ends[state.address.key]) > ROUNDING_SECONDS:
            raise Rejected(RESUMED)
        if record.parents or head.unsent:
            raise Rejected(UNDELIVERED)
        if record.row and record.row not in gone_rows:
            raise Rejected(ROW_REMAINS)
        min_retention, now = retentions_of(owned).min_retention, self._host.storage.clock.now()
        if request.is_early and (
            min_retention is None or record.status not in ERASABLE_STATUSES or record.ended + min_retention > now
        ):
            raise Rejected("min_retention does not allow its erasure")
        return True
