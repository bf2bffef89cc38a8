"""Watches the processes that have a row but no session, and gives their attempts away when ``patience.py`` says so.

To *give attempts away* is to let other workers repeat them. That is done by deleting the row of their process, on the
condition that the process has not rejoined. The process in turn keeps its attempts only if the row still exists when it
joins; see ``own_process.py``. So exactly one of the two writes succeeds. Every worker with workflows or tasks watches,
and the first one to reach that verdict deletes the row.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.processes import LifeSign, WorkerProcess
from quorate.app.core.records.routes import NO_ADDRESS
from quorate.app.placement.patience import Evidence, JoinableTime, Verdict, decide
from quorate.app.placement.table import PROCESSES, WORKERS
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import QuorateError

__all__ = ["Absences"]

CHECK_SECONDS: Final = 0.25
STARTUP_CHECK_SECONDS: Final = 1.0
"""How long a starting worker may take to find out which processes have ended."""
CONSUL_NAME_LEASES: Final = 3
"""How long Consul may keep a worker's name reserved for its old session after an outage, in lease periods."""

_log = logging.getLogger("quorate.app")


class SignSource(Protocol):
    """Reports a process's signs of life; see ``transport/life_signs.py``."""

    async def watch(self, process: WorkerProcess, on_sign: Callable[[LifeSign], None]) -> None: ...


@dataclasses.dataclass(eq=False)
class _Absence:
    process: WorkerProcess
    since: float
    joinable: JoinableTime
    sign: LifeSign = "unknown"
    changed: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    tasks: tuple[asyncio.Task[None], ...] = ()

    def note_sign(self, sign: LifeSign) -> None:
        self.sign = sign
        self.changed.set()


@final
class Absences:
    """Tracks the other processes that have a row but no session.

    ``read_store`` probes the app's state store, and raises if the store is unavailable.
    """

    def __init__(
        self, client: Client, watcher: TableWatcher, own_id: str, signs: SignSource,
        read_store: Callable[[], Awaitable[object]],
    ) -> None:  # fmt: skip
        self._client = client
        self._watcher, self._table = watcher, watcher.table
        self._own_id = own_id
        self._signs = signs
        self._read_store = read_store
        self._by_process: dict[str, _Absence] = {}
        self._contact_seconds: Callable[[], float] = lambda: 0.0
        self._store_failed_at = -math.inf
        self._is_closed = False
        self._seen_state: object = None

    async def start(self, contact_seconds: Callable[[], float]) -> None:
        """Start watching, and delete the rows of ended processes, so that this worker can reuse their names.

        ``contact_seconds`` returns for how long this worker has had steady contact with the cluster.
        """
        self._contact_seconds = contact_seconds
        self._watcher.listen(self._follow_table)
        self._follow_table()
        until = time.monotonic() + STARTUP_CHECK_SECONDS
        while time.monotonic() < until and any(one.sign in ("unknown", "ended") for one in self._by_process.values()):
            await self._watcher.change(STARTUP_CHECK_SECONDS / 20)

    async def close(self) -> None:
        """Stop watching."""
        self._is_closed = True
        tasks = [task for absence in self._by_process.values() for task in absence.tasks]
        self._follow_table()
        await asyncio.gather(*tasks, return_exceptions=True)

    # For the owners of runs, and for operators

    def is_awaited(self, id: str, time_limit: float) -> bool:
        """Return whether an attempt with this ``time_limit`` still belongs to a process that has no session."""
        absence = self._by_process.get(id)
        return id in self._table.processes and (absence is None or self._decide(absence, time_limit) != "overdue")

    def explain(self, id: str) -> str:
        """Return why the attempts of a process are waited for, or an empty string."""
        absence = self._by_process.get(id)
        if absence is None:
            return ""
        process, verdict = absence.process, self._decide(absence)
        if verdict == "frozen":
            place = "the database" if process.address == NO_ADDRESS else f"{process.address} or the database"
            return (
                f"the worker {process.worker} is frozen or cut off, but still shows signs of life, so its tasks and "
                f"steps are not repeated for up to {process.frozen_seconds:g} s; if it has died, a proxy in front of "
                f"{place} keeps a connection open"
            )
        if verdict == "rejoining":
            return f"the worker {process.worker} has lost its session, and may still come back with its tasks and steps"
        return ""

    def describe(self) -> dict[str, str]:
        """Return one sentence for each process that is waited for, by its id."""
        return {id: text for id in self._by_process if (text := self.explain(id))}

    # Watching

    def _follow_table(self) -> None:
        table, loop, now = self._table, asyncio.get_running_loop(), time.monotonic()
        if self._seen_state == (state := (table.worker_changes, table.process_changes, self._is_closed)):
            return  # most changes are claims
        self._seen_state = state
        present = {(name, worker.process) for name, worker in table.workers.items()}
        absent = {
            id: process
            for id, process in table.processes.items()
            if (process.worker, process.id) not in present and id != self._own_id and not self._is_closed
        }
        for id in [id for id, absence in self._by_process.items() if absent.get(id) != absence.process]:
            for task in self._by_process.pop(id).tasks:
                task.cancel()
        for id, process in absent.items():
            if id not in self._by_process:
                absence = self._by_process[id] = _Absence(process, now, JoinableTime(process.lease, now))
                watching = self._signs.watch(process, absence.note_sign)
                absence.tasks = loop.create_task(watching), loop.create_task(self._wait_for_return(absence))

    def _decide(self, absence: _Absence, time_limit: float = math.inf) -> Verdict:
        process, sign, now = absence.process, absence.sign, time.monotonic()
        if sign == "silent" and process.worker in self._table.workers:  # a new process has taken the worker's name
            sign = "ended"
        joinable_seconds = min(absence.joinable.measure(now, self._contact_seconds()), now - self._store_failed_at)
        if self._client.capabilities.service == "consul":
            joinable_seconds -= CONSUL_NAME_LEASES * process.lease
        return decide(process, Evidence(sign, now - absence.since, joinable_seconds), time_limit)

    async def _wait_for_return(self, absence: _Absence) -> None:
        """Act on the verdicts. This is canceled when the table shows that the process has joined or lost its row."""
        last_verdict = None
        while True:
            absence.changed.clear()
            verdict = self._decide(absence)
            if verdict == "give away":
                with contextlib.suppress(QuorateError):
                    await self._give_away(absence)
            elif verdict != last_verdict and absence.sign != "unknown" and (text := self.explain(absence.process.id)):
                level, last_verdict = logging.WARNING if verdict == "frozen" else logging.INFO, verdict
                _log.log(level, "%s", text)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(absence.changed.wait(), CHECK_SECONDS)

    async def _give_away(self, absence: _Absence) -> None:
        process = absence.process
        if absence.sign != "ended":
            try:
                await self._read_store()
            except Exception:  # a custom store may raise anything
                self._store_failed_at = time.monotonic()  # the absent process cannot rejoin while the store is down
            if self._decide(absence) != "give away":
                return
        if absence.sign == "alive":
            _log.warning(
                "the worker %s has not come back within %g s, so its tasks and steps are repeated; see frozen_seconds",
                process.worker, process.frozen_seconds,
            )  # fmt: skip
        # Check the worker's row too. Some services report the rows of one transaction one by one, so the process may
        # have rejoined although the table does not show its worker yet.
        key, namesake = PROCESSES + process.id, self._table.workers.get(process.worker)
        is_absent = op.create_revision(WORKERS + process.worker) == (0 if namesake is None else namesake.joined)
        if_absent = self._client.transaction().when(op.mod_revision(key) == process.revision, is_absent)
        # Use a short timeout. Otherwise a new outage could delay the deletion, which would then take effect before the
        # process has had time to rejoin.
        await commit_with_reserve(if_absent.then(op.delete(key)), timeout=process.lease / 2)
