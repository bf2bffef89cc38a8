"""``self.send``: messages take effect exactly once, and in order for each pair of keys."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time

import pytest

import quorate.app as q
from app.support.fault_rig import Counter, Gate, rigged, until
from app.support.stored_rows import count_messages
from quorate import CallFailed, ConnectionLost
from quorate.app.delivery import outbox, scheduler
from quorate.app.state import view

pytestmark = pytest.mark.portable


def declare(rig, on_receive=None, **options):
    @rig.app.sharded(slots=2, **options)
    class Mailbox(Counter):
        @q.call(idempotent=True)
        async def post(self, to: str, numbers: list[int]) -> None:
            await self.add(len(numbers))
            for number in numbers:
                await self.send(Inbox.at(to).receive, number=number)

        @q.call(idempotent=True)
        async def post_to_plain_method(self) -> None:
            await self.send(Inbox.at("b").delete)

        @q.call
        async def delete(self) -> None:
            await self.state.delete()

    @rig.app.sharded(slots=2, **options)
    class Inbox(Counter):
        async def on_activate(self) -> None: ...

        @q.call(idempotent=True)
        async def receive(self, number: int) -> None:
            await self.state.put([*await self.received(), number])
            if on_receive is not None:
                await on_receive(number)

        @q.read
        async def received(self) -> list[int]:
            return await self.state.get(list[int], default=[])

        @q.call
        async def delete(self) -> None:
            await self.state.delete()

    return Mailbox, Inbox


@pytest.mark.parametrize("pipeline", [False, True])
@rigged
async def test_messages_arrive_once_and_in_order_although_some_fail_at_first(rig, pipeline):
    failing = {0, 7, 8, 64, 99}

    async def fail_once(number):
        if number in failing:
            failing.remove(number)
            raise ValueError

    mailbox, inbox = declare(rig, fail_once, pipeline=pipeline)
    await rig.start()
    for start in range(0, 100, 10):
        await mailbox.at("a").post("b", list(range(start, start + 10)))
    await until(lambda: count_messages(rig), 0)
    assert await inbox.at("b").received() == list(range(100))


@rigged
async def test_duplicate_is_recognized_after_a_year_and_after_both_states_were_deleted(rig):
    mailbox, inbox = declare(rig)
    await rig.start(tapped=True)
    commit = rig.store.commit

    async def keep_messages(changes):
        if any(entry.kind == "message" and entry.value is None for entry in changes.entries):
            raise ConnectionLost("injected")
        return await commit(changes)

    rig.store.commit = keep_messages
    await mailbox.at("a").post("b", [1])
    await until(inbox.at("b").received, [1])
    await inbox.at("b").delete()
    assert await count_messages(rig) >= 1
    await rig.restart_after(365 * 86400)
    await until(lambda: count_messages(rig), 0)
    await mailbox.at("a").delete()
    await rig.restart_after(365 * 86400)
    await mailbox.at("a").post("b", [2])
    await until(inbox.at("b").received, [2])


@rigged
async def test_message_that_hangs_or_raises_holds_up_only_its_own_pair(rig, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=1000, pause=0.01))
    gate, broken = Gate(), {-1}

    async def misbehave(number):
        if number in broken:
            raise ValueError
        if number == -2:
            await gate.wait()

    mailbox, inbox = declare(rig, misbehave)
    await rig.start()
    await mailbox.at("a").post("b", [-1, 1])
    await mailbox.at("a").post("slow", [-2])
    await gate.reached()
    await mailbox.at("a").post("c", [2])
    await mailbox.at("other").post("b", [3])
    await until(inbox.at("c").received, [2])
    await until(inbox.at("b").received, [3])
    assert gate.cancellations == 0
    gate.open()
    broken.clear()
    await until(inbox.at("b").received, [3, -1, 1])


@rigged
async def test_target_must_be_idempotent(rig):
    mailbox, _ = declare(rig)
    await rig.start()
    with pytest.raises(CallFailed, match="idempotent"):
        await mailbox.at("a").post_to_plain_method()


@rigged
async def test_message_that_keeps_raising_is_retried_with_growing_pauses_and_set_aside(rig, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=5, pause=0.01, keep_order=False))
    attempts = []

    async def refuse_negative(number):
        if number < 0:
            attempts.append(time.time())
            raise ValueError("negative")

    mailbox, inbox = declare(rig, refuse_negative)
    await rig.start()
    await mailbox.at("a").post("b", [1, -1, 2])
    await until(inbox.at("b").received, [1, 2])
    assert len(attempts) == 5
    for number, (earlier, later) in enumerate(itertools.pairwise(attempts)):
        assert later - earlier >= 0.8 * scheduler.RETRY_SECONDS * 2**number
    await until(lambda: rig.count_failures("negative"), 1)


@pytest.mark.parametrize("defect", [pytest.param("too large", marks=pytest.mark.own_store), "too slow"])
@rigged
async def test_message_that_can_never_be_stored_is_set_aside(rig, defect, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=2, pause=0.01, keep_order=False))

    @rig.app.sharded(slots=1)
    class Account(Counter):
        @q.call(idempotent=True)
        async def post(self) -> None:
            await self.send(Account.at("b").overflow if defect == "too large" else Account.at("b").hang)
            await self.send(Account.at("b").add, 1)

        @q.call(idempotent=True)
        async def overflow(self) -> None:
            await self.state.put(bytes(2_000_000))

        @q.call(idempotent=True, timeout=0.05)
        async def hang(self) -> None:
            await Gate().wait()

    await rig.start()
    await Account.at("a").post()
    await until(Account.at("b").get, 1)
    assert await rig.count_rows("entries/Account/failed") == 1


@rigged
async def test_message_waits_for_a_receiver_that_cannot_be_activated(rig, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=2, pause=0.01))
    attempts = itertools.count()

    @rig.app.sharded(slots=1)
    class Account(Counter):
        async def on_activate(self) -> None:
            if self.key == "b" and next(attempts) < 4:
                raise ConnectionError("the database is down")
            await super().on_activate()

        @q.call(idempotent=True)
        async def post(self) -> None:
            await self.send(Account.at("b").add, 1)

    await rig.start()
    await Account.at("a").post()
    await until(lambda: rig.count_rows("timed/Account/0/message"), 0)
    assert await Account.at("b").get() == 1


@rigged
async def test_full_outbox_refuses_the_whole_call_of_its_sender(rig, monkeypatch):
    monkeypatch.setattr(view, "OUTBOX_MAX", 3)
    gate = Gate()
    mailbox, inbox = declare(rig, lambda number: gate.wait())
    await rig.start()
    await mailbox.at("a").post("b", [1, 2])
    with pytest.raises(CallFailed, match="outbox"):
        await mailbox.at("a").post("b", [3, 4])
    assert await mailbox.at("a").get() == 2
    gate.open()
    await until(lambda: count_messages(rig), 0)
    await mailbox.at("a").post("b", [5, 6, 7])
    await until(inbox.at("b").received, [1, 2, 5, 6, 7])


@rigged
async def test_message_that_is_sent_during_a_retry_is_delivered(rig):
    gate, attempts = Gate(), itertools.count()

    async def fail_once(number):
        if next(attempts) == 0:
            raise ValueError
        await gate.wait()

    mailbox, inbox = declare(rig, fail_once)
    await rig.start()
    await mailbox.at("a").post("b", [1])
    await gate.reached()
    await mailbox.at("a").post("b", [2])
    gate.open()
    await until(inbox.at("b").received, [1, 2])


@rigged
async def test_messages_of_a_component_that_was_removed_and_added_again_arrive(rig):
    mailbox, inbox = declare(rig)
    await rig.start()
    await mailbox.at("a").post("b", [1, 2])
    await until(lambda: count_messages(rig), 0)
    await rig.stop()
    arguments = ["app", "remove", "rig", "Mailbox", "--yes", "--url", rig.url]
    await asyncio.to_thread(subprocess.run, [sys.executable, "-m", "quorate", *arguments], check=True)
    await rig.start()
    await mailbox.at("a").post("b", [3])
    await until(lambda: count_messages(rig), 0)
    assert await inbox.at("b").received() == [1, 2, 3]


@pytest.mark.parametrize("keep_order", [True, False])
@rigged
async def test_message_of_the_largest_size_is_set_aside_too(rig, keep_order, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=2, pause=0.01, keep_order=keep_order))

    @rig.app.sharded(slots=1)
    class Archive(Counter):
        @q.call(idempotent=True)
        async def post(self, size: int) -> None:
            await self.send(Archive.at("b").store, bytes(size))
            await self.send(Archive.at("b").add, 1)

        @q.call(idempotent=True)
        async def store(self, scan: bytes) -> None:
            raise ValueError("ü" * 1000)

    await rig.start()
    await Archive.at("a").post(rig.worker.store.value_max - 100)
    await until(lambda: rig.count_rows("entries/Archive/failed"), 1)
    await until(Archive.at("b").get, 0 if keep_order else 1)
