"""The requests that callers and operators make. Each public method of ``Caller`` can be a ``story.Event``'s action.

Runs and keys are named like ``A/r1``: the workflow or component, then the id or key. Requests come from one client
process, ``Stage.caller``. An event with the option ``via=n`` makes its request from worker number n instead.
"""

import asyncio
import contextlib
import dataclasses
import math

import quorate.app as q
import quorate.testing
from quorate.app.admin.limits import read_limit
from quorate.app.admin.readers import WorkerReader
from quorate.app.admin.requests import Erase, Settle
from quorate.app.admin.run_erasure import erase_runs
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import RunFilter
from quorate.app.admin.run_search import select_runs
from quorate.app.admin.runs import control_runs
from quorate.app.admin.state import address_of
from quorate.app.admin.task_reader import TaskReader
from quorate.errors import ConfigError, InvalidArgument, NotHappened, QuorateError
from simulator.playing import incoming
from simulator.stories.library import Declined, with_options
from simulator.stories.program import SHARED_ID, SHARED_INPUT
from simulator.subjects import outbox, schedules

REQUEST_SECONDS = 5.0
OPERATOR_ACTIONS = ("end", "check", "erase", "erase_runs", "settle", "drop_for_limits", "look_at_limit", "pause_queue")
"""The requests that always come from the client process ``Stage.caller``, even if ``via`` names a worker."""


@dataclasses.dataclass(eq=False)
class Request:
    """One request and its outcome.

    ``token`` is the unique string that the request sends: a run's input, a signal's value, or the label that a
    component's method stores. ``Caller.read`` fills ``items`` with the time, number and value of each output item.
    """

    action: str
    options: dict
    process: object
    began: float
    token: str
    ended: float = math.inf
    result: object = None
    error: Exception | None = None
    items: list = dataclasses.field(default_factory=list)

    @property
    def run(self):
        return self.options.get("run", "")

    @property
    def has_succeeded(self):
        return self.ended < math.inf and self.error is None

    @property
    def last_try(self):
        """The earliest time at which a long wait can have sent the request that has ended it."""
        return max(self.began, self.ended - REQUEST_SECONDS)

    def latest_effect_at(self, stage):
        """Return the latest time at which the request can have taken effect.

        If its outcome is unknown, a fault may still hold it on its way. It then arrives once it is calm, or never.
        """
        if self.has_succeeded or isinstance(self.error, (NotHappened, InvalidArgument)):
            return self.ended
        given_up_at = min(self.ended, self.process.died_at)
        return stage.first_calm(given_up_at, REQUEST_SECONDS) + REQUEST_SECONDS

    def may_act(self, stage, begin, end):
        """Return whether the request may have taken effect between two times."""
        return self.began <= end and begin <= self.latest_effect_at(stage)

    def __str__(self):
        return f"{self.action}({', '.join(f'{name}={value!r}' for name, value in self.options.items())})"


def submit(stage, action, via=None, **options):
    """Start the ``Caller`` method named ``action`` in the background, and return its ``Request``."""
    workers = [worker for worker in stage.workers if worker.is_serving]
    process = stage.caller if via is None or not workers or action in OPERATOR_ACTIONS else workers[via % len(workers)]
    request = Request(action, options, process, stage.world.now, stage.witness.token("k"))
    stage.requests.append(request)
    request.task = process.spawn(_perform(stage, request))
    return request


async def _perform(stage, request):
    world = stage.world
    world.note(f"asks for {request}")
    try:
        with q.headers(request=request.action):
            request.result = await getattr(Caller(stage, request), request.action)(**request.options)
    except (QuorateError, Declined) as error:
        request.error = error
        if isinstance(error, ConfigError):
            world.crashes.append((world.now, f"{request} has raised", error))
    except Exception as error:
        request.error = error
        world.crashes.append((world.now, f"{request} has raised", error))
    request.ended = world.now
    outcome = repr(request.result) if request.error is None else f"{type(request.error).__name__}: {request.error}"
    world.note(f"gets for {request.action}: {outcome[:200]}")
    if isinstance(request.result, str):
        stage.witness.record_exposed(f"the reply to {request}", request.result)


class Caller:
    """Makes one request through Quorate's API."""

    def __init__(self, stage, request):
        self._stage, self._request = stage, request
        self._globals = stage.globals_of(request.process.version)

    def _class_of(self, run):
        return self._globals[run.partition("/")[0]]

    def _handle_of(self, run):
        options = {} if isinstance(self._class_of(run), q.Task) else {"idempotency_key": None}
        return self._class_of(run).at(run.partition("/")[2], timeout=REQUEST_SECONDS, **options)

    def _task_handle(self, run, **options):
        """If ``run`` names a task, return its handle with the start ``options`` applied. Return None for a workflow."""
        is_task = isinstance(self._class_of(run), q.Task)
        return with_options(self._class_of(run), run.partition("/")[2], options, timeout=5.0)[0] if is_task else None

    def _make_input(self, run, input):
        """Return the ``Order`` with which to start a run.

        ``input`` is a number, and equal numbers make equal orders. None makes a unique order. A run whose id is
        ``SHARED_ID`` always gets the same order.
        """
        if run.endswith(f"/{SHARED_ID}"):
            self._request.token = SHARED_INPUT
        elif input is not None:
            self._request.token = f"[input.{input}]"
        return self._globals["Order"](token=self._request.token)

    # Runs

    async def start(self, run, input=None, group=None, priority=None, after=None, deadline=None):
        if task := self._task_handle(run, group=group, priority=priority, after=after, deadline=deadline):
            await task.start(self._make_input(run, input))
            return
        await self._handle_of(run).start(
            self._make_input(run, input), group=group, priority=priority, after=after, deadline=deadline
        )

    async def enqueue(
        self, run, input=None, count=None, then=None, group=None, priority=None, after=None, deadline=None
    ):
        """Enqueue a task; see ``incoming.enqueue``. ``then`` names a request for its id that follows at once."""
        options = {"group": group, "priority": priority, "after": after, "deadline": deadline}
        self._make_input(run, input)
        await incoming.enqueue(self._stage, self._globals, self._request, run, count, options)
        if then is not None:
            submit(self._stage, then, run=run)

    async def execute(self, run, input=None, timeout=None, group=None, priority=None, after=None, deadline=None):
        if task := self._task_handle(run, group=group, priority=priority, after=after, deadline=deadline):
            return await task.execute(self._make_input(run, input))
        return await self._handle_of(run).execute(
            self._make_input(run, input),
            timeout=timeout,
            group=group,
            priority=priority,
            after=after,
            deadline=deadline,
        )

    async def result(self, run, timeout=None):
        return await self._handle_of(run).result(timeout=timeout)

    async def signal(self, run, name="go", key=None):
        if key is not None:
            self._request.token = f"[{name}.{key}]"
        signal = getattr(self._class_of(run), name)
        await self._handle_of(run).signal(signal, self._request.token, idempotency_key=key and f"key {key}")

    async def cancel(self, run):
        await self._handle_of(run).cancel()

    async def resume(self, run, from_step=None, deadline=None):
        await self._handle_of(run).resume(from_step=from_step, deadline=deadline)

    async def status(self, run):
        return (await self._handle_of(run).status()).status

    async def read(self, run, after=None, pace=0.0):
        """Read the run's output ``progress``, sleeping ``pace`` seconds per item. Return False if none is declared."""
        if hasattr(self._class_of(run), "progress"):
            async for number, item in self._handle_of(run).events(self._class_of(run).progress, after=after):
                item = item.numbers if isinstance(item, q.Retried) else item
                self._request.items.append((self._stage.world.now, number, item))
                self._stage.world.note(f"reads item {number} of {run}: {item!r:.60}")
                self._stage.witness.record_exposed(f"item {number} of {run}", "" if isinstance(item, tuple) else item)
                await asyncio.sleep(pace)
            return True
        return False

    async def list_runs(self, workflow, status=None, group=None, stage=None):
        runs = self._globals["app"].runs(self._globals[workflow], status=status, group=group, stage=stage)
        return sorted([(run.id, run.status) async for run in runs])

    async def schedule(self, **options):
        return await schedules.request(self._globals, **options) if "schedules" in self._globals else None

    # Operators

    async def end(self, run):
        """End a run by force, as an operator does."""
        await control_runs(self._stage.admin).end(*run.split("/", 1))

    async def check(self, run):
        """Replay a run's journal against this process's version of the program, as ``quorate app runs check`` does."""
        journal = await control_runs(self._stage.admin).journal(*run.split("/", 1))
        with contextlib.suppress(AssertionError):  # this version of the program may not match the journal
            await quorate.testing.replay(self._class_of(run), journal)

    async def erase_runs(self, status="ended"):
        """Erase runs as ``quorate app runs erase`` does. ``items`` gets the name and the status of each."""
        admin = self._stage.admin
        runs = AppRuns(admin, WorkerReader(admin), TaskReader(admin, None))
        selection = await select_runs(runs, RunFilter(status=status))
        self._request.items += [(f"{row.workflow}/{row.id}", row.status) for row in selection.examples]
        await erase_runs(runs, selection, lambda outcome: None)

    async def erase(self, run):
        """Erase the stored state of a key. ``run`` may name a run, or a component's key such as ``Account/a``."""
        component, key = run.split("/", 1)
        await self._stage.admin.change(Erase(address_of(self._stage.admin, component, key.encode() or None)))

    async def settle(self, how="retry"):
        """Retry or drop the messages that Quorate has stopped delivering because they failed too often."""
        admin = self._stage.admin
        for component, key, name in self._stage.store_history.find_rows("failed"):
            await admin.change(Settle(address_of(admin, component, key or None), name, how))

    async def drop_for_limits(self):
        """Try to drop the undelivered messages from or to the component of an ``app.limit``. Quorate must refuse."""
        admin, store_history = self._stage.admin, self._stage.store_history
        for component, key, name in store_history.find_rows("message"):
            data = store_history.rows[component, key].get(("message", name))
            if data and "limit:" in component + store_history.read_message(data)[0]:
                await admin.change(Settle(address_of(admin, component, key or None), name, "drop"))

    async def look_at_limit(self, limit):
        """Return the names of the holders of a limit's permits, and the number of runs that are queued for one."""
        declared_limit = self._globals.get(limit)
        status = await (declared_limit.status() if declared_limit else read_limit(self._stage.admin, limit))
        return [holder.name for holder in status.holders], status.queued_runs

    async def pause_limit(self, limit, seconds=2.0):
        if self._globals.get(limit):
            await self._globals[limit].pause(seconds)
            return True
        return False

    async def resume_limit(self, limit):
        if self._globals.get(limit):
            await self._globals[limit].resume()
            return True
        return False

    async def pause_queue(self, task=None, seconds=2.5):
        """Pause the queue "jobs" or one task, and resume it. ``Request.items`` gets the times of the pause."""
        if "jobs" not in self._globals or (task and task not in self._globals):
            return
        task, world = self._globals.get(task), self._stage.world
        queue = task.queue if task else self._globals["jobs"]
        with contextlib.suppress(QuorateError):
            await queue.pause(task)
            self._request.items.append((world.now, world.now + seconds))
        await asyncio.sleep(seconds)
        while True:
            with contextlib.suppress(QuorateError):
                await queue.resume(task)
                return
            await asyncio.sleep(1.0)

    # Components

    def _account(self, account, key=None):
        if account == "Bank" and "Bank" in self._globals:
            return self._globals["Bank"].at(idempotency_key=key)
        if account == "Branch" and "Branch" in self._globals:
            return self._globals["Branch"].at(worker=self._stage.workers[-1].name, timeout=5.0)
        return self._globals["Account"].at(account, timeout=5.0, idempotency_key=key)

    async def call(self, account="a", method="add", key=None, arguments=()):
        """Call a method of a component in ``accounts.py``, and pass the request's token as its first argument.

        The token is a unique label. But calls of ``add`` with the same ``account`` and ``key`` count as retries of one
        request: they share a token and an idempotency key. Calls of ``start_task`` share only the key. The daemon
        ``Branch`` ignores ``key``.
        """
        if "Account" not in self._globals:
            return None
        if key is not None and method == "add" and account != "Branch":
            self._request.token, arguments = f"[{account.lower()}.{key}]", ()
        has_key = key is not None and method in ("add", "start_task")
        reference = self._account(account, f"key {key}" if has_key else None)
        return await getattr(reference, method)(self._request.token, *arguments)

    async def send(self, run, how="start", account="a", group=None, priority=None, after=None, deadline=None):
        """Have a component send a start, a signal or a cancel to a run."""
        if "Account" in self._globals:
            options = {"group": group, "priority": priority, "after": after, "deadline": deadline}
            options = {name: value for name, value in options.items() if value is not None}
            token = self._make_input(run, None).token if how == "start" else self._request.token
            self._request.value = token if token == SHARED_INPUT else token.replace("k", "m")
            self._request.token = label = self._stage.witness.token("k")
            return await self._account(account).send_to_run(
                label, how, *run.split("/", 1), self._request.value, options
            )
        return None

    async def transact(
        self, accounts="", plan=(), starts=None, signals=False, after=None, deadline=None, pause=0.0, commits=True
    ):
        """Write outbox rows in one transaction of the app's own SQL database; see ``outbox.transact``."""
        if self._stage.app_database is not None:
            options = accounts, plan, starts, signals, after, deadline, pause, commits
            await outbox.transact(self._stage, self._globals, self._request, *options)

    async def look(self, account="a"):
        """Return the unique label (token) that the newest write to an account has stored."""
        return await self._account(account).newest() if "Account" in self._globals else None

    async def follow(self, account="a", seconds=3.0):
        """Read an account's stream for ``seconds``."""

        async def receive():
            async for token in self._account(account).follow():
                self._stage.witness.record_exposed(f"a value of the stream of {account}", token)

        if "Account" in self._globals:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(receive(), seconds)

    async def search(self):
        """Query the accounts through indexes and listings, and return four results.

        The results are: the number of writes to each account according to the index; the number of accounts in the
        index; the keys of all accounts; and the items of each account's map "notes", unless that map is empty.
        """
        if "Account" not in self._globals:
            return None
        cls, app = self._globals["Account"], self._globals["app"]
        matches = cls.by_size.find(since=0, before=1000, reverse=False, limit=100, cursor=None)
        sizes = {key: len(effects) async for key, effects in matches}
        keys = [key async for key in app.keys(cls, prefix="")]
        maps = {key: dict(items) for key in keys if (items := await cls.at(key).list_map())}
        return sizes, await cls.by_size.count(since=0, before=1000), keys, maps
