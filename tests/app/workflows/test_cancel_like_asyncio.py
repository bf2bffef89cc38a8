"""Generated programs do the same when their run is canceled as when plain asyncio cancels all of their tasks."""

import asyncio
import itertools
import random

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import World
from app.support.manual_run import FAILED, START, ManualRun

LEAVES = ["step"] * 4 + ["sleep", "future", "queue", "condition", "generator", "put"]
BRANCHES = ["sequence", "lock", "semaphore", "finally", "catch", "gather", "gather_all", "wait", "race", "shield"]
BRANCHES += ["task", "wait_for", "group", "timeout"]
PROGRAMS = 150


def generate(rng, numbers, depth):
    if depth == 0 or rng.random() < 0.15:
        return rng.choice(LEAVES), next(numbers), None, None
    return rng.choice(BRANCHES), next(numbers), generate(rng, numbers, depth - 1), generate(rng, numbers, depth - 1)


class Interpreter:
    """Runs a program, and notes when each of its parts begins and how it ends."""

    def __init__(self, step):
        self.step, self.trace, self.waiting, self.errors, self.tasks = step, [], set(), {}, []
        self.lock, self.semaphore, self.queue = asyncio.Lock(), asyncio.Semaphore(2), asyncio.Queue()

    async def main(self, program):
        self.spawn(("step", "background", None, None))  # a run must always wait for a step
        await self.run(program)

    def spawn(self, node):
        self.tasks.append(asyncio.create_task(self.run(node)))
        self.tasks[-1].add_done_callback(lambda task: task.cancelled() or task.exception())
        return self.tasks[-1]

    async def run(self, node):
        kind, number, first, second = node
        self.trace.append((number, "begins"))
        try:
            await (self.leaf(kind, number) if first is None else self.branch(kind, number, first, second))
        except BaseException as error:
            self.trace.append((number, "canceled" if isinstance(error, asyncio.CancelledError) else "failed"))
            self.errors[number] = error
            raise
        else:
            self.trace.append((number, "returns"))
        finally:
            self.waiting.discard(number)

    async def leaf(self, kind, number):
        self.waiting.add(number)
        if kind == "step":
            await self.step(str(number))
        elif kind == "sleep":
            await asyncio.sleep(seconds_of(number))
        elif kind == "future":
            await asyncio.get_running_loop().create_future()
        elif kind == "queue":
            await self.queue.get()
        elif kind == "put":
            self.queue.put_nowait(number)
        elif kind == "condition":
            async with (condition := asyncio.Condition()):
                await condition.wait()
        else:
            async for _ in self.items(number):
                pass

    async def items(self, number):
        yield await self.step(str(number))

    async def branch(self, kind, number, first, second):
        if kind in ("lock", "semaphore"):
            async with getattr(self, kind):
                await self.run(first)
        elif kind == "finally":
            try:
                await self.run(first)
            finally:
                await self.run(second)
        elif kind == "catch":
            try:
                await self.run(first)
            except asyncio.CancelledError, q.StepFailed:
                await self.run(second)
        elif kind in ("gather", "gather_all"):
            await asyncio.gather(self.spawn(first), self.spawn(second), return_exceptions=kind == "gather_all")
        elif kind in ("wait", "race"):
            when = asyncio.ALL_COMPLETED if kind == "wait" else asyncio.FIRST_COMPLETED
            await asyncio.wait([self.spawn(first), self.spawn(second)], return_when=when)
        elif kind == "shield":
            await asyncio.shield(self.spawn(first))
        elif kind == "task":
            await self.spawn(first)
        elif kind == "wait_for":
            await asyncio.wait_for(self.spawn(first), seconds_of(number))
        elif kind == "timeout":
            async with asyncio.timeout(seconds_of(number)):
                await self.run(first)
        elif kind == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(self.run(first))
                await self.run(second)
        else:
            await self.run(first)
            await self.run(second)


def seconds_of(number):
    return 1 + random.Random(number).random()  # no two timers are due at once


class Plain:
    """The program in an ordinary event loop, with the interface of a :class:`ManualRun`."""

    def __init__(self, program):
        self.loop, self.now, self.futures, self.tasks = asyncio.new_event_loop(), START, {}, []
        self.loop.time = lambda: self.now
        self.loop.set_task_factory(self._create_task)
        self.loop.set_exception_handler(lambda loop, context: None)
        self.interpreter = Interpreter(self._step)
        self.main = self.loop.create_task(self.interpreter.main(program))
        self._drain()

    def _create_task(self, loop, coroutine, **options):
        self.tasks.append(asyncio.Task(coroutine, loop=loop, **options))
        return self.tasks[-1]

    async def _step(self, name):
        self.futures[name] = self.loop.create_future()
        await self.futures[name]

    def _drain(self):
        while True:
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()
            if not self.loop._ready:
                return

    @property
    def open(self):
        return [name for name, future in self.futures.items() if not future.done()]

    @property
    def timers(self):
        return sorted(handle.when() for handle in self.loop._scheduled if not handle.cancelled())

    def finish(self, name, error=None):
        future = self.futures[name]
        future.set_result(None) if error is None else future.set_exception(q.StepFailed("it has failed"))
        self._drain()

    def fire(self):
        self.now = self.timers[0]
        self._drain()

    def cancel(self):
        for task in list(self.tasks):
            task.cancel()
        self._drain()

    def close(self):
        while not all(task.done() for task in self.tasks):
            self.cancel()
        self.loop.close()


def play(run, interpreter, seed):
    """Deliver random outcomes and one cancel. Return the trace up to the program's end, and the interrupted leaves."""
    rng, interrupted = random.Random(seed), None
    turns, before = itertools.count(), rng.randrange(4)
    while True:
        if ends := [index for index, event in enumerate(interpreter.trace) if event[0] == 0 and event[1] != "begins"]:
            return interpreter.trace[: ends[0] + 1], interrupted
        choices = sorted(set(run.open) - {"background"}) + ["timer"] * bool(run.timers)
        if interrupted is None and (next(turns) == before or not choices):
            interrupted = set(interpreter.waiting)
            run.cancel()
        elif not choices:
            return list(interpreter.trace), interrupted
        elif (choice := rng.choice(choices)) == "timer":
            run.fire()
        else:
            run.finish(choice, error=FAILED if rng.random() < 0.1 else None)


async def compare(world, program, seed, expected, waits_for_clean_up):
    """Return whether the cancel has ended the run."""
    interpreters = []

    async def script(self):
        self.on_failure(self.do, "undo")
        interpreters.append(Interpreter(self.do))
        await interpreters[-1].main(program)

    with ManualRun(script, world, waits_for_clean_up=waits_for_clean_up) as run:
        trace, interrupted = play(run, interpreters[0], seed)
        assert trace == expected, seed
        assert all(isinstance(interpreters[0].errors[number], q.Canceled) for number in interrupted or ()), seed
        is_canceled = interrupted is not None and trace[-1] == (0, "canceled")
        names = run.finish_all()
        if is_canceled and run.outcome != "stuck" and not run.timers:
            assert (names[-1], run.outcome) == ("undo", "Canceled"), seed
        whole, outcome = list(interpreters[0].trace), run.outcome
        run.reload()
        assert (interpreters[1].trace, run.outcome) == (whole, outcome), seed
        return outcome == "Canceled"


@pytest.mark.parametrize("depth", [2, 3, 4])
@pytest.mark.parametrize("waits_for_clean_up", [False, True])
def test_cancel_does_what_asyncio_does(depth, waits_for_clean_up):
    world, canceled = World(), 0
    for seed in range(PROGRAMS):
        program = generate(random.Random(f"{depth}/{seed}"), itertools.count(), depth)
        plain = Plain(program)
        try:
            expected, _ = play(plain, plain.interpreter, seed)
        finally:
            plain.close()
        canceled += asyncio.run(compare(world, program, seed, expected, waits_for_clean_up))
    assert canceled > PROGRAMS / 3
