"""Records what user code sees: each attempt at a step, each execution of ``run()``, and each log line.

``Witness.work`` is also the body of every generated step.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import logging
import math
import zlib

import quorate.app as q
from quorate.app.model.context import current
from quorate.app.model.functions import KEEP_LATE
from quorate.errors import QuorateError
from simulator.machines.app_database import SqlError
from simulator.stories.attempt_requests import recording
from simulator.stories.library import Broken, Bug, Declined, Unlisted

LONG_SECONDS = 400
"""How long an attempt with the behavior "linger" takes. It is still running when the checks in ``laws/`` begin."""
HUGE_BYTES = 1_500_000
RETRY_AFTER_SECONDS = 1.5
_INJECTED_ERRORS = (Broken, Bug, Declined, q.GiveUp, SqlError, TimeoutError)
"""The errors that stories cause on purpose. If Quorate logs any other exception, that is a violation."""


@dataclasses.dataclass(eq=False)
class Work:
    """An interval in which user code ran in a worker. ``session`` is the worker's cluster session at the start."""

    process: object
    session: object
    began: float
    ended: float = math.inf

    @property
    def until(self):
        return min(self.ended, self.process.died_at)

    def has_session(self, time):
        return self.session is not None and time < min(self.session.ended_at, self.session.lost_at)


@dataclasses.dataclass(eq=False)
class Attempt(Work):
    """One attempt at a step.

    ``at`` and ``last`` are the step's arguments. ``at`` labels the loop iteration or ``q.map`` item, and ``last`` is
    the latest result that the calling code has received.

    ``how_ended`` is one of ``spelling.PLAN_WORDS``, "canceled", or "error" (Quorate or the database has raised).
    """

    history: object = None
    wall_time: float = 0.0
    """When the attempt began, by the wall clock of its process."""
    step: str = ""
    at: str = ""
    last: str = ""
    step_id: str = ""
    number: int = 0
    token: str = ""
    """A unique string such as ``[s3.17]``, which the attempt puts into its result or error."""
    how_ended: str = ""
    is_long: bool = False
    items: list = dataclasses.field(default_factory=list)
    has_acquired: bool = False
    """Whether the step is past the point at which it may wait in ``acquire()`` of a limit."""
    acquire_block: object = None
    """The attempt's ``AcquireBlock``, once it has entered one."""
    emit_error: Exception | None = None
    interrupted_at: float = math.inf
    saw_tenant_reset: bool = False
    """Whether the attempt saw ``self.tenant`` of its workflow as None. ``run()`` clears it only when it ends."""
    transaction: object = None
    started_tasks: int = 0
    requests: list = dataclasses.field(default_factory=list)
    """See ``attempt_requests.py``."""

    @property
    def task_input(self):
        """The input of the tasks that this attempt starts."""
        return f"{self.step_id} from a step"

    def __str__(self):
        return f"attempt {self.token} at {self.step}({self.at!r}) of {self.history.name}"


@dataclasses.dataclass(eq=False)
class Execution(Work):
    """One execution of ``run()``, possibly a replay. ``how_ended`` stays empty if it ends while still replaying."""

    history: object = None
    is_replay: bool = False
    wall_time: float = 0.0
    """When the execution ended, by the wall clock of its process."""
    how_ended: str = ""


@dataclasses.dataclass(eq=False)
class AcquireBlock(Work):
    """One execution of an ``async with limit.acquire()`` block."""

    group: str = ""


class Witness(logging.Handler):
    """The observations of one story. It is also the log handler for what ``run()`` logs, and for Quorate's errors."""

    def __init__(self, world, store_history):
        super().__init__()
        self.world, self.store_history = world, store_history
        self.attempts, self.executions, self.acquire_blocks = [], [], []
        self.exposed_values = []
        """The time, description and text of each value that Quorate has shown to a caller, a step or the log.

        Each value must already be stored when it is shown.
        """
        self.reminders, self.delivered_reminders = {}, []
        """``reminders`` maps names to due times. ``delivered_reminders`` lists (name, simulated time, wall time)."""
        self.log_lines = []
        """The time, the process, the run and the text of each line that ``run()`` has logged."""
        self.closed_effects = []
        """The label and the token of each write that the ``close()`` of an account has deleted."""
        self.declined_at = {}
        """For the label of each call that has declined as its plan says, when it first did."""
        self.overlapping_labels = []
        """The unique label of each call that began while another call of the same component instance was running."""
        self._execution_counts = collections.Counter()
        self._tokens = itertools.count(1)

    def token(self, label):
        """Return a new unique string such as ``[s3.17]``, which ``store_history.py`` can recognize in stored rows."""
        return f"[{label}.{next(self._tokens)}]"

    def begin(self, kind, **fields):
        """Return a new record of the ``Work`` subclass ``kind``, for code that begins now in the current process."""
        process = self.world.current
        sessions = [session for session in process.connection.sessions if session.is_worker_session]
        return kind(process, sessions[-1] if sessions else None, self.world.now, **fields)

    def record_exposed(self, description, text):
        """Record that Quorate has shown ``text`` to a caller, a step or the log, so ``text`` must be stored by now."""
        if not self.world.current.is_dead:
            self.exposed_values.append((self.world.now, description, text))

    def next_behavior(self, plan, *subject):
        """Count an execution of ``subject``, a step or method, and return how it should behave, such as "fail".

        ``plan`` has one behavior per execution. Return "succeed" for executions beyond its end.
        """
        self._execution_counts[subject] += 1
        return plan[self._execution_counts[subject] - 1] if self._execution_counts[subject] <= len(plan) else "succeed"

    async def crash(self):
        self.world.note("is killed by its own code")
        self.world.current.kill(is_noticed=True)
        await asyncio.Future()

    def emit(self, record):
        error = record.exc_info and record.exc_info[1]
        if record.name == "story":
            self.record_exposed("a line of the log", record.getMessage())
            self.log_lines.append(
                (self.world.now, self.world.current, f"{record.workflow}/{record.run_id}", record.getMessage())
            )
        elif hasattr(record, "run_id"):
            pass  # a step has failed for good, or a run is stuck: the laws judge that from the store
        elif error and not (isinstance(error, _INJECTED_ERRORS) or self.world.current.is_dead):
            self.world.crashes.append((self.world.now, record.getMessage()[:200], error))

    @contextlib.contextmanager
    def watch(self, run, sets_tenant=False, cancels_itself=False):
        """Record one execution of the method ``run()`` of the workflow instance ``run``.

        With ``sets_tenant``, clear the attribute ``run.tenant`` at the end, so that a step that is still running can
        notice that ``run()`` has ended. With ``cancels_itself``, cancel the current asyncio task if ``run()`` raises.
        """
        world, history = self.world, self.store_history.history(type(run).__name__, run.id)
        execution = self.begin(Execution, history=history, is_replay=q.is_replaying())
        self.executions.append(execution)
        run.tenant, how = "set", "returns"
        try:
            yield
        except BaseException as error:
            how = "has a bug" if "Bug" in repr(error) else "raises"
            if not isinstance(error, Exception):
                how = "restarts" if "restart" in str(error) else "raises"
            raise
        finally:
            if sets_tenant:
                run.tenant = None
            if cancels_itself and how == "raises" and asyncio._get_running_loop() and asyncio.current_task():
                asyncio.current_task().cancel()
            if not q.is_replaying() and world.current is execution.process and not world.current.is_dead:
                execution.ended, execution.wall_time, execution.how_ended = world.now, world.current.wall_time(), how
                world.note(f"run() of {type(run).__name__}/{run.id} {how}")
                world.on_cue("returns", f"{type(run).__name__}/{run.id}", world.current)

    @contextlib.asynccontextmanager
    async def hold_permit(self, limit, group=None, priority=0, timeout=None):
        """Hold a permit of ``limit`` during the block. ``limit`` is None if the program's version lacks it."""
        async with (
            limit.acquire(group=group, priority=priority, timeout=timeout) if limit else contextlib.nullcontext()
        ):
            block = self.begin(AcquireBlock, group=group or "")
            self.acquire_blocks += [block] if limit else []
            try:
                yield block if limit else None
            finally:
                block.ended = self.world.now

    async def work(self, names, run, step, at, last, *, seconds=0, plan=(), emits=0, padding=0, sql=None, **extras):
        """Run one attempt at a step. Every generated step has this method as its body.

        ``names`` holds the program's globals. ``run`` is the workflow instance, or None in an ``@app.task``. ``plan``
        lists how each attempt behaves, such as "fail". With ``is_selective``, only about half of the step's calls
        follow ``plan``, chosen by a hash of the run, the step and ``at``. The other calls succeed. With
        ``emits_late``, the last item is emitted after the work, not before it.
        """
        world, process = self.world, self.world.current
        run_name = f"{step}/{current.get().run_id}" if run is None else f"{type(run).__name__}/{run.id}"
        histories = self.store_history.histories_of(run_name)
        if process.is_dead or not histories:
            self.record_exposed(f"the step {step} of {run_name}, whose start", "[unstored.0]")
            await asyncio.Future()
        attempt = self.begin(
            Attempt, history=histories[-1], step=step, at=at, last=last, step_id=q.step_id(), number=q.attempt(),
            token=self.token("task" if run is None else step), transaction=sql, wall_time=process.wall_time(),
        )  # fmt: skip
        is_picky, late_emits = extras.pop("is_picky", False), min(extras.pop("emits_late", False), emits)
        asks = extras.pop("asks", ())
        if extras.pop("is_selective", False) and zlib.crc32(f"{run_name} {step} {at}".encode()) % 7 < 3:
            plan = ()
        behavior, attempt.how_ended = self.next_behavior(plan, run_name, step, at), "canceled"
        # In a q.map, the last digit of `at` is the item's index. Use it to give the items different durations.
        seconds = LONG_SECONDS if behavior == "linger" else seconds * (1 + 0.3 * (int(at[-1]) % 3))
        attempt.is_long = seconds == LONG_SECONDS
        self.attempts.append(attempt)
        self.record_exposed(f"the {attempt}", last)
        world.note(f"begins the {attempt}")
        world.on_cue("attempt", run_name, process)
        try:
            if sql is not None:
                sql.run_name = run_name
                await sql.execute("INSERT INTO bookings VALUES (?)", attempt.token)
            await self._emit(run, attempt, emits - late_emits)
            await self._do_work(names, attempt, seconds, **extras)
            for kind in asks:
                await names["ask"](attempt, kind)
            await self._emit(run, attempt, late_emits)
            attempt.saw_tenant_reset = run is not None and run.tenant is None
            attempt.how_ended = behavior
            if is_picky and behavior == "give up":
                raise Unlisted(attempt.token)
            return await self._finish_attempt(names, attempt.token, behavior) + " " * padding
        except QuorateError, SqlError:
            attempt.how_ended = "error"
            raise
        finally:
            if not process.is_dead:
                attempt.ended = world.now
                world.note(f"ends the {attempt}: {attempt.how_ended}")
                world.on_cue("attempt ends", run_name, process)

    async def _emit(self, run, attempt, count):
        try:
            for _ in range(count):
                attempt.items.append(f"{attempt.token} {len(attempt.items)}")
                await run.progress.emit(attempt.items[-1])
        except QuorateError as error:
            attempt.emit_error = error
            raise

    async def _do_work(self, names, attempt, seconds, *, acquires=False, calls=False, starts=(), is_stubborn=False):
        for task in starts:
            with recording(self.world, attempt, "start"):
                await task.start(names["Order"](token=attempt.task_input))
            attempt.started_tasks += 1
        if calls and "Account" in names:
            with recording(self.world, attempt, "add_with_key"):
                await names["Account"].at("a", idempotency_key=q.step_id()).add(f"{attempt.step_id} from a step")
        async with self.hold_permit(names.get("pool") if acquires else None) as attempt.acquire_block:
            attempt.has_acquired = True
            try:
                if seconds:
                    await self._sleep(seconds)
            except asyncio.CancelledError:
                attempt.interrupted_at = self.world.now
                if not is_stubborn:
                    raise
                await asyncio.sleep(1.0)

    async def _sleep(self, seconds):
        """Sleep, and go on at the timeout of a step with ``keep_late``, as its thread would."""
        until = self.world.now + seconds
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError as error:
            if error.args != (KEEP_LATE,):
                raise
            await asyncio.sleep(until - self.world.now)

    async def _finish_attempt(self, names, token, behavior):
        if behavior == "crash":
            await self.crash()
        if behavior == "pause the pool" and names.get("pool"):
            await names["pool"].pause(RETRY_AFTER_SECONDS)
        errors = {
            "fail": Broken(token), "decline": Declined(token), "give up": q.GiveUp(token),
            "retry later": q.RetryAfter(RETRY_AFTER_SECONDS), "pause the pool": q.RetryAfter(RETRY_AFTER_SECONDS),
            "decline with half an emoji": Declined(token + "\ud83d"),
        }  # fmt: skip
        if behavior in errors:
            raise errors[behavior]
        if behavior == "decline with a huge error":
            raise Declined(token + " " * HUGE_BYTES)
        return token + " " * HUGE_BYTES if behavior == "return a huge result" else token
