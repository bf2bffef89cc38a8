"""The requests that only the runs of tasks get: from the dispatcher of their queue, and from workers with room."""

from __future__ import annotations

from collections.abc import AsyncIterator

from quorate.app.calling.arrival import RunWaitResult
from quorate.app.core.records.runs import INPUT, AttemptToken, JournalEntry
from quorate.app.model.methods import call, read, stream
from quorate.app.runtime.invocation import Refused
from quorate.app.workflows.attempts.admission import Lease
from quorate.app.workflows.journal.backlog import is_next_row, rows_of
from quorate.app.workflows.journal.commit import NO_ROWS
from quorate.app.workflows.journal.output_log import OutputPage
from quorate.app.workflows.machine import events
from quorate.app.workflows.operations.component import Runs
from quorate.errors import QuorateError, Rejected, Unreachable

__all__ = ["TaskRuns"]


class TaskRuns(Runs):
    """The remote interface of one run of a task. ``row`` is the name of a row of ``journal/backlog.py``.

    The sender of a request knows that row only from a read or a hint, so it may be gone.
    """

    async def _has_row(self, row: bytes) -> bool:
        stored = (await self._load()).stored
        await stored.state.wait_until_durable()
        return row in rows_of(stored.record)

    @call
    async def take(self, row: bytes, runner: AttemptToken) -> Lease | None:
        """Give a waiting task to a worker. When this returns, the row is gone.

        Returns None if that worker has nothing to do: the task has left the backlog, or its owner makes the attempt.
        """
        try:
            has_row = await self._has_row(row) or await self._reach_row(row)
            return await self._take(runner) if has_row else None
        except QuorateError as error:
            raise Refused(error) from None

    async def _reach_row(self, row: bytes) -> bool:
        """Write a row that the run lacks, if it is the one that follows its delay or pause. Return whether it exists.

        The dispatcher has heard of that row from a commit that has failed. If the sender reported it as gone, the
        dispatcher would forget it although a later commit writes it.
        """
        if not is_next_row(self._driver.stored.record, row):
            return False
        await self._driver.request(events.TimePassed())
        has_row = await self._has_row(row)
        if is_next_row(self._driver.stored.record, row):
            raise Rejected(f"{self._activation} is not due yet: try again")
        return has_row

    async def _take(self, runner: AttemptToken) -> Lease | None:
        driver, engine, program = self._driver, self.engine, self.__quorate_program__
        input, entry = await driver.stored.entry(INPUT), await driver.stored.entry(program.task_key)
        assert input is not None, "it is stored together with the record"
        if (outputs := driver.stored.outputs) is not None and outputs.has_items_of(program.task_key):
            await outputs.retract_step(program.task_key)  # another worker could not do that
        name, generation = program.task_step.name, driver.stored.record.generation
        entry = entry or JournalEntry("step", name, engine.now(), program.first_line, generation=generation)
        worker = engine.table.workers.get(runner.worker)
        # A token counts as lost if the table lacks its session, so it must not be stored before the table has it.
        if worker is None or worker.session != runner.session:
            raise Rejected(f"the worker {runner.worker} has left, or is not known here yet: try again")
        if runner.worker == engine.worker_name():
            if engine.queues is None or (permit := engine.queues.adopt(runner.token)) is None:
                raise Rejected(f"the worker {runner.worker} does not want {self._activation} any more")
            await driver.request(events.Take(None, input, entry), permit)
            return None
        await driver.request(events.Take(runner, input, entry))
        record = driver.stored.record
        return Lease(record, input, entry, driver.stored.value_max) if record.stage == "executing" else None

    @call
    async def check_times(self, row: bytes) -> bool:
        """Act on a delay, a pause or a deadline that has ended. Returns False if the time of the row has not come."""
        try:
            if await self._has_row(row):
                await self._driver.request(events.TimePassed())
            return not await self._has_row(row)
        except QuorateError as error:
            raise Refused(error) from None

    @call
    async def store_entry(self, entry: JournalEntry) -> None:
        """Store the journal entry of an attempt in another worker, if ``entry.runner`` is the stored token."""
        driver = await self._load()
        try:
            if driver.run.phase == "asleep":  # the run has just moved here
                await driver.request(events.Remind(NO_ROWS))
            if not await driver.store_entry(driver.attempt_at(self.__quorate_program__.task_key), entry):
                raise Rejected(f"{self._activation} does not wait for this attempt now")
        except QuorateError as error:
            raise Refused(error) from None

    @call
    async def awaits_attempt(self, runner: AttemptToken) -> bool:
        """Return whether the journal still has an attempt's token, which means that the run needs its outcome.

        Workers whose attempts outlast their sessions call ``interest_in`` instead.
        """
        try:
            stored = (await self._load()).stored
            entry = None if stored.is_absent() else await stored.entry(self.__quorate_program__.task_key)
            await stored.state.wait_until_durable()
        except QuorateError as error:
            raise Refused(error) from None
        return entry is not None and entry.runner == runner

    @stream
    async def arrival(self, seconds: float, revision: int | None) -> AsyncIterator[RunWaitResult]:
        """Wait for the start of an enqueued run; see ``calling/arrival.py``.

        This is a stream, because a call would hold the key's turn, and so block the start.
        """
        stored, queues = (await self._load()).stored, self.engine.queues
        if queues is None:
            yield RunWaitResult("absent")
            return
        task, key = self.__quorate_program__.name, self._activation.key
        try:
            arrival = await queues.pending.wait(task, key, lambda: stored.record is not None, seconds, revision)
            await stored.state.wait_until_durable()
        except QuorateError as error:
            raise Refused(Unreachable(str(error))) from None
        yield arrival

    # A task that lists its attempts in an output stores no item if the first one succeeds. Its record has that item.

    async def _implied_page(self, after: int) -> OutputPage | None:
        """Return a page of the task's output, or None if its stored items are all that it has."""
        record, log = await self._require_record(), self._driver.stored.outputs
        first, encode = record.first_attempt, self.__quorate_program__.task_step.encode_first
        if first is None or encode is None or log is None or not log.is_empty:
            return None
        is_listed = after == 0 and first.state != "void"
        return OutputPage(record.started, after, [encode(first)] if is_listed else [], record.ended is not None)

    @stream
    async def events(self, output: str, after: int | None, seconds: float) -> AsyncIterator[OutputPage]:
        """See :class:`Runs`."""
        page = await self._implied_page(after or 0) if output in self.__quorate_program__.outputs else None
        if page is None:
            async for stored_page in super().events(output, after, seconds):
                yield stored_page
            return
        if seconds and not (page.items or page.is_last) and (log := self._driver.stored.outputs) is not None:
            await log.wait(output, page.after, seconds, self.engine.environment.deadlines)
        yield page

    @read
    async def last_items(self, count: int) -> dict[str, OutputPage]:
        """See :class:`Runs`."""
        if (page := await self._implied_page(0)) is None:
            return await super().last_items(count)
        return dict.fromkeys(self.__quorate_program__.outputs, page)
