"""The phases of a run in one worker, and its state.

A run is loaded while an execution of its ``run()`` method is in memory. Otherwise its record determines the phase::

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
* asleep: the run is open, but not loaded. Either ``run()`` is at a wait, or the run has work to do and the reminder
  that loads it has not been delivered yet.
* starting: the run's start or restart is not durable yet.
* repairing: the run ends its attempts in other workers, and changes its journal as the last ``resume()`` asked.
* loading: the journal is being read and replayed.
* resuming: the run is loaded, but it starts no attempt until one commit has shown that the store accepts writes.
  Before that, it takes over the attempts that its former holder has kept.
* retrying: like resuming, but for a stuck run, which each new owner retries once.
* running: the run starts the steps that ``run()`` awaits, stores their outcomes, and delivers them to ``run()``.
* resting: the record says that the run waits. If its journal is long, the run stays in memory for a while.
* settling: the run is stuck, and waits for its attempts to end.
* reopening: the run must be loaded again, as after ``resume()``, but first its attempts or its last commit must end.
* closing: the run's key is being deactivated, as when its slot moves. ``run()`` does not continue. The results of
  attempts are stored, or the attempts are handed over to the next owner.
* closed: the run writes nothing more.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Mapping
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol, TypeAlias, TypeVar

import msgspec

from quorate.app.core.records.runs import Holder, JournalEntry, RunRecord
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.machine.decision import Action, AskForTurn, Holdings, LoadReplay, ScheduleTick, Unload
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
    "NO_FAILING_STEPS",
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
"""Each phase but "absent" and "asleep" is in exactly one of QUEUED, WORKING, STUCK, TERMINAL and CLOSING."""
LOADED: Final[Phases] = ("resuming", "retrying", "running", "resting")
"""The phases in which an execution of ``run()`` is in memory and may continue."""
ACTIVE: Final[Phases] = (*WORKING, "settling", "retrying", "closing")
"""The phases in which the run's key must stay activated, that is, in the worker's memory."""

ASK_FOR_TURN: Final = AskForTurn()
SCHEDULE_TICK: Final = ScheduleTick()
NO_FAILING_STEPS: Final[Mapping[str, FailingStep]] = MappingProxyType({})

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
    """Return the phase of a run that is not loaded, which depends only on its record."""
    if record is None:
        return "absent"
    if record.ended is not None:
        return "failed" if record.status == "failed" else "ended"
    if record.is_queued:
        return "queued" if record.limit else "delayed"
    return "stuck" if record.status == "stuck" else "asleep"


class Surroundings(Protocol):
    """What a run's state machine may ask about its worker, app and store. Nothing here waits or has a side effect."""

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

    def new_holder(self) -> Holder | None:
        """Return the holder for a run that begins to execute here, or None if this worker keeps no attempts."""

    def new_replay(self, program: Program, id: str, record: RunRecord) -> Replay:
        """Return a new execution of ``run()`` that has not started yet."""

    def new_trial_replay(self, program: Program, id: str, record: RunRecord) -> TrialReplay:
        """Return a dry run of ``run()``, which ``resume()`` uses to find the outcomes that it must remove."""


class RunState:
    """The state of one run in the worker that owns it.

    ``value_max`` is the largest size of a value in bytes, and ``entries_max`` the most journal entries in one commit.
    """

    __slots__ = (
        "actions", "alarm", "awaits", "commit", "direct_token", "entries_max", "epoch", "failing_steps",
        "holdings", "id", "is_inherited", "is_past_deadline", "loaded_position", "now", "outcomes",
        "permits", "phase", "position", "program", "record", "repair", "replay", "rests_until", "shown", "steps",
        "storing", "surroundings", "value_max", "waits",
    )  # fmt: skip

    def __init__(
        self, surroundings: Surroundings, program: Program, id: str, shown: str, record: RunRecord | None, epoch: int,
        value_max: int, entries_max: int,
    ) -> None:  # fmt: skip
        self.surroundings = surroundings
        self.program = program
        self.id = id
        self.shown = shown
        """The run's name in error messages and logs."""
        self.epoch = epoch
        """A number that grows whenever the run's slot gets a new owner. If ``record.epoch`` differs from it, the run
        was last executed by a former owner."""
        self.value_max = value_max
        self.entries_max = entries_max

        self.phase: Phase = "absent" if record is None else phase_of(record)
        self.record: RunRecord = record  # type: ignore[assignment]  # None only in the phase "absent"
        """The record with all decided commits applied, whether or not they are durable yet."""
        self.awaits: RunCommit | Action | None = None
        """The commit or action that the run is waiting for. Until that ends, the run handles events, but ``advance()``
        starts no new work."""
        self.replay: Replay | None = None
        """The execution of ``run()``, or None while the run is not loaded. After replaying the journal, the same object
        goes on to execute new steps."""
        self.waits: Waits | None = None
        """The index of the sleeps, signals and children that ``run()`` awaits. None until it first awaits one."""
        self.steps = OpenSteps()
        self.position = self.loaded_position = 0
        """``position`` is the journal position of the last outcome that was put into a commit. ``loaded_position`` is
        that of the last outcome that was replayed when the run was loaded."""
        self.storing: list[OpenStep] = []
        """The steps whose journal entries are in the commit that the run awaits."""
        self.outcomes: list[tuple[str, JournalEntry]] = []
        """The outcomes in the awaited commit, with their keys. ``run()`` receives them once the commit is durable."""
        self.repair: deque[Callable[[RunState], None] | Action] | None = None
        """The remaining commits and actions with which ``resume()`` changes the journal. None until they are
        planned."""
        self.is_inherited = False
        """Whether a former owner of the run may have died while the run's open steps were running."""
        self.direct_token = ""
        """The token of a permit that the limit has granted directly, until its ``admit`` arrives; see ``direct.py``."""
        self.is_past_deadline = False
        """Whether the run's deadline has passed. It stays true if the clock goes back."""
        self.rests_until = 0.0
        """The time at which the run is unloaded, if it is still in the phase "resting"."""

        # The resources that the run needs in its worker. The class Holdings describes each field.
        self.holdings: Holdings | None = None
        self.alarm = math.inf
        self.permits: Container[str] | None = () if record is None else None
        self.failing_steps: Mapping[str, FailingStep] | None = NO_FAILING_STEPS if record is None else None

        # The time of the event that is being handled, and the commit and actions decided for it so far.
        self.now = 0.0
        self.commit: RunCommit | None = None
        self.actions: list[Action] = []

    def __repr__(self) -> str:
        return f"<{self.shown}: {self.phase}>"

    @property
    def steps_done(self) -> int:
        """The number of durable outcomes that ``run()`` has received, or the record's count if it is not loaded."""
        replay = self.replay
        return self.record.steps if replay is None else replay.position - (replay.held is not None)

    def write(self) -> RunCommit:
        """Return the commit that is being built for the current event. Create it on first use."""
        if self.commit is None:
            self.commit = RunCommit()
        return self.commit

    def change(self, **fields: Any) -> RunCommit:
        """Change fields of the record, as part of the commit that is being built. Return that commit.

        This requires the key's turn, that is, exclusive access to the run.
        """
        commit: RunCommit = self.write()
        commit.record = self.record = _replace(self.record, **fields)
        return commit

    def wait_for(self, action: Action) -> None:
        """Ask the driver to perform an action, and do not advance until the driver has answered."""
        self.awaits = action
        self.actions.append(action)

    def has_pending_cancel(self, now: float) -> bool:
        """Return whether a cancel, requested or caused by the deadline, has yet to be added to the journal."""
        record = self.record
        if record.cancel:
            return record.cancel == "requested"
        if record.deadline is not None and not (self.is_past_deadline or record.has_ignored_cancel):
            self.is_past_deadline = record.deadline <= now  # do not wait for the reminder, which may be late
        return self.is_past_deadline

    def new_replay(self) -> Replay:
        """Return a new execution of ``run()`` that has not started yet."""
        replay = self.surroundings.new_replay(self.program, self.id, self.record)
        # run() must not complete while a cancel is pending. Install that check only if the record already has a cancel
        # or a deadline. A later cancel() cannot race with the run's end: both need exclusive access to the run.
        if self.record.cancel or self.record.deadline is not None:
            replay.must_not_complete = self._must_not_complete
        return replay

    def _must_not_complete(self) -> bool:
        return self.has_pending_cancel(self.now)

    def load(self, *, is_in_request: bool = False) -> None:
        """Begin to load the run.

        Call this before clearing ``record.is_waiting``, which it reads. For ``is_in_request``, see ``LoadReplay``.
        """
        if self.awaits is not None:  # the awaited commit or action must end before the run is loaded
            self.phase = "reopening"
            return
        record, reached_position = self.record, -1 if self.replay is None else self.replay.position
        # If another worker owned the run last, that worker may have crashed because of one of the run's steps. But if
        # the record shows the run as waiting, no attempt was running, so no step is to blame.
        self.is_inherited = record.epoch != self.epoch and not (record.is_waiting or record.waits)
        self.steps = OpenSteps()
        self.unload()
        if record.is_repairing:
            self.phase, self.repair = "repairing", None
            self.actions.append(SCHEDULE_TICK)
        else:
            self.phase = "loading"
            self.wait_for(LoadReplay(reached_position, is_in_request))

    def unload(self) -> None:
        """Drop the execution of ``run()``, if there is one in memory."""
        if self.replay is not None:
            self.actions.append(Unload(self.replay))
            self.replay = self.waits = None
