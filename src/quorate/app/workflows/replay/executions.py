"""Passes a cancel on to the child that an ``execute()`` awaits, and holds back what must not overtake that child.

::

    starting ──▶ running ──▶ ended       the start is refused, or the parent receives the outcome
       │            │          ▲
       └────────────┴─▶ ending ┘         the await or the parent is canceled, or the parent fails

Ending a child adds two outcomes to the journal: a call that cancels the child, and a wait for its end. Their keys
follow from the key of the start, and they do not count toward the limit on steps. Stored journals depend on when they
begin, and on when a held step begins.
"""

from __future__ import annotations

import asyncio
import functools
import math
import weakref
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, Literal, final

import msgspec

from quorate.app.core._core import BaseReplay, Step
from quorate.app.core.records.runs import JournalEntry
from quorate.app.workflows.journal.records import CANCEL_CHILD, CHILD_END, UNDO, key_after_start
from quorate.app.workflows.replay.loop import RunTask
from quorate.errors import Canceled

__all__ = ["Executions"]

_NOT_SUBSCRIBED: Final = msgspec.msgpack.encode(False)
"""The answer to a start that has found a run with too many parents. Another parent has created that run."""


@final
class _Child:
    """The child of one ``execute()``. ``key`` is the journal key of its start."""

    __slots__ = ("ended", "headers", "key", "line", "prefix", "reference", "state", "step", "was_left")

    def __init__(self, key: str, reference: Any, line: str, headers: Any, prefix: str = "") -> None:
        self.key, self.reference, self.line, self.headers, self.prefix = key, reference, line, headers, prefix
        self.state: Literal["starting", "running", "ending", "ended"] = "starting"
        self.step: Step | None = None
        """The call or the wait with which the child is being ended."""
        self.ended: asyncio.Event = None  # type: ignore[assignment]  # None until the child is ending
        self.was_left = False
        """Whether the code has gone on while the child is ending."""


@final
class Executions:
    """The children of one replay's ``execute()`` calls."""

    def __init__(self, replay: BaseReplay, incarnation: str) -> None:
        self._replay: Final[BaseReplay] = weakref.proxy(replay)  # a cycle would keep each ended run in memory
        self._incarnation: Final = incarnation
        self._children: Final[dict[str, _Child]] = {}
        self.ending: Final[dict[str, _Child]] = {}

    async def execute(self, start: Step, follow: Coroutine[Any, Any, bool], result: Coroutine[Any, Any, Any]) -> Any:
        """Await the start of a child, and then its result. If either is canceled, end the child first."""
        child = self._children[start.key] = _Child(start.key, start.reference, start.line, start.headers)
        if isinstance(task := asyncio.current_task(), RunTask):
            task.on_cancel = functools.partial(self._begin_to_end, child)
        try:
            child.state = "running" if await follow else "ended"
            return await result
        except asyncio.CancelledError as cancel:
            self._begin_to_end(child)
            if child.state == "ending" and not self._replay.is_unloaded:
                await self._wait_after_cancel(child, cancel)
            raise
        finally:
            if isinstance(task, RunTask):
                task.on_cancel = None
            result.close()

    async def _wait_after_cancel(self, child: _Child, cancel: asyncio.CancelledError) -> None:
        """Wait for the end of a child, as asyncio waits for a canceled task.

        If an error has caused the cancel, let that error go on at once. It may be a bug, which has to make the run
        stuck before any child is canceled, or the corrected code would not match the journal.
        """
        try:
            if not self._replay.loop.has_error:
                await child.ended.wait()
        except asyncio.CancelledError:
            if not isinstance(cancel, Canceled):  # no later cancel hides that of the run
                raise
        finally:
            child.was_left = True

    async def hold_step(self) -> None:
        """Wait for the ending children that a new step could overtake, because it may undo their work."""
        is_cleaning_up = self._replay.loop.is_cleaning_up()
        for child in [child for child in self.ending.values() if child.was_left or is_cleaning_up]:
            await child.ended.wait()

    def cancel_all(self) -> None:
        """Begin to end all children, also those whose ``execute()`` has timed out."""
        for child in self._children.values():
            self._begin_to_end(child)

    async def wait_for_ends(self) -> None:
        """Wait until no child is ending."""
        for child in list(self.ending.values()):
            await child.ended.wait()

    def has_started(self, key: str) -> bool:
        """Return whether the call with this key is the start of an ``execute()``."""
        return key in self._children

    def open_keys(self) -> tuple[str, ...]:
        """Return the keys of the starts whose children may be running."""
        return tuple(key for key, child in self._children.items() if self._is_open(child))

    def _is_open(self, child: _Child) -> bool:
        return child.key in self._replay.steps if child.state == "starting" else child.state != "ended"

    # Outcomes

    def note_call(self, key: str, entry: JournalEntry) -> None:
        """Note the outcome of a call that may be a start, also if the code does not receive it."""
        if (child := self._children.get(key)) is None:
            return
        if entry.error is not None or entry.value == _NOT_SUBSCRIBED:
            self.note_end(key)
        elif child.state == "ending":
            self._send_cancel(child)
        elif child.state == "starting":
            child.state = "running"

    def note_end(self, key: str) -> None:
        """Note that nothing is left of the child whose start has this key, if it is the child of an ``execute()``."""
        if (child := self._children.get(key)) is not None:
            child.state, child.step = "ended", None
            if self.ending.pop(key, None) is not None:
                child.ended.set()

    # Ending a child

    def _begin_to_end(self, child: _Child) -> None:
        if child.state != "ending" and self._is_open(child) and not self._replay.is_unloaded:
            child.state, child.ended, self.ending[child.key] = "ending", asyncio.Event(), child
            if child.key not in self._replay.steps:  # otherwise the cancel could arrive before the start
                self._send_cancel(child)

    def _send_cancel(self, child: _Child) -> None:
        if self._replay.fault is None:
            step = self._begin(child, Step("call", f"{child.reference!r}.cancel", child.line, None), CANCEL_CHILD)
            step.reference, step.method = child.reference, child.reference.definition.methods[CANCEL_CHILD]
            step.arguments = msgspec.msgpack.encode((self._incarnation,))
            self._replay.steps[step.key] = step
            self._replay.changed.append(step.key)
            self._when_done(child, step, self._wait_for_end)

    def _wait_for_end(self, child: _Child, must_wait: object) -> None:
        if not must_wait:
            self.note_end(child.key)
            return
        step = self._begin(child, Step("child", f"{child.reference!r}.end", child.line, bytes), CHILD_END)
        step.source, step.until = child.key, math.inf  # a clean-up may wait only with a timeout
        self._replay.waits[step.key] = step
        self._replay.new_waits.append(step)
        self._when_done(child, step, lambda child, _: self.note_end(child.key))

    def _begin(self, child: _Child, step: Step, method: str) -> Step:
        replay, child.step = self._replay, step
        step.key = step.target = child.prefix + key_after_start(child.key, method)
        step.headers, step.future = child.headers, replay.loop.create_future()
        step.since, step.position = replay.loop.now, replay.position
        return step

    def _when_done(self, child: _Child, step: Step, proceed: Callable[[_Child, object], None]) -> None:
        step.future.add_done_callback(functools.partial(self._proceed, child, step, proceed))

    def _proceed(
        self, child: _Child, step: Step, proceed: Callable[[_Child, object], None], future: asyncio.Future[Any]
    ) -> None:
        result = future.exception() is None and future.result()
        if child.step is step:
            proceed(child, result)

    # Bugs

    def withdraw_cancels(self) -> None:
        """Take back the cancels that the code has caused since its last outcome, because it has raised a bug."""
        for child in self.ending.values():
            if (step := child.step) is not None and step.kind == "call" and step.position == self._replay.position:
                del self._replay.steps[step.key]
                child.step = None

    def keep_only(self, keys: Iterable[str]) -> bool:
        """Go back to the children that were open at a bug. Return False if the code has not started them all."""
        children = dict(self._children)
        for child in children.values():
            if child.step is not None:
                self._replay.waits.pop(child.step.key, None)
            child.step = None
        self._children.clear()
        self.ending.clear()
        for key in keys:
            if (old := children.get(key)) is None:
                return False
            child = self._children[key] = _Child(key, old.reference, old.line, old.headers, UNDO)
            child.state = "running"
        return True
