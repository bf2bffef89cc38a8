"""Erases ended runs for operators. ``run_search.py`` selects them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_search import Selection
from quorate.app.admin.runs import Outcome, check_may_change
from quorate.app.common.batches import in_batches
from quorate.app.history.oldest import EndedRun
from quorate.app.history.requests import EraseRuns, split_by_slot
from quorate.app.placement.table import explain_undeclared
from quorate.errors import Indeterminate, NotHappened, QuorateError, Unreachable

__all__ = ["erase_runs"]

BATCH_RUNS: Final = 512
"""The maximum number of runs that are erased concurrently."""


async def erase_runs(admin: Admin, selection: Selection, on_outcome: Callable[[Outcome], None]) -> list[Outcome]:
    """Erase the selected runs, oldest first, and return the outcomes. A refusal does not stop the others."""
    await check_may_change(admin, "erase")
    runs = sorted(EndedRun(ended.timestamp(), name, id.encode()) for (name, id), ended in selection.ends.items())
    outcomes: list[Outcome] = []

    async def erase(request: EraseRuns) -> None:
        for outcome in await _send(admin, request):
            outcomes.append(outcome)
            on_outcome(outcome)

    for batch in in_batches(runs, BATCH_RUNS):
        await asyncio.gather(*map(erase, split_by_slot(admin.table, batch, is_early=False)))
    return outcomes


async def _send(admin: Admin, request: EraseRuns) -> list[Outcome]:
    workflow, table = request.address.component, admin.table
    try:
        # Fail at once if no worker can own the slot. Otherwise each request would wait for its timeout.
        if not table.workers:
            raise Unreachable("the last worker has stopped: start one, and repeat this")
        if table.is_undeclared(workflow):
            raise Unreachable(explain_undeclared(workflow, admin.name))
        if reason := table.explain_no_host(workflow):
            raise Unreachable(reason)
        spared: dict[bytes, str] = await admin.change(request)
    except QuorateError as error:
        is_unknown = isinstance(error, Indeterminate) and not isinstance(error, NotHappened)
        return [
            Outcome(key.decode(), "unknown" if is_unknown else "refused", str(error), workflow) for key in request.ends
        ]
    return [
        Outcome(key.decode(), "refused" if key in spared else "erased", spared.get(key, ""), workflow)
        for key in request.ends
    ]
