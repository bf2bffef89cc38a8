"""The phases of a run in one worker, and its state.

While the run's code is not loaded, its record determines the phase::

    absent ──▶ delayed ──▶ queued ──▶ asleep ──▶ ended        (completed or canceled)
                             ▲          ▲  ├───▶ failed ──┐
                             │          │  └───▶ stuck ───┤ resume()
                             └──────────┴─────────────────┘

A run that has work to do passes through the following phases, and then returns to the phase of its record::

    starting ─────────────────────────▶ running ──▶ resting ──▶ asleep
                                         ▲  │ │        │
    repairing ──▶ loading ──▶ resuming ──┘  │ │        └─ woken ─▶ resuming
        ▲          ▲    └───▶ retrying      │ └──▶ ended, failed, or starting after restart()
        └── reopening ◀── settling ◀────────┘
                             └──▶ stuck                    any of them ──▶ closing ──▶ closed

* delayed: the run waits for the time set by ``after=``. queued: it waits for a permit from its limit.
* asleep: the run is open, but not loaded. Either it waits, or its owner has not received its reminder yet.
* starting: the run's start or restart is not durable yet.
* repairing: the run ends its attempts in other workers, and changes its journal as the last ``resume()`` asked.
* loading: the journal is being read and replayed.
* resuming: the code is loaded, but no attempt starts until a commit has recorded that the run has work to do.
* retrying: like resuming, but for a stuck run, which each new owner retries once.
* running: the run starts the steps that the code awaits, stores their outcomes, and delivers them to the code.
* resting: the record says that the run waits. If its journal is long, the run stays in memory for a while.
* settling: the run is stuck, and waits for its attempts to end.
* reopening: the run waits for its attempts or its last commit to end, as after ``resume()``, and is then loaded again.
* closing: the key is being deactivated, as in a move. Attempts are stored or handed over, and no code runs.
* closed: the run writes nothing more.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Mapping
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol, TypeAlias, TypeVar

import msgspec

from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.journal.records import Parent
from quorate.app.workflows.machine.decision import Action, AskForTurn, Holdings, LoadCode, ScheduleTick, Unload
from quorate.app.workflows.machine.events import RunEvent
from quorate.app.workflows.machine.steps import OpenStep, OpenSteps
from quorate.app.workflows.machine.waits import Waits
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.replay.replay import Replay
from quorate.app.workflows.replay.trial import TrialReplay

__all__ = [
    "ACTIVE",
    "ASK_FOR_TURN",
    "CLOSING",
    "DECISIONS",
    "LOADED",
    "NO_PROBLEMS",
    "QUEUED",
    "SCHEDULE_TICK",
    "STUCK",
    "TERMINAL",
    "WORKING",
    "Phase",
    "RunState",
    "Surroundings",
    "ignore",
    "on",
    "phase_of",
]  # fmt: skip

Phase: TypeAlias = Literal[
    "absent", "delayed", "queued", "asleep", "stuck", "failed", "ended", "starting", "repairing", "loading", "resuming",
    "retrying", "running", "resting", "settling", "reopening", "closing", "closed",
]  # fmt: skip
Phases: TypeAlias = tuple[Phase, ...]

QUEUED: Final[Phases] = ("delayed", "queued")
WORKING: Final[Phases] = ("starting", "repairing", "loading", "resuming", "running", "resting", "reopening")
"""The phases in which the run is in memory, and its status is "running"."""
STUCK: Final[Phases] = ("stuck", "settling", "retrying")
TERMINAL: Final[Phases] = ("failed", "ended")
CLOSING: Final[Phases] = ("closing", "closed")
"""Each phase except "absent" and "asleep" is in exactly one of the five groups above."""
LOADED: Final[Phases] = ("resuming", "retrying", "running", "resting")
ACTIVE: Final[Phases] = (*WORKING, "settling", "retrying", "closing")
"""The phases in which the run keeps its key in memory."""

ASK_FOR_TURN: Final = AskForTurn()
SCHEDULE_TICK: Final = ScheduleTick()
NO_PROBLEMS: Final[Mapping[str, FailingStep]] = MappingProxyType({})

_replace: Final = msgspec.structs.replace

D = TypeVar("D", bound="Callable[[RunState, Any], None]")
DECISIONS: Final[dict[type[RunEvent], dict[Phase, Callable[[RunState, Any], None]]]] = {}
"""The handler for each event type and phase. A test checks that no pair is missing."""


def on(event: type[RunEvent], *phases: Phase) -> Callable[[D], D]:
    """Return a decorator that registers a function as the handler of an event in these phases."""

    def register(decide: D) -> D:
        decisions = DECISIONS.setdefault(event, {})
        assert decisions.keys().isdisjoint(phases), "a pair has one decision"
        decisions.update(dict.fromkeys(phases, decide))
        return decide

    return register


def ignore(event: type[RunEvent], *phases: Phase) -> None:
    """Declare that an event changes nothing in these phases."""
    on(event, *phases)(_do_nothing)


def _do_nothing(run: RunState, event: RunEvent) -> None:
    pass


def phase_of(record: RunRecord | None) -> Phase:
    """Return the phase of a run whose code is not in memory."""
    if record is None:
        return "absent"
    if record.ended is not None:
        return "failed" if record.status == "failed" else "ended"
    if record.is_queued:
        return "queued" if record.limit else "delayed"
    return "stuck" if record.status == "stuck" else "asleep"


class Surroundings(Protocol):
    """What the machine may ask about its worker, its app and its store. No member waits or has a side effect."""

    @property
    def is_finalized(self) -> bool:
        """Whether the app is finalized, so that runs may store data that Quorate 0.3 does not understand."""

    @property
    def has_newest_forms(self) -> bool:
        """Whether the app is finalized for Quorate 0.5, so that runs may store data that 0.4 does not understand."""

    @property
    def is_stopping(self) -> bool:
        """Whether the worker is stopping, and so starts no more attempts."""

    @property
    def replays_always(self) -> bool:
        """Whether a test wants the journal replayed after each outcome."""

    @property
    def app_version(self) -> str: ...

    def new_id(self, size: int) -> str:
        """Return ``size`` random bytes, as text."""

    def new_code(self, program: Program, id: str, record: RunRecord) -> Replay:
        """Return a new execution of ``run`` that has not started yet."""

    def new_trial(self, program: Program, id: str, record: RunRecord) -> TrialReplay:
        """Return a trial execution of ``run``, which finds out what a repair has to forget."""


class RunState:
    """The state of one run under one owner.

    ``world`` answers questions about the worker and the app. ``shown`` is the run's name in messages. ``code`` is the
    execution of ``run()`` while it is loaded. ``value_max`` is the largest size of a value in bytes, and
    ``entries_max`` the most journal entries in one commit.
    """

    __slots__ = (
        "actions", "alarm", "awaits", "code", "commit", "entries_max", "epoch", "first_parent", "holdings", "id",
        "is_inherited", "is_past_deadline", "loaded_position", "now", "outcomes", "permits", "phase", "position",
        "problems", "program", "record", "repair", "rests_until", "shown", "steps", "storing", "value_max", "waits",
        "world",
    )  # fmt: skip

    def __init__(
        self, world: Surroundings, program: Program, id: str, shown: str, record: RunRecord | None, epoch: int,
        value_max: int, entries_max: int,
    ) -> None:  # fmt: skip
        self.world = world
        self.program = program
        self.id = id
        self.shown = shown
        self.epoch = epoch
        self.value_max = value_max
        self.entries_max = entries_max

        self.phase: Phase = "absent" if record is None else phase_of(record)
        self.record: RunRecord = record  # type: ignore[assignment]  # None only in the phase "absent"
        """The record with all decided commits applied, whether or not they are durable yet."""
        self.awaits: RunCommit | Action | None = None
        """The commit or action that the run is waiting for. Until it ends, the run handles events but does not
        advance."""
        self.code: Replay | None = None
        self.waits: Waits | None = None
        """The index of the waits of ``code``. None until the code first waits."""
        self.steps = OpenSteps()
        self.position = self.loaded_position = 0
        """The position of the last outcome that was put into a commit, and of the last one that the load replayed."""
        self.storing: list[OpenStep] = []
        self.outcomes: list[tuple[str, JournalEntry]] = []
        """``storing`` has the steps whose entries are in the awaited commit. ``outcomes`` are delivered to the code
        once that commit is durable."""
        self.repair: deque[Callable[[RunState], None] | Action] | None = None
        """The remaining commits and actions of a planned repair."""
        self.is_inherited = False
        """Whether the steps that are being loaded may have been running when a worker died."""
        self.is_past_deadline = False
        """Whether the run's deadline has passed. It stays true if the clock goes back."""
        self.rests_until = 0.0
        """When a resting run is unloaded."""
        self.first_parent: tuple[tuple[str, Parent], ...] = ()
        """The row of the first waiting parent, if this machine wrote it. Ending the run then needs no read."""

        # See Holdings.
        self.holdings: Holdings | None = None
        self.alarm = math.inf
        self.permits: Container[str] | None = () if record is None else None
        self.problems: Mapping[str, FailingStep] | None = NO_PROBLEMS if record is None else None

        # The decision in progress.
        self.now = 0.0
        self.commit: RunCommit | None = None
        self.actions: list[Action] = []

    def __repr__(self) -> str:
        return f"<{self.shown}: {self.phase}>"

    @property
    def steps_done(self) -> int:
        """The number of outcomes so far."""
        code = self.code
        return self.record.steps if code is None else code.position - (code.held is not None)

    def write(self) -> RunCommit:
        """Return the commit of the current decision, and create it on first use."""
        if self.commit is None:
            self.commit = RunCommit()
        return self.commit

    def change(self, **fields: Any) -> RunCommit:
        """Change fields of the record in the current decision's commit. This requires the key's turn."""
        commit: RunCommit = self.write()
        commit.record = self.record = _replace(self.record, **fields)
        return commit

    def wait_for(self, action: Action) -> None:
        """Ask the shell to perform an action, and do not advance until the shell has answered."""
        self.awaits = action
        self.actions.append(action)

    def has_pending_cancel(self, now: float) -> bool:
        """Return whether a cancel request or a passed deadline has not reached the code yet."""
        record = self.record
        if record.cancel:
            return record.cancel == "requested"
        if record.deadline is not None and not (self.is_past_deadline or record.has_ignored_cancel):
            self.is_past_deadline = record.deadline <= now  # do not wait for the reminder, which may be late
        return self.is_past_deadline

    def new_code(self) -> Replay:
        """Return a new execution of ``run`` that has not started yet."""
        code = self.world.new_code(self.program, self.id, self.record)
        # A cancel that arrives after this load needs no such check: the key's turn orders it with the run's end.
        if self.record.cancel or self.record.deadline is not None:
            code.must_not_complete = self._must_not_complete
        return code

    def _must_not_complete(self) -> bool:
        return self.world.is_finalized and self.has_pending_cancel(self.now)

    def load(self, *, is_in_request: bool = False) -> None:
        """Begin to load the run. Call this before clearing ``is_waiting`` in the record, which it reads."""
        if self.awaits is not None:  # act on the awaited commit first, and load afterward
            self.phase = "reopening"
            return
        record, seen = self.record, -1 if self.code is None else self.code.position
        # If the record has waits, the run was idle after its last attempt began, so no attempt has killed a worker.
        self.is_inherited = record.epoch != self.epoch and not (record.is_waiting or record.waits)
        self.steps = OpenSteps()
        self.unload()
        if record.is_repairing:
            self.phase, self.repair = "repairing", None
            self.actions.append(SCHEDULE_TICK)
        else:
            self.phase = "loading"
            self.wait_for(LoadCode(seen, is_in_request))

    def unload(self) -> None:
        """Drop the code, if it is in memory."""
        if self.code is not None:
            self.actions.append(Unload(self.code))
            self.code = self.waits = None
