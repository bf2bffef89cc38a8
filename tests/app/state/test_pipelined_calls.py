"""``pipeline=True``: calls run ahead of their commits, and nothing that they saw leaves the worker before them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest

import quorate.app as q
from app.support.fault_rig import Counter, Gate, rigged, until
from quorate import CallFailed, ConnectionLost, LimitExceeded, NoQuorum, NotHappened, Overloaded
from quorate.app.core._core import Changes, encode_head
from quorate.app.core.records.head import EMPTY, Result, decode_head
from quorate.app.core.records.messages import StoredMessage
from quorate.app.state import view
from quorate.app.state.store import Address

pytestmark = pytest.mark.portable


async def run_ahead(rig, **fate):
    """Run ten calls while the commit of the first is held back. Return their outcomes, the total and deactivations."""
    totals, reasons = [], []

    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter):
        @q.call(idempotent=True)
        async def hit(self) -> int:
            totals.append(await self.add(1))
            return self.total

        async def on_deactivate(self, reason: str, deadline: float) -> None:
            reasons.append(reason)

    await rig.start(tapped=True)
    commit = rig.store.hold_next_commit(**fate)
    calls = [asyncio.ensure_future(Hits.at("a").hit())]
    await commit.reached()
    calls += [asyncio.ensure_future(Hits.at("a").hit()) for _ in range(9)]
    await until(lambda: len(totals), 10)
    await Hits.at("b").peek()  # an early reply would have arrived by now
    assert len(rig.store.commits) == 1
    assert not any(call.done() for call in calls)
    commit.open()
    return await asyncio.gather(*calls, return_exceptions=True), await Hits.at("a").get(), reasons


@rigged
async def test_calls_behind_a_commit_share_the_next_one(rig):
    assert await run_ahead(rig) == (list(range(1, 11)), 10, [])
    assert len(rig.store.commits) == 2


@pytest.mark.parametrize("error", [None, NoQuorum("no leader")], ids=["stored", "refused"])
@rigged
async def test_full_commit_does_not_wait_for_the_other_calls_that_arrived_with_it(rig, error):
    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter): ...

    await rig.start(tapped=True)
    await Hits.at("a").add(0)
    rig.store.commits.clear()
    rig.store.hold_next_commit(error=error, is_stored=error is None).open()
    totals = await asyncio.gather(*(Hits.at("a", timeout=60).add(1) for _ in range(100)))
    assert sorted(totals) == list(range(1, 101))
    assert msgspec.msgpack.decode(decode_head(rig.store.commits[0].head).value[0]) <= 16
    assert await Hits.at("a").get() == 100


@rigged
async def test_hot_key_stores_each_result_and_drops_those_that_callers_have_received(rig):
    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter): ...

    async def keep_adding():
        for _ in range(20):
            await Hits.at("a").add(1)

    await rig.start(tapped=True)
    await asyncio.gather(*(keep_adding() for _ in range(16)))
    heads = [decode_head(commit.head) for commit in rig.store.commits]
    assert len(heads) < 320, "calls were merged"
    stored = 0
    for head in heads:
        totals = {msgspec.msgpack.decode(result.value) for result in head.results}
        assert totals >= set(range(stored + 1, msgspec.msgpack.decode(head.value[0]) + 1))
        stored = max(totals)
    assert stored == 320
    await Hits.at("a").add(1)
    assert len(decode_head(rig.store.commits[-1].head).results) == 1


@pytest.mark.parametrize("size", [0, 10, 70_000])
def test_growth_of_a_head_is_never_underestimated(size):
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(size)))
    result = Result("c" * 49, 2**60, 1.0, value, 2**60, bytes(8))
    changes = Changes(schema=2**40, value=(value,), results=(result,), has_bundle=True, spilled_until=1.0)
    changes.generations["m" * 100] = 2**40
    changes.messages.append(StoredMessage("id", "Hits", b"b", "", "add", b"", 2e9))
    assert changes.growth() >= len(encode_head(changes.apply(Address("Hits", 0, b"a"), EMPTY)))


@pytest.mark.parametrize(("error", "is_stored"), [(NoQuorum, False), (ConnectionLost, False), (ConnectionLost, True)])
@rigged
async def test_failed_commit_discards_the_calls_behind_it_and_replaces_the_instance_once(rig, error, is_stored):
    outcomes, total, reasons = await run_ahead(rig, error=error("injected"), is_stored=is_stored)
    assert sorted(outcome for outcome in outcomes if not isinstance(outcome, NotHappened)) == list(range(1, total + 1))
    assert reasons == ["failed"]


@rigged
async def test_call_that_writes_after_a_failed_commit_is_repeated_without_a_traceback(rig, caplog):
    late = Gate()

    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter):
        @q.call(idempotent=True)
        async def add_late(self) -> int:
            await late.wait()
            return await self.add(1)

    await rig.start(tapped=True)
    commit = rig.store.hold_next_commit(error=NoQuorum("injected"), is_stored=False)
    first = asyncio.ensure_future(Hits.at("a").add(1))
    await commit.reached()
    second = asyncio.ensure_future(Hits.at("a").add_late())
    await late.reached()
    (activation,) = rig.worker.host.activations()
    commit.open()
    await until(lambda: activation.state.key.failures)
    late.open()
    outcomes = await asyncio.gather(first, second, return_exceptions=True)
    assert outcomes[1] in (1, 2)
    assert await Hits.at("a").get() == sum(isinstance(outcome, int) for outcome in outcomes)
    assert not any(record.exc_info for record in caplog.records)


@pytest.mark.parametrize("way", ["reply", "error", "read", "plain", "stream", "call", "cast", "send", "broadcast"])
@rigged
async def test_state_does_not_leave_the_key_before_it_is_durable(rig, way):
    seen, look = [], Gate()

    @rig.app.on("totals")
    async def listen(total: int) -> None:
        seen.append(total)

    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter):
        @q.call(idempotent=True)
        async def show(self) -> int:
            if way == "error":
                raise ValueError(self.total)
            if way == "send":
                await self.send(Hits.at("b").call, self.total)
            elif way == "broadcast":
                await rig.app.broadcast("totals", self.total)
            elif way != "reply":
                await getattr(Hits.at("b"), way)(self.total)
            return self.total

        @q.call(idempotent=True)
        async def call(self, total: int) -> None:
            seen.append(total)

        @q.cast
        async def cast(self, total: int) -> None:
            seen.append(total)

        @q.stream
        async def stream(self) -> AsyncIterator[int]:
            await look.wait()
            yield self.total

    async def observe():
        if way == "stream":
            seen.extend([total async for total in hits.stream()])
            return
        await look.wait()
        with contextlib.suppress(CallFailed):
            assert await {"read": hits.peek, "plain": hits.get}.get(way, hits.show)() == 1
        seen.append(1)

    await rig.start(tapped=True)
    hits = Hits.at("a")
    observer = asyncio.ensure_future(observe())
    await look.reached()
    commit = rig.store.hold_next_commit()
    write = asyncio.ensure_future(hits.add(1))
    await commit.reached()
    look.open()
    await asyncio.wait([observer], timeout=0.05)
    early = list(seen)
    commit.open()
    await asyncio.gather(write, observer)
    assert (early, set(seen)) == ([], {1})


@rigged
async def test_call_that_raises_takes_no_neighbor_with_it(rig):
    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter):
        @q.call(idempotent=True)
        async def fail(self) -> None:
            await self.add(100)
            raise ValueError

        @q.call(idempotent=True)
        async def overflow(self) -> None:
            await self.state.map("scans", bytes).put("huge", bytes(3_000_000))

    await rig.start()
    hits = Hits.at("a")
    await hits.get()
    calls = hits.add(1), hits.add(1), hits.fail(), hits.add(1), hits.add(1), hits.overflow(), hits.add(1)
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sorted(outcome for outcome in outcomes if isinstance(outcome, int)) == [1, 2, 3, 4, 5], outcomes


@pytest.mark.parametrize(("calls", "size"), [(400, 1), (30, 400_000)])
@rigged
async def test_merged_commits_stay_within_the_limits_of_the_store(rig, calls, size):
    @rig.app.sharded(slots=1, pipeline=True)
    class Archive(Counter):
        @q.call(idempotent=True)
        async def scan(self) -> int:
            await self.state.map("scans", bytes).put(str(self.total), bytes(size))
            return await self.add(1)

    await rig.start()
    assert sorted(await asyncio.gather(*(Archive.at("a").scan() for _ in range(calls)))) == list(range(1, calls + 1))


@rigged
async def test_call_whose_write_was_refused_does_not_show_state_that_is_lost(rig, monkeypatch):
    monkeypatch.setattr(view, "OUTBOX_MAX", 0)
    gate = Gate()

    @rig.app.sharded(slots=1, pipeline=True)
    class Hits(Counter):
        @q.call(idempotent=True)
        async def report(self) -> int:
            with contextlib.suppress(Overloaded):
                await self.send(Hits.at("b").add, 1)
            await gate.wait()
            return self.total

    await rig.start(tapped=True)
    commit = rig.store.hold_next_commit(error=LimitExceeded("injected"), is_stored=False)
    write = asyncio.ensure_future(Hits.at("a").add(1))
    await commit.reached()
    report = asyncio.ensure_future(Hits.at("a").report())
    await gate.reached()
    commit.open()
    with pytest.raises(CallFailed):
        await write
    gate.open()
    assert await report == 0
