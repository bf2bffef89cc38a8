"""Erases ended runs for operators. ``run_search.py`` selects them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_search import Selection
from quorate.app.admin.runs import Outcome, check_may_change
from quorate.app.admin.task_requests import EraseTasks
from quorate.app.common.batches import in_batches
from quorate.app.history import eraser
from quorate.app.history.oldest import EndedRun
from quorate.app.history.requests import EraseRuns, split_by_slot
from quorate.app.placement.table import explain_undeclared
from quorate.errors import Indeterminate, NotHappened, QuorateError, Rejected, Unreachable

__all__ = ["erase_runs", "erase_task"]

BATCH_RUNS: Final = 512
"""The maximum number of runs that are erased concurrently."""
POLL_SECONDS: Final = 0.1


async def erase_runs(reader: AppRuns, selection: Selection, on_outcome: Callable[[Outcome], None]) -> list[Outcome]:
    """Erase the selected runs, oldest first, and return the outcomes. A refusal does not stop the others."""
    admin = reader.admin
    await check_may_change(admin, "erase")
    runs = sorted(EndedRun(ended.timestamp(), name, id.encode()) for (name, id), ended in selection.ends.items())
    outcomes: list[Outcome] = []

    async def note(workflow: str, ids: Iterable[str], erasing: Awaitable[dict[str, str]]) -> None:
        try:
            spared = await erasing
            own = [Outcome(id, "refused" if id in spared else "erased", spared.get(id, ""), workflow) for id in ids]
        except QuorateError as error:
            is_unknown = isinstance(error, Indeterminate) and not isinstance(error, NotHappened)
            own = [Outcome(id, "unknown" if is_unknown else "refused", str(error), workflow) for id in ids]
        for outcome in own:
            outcomes.append(outcome)
            on_outcome(outcome)

    for batch in in_batches(runs, BATCH_RUNS):
        tasks: dict[str, dict[str, float]] = {}
        for ended, task, key in (run for run in batch if reader.is_task(run.workflow)):
            tasks.setdefault(task, {})[key.decode()] = ended
        requests = split_by_slot(admin.table, (run for run in batch if run.workflow not in tasks), is_early=False)
        await asyncio.gather(
            *(note(task, ends, reader.tasks.erase(EraseTasks(task, ends))) for task, ends in tasks.items()),
            *(note(one.address.component, map(bytes.decode, one.ends), _ask_owner(admin, one)) for one in requests),
        )
    return outcomes


async def _ask_owner(admin: Admin, request: EraseRuns) -> dict[str, str]:
    workflow, table = request.address.component, admin.table
    # Fail at once if no worker can own the slot. Otherwise each request would wait for its timeout.
    if not table.workers:
        raise Unreachable(f"no worker runs, and only a worker can erase a run of {workflow}: start one")
    if table.is_undeclared(workflow):
        raise Unreachable(explain_undeclared(workflow, admin.name))
    if reason := table.explain_no_host(workflow):
        raise Unreachable(reason)
    return {key.decode(): reason for key, reason in (await admin.change(request)).items()}


async def erase_task(reader: AppRuns, task: str, id: str) -> None:
    """Erase one run of a task. Wait a while if a parent or an outbox still needs it, and then raise Rejected."""
    admin = reader.admin
    await admin.check_may_write()
    until = time.monotonic() + (min(admin.timeout / 2, eraser.ERASABLE_WAIT_SECONDS) if admin.table.workers else 0.0)
    while (row := await reader.tasks.find(task, id)) is not None:
        if row.ended is None:
            raise Rejected(
                f"{task} {id!r} has not ended, so nothing was changed: cancel or end it with `quorate app runs` first"
            )
        if not (spared := await reader.tasks.erase(EraseTasks(task, {id: row.ended}))):
            return
        if time.monotonic() >= until:
            raise Rejected(f"{task} {id!r} was not erased, because {spared[id]}")
        await asyncio.sleep(POLL_SECONDS)
