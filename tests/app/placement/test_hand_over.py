"""A slot passes from its owner to the next one directly, and calls follow it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.fault_rig import until
from quorate.app.admin import operations
from quorate.app.core.records.slots import CLAIMS
from quorate.app.core.records.wire import HandOver, Message, Reply
from quorate.app.placement.membership import Membership
from quorate.app.running import Running
from quorate.app.runtime import host

SLOTS = 8

app = q.App("passing")


@app.sharded(slots=SLOTS, state="memory")
class Cell(q.Component[str]):
    @q.call
    async def epoch_after(self, seconds: float) -> int:
        await asyncio.sleep(seconds)
        return self.epoch

    @q.call
    async def epoch_while_moving(self) -> int:
        await until(lambda: self._activation.owned.closing)
        return self.epoch


def play(scenario: Callable[[Running, Running, Running], Awaitable[None]]) -> None:
    """Run a scenario with two workers that share the slots, and a caller."""

    async def main() -> None:
        async with (
            quorate.aio.local() as client,
            app.run(client, name="w1") as first,
            app.run(client, name="w2") as second,
            app.connect(client) as caller,
        ):
            assert first.host is not None
            assert second.host is not None
            while not len(first.host.owned) == len(second.host.owned) == SLOTS // 2:
                await first.watcher.change(1.0)
            await scenario(first, second, caller)

    asyncio.run(asyncio.wait_for(main(), 60))


def slot_of(key: str) -> int:
    return app.definitions["Cell"].slot_of(key.encode())


def key_of(worker: Running) -> str:
    """Return a key that the worker owns."""
    assert worker.host is not None
    return next(key for key in map(str, range(1000)) if ("Cell", slot_of(key)) in worker.host.owned)


async def move(key: str, worker: Running) -> None:
    """Change the plan so that a worker should own the slot of a key."""
    await operations.move(worker.client, worker.watcher.table, "Cell", slot_of(key), worker.name)


@pytest.mark.parametrize("parked_max", [host.PARKED_MAX, 0])
def test_calls_follow_a_key_although_their_caller_has_not_seen_its_move(
    parked_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if too many calls wait for the next owner: the others are sent again after a moment."""
    monkeypatch.setattr(host, "PARKED_MAX", parked_max)

    async def scenario(first: Running, second: Running, caller: Running) -> None:
        key = key_of(first)
        cell = Cell.at(key, timeout=30)
        before = await cell.epoch_after(0.0)
        [activation] = first.host.activations()
        await caller.watcher.stop()
        slow = asyncio.ensure_future(cell.epoch_while_moving())
        await until(lambda: any(call.name == "epoch_while_moving" for call in activation.running()))
        waiting = asyncio.ensure_future(cell.epoch_after(0.0))
        await move(key, second)
        assert await slow == before, "a call that runs may finish"
        after = await waiting
        assert after > before
        assert await cell.epoch_after(0.0) == after
        claim = caller.watcher.table.claim("Cell", slot_of(key))
        assert claim is not None
        assert claim.epoch == before

    play(scenario)


@pytest.mark.parametrize("has_old_epoch", [False, True])
def test_worker_refuses_slots_that_the_plan_gives_to_others(has_old_epoch: bool) -> None:
    async def scenario(first: Running, second: Running, caller: Running) -> None:
        assert first.host is not None
        assert second.host is not None
        slot = slot_of(key_of(first))
        epoch = first.host.owned["Cell", slot].epoch
        if has_old_epoch:  # from a session that was lost a moment ago
            second.host.own(("Cell", slot), epoch - 1)
            old = second.host.owned["Cell", slot]
        answered: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        second.membership.receive_slots(HandOver(7, (("Cell", slot, epoch), ("Unknown", 0, 1))), answered.set_result)
        answer = await answered
        assert isinstance(answer, Reply)
        assert msgspec.msgpack.decode(answer.value) == [0, 0]
        if has_old_epoch:
            second.host.disown(old)
        claim = await first.client.get(f"{CLAIMS}Cell/{slot}")
        assert claim is not None
        assert claim.create_revision == epoch

    play(scenario)


def test_joining_worker_does_not_try_names_that_its_table_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    register, tried = Membership._register, []
    monkeypatch.setattr(Membership, "_register", lambda *args: tried.append(args[2].name) or register(*args))

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client), app.run(client), app.run(client):
            assert [name.rpartition("-")[2] for name in tried] == ["1", "2", "3"]

    asyncio.run(asyncio.wait_for(main(), 60))
