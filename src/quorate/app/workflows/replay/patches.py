"""The answers of ``patched()``, and the marks that keep code without a patch from taking the old branch.

A *mark* names the first step after its ``patched()`` call. Until the journal has that step, only the mark shows that
the run has taken the new branch. So the mark must not name a step of an unrelated task, which old code would begin too.
A task counts as *after* a patch in three cases: it has called ``patched()`` itself; a task after the patch has created
or woken it; or it has created a task after the patch, and that task has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, final

from quorate.app.core.records.runs import JournalEntry, PatchMark, RunRecord
from quorate.app.workflows.replay.loop import RunLoop, creator_of
from quorate.app.workflows.replay.steps import WAITS, Step
from quorate.app.workflows.replay.timers import TIMER

__all__ = ["PATCHES_MAX", "Patches"]

PATCHES_MAX: Final = 100


@final
class Patches:
    """The patches of one replay."""

    def __init__(self, loop: RunLoop, record: RunRecord) -> None:
        self.answers: Final = dict.fromkeys(record.patches, True)
        self.has_changed = False
        self.is_watching = bool(record.patch_marks)
        """Whether :meth:`begin` must be called for each step."""
        self._loop: Final = loop
        self._marks: Final = dict(record.patch_marks)
        self._unconfirmed: Final = dict(record.patch_marks)
        """The stored marks that this replay has not confirmed yet, by calling ``patched()`` or reaching the marked
        wait."""
        self._tasks_after: Final[dict[str, set[asyncio.Task[Any] | None]]] = {}
        """For each patch whose first step has not begun, the tasks after it. None stands for callbacks outside of
        tasks."""
        self._final_marks: Final[set[str]] = set()
        """The patches whose marks will not change any more."""

    def decide(self, name: str, is_new: bool, position: int) -> None:
        """Set the answer for a patch that the run meets for the first time."""
        self.answers[name] = is_new
        if is_new:
            self._set_mark(name, PatchMark(position))

    def ask(self, name: str) -> bool:
        """Return the answer for a patch, and start watching for the first step after it."""
        self._unconfirmed.pop(name, None)
        mark = self._marks.get(name)
        if mark is not None and name not in self._final_marks and (not mark.step or mark.step.startswith(TIMER)):
            self._tasks_after.setdefault(name, set()).add(asyncio.current_task(self._loop))
            self._update_watching()
        return self.answers[name]

    def begin(self, step: Step) -> None:
        """Note that the running task begins a step or a wait.

        A mark names a timer only provisionally. The timer may turn out to be a timeout around a step, and old code may
        have that timeout too. In that case the mark moves on to the step.
        """
        key, is_timer = step.key, step.key.startswith(TIMER)
        if step.kind in WAITS:
            for name in [name for name, mark in self._unconfirmed.items() if mark.step == key]:
                del self._unconfirmed[name]
        task = asyncio.current_task(self._loop)
        for name, tasks in list(self._tasks_after.items()):
            mark = self._marks[name]
            if self._is_after_patch(task, tasks) and not (is_timer and mark.step):
                self._set_mark(name, PatchMark(mark.position, key))
                if not is_timer:
                    self.close(key)
        self._update_watching()

    def close(self, key: str) -> None:
        """Make the marks that name this step final."""
        for name in [name for name in self._tasks_after if self._marks[name].step == key]:
            del self._tasks_after[name]
            self._final_marks.add(name)

    def find_skipped(self, entries: Mapping[str, JournalEntry]) -> str:
        """Return why the run is stuck if the code has replayed the whole journal but skipped a patch, or else ""."""
        for name, mark in self._unconfirmed.items():
            if mark.step not in entries or not entries[mark.step].position:
                return (
                    f"the run has taken the new branch of the patch {name!r} after step {mark.position}, but this code "
                    f"does not call self.patched({name!r}) there: deploy code that does, and remove the condition only "
                    "when the first step behind it has ended in all runs"
                )
        return ""

    def forget_marks(self) -> None:
        """Stop checking and changing marks, because ``run`` will not reach another branch."""
        self._unconfirmed.clear()
        self._tasks_after.clear()
        self._update_watching()

    def take(self) -> dict[str, Any]:
        """Return the patch fields to store in the run's record, and reset ``has_changed``."""
        self.has_changed = False
        patches = tuple(name for name, is_new in self.answers.items() if is_new)
        return {"patches": patches, "patch_marks": dict(self._marks)}

    def _set_mark(self, name: str, mark: PatchMark) -> None:
        self._marks[name], self.has_changed = mark, True

    def _update_watching(self) -> None:
        self.is_watching, watchers = bool(self._tasks_after or self._unconfirmed), self._loop.watchers
        if self._tasks_after and self._track_woken_task not in watchers:
            watchers.append(self._track_woken_task)
        elif not self._tasks_after and self._track_woken_task in watchers:
            watchers.remove(self._track_woken_task)

    def _track_woken_task(self, task: asyncio.Task[Any], arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        if (cause := asyncio.current_task(self._loop)) is not None:
            for tasks in self._tasks_after.values():
                if self._is_after_patch(cause, tasks):
                    tasks.add(task)
        return arguments

    @staticmethod
    def _is_after_patch(task: asyncio.Task[Any] | None, tasks: set[asyncio.Task[Any] | None]) -> bool:
        if task in tasks or None in tasks:
            return True
        for other in tasks:
            while other is not None and other.done():
                other = creator_of(other)
            if other is task or other is None:
                return True
        return False
