"""A stream that replays stored state and then follows a feed misses nothing, and an iteration never ends early."""

from __future__ import annotations

import asyncio
import contextlib
import runpy
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, Gate, rigged, until
from quorate import CallFailed, Indeterminate, NoQuorum


def declare(rig, pipeline=False):
    published, resume = Gate(), Gate()

    @rig.app.sharded(slots=1, pipeline=pipeline)
    class Room(Counter):
        async def on_activate(self) -> None:
            await super().on_activate()
            self.feed, self.lines = q.Feed[int](), self.state.map("lines", int)

        @q.call(idempotent=True)
        async def say(self, count: int = 1, lingers: bool = False) -> None:
            for _ in range(count):
                number = await self.add(1)
                await self.lines.put(f"{number:06}", number)
                self.feed.publish(number)
            if lingers:
                await published.wait()

        @q.call(idempotent=True)
        async def clear(self) -> None:
            await self.lines.clear()

        @q.call(idempotent=True)
        async def count_while_clearing(self) -> int:
            count = 0
            async for _ in self.lines.items():
                if not count:
                    await self.lines.clear()
                count += 1
            return count

        @q.stream
        async def replay(self, part: str) -> AsyncIterator[list[int]]:
            subscription = self.feed.subscribe()  # noqa: F841
            resume.arrivals += 1
            if part == "items":
                yield [number async for _, number in self.lines.items()]
            else:
                yield [
                    await (self.lines.get("000001", default=0) if part == "item" else self.state.get(int, default=0))
                ]

        @q.stream
        async def slowly(self) -> AsyncIterator[int]:
            count = 0
            async for _ in self.lines.items():
                await resume.wait()
                count += 1
            yield count

    return Room, published, resume


async def first(stream):
    async for value in stream:
        return value
    return None


@pytest.mark.parametrize("part", ["items", "item", "value"])
@pytest.mark.parametrize("moment", ["transaction", "commit"])
@pytest.mark.parametrize("pipeline", [False, True])
@rigged
async def test_stream_reads_what_was_published_before_it_subscribed(rig, pipeline, moment, part):
    room, published, subscribed = declare(rig, pipeline)
    await rig.start(tapped=True)
    await room.at("a").get()
    gate = published if moment == "transaction" else rig.store.hold_next_commit()
    saying = asyncio.ensure_future(room.at("a").say(lingers=moment == "transaction"))
    await gate.reached()
    replay = asyncio.ensure_future(first(room.at("a").replay(part)))
    await subscribed.reached()
    await rig.client.get("anything")  # a read of the stream would have had its answer by now
    gate.open()
    await saying
    assert await replay == [1]


@rigged
async def test_stream_that_waits_for_a_commit_which_fails_does_not_blame_its_code(rig):
    room, _, subscribed = declare(rig)
    await rig.start(tapped=True)
    await room.at("a").get()
    commit = rig.store.hold_next_commit(error=NoQuorum("injected"), is_stored=False)
    saying = asyncio.ensure_future(room.at("a").say())
    await commit.reached()
    replay = asyncio.ensure_future(first(room.at("a").replay("items")))
    await subscribed.reached()
    commit.open()
    await saying
    with pytest.raises(Indeterminate):
        await replay


@pytest.mark.parametrize("is_refilled", [False, True])
@rigged
async def test_iteration_over_a_map_that_is_cleared_meanwhile_raises(rig, is_refilled):
    room, _, resume = declare(rig)
    await rig.start()
    for _ in range(3):
        await room.at("a").say(100)
    reading = asyncio.ensure_future(first(room.at("a", timeout=PATIENCE).slowly()))
    await resume.reached()
    await room.at("a").clear()
    await until(lambda: rig.count_rows("entries"), 0)
    if is_refilled:
        await room.at("a").say(5)
    resume.open()
    with pytest.raises(CallFailed, match="the map 'lines' of Room 'a' was cleared while"):
        await reading


@rigged
async def test_transaction_can_read_a_map_to_its_end_after_clearing_it(rig):
    room, _, _ = declare(rig)
    await rig.start()
    for _ in range(3):
        await room.at("a").say(100)
    assert await room.at("a").count_while_clearing() == 300


@rigged
async def test_readers_of_the_guides_chat_miss_no_line_through_moves(rig):
    chat = runpy.run_path(str(Path(__file__).parents[3] / "examples/chat.py"))
    app, room = chat["app"], chat["Room"]
    lines, readers = [str(number) for number in range(90)], []

    async def read_all():
        seen = []
        async with contextlib.aclosing(chat["read"]("lobby")) as texts:
            while len(seen) < len(lines):
                seen.append(await anext(texts))
        return seen

    async with app.connect(rig.client) as caller, contextlib.AsyncExitStack() as workers:
        rig.monkeypatch.setattr(room.__quorate__, "app", room.__quorate__.app._replace(runtime=lambda: caller.runtime))
        for part in range(3):
            former = workers.pop_all()
            await workers.enter_async_context(app.run(rig.client, name=f"w{part}", ttl=PATIENCE))
            await former.aclose()
            for line in lines[30 * part : 30 * (part + 1)]:
                if int(line) % 3 == 0:
                    readers.append(asyncio.ensure_future(read_all()))
                await room.at("lobby", timeout=PATIENCE).say(line)
        assert await asyncio.gather(*readers) == [lines] * 30


@rigged
async def test_reader_of_the_guides_chat_outlasts_an_outage_beyond_its_timeout(rig):
    chat = runpy.run_path(str(Path(__file__).parents[3] / "examples/chat.py"))
    app, room, references = chat["app"], chat["Room"], []

    def impatient_at(key, timeout):
        references.append(room.at(key, timeout=timeout if references else 0.05))
        return references[-1]

    chat["read"].__globals__["Room"] = SimpleNamespace(at=impatient_at)
    async with app.connect(rig.client), contextlib.aclosing(chat["read"]("lobby")) as texts:
        reader = asyncio.ensure_future(anext(texts))
        await until(lambda: len(references) > 1 or reader.done())
        async with app.run(rig.client, ttl=PATIENCE):
            await references[-1].say("back")
            assert await reader == "back"
