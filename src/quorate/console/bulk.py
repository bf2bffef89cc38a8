"""Cancels or resumes all runs that match a filter. This may take minutes, so it goes on between requests.

::

    counting ──> asking ──> changing ──> done
        │                       ├──────> interrupted
        └───────────────────────┴──────> failed

Only the runs that were counted are changed, each of them once.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Final, Literal, final

from quorate.app.admin.arrivals import describe_omissions
from quorate.app.admin.run_reader import open_runs
from quorate.app.admin.run_search import Selection
from quorate.app.admin.runs import Outcome, cancel_runs, resume_runs, select_for_cancel, select_for_resume
from quorate.console.filters import check_conditions, conditions_in, read_filter
from quorate.console.query import Query
from quorate.console.source import Source
from quorate.errors import InvalidArgument, QuorateError

__all__ = ["BULK_ACTIONS", "BulkAction", "BulkActions"]

BULK_ACTIONS: Final = {"cancel_all": "cancel", "resume_all": "resume"}
KEPT_MAX: Final = 8
"""How many bulk actions are kept in memory. A new one replaces the oldest that is not changing runs."""
REFUSALS_SHOWN: Final = 100
WAIT_SECONDS: Final = 1.0
"""How long a request waits for the count or the changes. Its page then shows their progress."""

_log = logging.getLogger("quorate.console")


@final
class BulkAction:
    """One cancel or resume by a filter. It begins to count at once. Raises InvalidArgument for an invalid filter."""

    def __init__(self, source: Source, query: Query) -> None:
        check_conditions(query, others=("action", "app", "deadline"))
        self.id: Final = secrets.token_hex(8)
        self.app: Final = source.admin.name
        self.verb: Final = BULK_ACTIONS[query["action"]]
        self.conditions: Final = conditions_in(query)
        self.deadline: Final = query.integer("deadline") if query.get("deadline") else None
        filter = read_filter(query)
        self.selection = Selection(filter.for_cancel() if self.verb == "cancel" else filter.for_resume())
        self.state: Literal["counting", "asking", "changing", "done", "interrupted", "failed"] = "counting"
        self.incoming = 0
        """How many earlier rows of outboxes the count still waits for."""
        self.counted_at = 0.0
        self.omissions: list[str] = []
        """Notes on the tasks that may match, but were not counted."""
        self.outcomes: Final = Counter[str]()
        self.refusals: Final[list[Outcome]] = []
        """The first of the runs that were refused or did not answer."""
        self.error: QuorateError | None = None
        self._source: Final = source
        self._admin: Final = source.admin
        self._task = asyncio.create_task(self._note_failure(self._count))

    @property
    def owner(self) -> str:
        """The task or workflow of the runs that were counted, or how many there are."""
        tasks = {task for task, _ in self.selection.counts}
        return min(tasks) if len(tasks) == 1 else f"{len(tasks):,} tasks or workflows"

    @property
    def title(self) -> str:
        """The name of the action, as in "Resume 3 stuck runs of Checkout"."""
        filter, count = self.selection.filter, len(self.selection)
        runs = f"{count:,} {filter.stage or filter.status} run{'s' * (count != 1)}"
        return f"{self.verb.capitalize()} {runs} of {self.owner}"

    async def wait(self) -> None:
        """Wait a moment for the count or the changes to end."""
        task = self._task
        await asyncio.wait([task], timeout=WAIT_SECONDS)
        if task.done() and not task.cancelled():
            task.result()  # a bug must not look like progress

    def confirm(self, on_end: Callable[[], None]) -> None:
        """Begin to change the runs that were counted."""
        assert self.state == "asking", "the caller has checked it"
        _log.warning("confirmed: %r", self.title)
        self.state, self._task = "changing", asyncio.create_task(self._note_failure(self._change))
        self._task.add_done_callback(lambda _: on_end())

    async def interrupt(self) -> None:
        """Send no more requests. Those that are under way may still take effect."""
        if self.state == "changing":
            _log.warning("interrupted: %r, after %d", self.title, self.outcomes.total())
        if self.state in ("counting", "changing"):
            self.state = "interrupted"
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _note_failure(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await work()
        except QuorateError as error:
            if self.state == "changing":
                _log.warning("failed: %r: %r", self.title, str(error))
            self.state, self.error = "failed", error

    async def _count(self) -> None:
        def note_incoming(count: int) -> None:
            self.incoming = count

        def note_progress(selection: Selection) -> None:
            self.selection, self.incoming = selection, 0

        filter = self.selection.filter
        async with open_runs(self._admin, self._source.store) as reader:
            if self.verb == "cancel":
                selection = await select_for_cancel(reader, filter, on_waiting=note_incoming, on_progress=note_progress)
            else:
                selection = await select_for_resume(reader, filter, on_progress=note_progress)
            self.omissions = await describe_omissions(reader, filter)
        if not selection:
            problem = f"no {filter.stage or filter.status} run matches, so there is nothing to {self.verb}"
            raise InvalidArgument("; ".join([problem, *self.omissions]))
        self.selection, self.state, self.counted_at = selection, "asking", time.time()

    async def _change(self) -> None:
        async with open_runs(self._admin, self._source.store) as reader:
            if self.verb == "cancel":
                await cancel_runs(reader, self.selection, on_outcome=self._note_outcome)
            else:
                await resume_runs(reader, self.selection, deadline=self.deadline, on_outcome=self._note_outcome)
        self.state = "done"
        _log.warning("done: %r", self.title)

    def _note_outcome(self, run: Outcome) -> None:
        _log.warning("%s: the run %r%s", run.outcome, run.id, run.error and f": {run.error!r}")
        self.outcomes[run.outcome] += 1
        if run.outcome in ("refused", "unknown") and len(self.refusals) < REFUSALS_SHOWN:
            self.refusals.append(run)


@final
class BulkActions:
    """The latest bulk actions, by their ids."""

    def __init__(self) -> None:
        self._bulks: dict[str, BulkAction] = {}

    @property
    def changing(self) -> list[BulkAction]:
        """The bulk actions that are changing runs."""
        return [bulk for bulk in self._bulks.values() if bulk.state == "changing"]

    def get(self, id: str) -> BulkAction | None:
        """Return a bulk action, or None if a newer one has replaced it."""
        return self._bulks.get(id)

    async def begin(self, source: Source, query: Query) -> BulkAction:
        """Begin to count the runs that a link selects. Raises InvalidArgument."""
        if len(self.changing) >= KEPT_MAX:
            raise InvalidArgument(f"{KEPT_MAX} cancels or resumes are under way: wait for one, or interrupt it")
        bulk = BulkAction(source, query)
        self._bulks[bulk.id] = bulk
        if len(self._bulks) > KEPT_MAX:
            oldest = next(old for old in self._bulks.values() if old.state != "changing")
            await self._bulks.pop(oldest.id).interrupt()
        return bulk

    async def aclose(self) -> None:
        """Interrupt all bulk actions."""
        await asyncio.gather(*(bulk.interrupt() for bulk in self._bulks.values()))
