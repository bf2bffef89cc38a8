"""The steps with which a run starts other runs, and waits for their outcomes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, final

import msgspec

from quorate.app.calling.reference import Reference
from quorate.app.core.records.runs import RunRecord
from quorate.app.workflows.journal.records import Parent, StartOptions, name_subscription
from quorate.app.workflows.replay.steps import Step, address_of

__all__ = ["Children", "StepMaker"]


class StepMaker(NamedTuple):
    """A replay's methods that find the current line, assign a step's key, await a call, and await a wait."""

    line: Callable[[], str]
    number: Callable[[Step], Step]
    call: Callable[[Step], Awaitable[Any]]
    wait: Callable[[Step, float | None], Awaitable[Any]]


@final
class Children:
    """The child runs whose outcomes one replay has subscribed to."""

    def __init__(self, workflow: str, id: str, record: RunRecord, steps: StepMaker, followed: dict[str, str]) -> None:
        self._workflow = workflow
        self._id = id
        self._record = record
        self._steps = steps
        self._followed = followed
        """For each child, the key of the step that has subscribed to its outcome."""

    async def follow(self, step: Step, options: StartOptions | None = None) -> None:
        """Subscribe to a child's outcome, and start the child if the step is a ``start``.

        Because the parent subscribes now, it still has the outcome after the child's retention has expired.
        """
        step.decode = msgspec.msgpack.decode
        if self._record.group or self._record.priority:
            options = (options or StartOptions()).for_child_of(self._record.group, self._record.priority)
        name = name_subscription(step.key, self._record)
        parent = Parent(self._workflow, self._id.encode(), self._record.incarnation, name, options)
        step.method = step.reference.definition.methods["follow"]
        step.arguments = msgspec.msgpack.encode((parent, step.arguments))
        # False means that the run has to subscribe again later. None counts as a success: the child already existed,
        # or has been erased since.
        if await self._steps.call(step) is not False:
            self._followed[f"{step.method.component}@{address_of(step.reference)}"] = step.key

    def result(self, reference: Reference, seconds: float | None, decode: Callable[[bytes], Any]) -> Any:
        """Return the coroutine that waits for the outcome of another run."""
        name, address, shown = reference.definition.name, address_of(reference), repr(reference)
        wait, child = Step("child", f"{shown}.result", self._steps.line(), decode), f"{name}@{address}"
        wait.target = f"{name}.result@{address}"
        headers = wait.headers

        async def result() -> Any:
            if child not in self._followed:
                follow = Step("call", f"{shown}.follow", wait.line, bytes)
                follow.reference, follow.target, follow.headers = reference, f"{name}.follow@{address}", headers
                await self.follow(self._steps.number(follow))
            wait.source = self._followed[child]
            return await self._steps.wait(wait, seconds)

        self._steps.number(wait)
        return result()
