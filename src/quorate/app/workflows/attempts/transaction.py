"""Ties the SQL transaction of a step with ``transaction=`` to the journal. ``database/marks.py`` executes the SQL.

The transaction first inserts the step's *mark*, its row in the table ``quorate_marks``. That row locks out every other
attempt until the transaction ends. The attempt then records the mark in the step's journal entry. That write succeeds
only in the worker that currently owns the run, and only for the step's current attempt. If the write fails, the step's
code does not run. If it succeeds, the step had no outcome yet when the attempt locked the mark. Three things follow:

* If the step's journal entry records no mark, no code of the step has run in a transaction.
* An attempt that both inserts the mark and records it knows that no earlier attempt has committed, or ever will.
* Once the outcome is durable, the mark can be removed, even if a paused worker wakes up later with an old attempt. That
  attempt can insert the mark again, but cannot record it in the journal, so its code does not run.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol, final

from quorate.app.core._core import Step
from quorate.app.core.records.runs import JournalEntry
from quorate.app.limits.client import Ticket
from quorate.app.model.context import current
from quorate.app.model.introspection import read_signature
from quorate.app.model.methods import call, without_parameters
from quorate.app.model.retry import GiveUp, RetryAfter
from quorate.app.values.forwarding import forwarded_result
from quorate.errors import ConfigError, QuorateError

__all__ = ["Marks", "Obstacle", "StepMark", "StepMistake", "StepTransaction", "in_transaction"]


class Obstacle(RetryAfter):
    """Raised if an attempt cannot begin yet, as when an earlier attempt's SQL transaction is still open.

    The step is retried, and this attempt does not count toward its maximum number of attempts.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(0.0)
        self.args = (reason,)


class StepMistake(GiveUp):
    """Raised for an error in a step's code that no retry can fix. It makes the run stuck."""


class StepMark(NamedTuple):
    """Identifies a step's row in ``quorate_marks``. The row is committed together with the step's own SQL.

    ``step`` is the step's id. ``workflow``, ``run`` and ``key`` locate the step's entry in the journal.
    """

    step: str
    workflow: str
    run: bytes
    key: str


class Marks(Protocol):
    """One worker's access to the table ``quorate_marks`` of one database, which records the committed steps."""

    def check_step(self, shown: str, is_async: bool) -> None:
        """Raise ConfigError unless the database driver and the step named ``shown`` are both async or both sync."""

    async def run(self, transaction: StepTransaction, code: Callable[[Any], Any]) -> bytes:
        """Call ``code`` with a connection, unless an attempt has already committed. Return the committed result."""

    async def find_result(self, mark: StepMark) -> bytes | None:
        """Return the step's committed result, or None if no attempt has committed and none ever will.

        Raises Obstacle if that cannot be determined yet, and StepMistake for an error that no retry can fix.
        """

    def remove(self, step_id: str) -> None:
        """Delete a step's row from ``quorate_marks`` soon, in the background."""


class TransactionalAttempt(Protocol):
    """The parts of :class:`Attempt` that its transaction uses."""

    entry: JournalEntry
    step: Step
    instance: Any

    @property
    def is_interrupted(self) -> bool: ...
    def encode_result(self, result: Any) -> bytes: ...


def in_transaction(function: Callable[..., Any]) -> Any:
    """Wrap a step's method so that it runs in the step's SQL transaction.

    The wrapper supplies the connection, so its signature lacks that parameter. The wrapper is decorated with ``@call``.
    """
    names = list(read_signature(function).parameters)
    if len(names) < 2:
        raise ConfigError(f"{function.__name__}() has transaction=, so its first parameter must take the connection")

    @functools.wraps(function)
    async def run(self: object, /, *arguments: Any, **named: Any) -> Any:
        context: Any = current.get()
        transaction, is_first_call = context.transaction, True

        def code(connection: Any) -> Any:
            nonlocal arguments, named, is_first_call
            # After a conflict in the database, this function is called again. Reset the count of the @app.task runs
            # that the step has started. Their ids derive from that count, so they get the same ids as the first time.
            context.starts = None
            if not is_first_call:  # the code may have changed its arguments
                fresh, count = transaction.decode_arguments(), len(arguments)
                arguments, named = fresh[:count], dict(zip(named, fresh[count:], strict=True))
            is_first_call = False
            return function(self, connection, *arguments, **named)

        try:
            return await transaction.run(code)
        except StepMistake as mistake:
            context.mistake = str(mistake), ""
            raise

    return call(without_parameters(run, names[1:2]))


@final
class StepTransaction:
    """The SQL transaction of one attempt, which :class:`Marks` executes. ``site`` is the run's :class:`Site`."""

    def __init__(self, site: Any, attempt: TransactionalAttempt, step_id: str) -> None:
        policy = attempt.step.policy
        self.mark: Final = StepMark(step_id, site.program.name, attempt.instance.id.encode(), attempt.step.key)
        self.isolation: Final[str | None] = policy.transaction.isolation
        self.seconds: Final[float] = policy.timeout
        """The step's timeout."""
        self._database: Final[str] = policy.transaction.database.name
        self._marks: Final[Marks] = site.engine.mark_tables_by_database[self._database]
        self.emitter: Any = None
        """The :class:`Emitter` of the attempt, if its workflow has outputs. The emitted items are stored before the
        transaction commits."""
        self.tickets: Sequence[Ticket] = ()
        """The attempt's permits. :meth:`confirm` tells their rate limits that the step starts. Doing so earlier would
        report too early a time, because the insert into ``quorate_marks`` may have to wait for a lock."""
        self.was_ended_by_code = False
        """Whether the step's code has committed or rolled back. It may have written without its mark since."""
        self._site = site
        self._attempt = attempt

    async def run(self, code: Callable[[Any], Any]) -> Any:
        """Run ``code`` and return its result. If an earlier attempt has committed, return that result instead."""
        data = await self._marks.run(self, code)
        forwarded_result.set(data)
        try:
            return self._attempt.step.method.decode_result(data)
        except QuorateError as error:
            raise StepMistake(f"the step has committed, but its result cannot be read: {error}") from None

    def decode_arguments(self) -> tuple[Any, ...]:
        """Return new copies of the step's arguments, with the keyword-only ones last."""
        step = self._attempt.step
        return tuple(step.method.restore_defaults(step.method.decode_arguments(step.arguments)))

    async def find_result(self) -> bytes | None:
        """Return the step's committed result, or None; see :meth:`Marks.find_result`."""
        return await self._marks.find_result(self.mark)

    async def confirm(self) -> None:
        """Record in the journal that this attempt has inserted the step's row in ``quorate_marks``.

        Call this just before the step's code runs. Raises Obstacle unless this attempt is still the current one.
        """
        # Write in a separate asyncio task, because an interrupted write would force the worker to reload the run.
        if reason := await asyncio.shield(self._site.engine.tasks.start(self._record_mark_in_journal())):
            raise Obstacle(reason)
        if self.emitter is not None:
            await self.emitter.retract()
        for ticket in self.tickets:
            ticket.start()

    async def _record_mark_in_journal(self) -> str:
        """Note in the step's journal entry that it has a row in ``quorate_marks``. Return "", or why that failed."""
        site, attempt = self._site, self._attempt
        if not attempt.is_interrupted:
            attempt.entry.mark, attempt.entry.digest = (self._database, self.mark.step), attempt.step.digest
            try:
                if await site.store_entry(attempt):
                    return ""
            except QuorateError as error:
                site.on_error(attempt, error)
                return str(error)
        return "the run has moved or stopped before the transaction could begin"

    def encode(self, result: Any) -> bytes:
        """Return the encoded result to store in the step's row in ``quorate_marks``.

        Raises if the transaction must roll back, for example because a step in a thread has exceeded its timeout.
        """
        if self._attempt.is_interrupted:
            raise asyncio.CancelledError
        return self._attempt.encode_result(result)
