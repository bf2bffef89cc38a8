"""The first call of a key waits for its head without a task, and behaves like a call that loads the head itself."""

import asyncio
import gc
import itertools
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Gate, rigged, time_out, until
from quorate import InvalidArgument, NoQuorum, Overloaded, RequestTimeout, Unreachable
from quorate.app.runtime.activation import Activation
from quorate.app.state.store import Address
from quorate.app.stores import cluster


class Plain(q.Component[str]):
    """It has no hook that would load the key."""

    @q.call(idempotent=True)
    async def add(self, amount: int) -> int:
        total = await self.state.get(int, default=0) + amount
        await self.state.put(total)
        return total

    @q.stream
    async def ticks(self) -> AsyncIterator[int]:
        yield 1


async def start(rig, before_load=None, *, remote=True, **options):
    """Return a component whose slot is ready for preloads, and the list of the loads of its key "a"."""
    Cell = rig.app.sharded(slots=1, **options)(type("Cell", (Plain,), {}))
    await rig.start(tapped=True, remote=remote)
    await Cell.at("first", timeout=PATIENCE).add(1)
    loads = []

    async def load(address):
        if address.key == b"a":
            loads.append(address)
            if before_load is not None:
                await before_load()
        return await rig.store.store.load(address)

    rig.store.load = load
    return Cell, loads


@pytest.mark.parametrize("remote", [False, True])
@rigged
async def test_calls_that_arrive_during_the_load_share_it_and_keep_their_order(rig, remote):
    gate = Gate()
    Cell, loads = await start(rig, gate.wait, remote=remote)
    calls = [asyncio.ensure_future(Cell.at("a", timeout=PATIENCE).add(amount)) for amount in (1, 10, 100)]
    await gate.reached()
    await until(lambda: len(rig.worker.host.activations()[-1].running()), 1)  # it has stopped waiting in the queue
    gate.open()
    assert await asyncio.gather(*calls) == [1, 11, 111]
    assert len(loads) == 1


@rigged
async def test_call_finds_the_stored_value_and_the_store_gets_its_room_back(rig):
    Cell, loads = await start(rig, passivate=0.01)
    for total in (1, 2, 3):
        assert await Cell.at("a", timeout=PATIENCE).add(1) == total
        await until(rig.worker.host.activations, [])
    assert len(loads) >= 3
    await until(lambda: rig.worker.host.storage.window.requests, 0)

    def count_activations():
        gc.collect()
        return sum(
            isinstance(one, Activation) and one.environment is rig.worker.host.environment for one in gc.get_objects()
        )

    await until(lambda: count_activations() <= 1)  # the loop that deactivates keys still has its variable


@rigged
async def test_load_that_hangs_ends_with_the_deadline_of_its_call(rig):
    gate = Gate()
    Cell, _ = await start(rig, gate.wait)
    await time_out(lambda timeout: Cell.at("a", timeout=timeout).add(1), lambda: gate.cancellations)
    gate.open()
    assert await Cell.at("a", timeout=PATIENCE).add(10) in (10, 11)  # the last attempt may still have been running
    await until(lambda: rig.worker.host.storage.window.requests, 0)


@rigged
async def test_load_that_hangs_ends_although_its_call_was_canceled_before_its_start(rig, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.UNUSED_PRELOAD_SECONDS", 0.01)
    gate = Gate()
    Cell, _ = await start(rig, gate.wait)
    call = asyncio.ensure_future(Cell.at("a", timeout=25).add(1))
    await gate.reached()
    call.cancel()
    await until(lambda: (gate.cancellations, rig.worker.host.storage.window.requests), (1, 0))


@rigged
async def test_stream_does_not_wait_for_the_head_of_a_patient_call(rig, monkeypatch):
    monkeypatch.setattr("quorate.app.core._core.PRELOAD_SECONDS_MAX", 10 * PATIENCE)
    gate = Gate()
    Cell, _ = await start(rig, gate.wait)
    call = asyncio.ensure_future(Cell.at("a", timeout=1000 * PATIENCE).add(1))
    await gate.reached()
    assert [tick async for tick in Cell.at("a", timeout=PATIENCE).ticks()] == [1]
    gate.open()
    assert await call == 1


@pytest.mark.parametrize("is_late", [False, True])
@rigged
async def test_load_that_fails_is_repeated(rig, is_late):
    errors = [NoQuorum("injected")]

    async def fail_once():
        if errors:
            await until(lambda: not is_late or bool(rig.worker.host.activations()[-1].running()))
            raise errors.pop()

    Cell, loads = await start(rig, fail_once)
    assert await Cell.at("a", timeout=PATIENCE).add(1) == 1
    assert len(loads) == 2


@rigged
async def test_head_that_cannot_be_read_is_reported_and_kept(rig):
    Cell, _ = await start(rig)
    await rig.space.put("state/Cell/a", b"\xc1")
    with pytest.raises(InvalidArgument, match="cannot be read"):
        await Cell.at("a", timeout=PATIENCE).add(1)
    assert (await rig.space.get("state/Cell/a")).value == b"\xc1"


@rigged
async def test_call_takes_effect_once_if_its_slot_moves_during_the_load(rig):
    gate = Gate()
    Cell = rig.app.sharded(slots=1)(type("Cell", (Plain,), {}))
    await rig.start()
    await Cell.at("first", timeout=PATIENCE).add(1)
    store = rig.worker.host.storage.store
    load = store.load

    async def load_later(address):
        await gate.wait()
        return await load(address)

    store.load = load_later
    call = asyncio.ensure_future(Cell.at("a", timeout=PATIENCE).add(1))
    await gate.reached()
    await rig.begin_hand_over()
    gate.open()
    assert [await call, await Cell.at("a", timeout=PATIENCE).add(10)] == [1, 11]


@rigged
async def test_call_with_a_short_timeout_starts_at_once_on_an_idle_key(rig):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Cell(Plain):
        @q.call(idempotent=True, timeout=PATIENCE)
        async def add_patiently(self) -> int:
            return await self.add(1)

    await rig.start(tapped=True, remote=False)
    await Cell.at("first", timeout=PATIENCE).add(1)
    was_running = {}

    async def load(address):
        if address.key != b"first" and (activation := rig.worker.host.owned["Cell", 0].activations.get(address.key)):
            was_running[address.key] = bool(activation.running())
            await gate.wait()
        return await rig.store.store.load(address)

    rig.store.load = load
    for number in itertools.count():  # on a slow machine, the time may be over before the call arrives
        with pytest.raises((Overloaded, RequestTimeout, Unreachable)):
            await Cell.at(str(number), timeout=0.015).add_patiently()
        if was_running:
            break
    gate.open()
    assert all(was_running.values())
    assert await Cell.at(next(iter(was_running)).decode(), timeout=PATIENCE).add(10) == 11


def tap_shared_loads(monkeypatch, space):
    backend = type(space._core.backend)
    get_many, groups = backend.get_many, []
    monkeypatch.setattr(
        backend, "get_many", lambda self, keys, timeout: groups.append(len(keys)) or get_many(self, keys, timeout)
    )
    return groups


@rigged
async def test_loads_share_a_read_but_a_single_one_is_not_held_back(rig, monkeypatch):
    store, groups = cluster.ClusterStore(rig.space), tap_shared_loads(monkeypatch, rig.space)
    keys = [b"%d" % number for number in range(cluster.BUSY_LOADS + cluster.SHARED_LOADS_MAX + 3)]
    versions = {key: await rig.space.put(b"state/Other/" + key, key) for key in keys[1::7]}
    heads = await asyncio.gather(*(store.load(Address("Other", 0, key)) for key in keys))
    assert heads == [(versions[key], key) if key in versions else (0, b"") for key in keys]
    await store.load(Address("Other", 0, b"alone"))
    assert groups == [cluster.SHARED_LOADS_MAX, 3]


@pytest.mark.parametrize("has_time", [True, False])
@rigged
async def test_loads_of_a_failed_shared_read_go_on_alone_while_they_have_time(rig, monkeypatch, has_time):
    store = cluster.ClusterStore(rig.space)
    monkeypatch.setattr(cluster, "BUSY_LOADS", 0)
    monkeypatch.setattr(type(rig.space._core.backend), "get_many", Mock(side_effect=NoQuorum("no leader")))
    monkeypatch.setattr(store, "_timeout", Mock(side_effect=[PATIENCE, PATIENCE if has_time else 0.0, PATIENCE]))
    first, second, canceled = (store.load(Address("Other", 0, key)) for key in (b"a", b"b", b"c"))
    canceled.cancel()
    heads = await asyncio.gather(first, second, return_exceptions=True)
    assert (heads[0], type(heads[1])) == ((0, b""), tuple if has_time else NoQuorum)
    await until(lambda: store._loads_in_flight == 0)
