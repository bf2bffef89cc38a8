"""The run's side of a step with ``transaction=``. ``database/marks.py`` is the side of the application's database.

The transaction first inserts the step's *mark*, a row that locks out every other attempt until the transaction ends.
The attempt then writes the step's open entry to the journal. Only the run's current owner can do that, and only for its
current attempt. So an attempt is either refused, or holds the mark of a step that had no outcome. Three things follow:

* If the journal does not name a mark, no code of the step has run in a transaction.
* An attempt that can insert the mark knows that no earlier attempt has committed, and that none ever will.
* Once the outcome is durable, the mark can be removed, even if a worker with an old attempt is paused for a long time.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol, final

from quorate.app.core._core import Step
from quorate.app.core.records.runs import JournalEntry
from quorate.app.limits.client import Ticket
from quorate.app.model.context import current
from quorate.app.model.methods import call, without_parameters
from quorate.app.model.retry import GiveUp, RetryAfter
from quorate.app.workflows.journal.commit import RunCommit
from quorate.errors import ConfigError, QuorateError

__all__ = ["Marks", "Obstacle", "StepMark", "StepMistake", "StepTransaction", "in_transaction"]


class Obstacle(RetryAfter):
    """Raised if an attempt cannot proceed for now. The step is retried, and the attempt is not counted."""

    def __init__(self, reason: str) -> None:
        super().__init__(0.0)
        self.args = (reason,)


class StepMistake(GiveUp):
    """Raised for an error in a step's code that no retry can fix. It makes the run stuck."""


class StepMark(NamedTuple):
    """The id of a step, and the workflow, run and key under which the journal has its entry."""

    step: str
    workflow: str
    run: bytes
    key: str


class Marks(Protocol):
    """The marks in one database, for one worker."""

    def check_step(self, shown: str, is_async: bool) -> None:
        """Raise ConfigError unless the worker's database driver matches the step: both async, or both not."""

    async def run(self, transaction: StepTransaction, code: Callable[[Any], Any]) -> bytes:
        """Call ``code`` with a connection, unless an attempt has already committed. Return the committed result."""

    async def find_result(self, mark: StepMark) -> bytes | None:
        """Return the committed result, or None if no attempt has committed or ever will.

        Raises Obstacle or StepMistake.
        """

    def remove(self, step_id: str) -> None:
        """Remove a mark soon."""


class MarkedAttempt(Protocol):
    """The parts of :class:`Attempt` that its transaction uses."""

    entry: JournalEntry
    step: Step

    @property
    def is_interrupted(self) -> bool: ...
    def encode_result(self, result: Any) -> bytes: ...


def in_transaction(function: Callable[..., Any]) -> Any:
    """Return a step's method as its callers see it: without the connection, and marked as a call."""
    names = list(inspect.signature(function).parameters)
    if len(names) < 2:
        raise ConfigError(f"{function.__name__}() has transaction=, so its first parameter must take the connection")

    @functools.wraps(function)
    async def run(self: object, /, *arguments: Any, **named: Any) -> Any:
        context: Any = current.get()

        def code(connection: Any) -> Any:
            context.starts = None  # after a conflict, the code runs again, and must derive the same ids for its tasks
            return function(self, connection, *arguments, **named)

        try:
            return await context.transaction.run(code)
        except StepMistake as mistake:
            context.mistake = str(mistake), ""
            raise

    return call(without_parameters(run, names[1:2]))


@final
class StepTransaction:
    """The transaction of one attempt, which is passed to :class:`Marks`. ``site`` is the :class:`Site` of its run."""

    def __init__(self, site: Any, attempt: MarkedAttempt, step_id: str) -> None:
        policy = attempt.step.policy
        self.mark: Final = StepMark(step_id, site.program.name, site.activation.key, attempt.step.key)
        self.isolation: Final[str | None] = policy.transaction.isolation
        self.seconds: Final[float] = policy.timeout
        self._database: Final[str] = policy.transaction.database.name
        self._marks: Final[Marks] = site.engine.marks[self._database]
        self.emitter: Any = None
        """The :class:`Emitter` of the attempt, if its workflow has outputs. Its items are durable before the commit."""
        self.tickets: Sequence[Ticket] = ()
        """The permits of the attempt. A rate counts from the start of the code, and not from the wait for the mark."""
        self._site = site
        self._attempt = attempt

    async def run(self, code: Callable[[Any], Any]) -> Any:
        """Return the result of the step's code, from this attempt or from the one that has committed."""
        data = await self._marks.run(self, code)
        try:
            return self._attempt.step.method.decode_result(data)
        except QuorateError as error:
            raise StepMistake(f"the step has committed, but its result cannot be read: {error}") from None

    async def find_result(self) -> bytes | None:
        """See :meth:`Marks.find_result`."""
        return await self._marks.find_result(self.mark)

    async def confirm(self) -> None:
        """Record the inserted mark in the journal. Raises Obstacle unless this attempt is still the current one."""
        # Write in a separate task, because an interrupted write would force the run to be loaded again.
        if reason := await asyncio.shield(self._site.engine.tasks.start(self._note_mark())):
            raise Obstacle(reason)
        if self.emitter is not None:
            await self.emitter.retract()
        for ticket in self.tickets:
            ticket.start()

    async def _note_mark(self) -> str:
        site, attempt = self._site, self._attempt
        stored, commit = site.stored, RunCommit(entries=[(self.mark.key, attempt.entry, False)])
        try:
            await stored.state.key.slot.storage.formats.require_newest_forms("transaction=")
            if not stored.can_write(commit):
                await stored.prepare(commit)
        except QuorateError as error:
            return str(error)
        if attempt.is_interrupted or site.by_key.get(self.mark.key) is not attempt:
            return "the run has moved or stopped before the transaction could begin"
        attempt.entry.mark, attempt.entry.digest = (self._database, self.mark.step), attempt.step.digest
        try:
            await stored.write(commit)
        except QuorateError as error:
            site.on_error(attempt, error)
            return str(error)
        return ""

    def encode(self, result: Any) -> bytes:
        """Return the encoded result to store in the mark.

        Raises if the transaction must roll back, for example because a step in a thread has exceeded its timeout.
        """
        if self._attempt.is_interrupted:
            raise asyncio.CancelledError
        return self._attempt.encode_result(result)
