"""``q.Output``, ``q.Retried``, and the loop behind ``events()``. ``journal/output_log.py`` stores the items."""

from __future__ import annotations

import asyncio
import functools
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar, final, overload

import msgspec

from quorate.app.calling.outage_wait import begin_outage_wait
from quorate.app.common.transient import is_transient
from quorate.app.model.context import current
from quorate.app.model.methods import Method, read
from quorate.app.values.codec import Codec
from quorate.app.workflows.journal.output_log import ITEM_BYTES_MAX, ITEMS_MAX, TOO_MANY_ITEMS, OutputPage
from quorate.app.workflows.replay.program import Program, StepContext
from quorate.app.workflows.replay.replay import Replay, RunContext
from quorate.errors import (
    Compacted,
    ConfigError,
    InvalidArgument,
    NoSuchRun,
    QuorateError,
)

__all__ = ["Output", "Retried", "page_method", "read_events"]

T = TypeVar("T")

POLL_SECONDS: Final = 30.0
"""How long one request waits for the next item."""
PAUSE_SECONDS: Final = 0.05
"""The pause before a failed request for items is repeated."""
OUTAGE_SECONDS_MAX: Final = 60.0
"""How long ``events()`` keeps retrying while its requests fail, for example because no worker serves the run."""


@final
class Retried(msgspec.Struct, frozen=True):
    """An item of an output that tells readers to discard the earlier items with these ``numbers``.

    The step that emitted them is being attempted again, or ``resume()`` has discarded that step's outcome.
    """

    numbers: tuple[int, ...]


@final
@dataclass(init=False, eq=False)
class Output(Generic[T]):
    """A stored stream of numbered items that a run emits: ``progress = q.Output(Event)`` in the class of a workflow.

    ``type`` is the type of the items.
    """

    name: str

    @overload
    def __init__(self, type: type[T]) -> None: ...
    @overload
    def __init__(self: Output[Any], type: Any) -> None: ...
    def __init__(self, type: Any) -> None:
        self.name = ""
        self.type = type

    def __set_name__(self, owner: object, name: str) -> None:
        self.name = self.name or name

    def emit(self, item: T) -> Coroutine[Any, Any, None]:
        """Add an ``item`` to the output, from ``run()`` or from a step.

        The item is stored in the background, before the run stores its next outcome, such as a step's result. An item
        of the wrong type or of more than 64 KiB makes the run stuck. Raises ConfigError outside of a run.
        """
        context = current.get()
        if isinstance(context, RunContext):
            return self._emit_from_run(context.replay, item, context.replay.line())
        if not isinstance(context, StepContext):
            raise ConfigError(f"{self.name}.emit() works only inside run() or a step of a workflow")
        try:
            data = self._encode(context.program, item)
        except InvalidArgument as error:
            context.mistake = str(error), context.program.line_at(sys._getframe())
            raise
        return context.emit(self.name, data)

    async def _emit_from_run(self, replay: Replay, item: T, line: str) -> None:
        try:
            data = self._encode(replay.program, item)
            if len(replay.emitted) > ITEMS_MAX:
                raise InvalidArgument(TOO_MANY_ITEMS)
        except InvalidArgument as error:
            replay.refuse(str(error), line)
        if replay.fault is not None:
            await replay.loop.create_future()
        if not replay.is_unloaded:
            last_position, count_at_position = replay.last_emit
            replay.last_emit = replay.position, count_at_position + 1 if last_position == replay.position else 1
            replay.emitted.append((replay.last_emit, self.name, data, line))

    def _encode(self, program: Program, item: T) -> bytes:
        if self.name not in program.outputs:
            raise InvalidArgument(f"{self.name!r} is not an output of {program.name}: declare it in the class")
        data = program.encode(item, program.outputs[self.name], f"an item of the output {self.name}")
        if len(data) > ITEM_BYTES_MAX:
            raise InvalidArgument(
                f"an item of the output {self.name} has {len(data):,} bytes, and at most {ITEM_BYTES_MAX:,} fit: "
                "split it, or store the data elsewhere and emit a reference to it"
            )
        return data


@functools.cache
def page_method(workflow: str) -> Method:
    """Return a :class:`Method` that calls a run's streaming method ``events`` as if it were a ``@read``.

    The request is then retried like a read. The stream yields only one page of items, which serves as the reply.
    """

    async def page(output: str, after: int | None, seconds: float) -> OutputPage:
        raise NotImplementedError

    return Method(workflow, "events", read(page), Codec())


async def read_events(
    run_name: str, fetch_page: Callable[[int | None, float], Awaitable[OutputPage]], after: int | None,
    decode: Callable[[bytes], T],
) -> AsyncIterator[tuple[int, T | Retried]]:  # fmt: skip
    """Yield the items of an output whose numbers are greater than ``after``, each with its number.

    ``fetch_page(after, seconds)`` returns the next page of items, and may wait that many seconds for one. ``run_name``
    names the run in error messages.
    """
    run_started_at, failing_since, wait = None, None, begin_outage_wait()
    while True:
        context = current.get()
        deadline = None if context is None else context.deadline
        try:
            # After a failed request, ask for an immediate answer, so that the end of the outage is noticed at once.
            page = await fetch_page(after, 0.0 if failing_since else POLL_SECONDS)
        except QuorateError as error:
            now = time.monotonic()
            failing_since = failing_since or now
            has_timed_out = now > failing_since + OUTAGE_SECONDS_MAX or (deadline is not None and now > deadline)
            if wait is not None and is_transient(error) and await wait.finds_outage():
                has_timed_out = not wait.seconds_left
            if has_timed_out or not is_transient(error):
                raise
            await asyncio.sleep(PAUSE_SECONDS)
            continue
        if run_started_at not in (None, page.started):
            raise NoSuchRun(f"{run_name} was erased, and a new run has its id: read the new run from its beginning")
        if after is not None and after < page.after:
            raise Compacted(
                f"{run_name} has restarted, which has dropped its items up to number {page.after}: continue with "
                f"after={page.after}",
                first_available=page.after + 1,
            )
        run_started_at, failing_since, after = page.started, None, page.after
        for data in page.items:
            after += 1
            yield after, Retried(data) if isinstance(data, tuple) else decode(data)
        if page.is_last:
            return
