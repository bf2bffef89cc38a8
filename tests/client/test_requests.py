"""The compiled path of a request: how tasks are resumed, when their requests leave, and which failures are retried."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate import op
from quorate._process.system import wait_readable
from quorate.api.aio_node import client_of
from quorate.client.flow import Flow, Pause, run
from quorate.client.native import NativeBackend
from quorate.client.runner import AsyncRunner
from quorate.engine._engine import PendingReply
from quorate.engine.messages import key_query
from quorate.errors import ConfigError, ConnectionLost, InvalidArgument, NoQuorum, NotLeader, Rejected, RequestTimeout
from quorate.limits import KEY_BYTES_MAX

LONG = 60.0


@pytest.fixture(scope="module")
def node() -> Iterator[quorate.Node]:
    with quorate.Node("a", members={"a": "127.0.0.1:0"}, durability="memory") as running:
        running.wait_ready(LONG)
        yield running


def connect(node: quorate.Node) -> Any:
    return quorate.aio.connect(f"quorate://{node.address}", timeout=LONG)


class HeldReplies:
    """Long polls that end while the event loop is blocked, so that one delivery has all their answers."""

    def __init__(self, client: quorate.aio.Client) -> None:
        self.client = client
        self.runner: AsyncRunner = client._runner._waker
        self.revision = 0
        self.replies: list[PendingReply] = []

    async def start(self, *continuations: Callable[[], Any]) -> list[asyncio.Task[Any]]:
        """Start a task for each continuation, which it calls as soon as it has its answer."""
        self.revision = await self.client.put("held", b"")

        async def wait(continuation: Callable[[], Any]) -> Any:
            await self.runner.run(self._poll())
            return continuation()

        tasks = [asyncio.ensure_future(wait(continuation)) for continuation in continuations]
        await asyncio.sleep(0)
        return tasks

    def _poll(self) -> Flow[Any]:
        key = b"held/%d" % len(self.replies)
        poll = self.client._core.backend.events(key, key + b"\0", self.revision, False, LONG)
        reply = next(poll)  # the flow must live on, or it withdraws its request
        assert isinstance(reply, PendingReply)
        self.replies.append(reply)
        return (yield reply)

    def answer(self, node: quorate.Node) -> None:
        """End the polls in order, and block the event loop until their answers wait for it."""
        for number, reply in enumerate(self.replies):
            node.client().put(f"held/{number}", b"")
            reply.wait(LONG)
        # The engine handles this request after it has queued the last answer.
        run(self.client._core.backend.barrier(LONG))
        assert self.runner._answers is not None
        assert wait_readable([self.runner._answers.completions.fd], LONG)


@pytest.mark.parametrize("debug", [False, True])
def test_tasks_keep_their_identity_and_context_variables(node: quorate.Node, debug: bool) -> None:
    variable: contextvars.ContextVar[int] = contextvars.ContextVar("variable")

    async def work(client: quorate.aio.Client, number: int) -> None:
        task, key = asyncio.current_task(), f"identity/{number}"
        variable.set(number)
        revision = await client.put(key, b"%d" % number)
        row = await client.get(key)
        assert row is not None
        assert (row.value, row.mod_revision) == (b"%d" % number, revision)
        assert await client.transaction().when(op.exists(key)).then(op.put(key, b"")).commit()
        assert await client.delete(key)
        assert (await client.get(key), asyncio.current_task(), variable.get()) == (None, task, number)

    async def main() -> None:
        async with connect(node) as client:
            await asyncio.gather(*(work(client, number) for number in range(600)))

    asyncio.run(main(), debug=debug)


@pytest.mark.parametrize("debug", [False, True])
def test_flow_without_a_task_keeps_its_variables_and_ends_with_its_client(node: quorate.Node, debug: bool) -> None:
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable")

    def flow(backend: Any, seen: asyncio.Queue[Any]) -> Flow[None]:
        yield Pause(0.0)
        row = yield from backend.get(b"launched", False, LONG)
        seen.put_nowait((row.value, variable.get()))
        try:
            yield next(backend.events(b"never", b"never\0", row.mod_revision, False, LONG))
        except quorate.QuorateError:
            seen.put_nowait(("closed", variable.get()))

    async def main() -> None:
        seen = asyncio.Queue[Any]()
        async with connect(node) as client:
            await client.put("launched", b"1")
            variable.set("at the launch")
            client._runner.launch(flow(client._core.backend, seen))
            variable.set("later")
            assert await seen.get() == (b"1", "at the launch")
        assert await seen.get() == ("closed", "at the launch")

    asyncio.run(main(), debug=debug)


def test_public_methods_return_native_coroutines(node: quorate.Node) -> None:
    async def main() -> None:
        async with connect(node) as client:
            transaction = client.transaction().then(op.put("k", b""))
            for call in client.put("k", b""), client.get("k"), client.delete("k"), transaction.commit():
                assert inspect.iscoroutine(call)
                await call

    asyncio.run(main())


@pytest.mark.parametrize("debug", [False, True])
def test_one_delivery_resumes_its_tasks_in_order(node: quorate.Node, debug: bool) -> None:
    order: list[str] = []

    def first() -> None:
        order.append("first")
        asyncio.get_running_loop().call_soon(order.append, "scheduled")

    async def main() -> None:
        async with connect(node) as client:
            held = HeldReplies(client)
            tasks = await held.start(first, lambda: order.append("second"))
            held.answer(node)
            await asyncio.gather(*tasks)

    asyncio.run(main(), debug=debug)
    assert order == ["first", "second", "scheduled"]


@pytest.mark.parametrize(("debug", "is_nestable"), [(False, False), (True, False), (False, True)])
def test_task_is_resumed_by_the_delivery_itself_unless_the_loop_is_debugged_or_nestable(
    node: quorate.Node, debug: bool, is_nestable: bool
) -> None:
    def callback() -> str:
        """Return the name of the callback that the event loop is running."""
        handle = next(frame for frame in inspect.stack(0) if frame.function == "_run").frame.f_locals["self"]
        return str(getattr(handle._callback, "__name__", ""))

    async def main() -> str:
        if is_nestable:
            vars(asyncio.get_running_loop())["_nest_patched"] = True  # the mark of nest_asyncio
        async with connect(node) as client:
            held = HeldReplies(client)
            [task] = await held.start(callback)
            held.answer(node)
            return str(await task)

    assert (asyncio.run(main(), debug=debug) == "deliver") is not (debug or is_nestable)


def test_task_can_cancel_another_one_of_the_same_delivery(node: quorate.Node) -> None:
    async def main() -> None:
        async with connect(node) as client:
            held = HeldReplies(client)
            tasks: list[asyncio.Task[Any]] = await held.start(lambda: tasks[1].cancel(), lambda: 2, lambda: 3)
            held.answer(node)
            await asyncio.wait(tasks)
            assert (tasks[0].result(), tasks[1].cancelled(), tasks[2].result()) == (True, True, 3)

    asyncio.run(main())


def test_answers_of_a_delivery_survive_the_closing_of_the_runner(node: quorate.Node) -> None:
    async def main() -> None:
        async with connect(node) as client:
            held = HeldReplies(client)
            tasks = await held.start(held.runner.close, lambda: 2)
            held.answer(node)
            assert await asyncio.gather(*tasks) == [None, 2]

    asyncio.run(main())


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_answers_of_a_delivery_survive_an_interrupt(node: quorate.Node, kind: type[BaseException]) -> None:
    def interrupt() -> None:
        raise kind

    async def open_client() -> Any:
        return await connect(node)

    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(open_client())
    try:
        held = HeldReplies(client)

        async def start() -> list[asyncio.Task[Any]]:
            return await held.start(interrupt, lambda: 2)

        tasks = loop.run_until_complete(start())
        held.answer(node)
        with pytest.raises(kind):
            loop.run_forever()
        assert isinstance(tasks[0].exception(), kind)
        assert loop.run_until_complete(asyncio.wait_for(tasks[1], LONG)) == 2
    finally:
        loop.run_until_complete(client.close())
        loop.close()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("place", ["thread", "child"])
def test_another_event_loop_is_refused_during_a_delivery(node: quorate.Node, place: str) -> None:
    def is_refused(client: quorate.aio.Client) -> bool:
        try:
            asyncio.run(asyncio.wait_for(client.get("k"), LONG))
        except ConfigError as error:
            return "another event loop" in str(error)
        return False

    def use_elsewhere(client: quorate.aio.Client) -> bool:
        if place == "thread":
            with ThreadPoolExecutor(1) as pool:
                return pool.submit(is_refused, client).result()
        if (pid := os.fork()) == 0:
            code = 1
            try:
                code = 0 if is_refused(client) else 1
            finally:
                os._exit(code)
        return os.waitpid(pid, 0)[1] == 0

    async def main() -> None:
        async with connect(node) as client:
            held = HeldReplies(client)
            [task] = await held.start(lambda: use_elsewhere(client))
            held.answer(node)
            assert await task

    asyncio.run(main(), debug=False)


def test_closed_client_does_not_use_its_shared_session(node: quorate.Node) -> None:
    async def main() -> None:
        async with connect(node) as client:
            await client.put("k", b"")
        for call in client.put("k", b""), client.get("k"), client.delete("k"):
            with pytest.raises(Rejected, match="closed"):
                await call

    asyncio.run(main())


class ScriptedEngine(NativeBackend):
    """A backend whose engine answers each request with the next item of a script."""

    MISSING_KEY = bytes(9)

    def __init__(self, *script: Exception | bytes) -> None:
        super().__init__()
        self.script = list(script)
        self.timeouts: list[float] = []
        self.bodies: list[bytes] = []

    def _engine(self) -> Any:
        return self

    def ask(self, kind: int, body: bytes, timeout: float) -> ScriptedEngine:
        self.timeouts.append(timeout)
        self.bodies.append(body)
        return self

    def wait(self) -> tuple[int, bytes]:
        answer = self.script.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return 1, answer


@pytest.mark.parametrize("error", [NotLeader("moved"), NoQuorum("none"), ConnectionLost("lost")], ids=repr)
def test_get_is_repeated_within_its_timeout(error: Exception) -> None:
    backend = ScriptedEngine(error, error, ScriptedEngine.MISSING_KEY)
    assert run(backend.get(b"k", False, LONG)) is None
    assert LONG == backend.timeouts[0] > backend.timeouts[1] > backend.timeouts[2]


@pytest.mark.parametrize(("error", "timeout"), [(NoQuorum("none"), 0.0), (RequestTimeout("late"), LONG)], ids=repr)
def test_get_is_not_repeated_without_time_or_after_other_errors(error: Exception, timeout: float) -> None:
    with pytest.raises(type(error)):
        run(ScriptedEngine(error, ScriptedEngine.MISSING_KEY).get(b"k", False, timeout))


def test_get_many_returns_the_rows_in_the_order_of_the_keys(node: quorate.Node) -> None:
    keys = [b"many/%d" % number for number in range(100)]
    with quorate.connect(f"quorate://{node.address}", timeout=LONG) as client:
        client.put_many({key: key for key in keys[::3]})
        backend = client._core.backend
        assert isinstance(backend, NativeBackend)
        rows = run(backend.get_many(keys, LONG))
    assert [row and row.value for row in rows] == [key if key in keys[::3] else None for key in keys]


@pytest.mark.parametrize("local", [False, True])
def test_get_sends_the_query_of_the_protocol(local: bool) -> None:
    for key in b"k", b"\xff" * 300, bytes(KEY_BYTES_MAX):
        backend = ScriptedEngine(ScriptedEngine.MISSING_KEY)
        run(backend.get(key, local, LONG))
        assert backend.bodies == [key_query(key, local=local)]
    with pytest.raises(InvalidArgument, match="too long"):
        run(ScriptedEngine().get(bytes(KEY_BYTES_MAX + 1), local, LONG))


def test_get_reports_an_answer_that_cannot_be_decoded() -> None:
    with pytest.raises(ConnectionLost, match="invalid answer from the node"):
        run(ScriptedEngine(b"short").get(b"k", False, LONG))


def test_write_without_time_says_so(node: quorate.Node) -> None:
    with node.client() as client:
        for _ in range(2):  # before and after its session is open
            with pytest.raises(quorate.NotHappened, match="the timeout ended before the request could be sent"):
                client.put("k", b"v", timeout=0)
            client.put("k", b"v", timeout=60)


@pytest.mark.parametrize("read", ["get", "range", "count"])
def test_local_reads_let_other_tasks_run(node: quorate.Node, read: str) -> None:
    async def body() -> None:
        async with client_of(node) as client:
            await client.put("k", b"v", timeout=60)
            await client.get("k", consistency="local", timeout=60)
            other = asyncio.ensure_future(asyncio.sleep(0))
            for _ in range(5000):
                await getattr(client, read)("k", consistency="local")
            assert other.done()

    asyncio.run(body())
