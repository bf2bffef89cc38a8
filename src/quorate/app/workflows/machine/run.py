"""The phases of a run in one worker, and its state.

Without code in memory, the record gives the phase::

    absent ──▶ delayed ──▶ queued ──▶ asleep ──▶ ended        (completed or canceled)
                             ▲          ▲  ├───▶ failed ──┐
                             │          │  └───▶ stuck ───┤ resume()
                             └──────────┴─────────────────┘

A run that has work to do passes through these, and then returns to the phase of its record::

    starting ─────────────────────────▶ running ──▶ resting ──▶ asleep
                                         ▲  │ │        │
    repairing ──▶ loading ──▶ resuming ──┘  │ │        └─ woken ─▶ resuming
        ▲          ▲    └───▶ retrying      │ └──▶ ended, failed, or starting after restart()
        └── reopening ◀── settling ◀────────┘
                             └──▶ stuck                    any of them ──▶ closing ──▶ closed

* delayed, queued: it waits for the time of ``after=``, or for a permit of its limit.
* asleep: it is open, and not loaded. It waits, or its reminder has yet to lead its owner to it.
* starting: its start or restart is not durable yet.
* repairing: it ends attempts that go on elsewhere, and changes its journal as the last ``resume()`` says.
* loading: its journal is read and replayed.
* resuming: its code is in memory, but no attempt starts before a commit has said that it has work to do.
* retrying: the same for a stuck run, which each new owner tries once.
* running: it starts the steps that the code awaits, stores their outcomes, and hands them to the code.
* resting: its record says that it waits. With a long journal, it stays in memory for a while.
* settling: it is stuck, but attempts are still ending. reopening: the same after a ``resume()``.
* closing: its key is being deactivated, as in a move. Attempts are stored or handed over, and no code runs.
* closed: it writes nothing more.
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
"""The run is in memory, and its status is "running"."""
STUCK: Final[Phases] = ("stuck", "settling", "retrying")
TERMINAL: Final[Phases] = ("failed", "ended")
CLOSING: Final[Phases] = ("closing", "closed")
"""With "absent" and "asleep", the five groups above have each phase once."""
LOADED: Final[Phases] = ("resuming", "retrying", "running", "resting")
ACTIVE: Final[Phases] = (*WORKING, "settling", "retrying", "closing")

ASK_FOR_TURN: Final = AskForTurn()
SCHEDULE_TICK: Final = ScheduleTick()
NO_PROBLEMS: Final[Mapping[str, FailingStep]] = MappingProxyType({})

_replace: Final = msgspec.structs.replace

D = TypeVar("D", bound="Callable[[RunState, Any], None]")
DECISIONS: Final[dict[type[RunEvent], dict[Phase, Callable[[RunState, Any], None]]]] = {}
"""For each event and phase, the function that decides. A test fails for a pair without one."""


def on(event: type[RunEvent], *phases: Phase) -> Callable[[D], D]:
    """Return the decorator that makes a function the decision for an event in these phases."""

    def register(decide: D) -> D:
        decisions = DECISIONS.setdefault(event, {})
        assert decisions.keys().isdisjoint(phases), "a pair has one decision"
        decisions.update(dict.fromkeys(phases, decide))
        return decide

    return register


def ignore(event: type[RunEvent], *phases: Phase) -> None:
    """Decide that an event changes nothing in these phases."""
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
    """What the machine may know of its worker, its app and its store. None of it waits or has an effect."""

    @property
    def is_finalized(self) -> bool:
        """Whether entries may have a meaning that Quorate 0.3 does not know."""

    @property
    def has_newest_forms(self) -> bool:
        """Whether they may have one that Quorate 0.4 does not know."""

    @property
    def is_stopping(self) -> bool:
        """Whether the worker starts no more attempts."""

    @property
    def replays_always(self) -> bool:
        """Whether a test wants the journal replayed after each outcome."""

    @property
    def app_version(self) -> str: ...

    def new_id(self, size: int) -> str:
        """Return so many random bytes, as text."""

    def new_code(self, program: Program, id: str, record: RunRecord) -> Replay:
        """Return an execution of ``run`` that has not begun."""

    def new_trial(self, program: Program, id: str, record: RunRecord) -> TrialReplay:
        """Return one that finds out what a repair has to forget."""


class RunState:
    """One run under one owner. ``value_max`` and ``entries_max`` bound a value and the entries of a commit."""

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
        self.record: RunRecord = record  # type: ignore[assignment]  # None only while it is absent
        """The record after all commits that were decided, whether or not they are durable."""
        self.awaits: RunCommit | Action | None = None
        """The one commit or action for whose end the run waits. Meanwhile it decides events, but does not go on."""
        self.code: Replay | None = None
        self.waits: Waits | None = None
        """Those of ``code``, from the first one on."""
        self.steps = OpenSteps()
        self.position = self.loaded_position = 0
        """The position of the last outcome that was put into a commit, and of the last one that was replayed."""
        self.storing: list[OpenStep] = []
        self.outcomes: list[tuple[str, JournalEntry]] = []
        """The steps whose entries are in the commit that it awaits, and the outcomes that the code gets afterward."""
        self.repair: deque[Callable[[RunState], None] | Action] | None = None
        """What is left to do of a repair that has been planned."""
        self.is_inherited = False
        """Whether the steps that are being loaded may have been running when a worker died."""
        self.is_past_deadline = False
        """Whether its deadline has passed, even if the clock has gone back since."""
        self.rests_until = 0.0
        self.first_parent: tuple[tuple[str, Parent], ...] = ()
        """Its row, if this machine has written it. Then the end of the run need not read it."""

        # See Holdings.
        self.holdings: Holdings | None = None
        self.alarm = math.inf
        self.permits: Container[str] | None = () if record is None else None
        self.problems: Mapping[str, FailingStep] | None = NO_PROBLEMS if record is None else None

        # The decision that is being made.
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
        """Return the commit of this decision."""
        if self.commit is None:
            self.commit = RunCommit()
        return self.commit

    def change(self, **fields: Any) -> RunCommit:
        """Change the record in the commit of this decision, which must be made in the key's turn."""
        commit: RunCommit = self.write()
        commit.record = self.record = _replace(self.record, **fields)
        return commit

    def wait_for(self, action: Action) -> None:
        """Have the shell do something, and do not go on until it has answered."""
        self.awaits = action
        self.actions.append(action)

    def has_pending_cancel(self, now: float) -> bool:
        """Return whether a cancel or the deadline has yet to reach the code."""
        record = self.record
        if record.cancel:
            return record.cancel == "requested"
        if record.deadline is not None and not (self.is_past_deadline or record.has_ignored_cancel):
            self.is_past_deadline = record.deadline <= now  # its reminder may take a while
        return self.is_past_deadline

    def new_code(self) -> Replay:
        """Return an execution of ``run`` that has not begun."""
        code = self.world.new_code(self.program, self.id, self.record)
        if self.record.cancel or self.record.deadline is not None:  # a later cancel comes in its turn
            code.must_not_complete = self._must_not_complete
        return code

    def _must_not_complete(self) -> bool:
        return self.world.is_finalized and self.has_pending_cancel(self.now)

    def load(self, *, is_in_request: bool = False) -> None:
        """Bring the run into memory. Call this before the record stops saying that it waits."""
        if self.awaits is not None:  # what follows from its last commit comes first
            self.phase = "reopening"
            return
        record, seen = self.record, -1 if self.code is None else self.code.position
        # A run with waits has rested since its last attempt began, so none of them has killed a worker.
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
