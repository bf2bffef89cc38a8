"""The reference model of the law *same story*: a program on plain asyncio, with the outcomes of a journal in order.

It adds to asyncio only what the contract of runs does: a cancel reaches every task as ``q.Canceled``, timers fire when
the journal says so, clean-up is ordinary code, and compensations follow it. It shares no code with the engine.
"""

import asyncio
import collections
import collections.abc
import contextlib
import dataclasses
import datetime
import functools
import itertools
import sys
import types

import quorate.app as q
from simulator import library
from simulator.program import MODULE

WAITS = ("sleep", "timer", "signal", "child")


class Canceled(q.Canceled, asyncio.CancelledError):
    """The cancel of a run."""


class Mismatch(Exception):
    """The journal has something that the model does not ask for."""


@dataclasses.dataclass(eq=False)
class Ask:
    """Something that the program awaits. ``position`` and ``since`` are those of the last outcome before it."""

    kind: str
    name: str
    """A step, a signal, or a method of the ``target``."""
    line: int
    arguments: tuple = ()
    target: str = ""
    seconds: float | None = None
    number: int = 0
    position: int = 0
    since: float = 0.0
    task: object = None
    resolve: object = None
    abandoned_at: int | None = None
    """The position behind which the program has given it up."""
    is_compensation: bool = False
    is_transaction: bool = False
    is_held: bool = False
    """Whether the run's cancel waits for its outcome."""
    start: "Ask | None" = None
    """For a child's result: the start of that child in this journal."""
    options: dict = dataclasses.field(default_factory=dict)
    """Those of a start."""
    future: object = None
    """For a timer: the future that it resolves."""
    entry: object = None
    error: Exception | None = None
    """What it has raised in the program."""
    handles: BaseException | None = None
    """The error in whose ``except`` or ``finally`` block it is awaited."""

    @property
    def is_abandoned(self):
        return self.abandoned_at is not None

    def __str__(self):
        what = f"{self.target}.{self.name}" if self.target else f"{self.kind} {self.name}".strip()
        return f"{what}({', '.join(map(repr, self.arguments[:1]))}) at line {self.line}"


class Task(asyncio.Task):
    """A task that has the same place in a set each time, and counts its cancels."""

    def __init__(self, coroutine, loop, number):
        self.number, self.cancels, self.gets_canceled_run = number, 0, False
        self.is_told_of_end = self.is_canceled_by_end = self.is_spared = False
        self.has_cancel_ahead = self.is_in_handler = False
        super().__init__(_Converting(coroutine, self), loop=loop)
        self._log_destroy_pending = False

    def __hash__(self):
        return self.number

    @property
    def is_cleaning_up(self):
        return self.cancels > 0 and (self.has_cancel_ahead or self.is_in_handler)

    def cancel(self, msg=None):
        if self.is_spared:
            return False
        self.cancels, self.has_cancel_ahead = self.cancels + 1, True
        return super().cancel(msg)

    def uncancel(self):
        self.cancels -= 1
        return super().uncancel()


class _Converting(collections.abc.Coroutine):
    """Lets the cancel of the run arrive as ``q.Canceled``, whatever the task awaits."""

    def __init__(self, coroutine, task):
        self._coroutine, self._task = coroutine, task

    def send(self, value):
        self._task.gets_canceled_run = self._task.has_cancel_ahead = self._task.is_in_handler = False
        return self._coroutine.send(value)

    def throw(self, error, *_):
        is_canceled, self._task.gets_canceled_run = self._task.gets_canceled_run, False
        self._task.has_cancel_ahead = self._task.is_in_handler = False
        is_cancel = isinstance(error, (asyncio.CancelledError, q.Canceled))
        return self._coroutine.throw(Canceled() if is_canceled and is_cancel else error)

    def __await__(self):
        raise NotImplementedError


class TaskGroup(getattr(asyncio, "TaskGroup", object)):
    """Before Python 3.13, a group does not take a subclass of CancelledError for a cancel."""

    async def __aexit__(self, kind, error, traceback):
        if not isinstance(error, Canceled):
            return await super().__aexit__(kind, error, traceback)
        with contextlib.suppress(asyncio.CancelledError):
            await super().__aexit__(asyncio.CancelledError, asyncio.CancelledError(), traceback)
        return None


class Loop(asyncio.AbstractEventLoop):
    def __init__(self, model):
        self.model, self.ready, self.tasks = model, collections.deque(), []

    def call_soon(self, callback, *arguments, context=None):
        self.ready.append(handle := asyncio.Handle(callback, arguments, self, context))
        return handle

    def call_later(self, delay, callback, *arguments, context=None):
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(self, when, callback, *arguments, context=None):
        model, handle = self.model, asyncio.Handle(callback, arguments, self, context)
        ask = model.create("timer", f"@{model.position}", seconds=when - self.time())
        ask.future = next(iter(arguments), None)
        model.open(ask, lambda entry: self.ready.append(handle))
        return types.SimpleNamespace(cancel=lambda: (handle.cancel(), model.abandon(ask)))

    def create_task(self, coroutine, **_):
        self.tasks.append(Task(coroutine, self, len(self.tasks)))
        return self.tasks[-1]

    def create_future(self):
        if (task := asyncio.current_task(self)) is not None:  # it is about to wait
            task.is_in_handler = sys.exc_info()[1] is not None
        return asyncio.Future(loop=self)

    def time(self):
        return self.model.now

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        pass

    def drain(self):
        while self.ready:
            if not (handle := self.ready.popleft()).cancelled():
                handle._run()


class Model:
    """One version of a program, after the outcomes of one chapter.

    ``ending`` is None, or "returns", "raises" or "restarts" with a value. ``bug_at`` is the position behind which
    ``run`` has raised a bug. ``mismatch`` says why the journal does not fit.
    """

    def __init__(self, program, version, chapter):
        self.version, self.chapter = version, chapter
        self.asks, self.waiting, self.emitted, self.logged, self.patches = [], [], [], [], {}
        self.position, self.ending, self.bug_at, self.mismatch = 0, None, None, None
        self.is_canceled = self.is_ending = False
        self.bugs = []
        """The positions at which the program has raised a bug, whether or not that has left ``run``."""
        self._compensations, self._starts, self._restart = [], {}, None
        self._late_ending = None
        self._is_task = chapter.life.workflow == program.task
        self._cancel_due_in = set()
        """The tasks that have got the result of a committed step in place of the run's cancel."""
        self._numbers = collections.defaultdict(lambda: itertools.count(1))
        self._loop = Loop(self)
        begin = chapter.entries["input"]
        self.now = max(begin.resumed or begin.started, chapter.record.admitted)
        names = program.execute(version, library.NAMES | _Interface(self).names())
        run = names[chapter.life.workflow](chapter.life.id)
        order = names["Order"](token=begin.value["token"], round=begin.value.get("round", 0))
        asyncio._set_running_loop(self._loop)
        try:
            self._main = self._loop.create_task(self._run(run, order))
            self._advance()
            for entry in chapter.outcomes():
                self._deliver(entry)
        except Mismatch as mismatch:
            self.mismatch = str(mismatch)
        finally:
            asyncio._set_running_loop(None)

    # Outcomes

    def _deliver(self, entry):
        self.position, self.now = entry.position, max(self.now, entry.resumed or entry.ended)
        if entry.kind == "cancel":
            self._cancel(entry)
        elif (ask := self._find(entry)) is not None:
            if entry.name.endswith(".follow") and entry.error is None:
                ask.position, ask.since = self.position, self.now
                return
            self.waiting.remove(ask)
            ask.entry = entry
            if entry.error and entry.error["kind"] == "Canceled" and ask.kind != "child" and not ask.is_abandoned:
                raise Mismatch(f"outcome {entry.position} has canceled {ask}, which the model still awaits")
            if ask.kind == "step" and list(ask.arguments) != [*entry.arguments, ""][:2]:
                raise Mismatch(f"outcome {entry.position} has the arguments {entry.arguments}, not {ask.arguments}")
            if (ask.is_held or not ask.is_abandoned) and (self.bug_at is None or self.is_ending):
                ask.resolve(entry)
        self._advance()

    def _find(self, entry):
        number = int(entry.key.rpartition("#")[2])
        fitting = [ask for ask in self.waiting if _fits(ask, entry)]
        if ask := next((ask for ask in fitting if ask.number == number), next(iter(fitting), None)):
            return ask
        if entry.name.endswith(".follow") or (entry.shares_commit and entry.kind in ("sleep", "child")):
            return None  # the program has given it up
        awaited = "; ".join(map(str, self.waiting)) or "nothing"
        shown = f"{entry.name}({str(entry.arguments or '')[:60]})"
        raise Mismatch(f"outcome {entry.position} is {shown}, but the model awaits {awaited}")

    def _cancel(self, entry):
        if entry.value and self.ending is not None and self.ending[0] == "returns":  # it has found no await
            self.ending, self.is_ending, self.bug_at = None, False, self.position
        if self.is_ending:  # it was pending when run() returned, and the other tasks still clean up
            self._late_ending, self.is_canceled = ("raises", "Canceled"), True
            return
        if (self.bug_at is None) == bool(entry.value):
            raise Mismatch(f"the cancel at {entry.position} {'has' if entry.value else 'has not'} ended a bug")
        self.is_canceled, self._restart = True, None
        if self.bug_at is not None:  # the other tasks end without any effect
            for ask in list(self.waiting):
                self.abandon(ask)
            self._loop.tasks.clear()
            self._main = self._loop.create_task(self._end(("raises", "Canceled")))
            return
        for task in self._others(None):
            task.gets_canceled_run = task.is_told_of_end = True
            task.cancel()

    def _advance(self):
        self._loop.drain()
        while self.is_ending and (tasks := list(filter(self._outlasts_run, self._others(self._main)))):
            self._cancel_for_end(tasks)
            self._loop.drain()
        if self.is_ending and not self._settled.done() and not self._others(self._main):
            self.waiting = [ask for ask in self.waiting if ask.kind not in WAITS]
            if not self.waiting:
                self._settled.set_result(None)
                self._loop.drain()

    def _outlasts_run(self, task):
        """Return whether a task lacks its cancel, waits again after it, or waits without an end in its clean-up."""
        waits = [ask for ask in self.waiting if ask.task is task and ask.kind in WAITS]
        if task.is_cleaning_up:
            return bool(waits) and all(ask.seconds is None for ask in waits)
        return not task.is_canceled_by_end or any(
            ask.kind != "timer" or ask.future is task._fut_waiter for ask in waits
        )

    def _cancel_for_end(self, tasks):
        """Cancel each of some tasks once, and no other task, although asyncio passes a cancel on to what is awaited."""
        others, cancels = self._others(self._main), {task: task.cancels for task in tasks}
        for task in others:
            task.is_spared = task not in cancels
        for task in tasks:
            task.is_told_of_end = task.is_canceled_by_end = True
            if task.cancels == cancels[task]:
                task.cancel()
        for task in others:
            task.is_spared = False

    def _others(self, main):
        return [task for task in self._loop.tasks if task is not main and not task.done()]

    # The run

    async def _run(self, run, order):
        library.set_precision()
        try:
            result = await run.run(order)
            ending = ("raises", "Canceled") if self._is_cancel_due() else ("returns", result)
        except BaseException as error:
            if isinstance(error, GeneratorExit):
                raise
            ending = "raises", self._kind_of(error)
            if ending[1] is None and self._restart is None:
                self.bug_at = self.position
                return
        await self._end(ending if self._restart is None else ("restarts", self._restart))

    def _kind_of(self, error):
        """Return the kinds of stored errors that an exception may end a run with, or None for a bug."""
        if members := getattr(error, "exceptions", None):
            kinds = list(map(self._kind_of, members))
            return None if None in kinds else " ".join(kinds)
        if isinstance(error, asyncio.CancelledError) and self.is_canceled:
            return "Canceled"
        kinds = {library.Declined: "declared", q.StepFailed: "StepFailed", q.WaitTimeout: "WaitTimeout"}
        return next(
            (name for kind, name in (kinds | {q.Canceled: "Canceled"}).items() if isinstance(error, kind)), None
        )

    async def _end(self, ending):
        self.is_ending, self._settled = True, _Uncancelable(loop=self._loop)
        with contextlib.suppress(asyncio.CancelledError):  # a TaskGroup may have repeated a cancel
            if self._main._must_cancel:
                await asyncio.sleep(0)
        self._cancel_for_end([task for task in self._others(self._main) if not task.is_cleaning_up])
        await self._settled
        ending = self._late_ending if self._late_ending and ending[0] != "raises" else ending
        for compensate in reversed(self._compensations) if ending[0] == "raises" else ():
            await compensate()
        self.ending = ending

    def handled_failures(self):
        """Return the steps whose failure a task has caught and then gone on from, up to its regular end."""
        ended = {task for task in self._loop.tasks if task.done() and not task.cancelled() and not task.exception()}
        return [
            ask
            for ask in self.asks
            if ask.kind == "step" and ask.error and not ask.handles and ask.task in ended - {self._main}
            and any(other.handles is ask.error and other.entry for other in self.asks)
        ]  # fmt: skip

    # For the program

    def create(self, kind, name, *arguments, target="", seconds=None, is_transaction=False, **options):
        frame = sys._getframe()
        while frame is not None and frame.f_globals["__name__"] != MODULE:
            frame = frame.f_back
        number = next(self._numbers[kind, name, target])
        line = frame.f_lineno if frame else 0
        return Ask(kind, name, line, arguments, target, seconds, number, is_transaction=is_transaction, options=options)

    def open(self, ask, resolve):
        ask.position, ask.since, ask.resolve, ask.task = self.position, self.now, resolve, asyncio.current_task()
        ask.handles = sys.exc_info()[1]
        ask.is_compensation = self.is_ending and ask.task is self._main
        self.asks.append(ask)
        self.waiting.append(ask)

    def abandon(self, ask):
        if ask.entry is None and not ask.is_abandoned:
            ask.abandoned_at = self.position
        if ask.kind in WAITS and ask in self.waiting:
            self.waiting.remove(ask)

    async def ask(self, ask):
        if ask.kind == "child":
            ask.start = self._starts.get(ask.target)
        future = self._loop.create_future()
        self.open(ask, lambda entry: future.done() or future.set_result(entry))
        try:
            entry = await future
        except asyncio.CancelledError as cancel:
            self.abandon(ask)
            if ask.is_transaction and isinstance(cancel, Canceled) and ask in self.waiting:
                return await self._hold_cancel(ask, cancel)
            raise
        if entry.error is not None:
            kinds = {"declared": library.Declined, "WaitTimeout": q.WaitTimeout, "Canceled": q.Canceled}
            ask.error = kinds.get(entry.error["kind"], q.StepFailed)(entry.error["message"])
            raise ask.error
        if ask.name == "start":
            self._starts[ask.target] = ask
        return entry.value

    async def _hold_cancel(self, ask, cancel):
        """Return the result of a step that has committed, and leave the cancel for the next await. A task has none."""
        future, task = self._loop.create_future(), asyncio.current_task()
        ask.is_held, ask.resolve = True, lambda entry: future.done() or future.set_result(entry)
        if (entry := await future).error is not None:
            raise cancel
        if not self._is_task:
            self._cancel_due_in.add(task)
            task.gets_canceled_run = True
            if hasattr(asyncio.Task, "uncancel"):
                task.uncancel()
            task.cancel()
        return entry.value

    def _is_cancel_due(self):
        task = asyncio.current_task()
        return task in self._cancel_due_in and task._must_cancel

    def id_of_child(self, task, token):
        """Return the id that the journal has for a task which the program starts without one."""
        for entry in self.chapter.entries.values():
            if entry.name.startswith(f"{task} '") and token in repr(entry.arguments):
                return entry.name.split("'")[1]
        return token

    async def map(self, function, items, *, window, return_exceptions=False):
        """However it ends, it cancels each open item once, and waits for all of them."""
        tasks, pending = [], collections.deque(items)

        async def begin(item):
            """The manual says that no item begins after the first error."""
            if not return_exceptions and any(task.done() and (task.cancelled() or task.exception()) for task in tasks):
                raise asyncio.CancelledError
            return await _call(function, item)

        try:
            while pending or not all(task.done() for task in tasks):
                while pending and sum(not task.done() for task in tasks) < window:
                    tasks.append(self._loop.create_task(begin(pending.popleft())))
                open_tasks = [task for task in tasks if not task.done()]
                await asyncio.wait(open_tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in open_tasks:
                    if task.done() and not return_exceptions:
                        task.result()
        except (Exception, asyncio.CancelledError) as error:
            open_tasks = [task for task in tasks if not task.done()]
            raise await self._end_items(open_tasks, error, return_exceptions) from None
        return [q.Canceled() if task.cancelled() else task.exception() or task.result() for task in tasks]

    async def _end_items(self, tasks, error, return_exceptions):
        """Cancel the items of a map, and wait for them. Returns the error that the map raises."""
        ended = []
        for task in tasks:
            task.add_done_callback(ended.append)
            if not task.is_told_of_end:
                task.cancel()
        while open_tasks := [task for task in tasks if not task.done()]:
            try:
                await asyncio.wait(open_tasks)
            except asyncio.CancelledError as cancel:  # noqa: PERF203
                error = error if isinstance(error, Canceled) else cancel
                ended.clear()
        if return_exceptions or not isinstance(error, asyncio.CancelledError):
            return error
        # As in any finally block, the error of a clean-up takes the place of the cancel.
        errors = (task.exception() for task in ended if not task.cancelled())
        return next((one for one in errors if one and not isinstance(one, q.Canceled)), error)

    def on_failure(self, method, *arguments, **named):
        self._compensations.append(functools.partial(method, *arguments, **named))

    def patched(self, name):
        self.patches.setdefault(name, self.position)
        return name in self.chapter.record.patches

    async def leave_limit(self):
        """It takes no position, and does not wait."""

    def restart(self, order):
        if not self._is_cancel_due():
            self._restart = order.round
        raise asyncio.CancelledError


class _Uncancelable(asyncio.Future):
    def cancel(self, msg=None):
        return False


async def _call(function, item):
    return await function(item)


def _fits(ask, entry):
    """Return whether an entry of the journal may be the outcome of what the program awaits."""
    is_at_line = entry.line.endswith(f":{ask.line}")
    if ask.kind == "step":
        return entry.name == ask.name and entry.arguments[0] == ask.arguments[0]
    if ask.kind == "timer":
        return entry.key.startswith(f"timer{ask.name}#") and (is_at_line or not ask.line)
    if not ask.target:
        return entry.name == f"{ask.kind} {ask.name}".strip() and is_at_line
    component, _, key = ask.target.partition("/")
    methods = ("result", "follow") if ask.kind == "child" else [ask.name]
    if entry.name not in [f"{component} {key!r}.{method}" for method in methods]:
        return False
    return entry.arguments[0] == ask.arguments[0] if ask.name == "add" else is_at_line or ask.is_compensation


class _Interface:
    """What a program finds in place of Quorate."""

    def __init__(self, model):
        self._model = model

    def names(self):
        model, ignore = self._model, lambda *_, **__: None
        interface = types.SimpleNamespace(
            Canceled=q.Canceled, StepFailed=q.StepFailed, WaitTimeout=q.WaitTimeout, Rate=ignore, Retry=ignore,
            Workflow=self._workflow(), Signal=self._signal(), step=self._step, map=model.map,
            Output=lambda _: types.SimpleNamespace(emit=self._emit),
            now=lambda: datetime.datetime.fromtimestamp(model.now, datetime.timezone.utc),
        )  # fmt: skip
        return {
            "q": interface,
            "asyncio": types.SimpleNamespace(**vars(asyncio) | {"TaskGroup": TaskGroup}),
            "app": types.SimpleNamespace(limit=ignore, workflow=lambda **_: lambda cls: cls, task=self._task),
            "shop": True,
            "declare_accounts": lambda *_, **__: types.SimpleNamespace(at=self._account),
            "Bug": lambda: model.bugs.append(model.position) or library.Bug(),
            "watch": lambda *_, **__: contextlib.nullcontext(),
            "log": types.SimpleNamespace(info=lambda text, *parts: model.logged.append((model.position, text % parts))),
        }

    def _asking(self, kind, name, *arguments, **details):
        return self._model.ask(self._model.create(kind, name, *arguments, **details))

    def _step(self, function=None, transaction=False, **_):
        if function is None:
            return functools.partial(self._step, transaction=transaction)
        asking = functools.partial(self._asking, "step", function.__name__, is_transaction=transaction)
        return lambda run, at, last="", order=None: asking(at, last)

    def _task(self, function=None, transaction=False, **_):
        if function is None:
            return functools.partial(self._task, transaction=transaction)
        name, step = function.__name__, self._step(function, transaction)

        def at(id=None, **options):
            def find(order):
                return self._handle(f"{name}/{id or self._model.id_of_child(name, order.token)}")

            handle = self._handle(f"{name}/{id}")
            handle.start = lambda order: find(order).start(order, **options)
            handle.execute = lambda order: find(order).execute(order, **options)
            return handle

        def task(id):
            return types.SimpleNamespace(run=lambda order: step(None, "0", order.token))

        task.at, task.start, task.execute = at, at().start, at().execute
        return task

    async def _emit(self, item):
        self._model.emitted.append(item)

    def _signal(self):
        asking = self._asking

        class Signal:
            def __init__(self, type):
                pass

            def __set_name__(self, owner, name):
                self.name = name

            def wait(self, timeout=None):
                return asking("signal", self.name, seconds=timeout)

        return Signal

    def _account(self, key):
        return types.SimpleNamespace(
            add=lambda mark, **_: self._asking("call", "add", mark, target=f"Account/{key}"),
            newest=lambda: self._asking("read", "newest", target=f"Account/{key}"),
        )

    def _handle(self, target):
        asking = functools.partial(self._asking, target=target)

        def start(order, **options):
            inherited = {"group": self._model.chapter.record.group}
            return asking("call", "start", order.token, **inherited | options)

        def result(timeout=None):
            return asking("child", "result", seconds=timeout)

        async def one_after_another(first, second):
            with contextlib.closing(second):
                await first
                return await second

        return types.SimpleNamespace(
            start=start,
            result=result,
            execute=lambda order, timeout=None, **options: one_after_another(start(order, **options), result(timeout)),
            signal=lambda signal, value: asking("call", "signal", value, signal.name),
            cancel=lambda: asking("call", "cancel"),
            status=lambda: asking("read", "status"),
        )

    def _workflow(self):
        interface, model = self, self._model

        class Workflow:
            on_failure, patched, restart = model.on_failure, model.patched, model.restart
            leave_limit = model.leave_limit

            def __init__(self, id):
                self.id = id

            def __class_getitem__(cls, types):
                return cls

            @classmethod
            def at(cls, id):
                return interface._handle(f"{cls.__name__}/{id}")

            def sleep(self, seconds):
                return interface._asking("sleep", "", seconds=seconds)

        return Workflow
