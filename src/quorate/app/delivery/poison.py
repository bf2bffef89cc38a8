"""Finds the message, reminder or step that blocks or kills its worker, without blaming those that ran beside it.

A dead worker cannot report anything, so the evidence is a note that is stored before the code runs. Ordinary work
leaves none. Work that a worker has inherited from another owner goes through these stages, one for each death::

    no note ──▶ watched: noted, beside any other work ──▶ suspect: noted, in one group at a time ──▶ failed
                   ▲                                        │   ▲
                   └──── it has outlived its group ─────────┘   └── it died in a group with others: level + 1

The suspects of the highest level run first. Their first group has one member, and each later one is larger than all
before it together. So innocent work is soon back, each death at least halves the suspects, and only the death of a
group of one counts as a failed attempt.

A worker that loses its session and lives on says so when it joins again, which voids its notes. If its event loop was
blocked, it does so only if it knows which attempt was to blame, and that note stays.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, final

import msgspec

from quorate.app.placement.table import Table, Worker
from quorate.app.runtime.environment import Environment
from quorate.app.state.key import SlotState
from quorate.errors import CallFailed, Overloaded

__all__ = ["TRIAL", "PoisonDetector", "Trial", "TrialNote", "worker_lost"]

TRIAL: Final = b"trial/"
"""The prefix of the name of a reminder's trial note, which is stored like a result."""
SUSPECT_WAIT_SECONDS: Final = 1.0
"""How long a suspect keeps its key waiting for its group."""
GROUP_SECONDS: Final = 4.0
GROUP_SECONDS_MAX: Final = 64.0
"""How long a group of suspects runs before the next group may start.

The time doubles for work that keeps becoming a suspect, because it may kill its worker only after its group has ended.
"""
VERDICT_SECONDS: Final = 5.0
"""How long after a takeover the former owner may still report that it is alive."""
SURVIVED_MAX: Final = 256


class TrialNote(NamedTuple):
    """Stored before an attempt at inherited work runs, as evidence in case its worker dies.

    ``epoch`` is the slot's epoch when the attempt started, and ``is_alone`` says that no other suspect ran beside it.
    Only steps store ``level``, ``rounds`` and ``cause``.
    """

    epoch: int = 0
    is_alone: bool = False
    level: int = 0
    """How many deaths in a row have made it a suspect."""
    rounds: int = 0
    """How often it has become a suspect."""
    cause: int = 0
    """The epoch whose end has made it a suspect."""


def worker_lost(subject: str) -> CallFailed:
    """Return the error for an attempt that ran alone and never ended."""
    text = (
        "its worker died or lost its slots while it ran; see the log for a crash or a blocked event loop, and move "
        "compiled code that crashes or holds the GIL to a task with process=True"
    )
    return CallFailed(f"{subject} has failed: {text}", type="WorkerLost", text=text)


@final
class Trial:
    """One attempt at inherited work. Store its ``note`` before the code runs, and call :meth:`end` afterwards."""

    def __init__(self, detector: PoisonDetector, name: str, note: TrialNote) -> None:
        self.name: Final = name
        self.note = note
        self.verdict_at: float | None = None
        """Set if the last attempt has killed its worker. From this time of the app's clock on, it counts as failed."""
        self.on_cleared: Callable[[], Awaitable[None]] | None = None
        """Stores ``note`` again while the code runs. Without it, a group of one lasts until its member has ended."""
        self.task: asyncio.Task[Any] | None = None
        self.turn: Final[asyncio.Future[None]] = asyncio.Future()
        self._detector = detector

    async def begin(self, *, is_patient: bool = False) -> None:
        """Wait for the turn of a suspect's group. Raises Overloaded if that takes long and it is not patient."""
        self._detector.add(self)
        try:
            if not self.turn.done():
                await asyncio.wait([self.turn], timeout=None if is_patient else SUSPECT_WAIT_SECONDS)
            if not self.turn.done():
                raise Overloaded("it was running when a worker died, and waits for its turn among the suspects")
        except BaseException:
            self.end()
            raise

    def end(self) -> None:
        """Make room for the next group. May be repeated."""
        self._detector.remove(self)


@final
class PoisonDetector:
    """The trials of one worker. ``is_alive`` says whether the worker still has its session."""

    def __init__(self, environment: Environment, table: Table, is_alive: Callable[[], bool]) -> None:
        self.is_alive: Final = is_alive
        self.deadlines: Final = environment.deadlines
        """The deadlines of running invocations. A suspect's wait for its group does not count toward its deadline."""
        self._tasks = environment.tasks
        self._clock = environment.runtime.clock
        self._table = table
        self._waiting: dict[int, dict[Trial, None]] = {}
        """By level, the suspects that wait for their turn: work that was running when a worker died."""
        self._group: dict[Trial, None] = {}
        """The suspects that are running now."""
        self._timer: asyncio.Task[None] | None = None
        self._has_waiters = asyncio.Event()
        self._started_counts: Counter[int] = Counter()
        """For each level, how many suspects have been started. It is reset when no suspect runs or waits."""
        self._by_task: dict[asyncio.Task[Any] | None, Trial] = {}
        self._noted_epochs: set[int] = set()
        """The epochs in the trial notes that this worker has created during its current session."""
        self._blocker = ""

    def prepare(self, slot: SlotState, subject: str, note: TrialNote) -> Trial:
        """Return the trial of inherited work in a slot of this worker, given its stored note."""
        return self.prepare_at(slot.epoch, slot.since, subject, note)

    def prepare_at(self, epoch: int, since: float, subject: str, note: TrialNote) -> Trial:
        """Return the trial of work whose last worker has been gone since the time ``since``.

        ``epoch`` is a revision that stands for this worker's session: that of a claim, or that of its own row.
        """
        if note.cause and self._has_survived(note.cause, subject):
            note = TrialNote(note.epoch)
        has_died = note.epoch not in (0, epoch) and not self._has_survived(note.epoch, subject)
        level = max(note.level, note.is_alone)
        new = TrialNote(epoch, False, level, note.rounds, note.cause)
        if has_died:
            new = TrialNote(epoch, False, level + 1, note.rounds + (not level), note.cause or note.epoch)
        trial = Trial(self, f"{epoch}/{subject}", new)
        if has_died and note.is_alone:
            trial.verdict_at = since + (0.0 if self._clock.is_manual else VERDICT_SECONDS)
        self._noted_epochs.add(epoch)
        if len(self._noted_epochs) > SURVIVED_MAX:  # testify() reports only the latest epochs
            self._noted_epochs.remove(min(self._noted_epochs))
        return trial

    # Groups

    def add(self, trial: Trial) -> None:
        """Let a trial wait for its group, unless it is only watched."""
        trial.task = asyncio.current_task()
        self._by_task[trial.task] = trial
        if trial.note.level:
            self._waiting.setdefault(trial.note.level, {})[trial] = None
            self._advance()
        else:
            trial.turn.set_result(None)

    def remove(self, trial: Trial) -> None:
        """Forget a trial."""
        if self._by_task.get(trial.task) is trial:
            del self._by_task[trial.task]
        self._waiting.get(trial.note.level, {}).pop(trial, None)
        self._group.pop(trial, None)
        self._advance()

    def _advance(self) -> None:
        self._waiting = {level: trials for level, trials in self._waiting.items() if trials}
        if not self._group:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if self._waiting:
                self._start_group(max(self._waiting))
            else:
                self._started_counts.clear()
        (self._has_waiters.set if any(self._waiting.values()) else self._has_waiters.clear)()

    def _start_group(self, level: int) -> None:
        waiting = self._waiting[level]
        members = list(waiting)[: self._started_counts[level] + 1]
        self._started_counts[level] += len(members)
        self._group |= dict.fromkeys(members)
        for trial in members:
            del waiting[trial]
            trial.note = trial.note._replace(is_alone=len(members) == 1)
            trial.turn.set_result(None)
        doublings = max(max(trial.note.rounds for trial in members) - 2, 0)
        self._timer = self._tasks.start(self._end_group(min(GROUP_SECONDS * 2**doublings, GROUP_SECONDS_MAX)))

    async def _end_group(self, seconds: float) -> None:
        """Clear the members that are still running after their time, as soon as other suspects wait."""
        await asyncio.sleep(seconds)
        await self._has_waiters.wait()
        cleared = [trial for trial in self._group if trial.on_cleared is not None or not trial.note.is_alone]
        for trial in cleared:
            trial.note = TrialNote(trial.note.epoch, rounds=trial.note.rounds)
        # These writes go on if the group ends meanwhile. One that fails stops its attempt.
        writes = [self._tasks.start(_await(trial.on_cleared)) for trial in cleared if trial.on_cleared is not None]
        if writes:
            await asyncio.wait(writes)
        for trial in cleared:
            self._group.pop(trial, None)
        self._advance()

    # Workers that survive

    def _has_survived(self, epoch: int, subject: str) -> bool:
        name = f"{epoch}/{subject}"
        return any(epoch in worker.survived and name not in worker.blockers for worker in self._table.workers.values())

    def note_blocker(self, task: asyncio.Task[Any] | None) -> None:
        """Note the task that blocks the event loop. Any thread may call this."""
        trial = self._by_task.get(task)
        self._blocker = "" if trial is None else trial.name

    def testify(self, worker: Worker, *, was_blocked: bool) -> Worker:
        """After a lost session, return this worker's row with a report that the work it was running did not kill it."""
        epochs, blocker = sorted(self._noted_epochs), self._blocker if was_blocked else ""
        self._noted_epochs, self._blocker = set(), ""
        if was_blocked and not blocker:
            return worker
        survived = (*worker.survived, *epochs)[-SURVIVED_MAX:]
        names = (name for name in (*worker.blockers, blocker) if name and int(name.partition("/")[0]) in survived)
        return msgspec.structs.replace(worker, survived=survived, blockers=tuple(names))


async def _await(function: Callable[[], Awaitable[None]]) -> None:
    await function()
