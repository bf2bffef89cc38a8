"""The first call of a key waits for its head without a task, and behaves like a call that loads the head itself."""

import asyncio
import gc

import pytest

import quorate.app as q
from app.rig import PATIENCE, Gate, rigged, time_out, until
from quorate import InvalidArgument, NoQuorum
from quorate.app.hosting.activation import Activation


class Plain(q.Component[str]):
    """It has no hook that would load the key."""

    @q.call(idempotent=True)
    async def add(self, amount: int) -> int:
        total = await self.state.get(int, default=0) + amount
        await self.state.put(total)
        return total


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
    await until(lambda: rig.worker.host._storage.window.requests, 0)

    def count_activations():
        gc.collect()
        return sum(
            isinstance(one, Activation) and one.facilities is rig.worker.host.facilities for one in gc.get_objects()
        )

    await until(lambda: count_activations() <= 1)  # the loop that deactivates keys still has its variable


@rigged
async def test_load_that_hangs_ends_with_the_deadline_of_its_call(rig):
    gate = Gate()
    Cell, _ = await start(rig, gate.wait)
    await time_out(lambda timeout: Cell.at("a", timeout=timeout).add(1), lambda: gate.cancellations)
    gate.open()
    assert await Cell.at("a", timeout=PATIENCE).add(10) == 10
    await until(lambda: rig.worker.host._storage.window.requests, 0)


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
    store = rig.worker.host._storage.store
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
