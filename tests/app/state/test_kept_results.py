"""The results of idempotent calls share the head of their key with its value, and must not crowd the value out."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec
import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, rigged, time_out, until
from quorate import ConnectionLost, Rejected
from quorate.app.admin.connection import open_admin
from quorate.app.admin.requests import Write
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.wire import Call
from quorate.app.state.store import Address


def declare_scanner(rig, pipeline=False):
    @rig.app.sharded(slots=1, pipeline=pipeline)
    class Scanner(q.Component[str]):
        runs = 0

        @q.call(idempotent=True)
        async def scan(self) -> bytes:
            Scanner.runs += 1
            await self.state.put(b"")
            return bytes([Scanner.runs]) * 200_000

        @q.call(idempotent=True)
        async def store(self, size: int) -> None:
            await self.state.put(bytes(size))

        @q.call
        async def store_plainly(self, size: int) -> None:
            await self.state.put(bytes(size))

        @q.call
        async def clear_maps(self, count: int) -> None:
            for number in range(count):
                await self.state.map(f"{number:0100}", int).clear()

        @q.read
        async def size(self) -> int:
            return len(await self.state.get(bytes, default=b""))

    return Scanner


async def scan_as_other_caller(Scanner, number, lowest):
    reference = Scanner.at("a", timeout=PATIENCE)
    method = reference.definition.methods["scan"]
    call = Call(0, method.path, b"a", 0, 0, PATIENCE, b"\x90", idempotency_key=("other", number, lowest))
    return msgspec.msgpack.decode(await reference.caller.send(reference, method, call))[0]


@pytest.mark.parametrize("pipeline", [False, True])
@pytest.mark.parametrize("method", ["store", "store_plainly"])
@rigged
async def test_large_value_displaces_results_which_still_prevent_repetitions(rig, method, pipeline):
    Scanner = declare_scanner(rig, pipeline)
    await rig.start()
    assert await scan_as_other_caller(Scanner, 1, 1) == 1
    assert [await scan_as_other_caller(Scanner, number, 2) for number in (2, 3, 4, 5, 6)] == [2, 3, 4, 5, 6]
    await getattr(Scanner.at("a", timeout=PATIENCE), method)(1_000_000)
    await rig.start()
    assert [await scan_as_other_caller(Scanner, number, 2) for number in (2, 3, 4, 5, 6)] == [2, 3, 4, 5, 6]
    with pytest.raises(Rejected, match="late copy"):
        await scan_as_other_caller(Scanner, 1, 1)
    assert (Scanner.runs, await Scanner.at("a", timeout=PATIENCE).size()) == (6, 1_000_000)


@rigged
async def test_value_of_an_operator_displaces_results(rig):
    Scanner = declare_scanner(rig)
    await rig.start()
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    async with open_admin(rig.client, "rig") as admin:
        await admin.change(Write(Address("Scanner", 0, b"a"), msgspec.msgpack.encode(bytes(1_000_000))))
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    assert await Scanner.at("a", timeout=PATIENCE).size() == 1_000_000


@pytest.mark.parametrize("last", ["result", "value", "names"])
@rigged
async def test_results_leave_room_for_the_names_of_cleared_maps(rig, last):
    Scanner = declare_scanner(rig)
    await rig.start()
    scanner = Scanner.at("a", timeout=PATIENCE)
    if last != "names":
        await scanner.clear_maps(600)
    numbers = [1, 2, 3, 4] if last == "value" else [1, 2, 3, 4, 5]
    assert [await scan_as_other_caller(Scanner, number, 1) for number in numbers] == numbers
    if last == "value":
        await scanner.store_plainly(240_000)
    if last == "names":
        await scanner.store_plainly(45_000)
        await scanner.clear_maps(60)
    assert [await scan_as_other_caller(Scanner, number, 1) for number in numbers] == numbers


@pytest.mark.parametrize("is_stored", [False, True])
@rigged
async def test_failure_while_results_are_displaced_loses_none(rig, is_stored):
    Scanner = declare_scanner(rig)
    await rig.start(tapped=True)
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    rig.store.hold_next_commit(error=ConnectionLost("injected"), is_stored=is_stored).open()
    await Scanner.at("a", timeout=PATIENCE).store(1_000_000)
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    assert await Scanner.at("a", timeout=PATIENCE).size() == 1_000_000


@rigged
async def test_hot_key_keeps_one_result_for_each_caller_that_makes_one_call_at_a_time(rig):
    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter): ...

    async def keep_adding(running):
        for _ in range(10):
            await running.caller.reference(Hits.__quorate__, b"a", 0, PATIENCE).add(1)

    await rig.start(tapped=True)
    async with contextlib.AsyncExitStack() as stack:
        callers = [await stack.enter_async_context(rig.app.connect(rig.client)) for _ in range(8)]
        await asyncio.gather(*map(keep_adding, callers))
    assert max(len(decode_head(commit.head).results) for commit in rig.store.commits) == 8


@rigged
async def test_call_that_is_interrupted_while_results_are_displaced_loses_none(rig):
    Scanner = declare_scanner(rig)
    await rig.start(tapped=True)
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    commit = rig.store.hold_next_commit()
    await time_out(lambda seconds: Scanner.at("a", timeout=seconds).store(1_000_000), lambda: commit.arrivals)
    await until(lambda: not any(activation.running() for activation in rig.worker.host.activations()))
    commit.open()
    assert [await scan_as_other_caller(Scanner, number, 1) for number in (1, 2)] == [1, 2]
    assert Scanner.runs == 2
