"""Decides what ``patched()`` returns, and keeps old code from taking the old branch in a run that took the new one.

For each patch, the run's record has a ``PatchAnchor`` with the key of the first step after the ``patched()`` call.
Until that step's outcome is in the journal, only the ``PatchAnchor`` shows that the run has taken the new branch. The
``PatchAnchor`` must not name a step of an unrelated asyncio task: old code would begin that step too, so its outcome
would prove nothing. A step counts only if its task made the ``patched()`` call or continues from that call; see
``Patches._is_after_patch()``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, final

from quorate.app.core.records.runs import JournalEntry, PatchAnchor, RunRecord
from quorate.app.workflows.replay.loop import RunLoop, creator_of
from quorate.app.workflows.replay.steps import WAITS, Step
from quorate.app.workflows.replay.timers import TIMER

__all__ = ["PATCHES_MAX", "Patches"]

PATCHES_MAX: Final = 100
"""The maximum number of different names that one run may pass to ``patched()``."""


@final
class Patches:
    """The state of the ``patched()`` calls in one replay."""

    def __init__(self, loop: RunLoop, record: RunRecord) -> None:
        self.answers: Final = dict.fromkeys(record.patches, True)
        """What ``patched()`` returns for each name. True means the new branch."""
        self.has_changed = False
        """Whether :meth:`take_record_fields` has something new to store."""
        self.is_watching = bool(record.patch_marks)
        """Whether :meth:`note_step_begun` must be called for each step."""
        self._loop: Final = loop
        self._anchors: Final = dict(record.patch_marks)
        """For each patch whose new branch the run took: the journal position at ``patched()``, and the next step."""
        self._unconfirmed_anchors: Final = dict(record.patch_marks)
        """The stored anchors of the patches whose new branch the code has not reached yet in this replay.

        An anchor is removed when the code calls ``patched()`` for that patch, or begins the sleep or other wait whose
        key is ``PatchAnchor.step``.
        """
        self._tasks_after_patch: Final[dict[str, set[asyncio.Task[Any] | None]]] = {}
        """For each patch whose first step has not begun: the asyncio tasks that continue from its ``patched()`` call.

        See :meth:`_is_after_patch`. None in a set stands for a callback that runs outside of any task.
        """
        self._finished_patches: Final[set[str]] = set()
        """The patches whose ``PatchAnchor`` no longer changes, because the first step after them is known."""

    def decide(self, name: str, is_new: bool, position: int) -> None:
        """Set what ``patched(name)`` returns, when the run first calls it. ``is_new`` selects the new branch."""
        self.answers[name] = is_new
        if is_new:
            self._set_anchor(name, PatchAnchor(position))

    def ask(self, name: str) -> bool:
        """Return the answer of ``patched(name)``, and start watching for the first step after that call."""
        self._unconfirmed_anchors.pop(name, None)
        anchor = self._anchors.get(name)
        if (
            anchor is not None
            and name not in self._finished_patches
            and (not anchor.step or anchor.step.startswith(TIMER))
        ):
            self._tasks_after_patch.setdefault(name, set()).add(asyncio.current_task(self._loop))
            self._update_watching()
        return self.answers[name]

    def note_step_begun(self, step: Step) -> None:
        """Note that the running asyncio task begins a step or a wait, which may be the first one after a patch.

        If a timer comes first, the ``PatchAnchor`` names it only provisionally. The timer may turn out to be a timeout
        around a step, and old code may have that timeout too. So if a step begins before the timer fires, the
        ``PatchAnchor`` is changed to name that step.
        """
        key, is_timer = step.key, step.key.startswith(TIMER)
        if step.kind in WAITS:
            for name in [name for name, anchor in self._unconfirmed_anchors.items() if anchor.step == key]:
                del self._unconfirmed_anchors[name]
        task = asyncio.current_task(self._loop)
        for name, tasks in list(self._tasks_after_patch.items()):
            anchor = self._anchors[name]
            if self._is_after_patch(task, tasks) and not (is_timer and anchor.step):
                self._set_anchor(name, PatchAnchor(anchor.position, key))
                if not is_timer:
                    self.finish_anchors_at(key)
        self._update_watching()

    def finish_anchors_at(self, key: str) -> None:
        """Make each ``PatchAnchor`` that names the step or timer ``key`` final, so that no later step replaces it."""
        for name in [name for name in self._tasks_after_patch if self._anchors[name].step == key]:
            del self._tasks_after_patch[name]
            self._finished_patches.add(name)

    def describe_missing_patch(self, entries: Mapping[str, JournalEntry]) -> str:
        """Return an error text if the run took the new branch of a patch that the code now lacks, or else "".

        Call this after the whole journal has been replayed. The code is allowed to drop a ``patched()`` call once the
        first step after that call has an outcome.
        """
        for name, anchor in self._unconfirmed_anchors.items():
            if anchor.step not in entries or not entries[anchor.step].position:
                return (
                    f"the run has taken the new branch of the patch {name!r} after step {anchor.position}, but this "
                    f"code does not call self.patched({name!r}) there: deploy code that does, and remove the condition "
                    "only when the first step behind it has ended in all runs"
                )
        return ""

    def forget_anchors(self) -> None:
        """Stop checking and updating each ``PatchAnchor``. Call this when canceling a run stuck at an exception."""
        self._unconfirmed_anchors.clear()
        self._tasks_after_patch.clear()
        self._update_watching()

    def take_record_fields(self) -> dict[str, Any]:
        """Return ``patches`` and ``patch_marks`` to store in the run's record, and reset ``has_changed``."""
        self.has_changed = False
        patches = tuple(name for name, is_new in self.answers.items() if is_new)
        return {"patches": patches, "patch_marks": dict(self._anchors)}

    def _set_anchor(self, name: str, anchor: PatchAnchor) -> None:
        self._anchors[name], self.has_changed = anchor, True

    def _update_watching(self) -> None:
        self.is_watching, watchers = bool(self._tasks_after_patch or self._unconfirmed_anchors), self._loop.watchers
        if self._tasks_after_patch and self._track_woken_task not in watchers:
            watchers.append(self._track_woken_task)
        elif not self._tasks_after_patch and self._track_woken_task in watchers:
            watchers.remove(self._track_woken_task)

    def _track_woken_task(self, task: asyncio.Task[Any], arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """If the running task continues from a ``patched()`` call, record that the ``task`` it wakes does so too.

        This is one of the event loop's ``watchers``.
        """
        if (waking_task := asyncio.current_task(self._loop)) is not None:
            for tasks in self._tasks_after_patch.values():
                if self._is_after_patch(waking_task, tasks):
                    tasks.add(task)
        return arguments

    @staticmethod
    def _is_after_patch(task: asyncio.Task[Any] | None, tasks: set[asyncio.Task[Any] | None]) -> bool:
        """Return whether an asyncio task has made a ``patched()`` call, or continues from that call.

        ``tasks`` starts with the tasks that made the call. It grows by each task that one of them creates or wakes
        afterward. When a task in ``tasks`` has ended, its creator counts too.
        """
        if task in tasks or None in tasks:
            return True
        for other in tasks:
            while other is not None and other.done():
                other = creator_of(other)
            if other is task or other is None:
                return True
        return False
