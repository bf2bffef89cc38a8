"""Sets up one simulation: the stores, workers that run the real ``app.run()``, and a process that makes requests."""

import asyncio
import dataclasses
import functools
import importlib
import logging
import math

import quorate.app as q
from quorate.app.admin.connection import open_admin
from quorate.app.state.key import KeyState
from quorate.app.workflows.replay.program import StepPolicy
from quorate.errors import QuorateError
from simulator.laws.placement import Placement
from simulator.machines import seam
from simulator.machines.app_database import AppDatabase, Pool
from simulator.machines.cluster import Cluster
from simulator.machines.database import Database, Store
from simulator.machines.network import Network
from simulator.machines.world import Process, World
from simulator.playing import shortcuts
from simulator.recording.clocks import Clocks
from simulator.recording.presence import Presence
from simulator.recording.store_history import StoreHistory
from simulator.recording.task_keys import TaskKeys, name_runs
from simulator.recording.witness import Witness
from simulator.stories import attempt_requests, library
from simulator.stories.accounts import declare_accounts
from simulator.stories.program import Program
from simulator.subjects import outbox, schedules

APP = "story"
RESTART_SECONDS = 1.0
"""The delay before a dead worker is replaced, unless the "kill" event sets another with its option ``down``."""
MOVE_SECONDS = 8.0
"""The longest time that a planned move of slots takes, after a worker joins, stops or is drained."""


@dataclasses.dataclass(eq=False)
class FaultInterval:
    """An interval in which a fault may affect ``process``, or all processes if that is None."""

    kind: str
    process: object
    since: float
    until: float
    active_until: float
    """When the fault itself ends. The rest of the interval is for the recovery from it."""


class Worker(Process):
    """A process that runs one version of the program until it is told to stop."""

    def __init__(self, stage, number, version):
        super().__init__(stage.world, name := f"w{number}")
        self.frozen_seconds = stage.story.frozen_seconds[(number - 1) % len(stage.story.frozen_seconds)]
        if machines := stage.story.machines:  # a machine that has died is replaced by a new one
            neighbors = stage.workers[(number - 1) % machines :: machines]
            self.machine = neighbors[-1].machine if neighbors else name
            if any(one.is_machine_dead and one.machine == self.machine for one in neighbors):
                self.machine = name
        self.stalls, self.isolations = [], []
        """The beginning and the end of each time in which its event loop stands still, and in which it is isolated."""
        self.version, self.started_at = version, stage.world.now
        self.running = None
        """The value of ``async with app.run()``, or None until the worker has started."""
        self.stopping = asyncio.Event()
        self.ready_at = self.stop_began = self.stop_noticed_at = math.inf
        """When the worker finished starting, was told to stop, and could first notice that. Infinity means not yet."""
        self.has_left = False
        """Whether the worker has exited by itself after it was told to stop, instead of dying."""
        self.restart_seconds = RESTART_SECONDS
        self.queues = ["default"] if name == "w2" and (stage.story.queues or {}).get("has_bystander") else None

    @property
    def is_serving(self):
        return self.running is not None and not self.is_dead and self.stop_began == math.inf

    def stop(self):
        if self.stop_began == math.inf:
            self.stop_began = self.world.now
            self.stop_noticed_at = max(self.world.now, self.paused_until, self.blocked_until)
            self.loop.call_soon(self.stopping.set)


class Stage:
    """The simulated processes, the stores and the recorded history of one running test case, or *story*.

    A stage patches Python's clocks, so each one needs its own operating system process.
    """

    def __init__(self, story):
        self.story, self.program = story, Program(story)
        self.world = world = World(story.seed, story.pass_seconds)
        seam.install(world)
        shortcuts.install_caches()
        for name, value in story.knobs.items():
            module, _, constant = name.rpartition(".")
            module = importlib.import_module(f"quorate.app.{module}")
            assert hasattr(module, constant), name
            setattr(module, constant, value)
        self.store_history = StoreHistory(world, story.workflows)
        self.witness = Witness(world, self.store_history)
        _capture_logs(self.witness)
        self.fate = None
        """The fault to inject into the commit that is being sent, or None. ``Faults.spoil`` sets it."""
        store_arguments = story.latency, story.commit_latency, self._note_rows, self._choose_commit_fault
        self.network, self.cluster = Network(world, story.latency), Cluster(world, *store_arguments)
        self.store_database = Database(world, *store_arguments, story.value_max) if story.store == "database" else None
        """The simulated PostgreSQL that holds Quorate's state, or None if the cluster holds it."""
        self.app_database = None if story.outbox is None else AppDatabase(world, story.latency, **story.outbox)
        """The app's own SQL database, for the outbox and transactional steps, or None."""
        self.sent_rows = []
        """The messages that callers have written to the outbox table of the app's SQL database."""
        self.enqueued_rows = []
        self.version = story.version
        """The version of the program that workers run if they start from now on."""
        self.workers, self.fault_intervals, self.moves, self.requests = [], [], [], []
        self.drains = []
        self.store_errors = _record_store_errors(world)
        StepPolicy.may_end_late = property(self._acts_as_plain)  # see policies.py
        self.clocks_set_at = []
        """The true times at which a clock has jumped."""
        self.clocks = Clocks()
        self._globals_by_version = {}
        self.caller = self.admin = None
        self.placement = Placement(self)
        self.presence = Presence(world, self.workers, self._note_wait)
        self.task_keys = TaskKeys(lambda *change: self.store_history.record_task(*change, *self.cluster.sender))
        self.cluster.on_events = self.task_keys.record_commit
        self._waits = {}
        self.cluster.on_placement, self.cluster.has_local_node = self._note_placement, story.has_local_node

    def _acts_as_plain(self, policy):
        return policy.keep_late or self.program.steps.get(policy.function.__name__, {}).get("is_plain", False)

    def _note_placement(self, event):
        self.placement.on_change(event)
        self.presence.on_change(event, self.cluster.sender[0])

    def _note_wait(self, term):
        """Count the wait for an absent worker as a fault of that worker. ``laws/absences.py`` bounds its length."""
        if term not in self._waits:
            self._waits[term] = self.note_fault("absence", term.worker, 0.0)
        wait = self._waits[term]
        wait.active_until = max(term.decided_at, wait.since)
        wait.until = wait.active_until + self._settling_seconds

    def _note_rows(self, rows, process, sent_at):
        """Record the rows of a commit in the store's history, and check that the process was allowed to write them."""
        for component, key, kind, _, _ in rows if self.store_database is None else ():
            if kind == "head" and process is not self.caller:  # the caller owns no slot, but may remove components
                self.placement.check_writer(component, key, process)
        self.store_history.record_commit(rows, process, sent_at)

    def _choose_commit_fault(self, command, process, cues=("commit",)):
        """Trigger the events that wait for a write. Return the fault that they have chosen for it, or None."""
        self.fate = None
        for cue in cues:
            self.world.on_cue(cue, name_runs(command), process)
        return self.fate

    async def _delay_message(self, call, proceed):
        if call.kind == "message":
            await asyncio.sleep(self.story.message_seconds)
        return await proceed()

    def globals_of(self, version):
        """Return the globals of one version of the program. All processes with that version share them."""
        if version not in self._globals_by_version:
            app, witness = q.App(APP, version=str(version)), self.witness
            app.error(library.Declined)
            if self.story.is_observed:
                app.middleware(lambda call, proceed: proceed())
                app.statistics()
            if self.story.message_seconds:
                app.middleware(self._delay_message)
            program_globals = self._globals_by_version[version] = {}
            if self.app_database is not None:
                program_globals |= outbox.declare(app)
            helpers = {
                "app": app, "log": q.logger("story"), "watch": witness.watch,
                "work": functools.partial(witness.work, program_globals),
                "ask": functools.partial(attempt_requests.ask, self, program_globals),
                "declare_accounts": functools.partial(declare_accounts, witness, program_globals),
            }  # fmt: skip
            program_globals |= self.program.execute(version, library.NAMES | program_globals | helpers)
            if self.story.schedules is not None:
                program_globals |= schedules.declare(app, **self.story.schedules)
        return self._globals_by_version[version]

    # Processes

    def _boot(self, process):
        """Give a new process its clock skew and its network, and return its client of the cluster."""
        self.clocks.set(process, self.story.skew * process.rng.uniform(-1, 1), self.world.now)
        self.network.attach(process)
        return self.cluster.connect(process)

    def start_worker(self):
        self.workers.append(worker := Worker(self, len(self.workers) + 1, self.version))
        self.world.note(f"starts with version {worker.version}", worker)
        worker.on_death.append(lambda _: self._on_worker_exit(worker))
        worker.task = worker.spawn(self._run_worker(worker, self._boot(worker)))
        return worker

    async def _run_worker(self, worker, client):
        app, store = self.globals_of(worker.version)["app"], self.store_database and Store(self.store_database, worker)
        library.set_precision()
        try:
            async with app.run(
                client, name=worker.name, listen=f"{worker.name}:7000",
                stop_seconds=self.story.stop_seconds, frozen_seconds=worker.frozen_seconds, store=store or "cluster",
                provide={outbox.NAME: Pool(self.app_database, worker)},
                queues=worker.queues, threads=(self.story.queues or {}).get("threads"),
            ) as worker.running:  # fmt: skip
                worker.ready_at = self.world.now
                if self.caller is not None:
                    self.note_slot_move(0.0)
                await worker.stopping.wait()
                self.note_slot_move(self.story.stop_seconds)
        except QuorateError as error:
            self.world.note(f"exits: {error}")
        except Exception as error:
            self.world.crashes.append((self.world.now, "a worker has failed", error))
        worker.has_left = worker.stopping.is_set()
        worker.kill(is_noticed=True)

    def _on_worker_exit(self, worker):
        """Record a worker's exit, and schedule a replacement unless the worker was told to stop."""
        self.world.note("has left" if worker.has_left else "is dead", worker)
        if not worker.has_left:
            self.note_fault("death", worker, 0.0, 6.0)
        if worker.stop_began == math.inf:
            self.world.after(worker.restart_seconds, self.start_missing_worker)

    def start_missing_worker(self):
        """Start a worker if fewer are running than the story began with."""
        if len(self.live_workers()) < self.story.workers:
            self.start_worker()

    def live_workers(self):
        return [worker for worker in self.workers if not worker.is_dead and worker.stop_began == math.inf]

    def start_caller(self):
        """Start the process that makes requests. It runs version 1 of the program, and has an admin connection too."""

        async def connect(client):
            async with self.globals_of(caller.version)["app"].connect(client), open_admin(client, APP) as self.admin:
                await asyncio.Future()

        self.caller = caller = Process(self.world, "caller")
        caller.version = 1
        caller.task = caller.spawn(connect(self._boot(caller)))

    # Records of faults and of slots that move between workers. The checks in laws/ read them.

    def note_fault(self, kind, process, seconds, recovery_seconds=0.0):
        end = self.world.now + seconds
        self.fault_intervals.append(fault := FaultInterval(kind, process, self.world.now, end + recovery_seconds, end))
        return fault

    def first_calm(self, begin, seconds, ignored=None):
        """Return the first time from ``begin`` on that is followed by ``seconds`` without a fault or a move.

        The faults of the worker ``ignored`` do not count.
        """
        spans = [
            (fault.since, fault.until if fault.process is None else fault.active_until)
            for fault in self.fault_intervals
            if fault.process is None or fault.process is not ignored
        ]
        spans += [
            (min(term.left_at, term.worker.died_at), max(term.left_at, min(term.back_at, term.worker.died_at)))
            for term in self.presence.terms
            if term.worker is not ignored
        ]
        for since, until in sorted(spans + self._changes_of_workers()):
            if since <= begin + seconds:
                begin = max(begin, until)
        return begin

    def postpone(self, begin, seconds, process=None):
        """Return the deadline of something that takes ``seconds``, and may begin again after each fault.

        Only the faults that affect ``process`` count, or by default all.
        """
        for fault in self.fault_intervals:
            if fault.since <= begin + seconds and (process is None or fault.process in (None, process)):
                begin = max(begin, fault.until)
        return begin + seconds

    def had_fault(self, begin, end, process=None):
        """Return whether a fault has affected ``process``, or by default any process, between ``begin`` and ``end``."""
        return any(
            fault.since <= end and fault.until >= begin and (None in (process, fault.process) or
            fault.process is process)
            for fault in self.fault_intervals
        )  # fmt: skip

    def had_slot_moves(self, begin, end):
        """Return whether a planned move of slots may have happened between ``begin`` and ``end``."""
        return any(since <= end and until >= begin for since, until in self.moves)

    def had_change_of_workers(self, begin, end):
        """Return whether a worker has joined, been stopping or been drained between ``begin`` and ``end``."""
        changes = self._changes_of_workers()
        return any(since <= end and until + self._settling_seconds >= begin for since, until in changes)

    def was_drained(self, worker, begin, end):
        drains = (drain for drain in self.drains if drain[0] is worker)
        return any(since <= end and self.postpone(until, self._settling_seconds) >= begin for _, since, until in drains)

    def _changes_of_workers(self):
        starts = [(one.started_at, min(one.ready_at, one.died_at)) for one in self.workers[self.story.workers :]]
        stops = [(one.stop_began, one.died_at) for one in self.workers if one.stop_began < math.inf]
        return starts + stops + [(since, until) for _, since, until in self.drains]

    @property
    def _settling_seconds(self):
        """The time for the moves and reads that follow a change of workers."""
        return 1.5 + 30 * (self.story.latency + self.story.commit_latency)

    def note_slot_move(self, seconds):
        """Record that workers may hand slots over, without any fault, for the next ``seconds + MOVE_SECONDS``."""
        self.moves.append((self.world.now, self.world.now + seconds + MOVE_SECONDS))

    def had_serving_worker(self, time):
        """Return whether a worker that was not stopping had a session, without which it can store nothing."""
        return any(
            session.is_worker_session and session.opened_at <= time < session.ended_at
            for worker in self.workers
            if worker.ready_at < time < min(worker.stop_began, worker.died_at)
            for session in worker.connection.sessions
        )

    def jump_clock(self, seconds):
        """Advance the clock in one jump. Timers that were due meanwhile fire late, but no session is lost."""
        self.clocks_set_at += [self.world.now, self.world.now + seconds]
        self.world.note(f"{seconds:,} s pass")
        self.note_fault("skip", None, seconds + 1)
        for connection in self.cluster.clients:
            for session in connection.sessions:
                session.extend_deadlines(seconds)
        self.world.now += seconds


def _record_store_errors(world):
    """Return a list that gets the time, the process and the key of each commit or read that fails."""
    errors, fail = [], KeyState._fail

    def note(state):
        errors.append((world.now, world.current, f"{state.address.component}/{state.address.key.decode()}"))

    def note_commit(state, batch, cause):
        note(state)
        fail(state, batch, cause)

    async def note_read(state, read, *arguments, **options):
        try:
            return await read(state, *arguments, **options)
        except QuorateError:
            note(state)
            raise

    KeyState._fail = note_commit
    for name in ("load", "get", "scan", "scan_page"):
        setattr(KeyState, name, functools.partialmethod(note_read, getattr(KeyState, name)))
    return errors


def _capture_logs(witness):
    logging.disable(logging.NOTSET)
    for name, level in (("quorate", logging.ERROR), ("story", logging.INFO), ("asyncio", logging.CRITICAL)):
        log = logging.getLogger(name)
        log.handlers, log.propagate = [witness], False
        log.setLevel(level)
    logging.getLogger("quorate.app").setLevel(logging.NOTSET)
