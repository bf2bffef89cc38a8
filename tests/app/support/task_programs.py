"""Generated programs that use their asyncio task in many ways, and write down all that they observe.

A program is a list of statements. What it observes depends only on the order of its own callbacks, never on time.
"""

import asyncio
import contextlib
import contextvars
import weakref

import anyio

variable = contextvars.ContextVar("variable", default="clean")
factory_mark = contextvars.ContextVar("factory_mark", default=None)
"""A list of each task's own, if a factory sets one. Sentry's factory keeps the user of a request in this way."""
_by_task = weakref.WeakKeyDictionary()

SIMPLE = [
    "pause", "await_result", "await_error", "await_done", "cancel", "cancel_soon", "cancel_then_resolve",
    "resolve_then_cancel", "cancel_future", "set_variable", "name", "attribute", "weak_key", "callback", "mark", "look",
    "child",
]  # fmt: skip
BLOCKS = ["catch", "catch", "reset_variable", "scope", "scope_soon", "move_on", "shielded_scope", "anyio_group"]
SIMPLE += ["uncancel", "cancel_and_uncancel"]
BLOCKS += ["timeout", "task_group"]
QUICK = ["await_done", "set_variable", "name", "attribute", "weak_key", "callback", "mark", "look"]
"""A program of only these ends in its first step."""


def generate(random, depth=0):
    """Return a program."""
    if not depth and random.random() < 0.3:
        return [(random.choice(QUICK), []) for _ in range(random.randint(1, 2))]
    return [
        (random.choice(BLOCKS), generate(random, depth + 1))
        if depth < 2 and random.random() < 0.4
        else (random.choice(SIMPLE), [])
        for _ in range(random.randint(1, 4))
    ]


class Execution:
    """One execution of a program. ``trace`` is complete when ``ended`` is set."""

    def __init__(self, program):
        self.program, self.trace, self.ended = program, [], asyncio.Event()
        self._count = 0

    async def run(self):
        self.loop = asyncio.get_running_loop()
        await self.look()
        await self.catch(self.program)
        await self.look()
        if any(name not in QUICK for name, _ in self.program):
            for _ in range(4):  # a cancel that is still under way must not hit the code that has called the program
                await self.catch([("rest", [])])
        if ("callback", "added") not in self.trace:
            self.ended.set()

    async def block(self, statements):
        for name, body in statements:
            self.trace.append(name)
            await (getattr(self, name)(body) if body else getattr(self, name)())

    def _message(self):
        self._count += 1
        return f"message {self._count}"

    async def _await_after(self, *actions):
        future, task = self.loop.create_future(), asyncio.current_task()

        def act():
            for action in actions:
                action(future, task)
                self.trace.append(("future is", future.done(), future.cancelled()))

        self.loop.call_soon(act)
        self.trace.append(("result", await future))

    def _resolve(self, future, task):
        if not future.done():
            future.set_result(1)

    def _cancel(self, future, task):
        task.cancel(self._message())

    # Statements

    async def rest(self):
        await asyncio.sleep(0)

    async def pause(self):
        self.loop.call_soon(lambda: self.loop.call_soon(self.trace.append, "two turns"))
        await asyncio.sleep(0)

    async def await_result(self):
        await self._await_after(self._resolve, lambda *_: self.loop.call_soon(self.trace.append, "next turn"))

    async def await_error(self):
        with contextlib.suppress(KeyError):
            await self._await_after(lambda future, _: future.done() or future.set_exception(KeyError()))

    async def await_done(self):
        (future := self.loop.create_future()).set_result(1)
        await future

    async def cancel(self):
        asyncio.current_task().cancel(self._message())

    async def cancel_soon(self):
        self.loop.call_soon(asyncio.current_task().cancel, self._message())

    async def cancel_then_resolve(self):
        await self._await_after(self._cancel, self._resolve)

    async def resolve_then_cancel(self):
        await self._await_after(self._resolve, self._cancel)

    async def cancel_future(self):
        await self._await_after(lambda future, _: future.cancel(self._message()))

    async def uncancel(self):
        self.trace.append(asyncio.current_task().uncancel())

    async def cancel_and_uncancel(self):
        await self.cancel()
        await self.uncancel()

    async def set_variable(self):
        variable.set(self._message())

    async def name(self):
        asyncio.current_task().set_name("named")

    async def attribute(self):
        asyncio.current_task().request = "set"

    async def weak_key(self):
        _by_task[asyncio.current_task()] = "set"

    async def callback(self):
        if ("callback", "added") not in self.trace:
            self.trace.append(("callback", "added"))
            asyncio.current_task().add_done_callback(self._note_end)

    def _note_end(self, task):
        self.trace.append(("task ended", task.cancelled()))
        self.ended.set()

    async def mark(self):
        if (marks := factory_mark.get()) is not None:
            marks.append("used")

    async def look(self):
        task = asyncio.current_task()
        self.trace.append({
            "variable": variable.get(),
            "in the task's context": task.get_context().get(variable),
            "marks": factory_mark.get() and list(factory_mark.get()),
            "is named": task.get_name() == "named",
            "attribute": getattr(task, "request", None),
            "weak key": _by_task.get(task),
            "cancelling": task.cancelling(),
            "is listed": task in asyncio.all_tasks(),
        })  # fmt: skip

    async def child(self):
        child = asyncio.create_task(self.look())
        self.trace.append("child created")
        await child

    # Blocks

    async def catch(self, body):
        try:
            await self.block(body)
        except asyncio.CancelledError as error:
            self.trace.append(("canceled", [str(text).partition(" via ")[0] for text in error.args]))
        except Exception as error:
            self.trace.append(("raised", type(error).__name__))

    async def reset_variable(self, body):
        token = variable.set(self._message())
        try:
            await self.block(body)
        finally:
            variable.reset(token)

    async def _in_scope(self, scope, body, cancel=None):
        with scope:
            if cancel is not None:
                cancel()
            await self.block(body)
        self.trace.append(("scope caught", scope.cancelled_caught))

    async def scope(self, body):
        await self._in_scope(scope := anyio.CancelScope(), body, scope.cancel)

    async def scope_soon(self, body):
        await self._in_scope(scope := anyio.CancelScope(), body, lambda: self.loop.call_soon(scope.cancel))

    async def move_on(self, body):
        await self._in_scope(anyio.CancelScope(deadline=0), body)

    async def shielded_scope(self, body):
        await self._in_scope(anyio.CancelScope(shield=True), body)

    async def timeout(self, body):
        async with asyncio.timeout(-1):
            await self.block(body)

    async def _fail(self):
        await self.look()
        await asyncio.sleep(0)
        raise KeyError

    async def task_group(self, body):
        async with asyncio.TaskGroup() as group:
            group.create_task(self._fail())
            await self.block(body)

    async def anyio_group(self, body):
        async with anyio.create_task_group() as group:
            group.start_soon(self.look)
            self.trace.append("started in the group")
            await self.block(body)
