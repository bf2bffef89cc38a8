"""Several workers as real processes: every key is active once, and a worker that dies is replaced."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import quorate.aio
from app.support.apps.cart_worker import Cart, Ledger, app
from quorate import CallFailed, Indeterminate, Moved
from quorate.app.core._core import BaseHost, Deadlines, Starter
from quorate.app.core.records.wire import Call
from quorate.app.placement.plan import Decisions, Placer
from quorate.app.placement.table import Table
from quorate.app.runtime.endpoint import RemoteEndpoint
from quorate.app.transport.peers import Peers
from quorate.app.transport.server import Server

KEYS = [f"customer-{number}" for number in range(30)]


def at_rest(workers: set[str]) -> bool:
    """Whether each slot has the owner that the plan wants, and these workers are all of the owners."""
    table = app.running.watcher.table
    for component, plan in table.plans.items():
        owners = {slot: claim.worker for slot, claim in table.claims.get(component, {}).items()}
        if owners != {slot: plan.owner(slot) for slot in range(plan.slots)} or set(owners.values()) != workers:
            return False
    return bool(table.plans)


async def spread(workers: set[str]) -> dict[str, tuple[str, int]]:
    """Wait until the slots are spread over these workers; return the owner and epoch of each key."""
    deadline = time.monotonic() + 60
    while not at_rest(workers):
        assert time.monotonic() < deadline, app.running.watcher.table.claims
        await app.running.watcher.change(0.1)
    owners = await asyncio.gather(*(Cart.at(key, timeout=20).where() for key in KEYS))
    assert {name for name, _ in owners} == workers
    return dict(zip(KEYS, owners, strict=True))


def test_killed_worker_is_replaced_and_no_acknowledged_call_is_lost(
    url: str, start_workers: Callable[..., list[Any]]
) -> None:
    workers = start_workers("w1", "w2", "w3")

    async def shop() -> None:
        acknowledged: collections.Counter[str] = collections.Counter()
        unknown: collections.Counter[str] = collections.Counter()

        async def buy(key: str, until: float) -> None:
            while time.monotonic() < until:
                try:
                    await Cart.at(key, timeout=10.0).add(1)
                    acknowledged[key] += 1
                except Indeterminate:
                    unknown[key] += 1

        async with app.connect(url):
            await spread({"w1", "w2", "w3"})
            begun = time.monotonic()
            buying = [asyncio.create_task(buy(key, begun + 1.0)) for key in KEYS]
            await asyncio.sleep(0.3)  # the load runs for a while before the worker dies
            workers[0].kill()
            await asyncio.gather(*buying)
            await spread({"w2", "w3"})
            for key in KEYS:
                total = await Cart.at(key).add(0)
                assert acknowledged[key] <= total <= acknowledged[key] + unknown[key], key
            assert sum(acknowledged.values()) > len(KEYS)

    asyncio.run(shop())


def test_restarted_worker_takes_its_name_and_its_keys_again(url: str, start_workers: Callable[..., list[Any]]) -> None:
    w1, _ = start_workers("w1", "w2")

    async def restart() -> None:
        async with app.connect(url):
            before = await spread({"w1", "w2"})
            w1.kill()
            await asyncio.get_running_loop().run_in_executor(None, start_workers, "w1")
            after = await spread({"w1", "w2"})
            assert all(after[key][1] > epoch for key, (worker, epoch) in before.items() if worker == "w1")

    asyncio.run(restart())


@pytest.mark.slow
def test_own_database_refuses_the_epochs_of_former_owners(
    url: str, start_workers: Callable[..., list[Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    workers = start_workers("w1", "w2", "w3")

    async def torture() -> None:
        acknowledged: collections.Counter[str] = collections.Counter()
        unknown: collections.Counter[str] = collections.Counter()
        until = time.monotonic() + 8.0

        async def add(key: str) -> None:
            while time.monotonic() < until:
                try:
                    await Ledger.at(key, timeout=10.0).add(1)
                    acknowledged[key] += 1
                except Indeterminate, CallFailed:
                    unknown[key] += 1

        async with app.connect(url):
            adding = [asyncio.create_task(add(key)) for key in KEYS[:20]]
            for worker in workers[:2]:
                await asyncio.sleep(0.5)  # the load runs for a while between the troubles
                worker.pause()
            await asyncio.sleep(2.5)  # longer than the time to live: others own the keys now
            workers[0].resume()
            workers[1].kill()
            await asyncio.gather(*adding)
        with contextlib.closing(sqlite3.connect(tmp_path / "ledger")) as database:
            rows = dict(database.execute("SELECT key, total FROM ledger"))
        for key, total in rows.items():
            assert acknowledged[key] <= total <= acknowledged[key] + unknown[key], key
        assert len(rows) == 20

    asyncio.run(torture())


@pytest.mark.slow
def test_rolling_restart_of_three_machines_with_four_workers_each_raises_nothing(
    url: str, start_workers: Callable[..., list[Any]]
) -> None:
    machines = [tuple(f"h{machine}-{number}" for number in range(4)) for machine in range(3)]
    workers = {worker.name: worker for names in machines for worker in start_workers(*names, ttl=10.0)}

    async def restart(names: tuple[str, ...]) -> None:
        """As a service manager does on one machine: stop all workers, and start them again."""
        loop = asyncio.get_running_loop()
        codes = await asyncio.gather(*(loop.run_in_executor(None, workers[name].stop) for name in names))
        assert codes == [0] * len(names)
        again = await loop.run_in_executor(None, functools.partial(start_workers, *names, ttl=10.0))
        workers.update(zip(names, again, strict=True))

    async def shop() -> None:
        is_over = False
        counts = dict.fromkeys(KEYS, 0)

        async def buy(key: str) -> None:
            while not is_over:
                counts[key] += 1
                assert await Cart.at(key, timeout=30).add(1) == counts[key]

        async with app.connect(url):
            await follow_the_plan(set(workers))
            buying = [asyncio.create_task(buy(key)) for key in KEYS]
            for names in machines:
                await restart(names)
                await follow_the_plan(set(workers))
            is_over = True
            await asyncio.gather(*buying)

    asyncio.run(shop())


async def follow_the_plan(workers: set[str]) -> None:
    """Wait until the plan counts on these workers, and each slot is where it wants it."""
    table = app.running.watcher.table
    while True:
        plan, claims = table.plans.get("Cart"), table.claims.get("Cart", {})
        owners = {slot: claim.worker for slot, claim in claims.items()}
        if (
            plan is not None
            and {member.name for member in plan.members} == workers
            and owners == {slot: plan.owner(slot) for slot in range(plan.slots)}
        ):
            return
        assert await app.running.watcher.change(30.0), (plan, claims)


def test_call_on_a_connection_that_begins_while_the_worker_leaves_has_not_happened() -> None:
    async def call() -> None:
        unused = Mock(host=BaseHost({}, None, None, Starter(None, None), None))
        loop = asyncio.get_running_loop()
        server, peers = (
            Server("shop", b"secret", lambda connection: RemoteEndpoint(unused, Mock(), connection)),
            Peers("shop", "caller", b"secret", Deadlines(loop)),
        )  # fmt: skip
        opening = asyncio.ensure_future(peers.connect("w1", await server.start("127.0.0.1:0")))
        while not server._connections:
            await asyncio.sleep(0)
        leaving = asyncio.ensure_future(server.stop())
        peer = await opening
        call = Call(0, "Cart.add", b"anna", 0, 1, 5.0, b"\x90", (), None)
        assert isinstance(await peer.ask(call, loop.time() + 30), Moved)
        await leaving

    asyncio.run(asyncio.wait_for(call(), 30))


def test_worker_stops_when_the_table_changes_at_the_same_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = Placer.decide

    def decide_again(placer: Placer, table: Table, now: float) -> Decisions:
        decisions = decide(placer, table, now)
        decisions.wake(now + 60)
        return decisions

    monkeypatch.setattr(Placer, "decide", decide_again)

    async def stop() -> None:
        async with quorate.aio.local() as client, app.run(client) as running:
            member = running.membership
            assert member is not None
            await Cart.at("anna").add(1)  # it owns slots and waits for changes
            session, member._session = member._session, None  # nothing to hand over first
            assert session is not None
            member._changed.set()
            await asyncio.wait_for(member.stop(5.0), 20.0)
            await session.close()

    asyncio.run(stop())
