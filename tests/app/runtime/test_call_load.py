"""Calls under load and during outages. tests/nightly/calls runs these tests at larger sizes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

import pytest

import quorate.app as q
from app.support.fault_rig import Counter, Gate, ignore_unaccepted_sockets, rigged, until
from quorate import LimitExceeded, QuorateError
from quorate.app.core import _core
from quorate.app.delivery import dispatcher
from quorate.app.health import checks
from quorate.app.stores import reserve


@rigged
async def test_many_large_reads_at_once_all_answer(rig):
    @rig.app.sharded(slots=1)
    class Photo(Counter):
        @q.read
        async def download(self) -> bytes:
            return bytes(300_000)

    await rig.start()
    photos = await asyncio.gather(*(Photo.at("a").download() for _ in range(100)))
    assert list(map(len, photos)) == [300_000] * 100


@rigged
async def test_many_large_arguments_at_once_all_arrive(rig):
    @rig.app.sharded(slots=1)
    class Photo(Counter):
        @q.call
        async def upload(self, photo: bytes) -> int:
            return len(photo)

    await rig.start()
    await Photo.at("a").get()
    assert await asyncio.gather(*(Photo.at("a").upload(bytes(300_000)) for _ in range(100))) == [300_000] * 100


@pytest.mark.parametrize("calls", [60])
@rigged
async def test_calls_with_large_results_all_answer(rig, calls):
    gate = Gate()

    @rig.app.sharded(slots=1)
    class Report(Counter):
        @q.call
        async def create(self) -> bytes:
            await self.add(1)
            await gate.wait()
            return bytes(1_000_000)

    async def create(key):
        return len(await Report.at(key).create()), await Report.at(key).get()

    await rig.start()
    reports = asyncio.gather(*(create(str(number)) for number in range(calls)))
    await gate.reached(calls)
    gate.open()
    assert await reports == [(1_000_000, 1)] * calls


@pytest.mark.parametrize(("callers", "results_max"), [(15, 10)])
@rigged
async def test_key_serves_any_number_of_short_lived_callers(rig, callers, results_max):
    rig.monkeypatch.setattr(_core, "RESULTS_MAX", results_max)

    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    await rig.start()
    for number in range(callers):
        async with rig.app.connect(rig.client):
            assert await Cart.at("a").add(1) == number + 1


@rigged
async def test_kept_results_of_other_callers_do_not_fill_a_key(rig):
    @rig.app.sharded(slots=1)
    class Report(Counter):
        @q.call(idempotent=True)
        async def create(self) -> tuple[int, bytes]:
            return await self.add(1), bytes(200_000)

    await rig.start()
    for number in range(8):
        async with rig.app.connect(rig.client):
            assert (await Report.at("a").create())[0] == number + 1


@pytest.mark.parametrize("keys", [50])
@rigged
async def test_rows_of_deleted_keys_are_swept(rig, keys):
    @rig.app.sharded(slots=4)
    class Cart(Counter):
        @q.call(idempotent=True)
        async def empty(self) -> None:
            await self.state.delete()
            self.total = 0

    await rig.start()
    await asyncio.gather(*(Cart.at(str(number)).add(1) for number in range(keys)))
    await asyncio.gather(*(Cart.at(str(number)).empty() for number in range(keys)))
    await Cart.at("0").add(7)
    await rig.restart_after(3600)
    await until(rig.count_rows, 1)
    assert await Cart.at("0").get() == 7


@pytest.mark.slow
@rigged
async def test_reminders_that_are_due_at_once_are_delivered_a_few_at_a_time(rig):
    rig.monkeypatch.setattr(dispatcher, "STARTING_SECONDS", 3600)  # or more would start on a slow machine
    gate, count = Gate(), 500

    @rig.app.sharded(slots=4)
    class Order(Counter):
        @q.call
        async def place(self) -> None:
            await self.remind("unpaid", after=3600)

        async def on_reminder(self, name: str) -> None:
            await gate.wait()

    await rig.start()
    await asyncio.gather(*(Order.at(str(number)).place() for number in range(count)))
    await rig.restart_after(7200)
    await gate.reached()
    for number in range(5):
        assert await Order.at(f"new {number}").add(1) == 1
    assert gate.arrivals < count / 2
    gate.open()
    await until(lambda: rig.count_rows("reminders"), 0)
    assert gate.arrivals == count


@pytest.mark.parametrize("idempotent", [False, True], ids=["plain", "idempotent"])
@rigged
async def test_worker_starts_reads_and_deletes_in_a_full_store(rig, idempotent, caplog, monkeypatch):
    monkeypatch.setattr(reserve, "WARN_SECONDS", 0)

    @rig.app.sharded(slots=4)
    class Cart(Counter):
        @q.call(idempotent=idempotent)
        async def empty(self) -> None:
            await self.state.delete()
            self.total = 0

    await rig.start()
    await Cart.at("a").add(1)
    await rig.stop()
    await rig.client.set_limits(store_bytes=1 << 20)
    numbers = itertools.count()
    for size in (100_000, 10_000, 1000, 100, 0):
        with contextlib.suppress(LimitExceeded):
            for number in numbers:
                await rig.client.put(f"ballast/{number}", bytes(size))

    await rig.start()
    assert await Cart.at("a").get() == 1
    with pytest.raises(QuorateError, match=r"(?i)store_bytes|full"):
        await Cart.at("b").add(1)
    await Cart.at("a").empty()
    assert [await Cart.at(key).get() for key in "ab"] == [0, 0]
    assert "full" in caplog.text
    await rig.client.set_limits(store_bytes=1 << 30)
    assert await Cart.at("b").add(1) == 1


@pytest.mark.slow
@ignore_unaccepted_sockets()
@rigged
async def test_status_shows_a_worker_whose_port_is_unreachable(rig):
    rig.monkeypatch.setattr(checks, "PROBE_SECONDS", 0.3)

    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    async def state():
        return (await rig.status())["workers"][0]["state"]

    await rig.start()
    await Cart.at("a").add(1)
    rig.link.flowing.clear()
    call = asyncio.ensure_future(Cart.at("a").add(1))
    await until(state, "unreachable")
    rig.link.flowing.set()
    assert await call == 2
    await until(state, "active")
