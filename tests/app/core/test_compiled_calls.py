"""The compiled path of a call behaves as the coroutines and tasks that it replaces, on every Python."""

import asyncio
import contextvars
import dataclasses
import enum
import gc
import inspect
import logging
import math
import subprocess
import sys
import time
import traceback
import tracemalloc

import msgspec
import pytest

import quorate.app as q
from app.support.fault_rig import Counter, Gate, rigged, until
from app.support.frame_fuzzer import fuzz
from quorate import Unreachable
from quorate.app.core._core import PART_BYTES
from quorate.app.core.records.slots import claim_key
from quorate.app.core.records.wire import Call
from quorate.app.model.context import current
from quorate.app.state.store import Address, Commit
from quorate.app.stores import cluster
from quorate.client.flow import Pause


def test_frame_parser_survives_damaged_streams(monkeypatch):
    monkeypatch.setattr(logging.getLogger("quorate.app"), "disabled", True)
    assert 50 < asyncio.run(fuzz(seed=1, count=30)) < 300


@rigged
async def test_calls_reads_and_writes_are_real_coroutines(rig):
    @rig.app.sharded()
    class Cell(q.Component[str]):
        @q.call(idempotent=True)
        async def pair(self) -> tuple[int, int]:
            assert inspect.iscoroutinefunction(self.state.get)
            write = self.state.put(1)
            assert inspect.iscoroutine(write)
            await asyncio.create_task(write)
            return await self.state.get(int, default=0), 2  # StopIteration would unpack a tuple

        @q.read
        async def nothing(self) -> None: ...

    await rig.start()
    assert inspect.iscoroutine(call := Cell.at("a", timeout=60).pair())
    assert await asyncio.create_task(call) == (1, 2)
    assert await Cell.at("a", timeout=60).nothing() is None
    with pytest.warns(RuntimeWarning, match="never awaited"):
        Cell.at("a").pair()


@pytest.mark.parametrize("remote", [False, True])
@rigged
async def test_first_step_has_a_task_that_stays_and_variables_of_its_own(rig, remote):
    variable, kept = contextvars.ContextVar("variable", default="clean"), []

    @rig.app.sharded()
    class Probe(q.Component[str]):
        @q.call
        async def look(self, waits: bool) -> bool:
            task, before = asyncio.current_task(), variable.get()
            variable.set("used")
            if waits:
                await asyncio.sleep(0)
                await asyncio.sleep(0.001)
            assert inspect.getcoroutinestate(task.get_coro()) == inspect.CORO_RUNNING
            return (before, variable.get(), asyncio.current_task()) == ("clean", "used", task)

        @q.call
        async def keep_task(self) -> None:
            kept.append(asyncio.current_task())

        @q.call
        async def cancel_kept_task(self) -> bool:
            kept.pop().cancel()
            await asyncio.sleep(0.001)
            return True

        @q.call
        async def cancel_own_task(self) -> str:
            asyncio.current_task().cancel()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                return "cancelled"

    await rig.start(remote=remote)
    probe = Probe.at("a", timeout=60)
    assert [await probe.look(waits) for waits in (False, False, True, False, True)] == [True] * 5
    await probe.keep_task()
    assert await probe.cancel_kept_task()
    assert await probe.cancel_own_task() == "cancelled"


@rigged
async def test_tracebacks_end_at_the_line_of_the_user(rig, caplog):
    @rig.app.sharded()
    class Faulty(q.Component[str]):
        @q.call(idempotent=True)
        async def divide(self) -> float:
            return 1 / await self.state.get(int, default=0)

    await rig.start()
    with pytest.raises(Exception, match="ZeroDivisionError") as raised:
        await Faulty.at("a", timeout=60).divide()
    assert "return 1 / await self.state.get(int, default=0)" in caplog.text
    frames = traceback.extract_tb(raised.value.__traceback__)
    assert frames[0].line == 'await Faulty.at("a", timeout=60).divide()'
    assert len(frames) <= 6


@rigged
async def test_calls_leave_no_garbage_and_no_memory_behind(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.read
        async def linger(self) -> None:
            await gate.wait()

    async def work():
        for number in range(100):
            await asyncio.gather(Cart.at("a").add(1), Cart.at("b").add(1), Cart.at("a").peek(), Cart.at("a").get())
            if number % 10 == 0:
                arrivals, lingering = gate.arrivals, asyncio.ensure_future(Cart.at("c").linger())
                await gate.reached(arrivals + 1)
                lingering.cancel()
        await until(lambda: gate.cancellations, gate.arrivals)

    def count_core_objects():
        kinds = ("Incoming", "Outgoing", "Spare", "Batch", "Changes")
        return sum(type(one).__name__ in kinds for one in gc.get_objects())

    await rig.start()
    await work()
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        objects = count_core_objects()
        await work()
        assert count_core_objects() - objects <= 20  # 400 calls have needed no collection
        gc.collect()
        traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/quorate/app/*")]).traces
        assert len(traces) < 200
    finally:
        tracemalloc.stop()
        gc.enable()


class Names(str, enum.Enum):  # noqa: UP042  # its str() differs from its value
    CELL = "Cell"

    def __str__(self):
        return self.value


@dataclasses.dataclass
class Picky:
    number: int

    def __post_init__(self):
        if current.get() is None:  # only in the caller
            next(iter(()))


@rigged
async def test_unusual_classes_and_values_behave_as_in_python(rig):
    tasks = []

    @dataclasses.dataclass(slots=True)  # replaces the class by a copy
    @rig.app.sharded(name=Names.CELL)
    class Cell(q.Component[str]):
        @q.call
        async def write(self) -> int:
            self.state.attempted_writes = 2**31 - 1
            await self.state.map("items", int).put("a", 1)
            tasks.append(asyncio.current_task())
            return 1

        @q.read
        async def picky(self) -> Picky:
            return Picky(1)

    await rig.start()
    assert await Cell.at("a", timeout=60).write() == 1
    with pytest.raises(RuntimeError, match="StopIteration"):
        await Cell.at("a", timeout=60).picky()
    await tasks[0]
    assert inspect.getcoroutinestate(tasks[0].get_coro()) == inspect.CORO_CLOSED
    with pytest.raises(RuntimeError, match="cannot reuse"):
        tasks[0].get_coro().send(None)


@rigged
async def test_method_that_cancels_its_own_task_and_returns_spares_the_next_call(rig):
    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        @q.call
        async def work(self, cancels: bool) -> bool:
            if cancels:
                return asyncio.current_task().cancel()
            await asyncio.sleep(0)
            return True

    await rig.start()
    for _ in range(3):  # the first call of each round uses up the spare task
        calls = [Cell.at(key, timeout=60).work(key == "b") for key in "abc"]
        assert await asyncio.gather(*calls) == [True] * 3


@rigged
async def test_compiled_code_follows_a_clock_that_a_test_has_replaced(rig, monkeypatch):
    @rig.app.sharded(slots=1)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def pass_on(self) -> int:
            return await Cart.at("inner").add(1)

    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 100_000)  # as freezegun does with tick=True
    await rig.start()
    assert await Cart.at("outer").pass_on() == 1


@rigged
async def test_key_goes_on_after_an_unexpected_error_in_the_cluster_store(rig, monkeypatch):
    Cart = rig.app.sharded(slots=1)(type("Cart", (Counter,), {}))
    await rig.start()
    errors, fence = [MemoryError()], cluster._fence

    def fail_once(*claim):
        if errors:
            raise errors.pop()
        return fence(*claim)

    monkeypatch.setattr(cluster, "_fence", fail_once)
    assert [await Cart.at("a", timeout=10).add(1), await Cart.at("a").add(1), errors] == [1, 2, []]


@rigged
async def test_store_may_have_no_limits(rig):
    Cart = rig.app.sharded(slots=1)(type("Cart", (Counter,), {}))
    await rig.start(tapped=True)
    rig.store.value_max = rig.store.entries_max = float("inf")
    assert await asyncio.gather(Cart.at("a").add(1), Cart.at("a", idempotency_key="k").add(1)) in ([1, 2], [2, 1])


@pytest.mark.parametrize("id", [200, 2**31 - 1, 2**31, 2**63])
@pytest.mark.parametrize("size", [0, PART_BYTES - 19, PART_BYTES - 18, PART_BYTES])
@rigged
async def test_reply_of_any_id_and_size_arrives(rig, id, size):
    @rig.app.sharded(slots=1)
    class Source(q.Component[str]):
        @q.read
        async def read(self, size: int) -> bytes:
            return b"x" * size

    await rig.start()
    reference = Source.at("a", timeout=60)
    for _ in range(2):  # the second call finds the connection open, and remembers it
        await reference.read(0)
    [peer], future = reference.caller._peers.by_worker.values(), asyncio.Future()
    peer._calls[id] = (future, math.inf)
    epoch = rig.worker.host.owned["Source", 0].epoch
    peer.channel.send(Call(id, "Source.read", b"a", 0, epoch, 60.0, msgspec.msgpack.encode([size])))
    reply = await future
    assert (reply.id, msgspec.msgpack.decode(reply.value), reply.is_open) == (id, b"x" * size, False)


@rigged
async def test_commit_does_not_wait_long_behind_a_transaction_that_hangs(rig, monkeypatch):
    store, transact, held = cluster.ClusterStore(rig.space), cluster.ClusterStore._transact, []

    def hang_if_large(store, group):
        while len(group) >= cluster.BUSY_COMMITS and held:
            yield Pause(0.005)
        return (yield from transact(store, group))

    epoch = await rig.space.put(claim_key("Cell", 0), b"")
    monkeypatch.setattr(cluster.ClusterStore, "_transact", hang_if_large)
    held.append(True)

    def commit(name):
        return store.commit(Commit(Address("Cell", 0, name), epoch, 0, b"head", [], False))

    first, *others = [commit(b"%d" % number) for number in range(1 + cluster.BUSY_COMMITS)]
    await first
    assert await commit(b"late")
    assert not any(future.done() for future in others)
    held.clear()
    assert all(await asyncio.gather(*others))


@rigged
async def test_full_group_is_sent_to_an_idle_store_before_the_pass_of_the_loop_ends(rig, monkeypatch):
    store, start, groups = cluster.ClusterStore(rig.space), cluster.ClusterStore._start, []
    epoch = await rig.space.put(claim_key("Cell", 0), b"")

    def commit(prefix, count):
        keys = [b"%b %d" % (prefix, number) for number in range(count)]
        return [store.commit(Commit(Address("Cell", 0, key), epoch, 0, b"head", [], False)) for key in keys]

    await asyncio.gather(*commit(b"busy", 3))
    monkeypatch.setattr(cluster.ClusterStore, "_start", lambda *given: (groups.append(len(given[1])), start(*given)))
    commits = commit(b"next", 3 * cluster.FULL_COMMITS)
    assert groups == [cluster.FULL_COMMITS]
    assert all(await asyncio.gather(*commits))
    assert groups == [cluster.FULL_COMMITS, 2 * cluster.FULL_COMMITS]


@pytest.mark.parametrize("load_fails", [False, True])
@rigged
async def test_call_starts_without_the_head_if_its_load_takes_long(rig, monkeypatch, load_fails):
    @rig.app.sharded(slots=1)
    class Cell(q.Component[str]):
        @q.call(idempotent=True)
        async def add(self) -> int:
            await self.state.put(total := await self.state.get(int, default=0) + 1)
            return total

    await rig.start()
    await Cell.at("warm", timeout=60).add()
    slow_load, activations = asyncio.Future(), rig.worker.host.owned["Cell", 0].activations
    with monkeypatch.context() as patch:
        patch.setattr(cluster.ClusterStore, "load", lambda store, address: slow_load)
        call = asyncio.ensure_future(Cell.at("cold", timeout=60).add())
        await until(lambda: b"cold" in activations and bool(activations[b"cold"]._running))  # its deadline is watched
    assert not call.done()
    if load_fails:
        slow_load.set_exception(Unreachable("no node answers"))
    else:
        slow_load.set_result((0, b""))
    assert await call == 1
    assert await Cell.at("cold", timeout=60).add() == 2


def test_child_process_does_not_repeat_the_message_ids_of_its_parent():
    program = (
        "import os; from quorate.app.core._core import new_message_id as new_id; new_id(); child = os.fork(); "
        "os.write(1, ''.join(new_id() + ' ' for _ in range(80)).encode()); child and os.wait()"
    )
    ids = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout.split()
    assert len(set(ids)) == 160
    assert {len(id) for id in ids} == {24}


@rigged
async def test_name_may_be_a_member_of_an_enum_that_is_formatted_with_its_class(rig):
    names = enum.Enum("Names", {"ORDER": "Order"}, type=str)

    @rig.app.workflow(name=names.ORDER, slots=1)
    class Order(q.Workflow[int, int]):
        async def run(self, number: int) -> int:
            return number

    await rig.start()
    assert await Order.at("a", timeout=60).execute(1) == 1
