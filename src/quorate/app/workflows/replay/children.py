"""The steps with which a run starts other runs, and waits for their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, final

import msgspec

from quorate.app.calling.reference import Reference
from quorate.app.core.records.runs import RunRecord
from quorate.app.workflows.journal import old_rules
from quorate.app.workflows.journal.records import Parent, StartOptions, subscription_name
from quorate.app.workflows.replay.steps import Step, address_of
from quorate.errors import RequestTimeout

__all__ = ["Children", "StepMaker"]


class StepMaker(NamedTuple):
    """The methods of a :class:`Replay` that :class:`Children` needs in order to create and await steps."""

    line: Callable[[], str]
    """Returns the line of user code that is running."""
    assign_key: Callable[[Step], Step]
    """Gives a step its key in the journal."""
    call: Callable[[Step], Awaitable[Any]]
    """Begins a call, and awaits its result."""
    wait: Callable[[Step, float | None], Awaitable[Any]]
    """Begins a wait with a timeout in seconds, and awaits its result."""
    note_end: Callable[[str], None]
    """Takes the key of the call that has subscribed to a child whose outcome has been received."""


@final
class Children:
    """Starts child runs for one replay, subscribes to their outcomes, and waits for those outcomes."""

    def __init__(
        self, workflow: str, id: str, record: RunRecord, steps: StepMaker, subscriptions: dict[str, str]
    ) -> None:
        self._workflow = workflow
        self._id = id
        self._record = record
        self._steps = steps
        self._subscriptions = subscriptions
        """For each child, the key of the step that has subscribed to its outcome."""

    async def follow(self, step: Step, options: StartOptions | None = None) -> bool:
        """Subscribe to a child run's outcome, and return if that worked. A call of ``start()`` also starts the child.

        The child sends its outcome to each subscriber when it ends. So the parent can still read the outcome after the
        child's retention has expired and the child has been erased.
        """
        step.decode = msgspec.msgpack.decode
        if self._record.group or self._record.priority:
            options = (options or StartOptions()).with_parent_defaults(self._record.group, self._record.priority)
        name = subscription_name(step.key, self._record)
        parent = Parent(self._workflow, self._id.encode(), self._record.incarnation, name, options)
        step.method = step.reference.definition.methods["follow"]
        step.arguments = msgspec.msgpack.encode((parent, step.arguments))
        # The child returns False if it has too many subscribers to accept this run. result() then subscribes again. The
        # answer None counts as a success: it means that the child already existed, or has been erased since.
        if is_subscribed := await self._steps.call(step) is not False:
            self._subscriptions[f"{step.method.component}@{address_of(step.reference)}"] = step.key
        return is_subscribed

    async def start(self, step: Step, options: StartOptions | None) -> None:
        """Start a child that goes on whatever happens to this run."""
        await self.follow(step, options)

    def result(self, reference: Reference, seconds: float | None, decode: Callable[[bytes], Any]) -> Any:
        """Return the coroutine that waits for the outcome of another run."""
        name, address, shown = reference.definition.name, address_of(reference), repr(reference)
        wait, child = Step("child", f"{shown}.result", self._steps.line(), decode), f"{name}@{address}"
        wait.target = f"{name}.result@{address}"
        headers = wait.headers

        async def result() -> Any:
            if child not in self._subscriptions:
                follow = Step("call", f"{shown}.follow", wait.line, bytes)
                follow.reference, follow.target, follow.headers = reference, f"{name}.follow@{address}", headers
                await self.follow(self._steps.assign_key(follow))
            # The child's outcome is stored under the key of the call that has subscribed to it.
            wait.source = self._subscriptions[child]
            try:
                value = await self._steps.wait(wait, seconds)
            except Exception as error:
                if not isinstance(error, (RequestTimeout, asyncio.CancelledError)):  # so it is the child's outcome
                    self._end_subscription(child, wait.source)
                raise
            self._end_subscription(child, wait.source)
            return value

        self._steps.assign_key(wait)
        return result()

    def _end_subscription(self, child: str, source: str) -> None:
        """Let the next ``result()`` ask again, unless this run has started the child. Its id may get a new run."""
        self._steps.note_end(source)
        if (
            not old_rules.keeps_first_result(self._record)
            and ".follow@" in source
            and self._subscriptions.get(child) == source
        ):
            del self._subscriptions[child]
