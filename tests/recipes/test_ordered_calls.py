"""Callbacks that have an order never overlap, and only a bounded number of calls waits for them."""

from __future__ import annotations

import asyncio
import threading

import pytest

import quorate.aio
from api.faces import url_of
from quorate.recipes.context import TaskRunner, ThreadRunner
from quorate.recipes.ordered_calls import BACKLOG_MAX, Backlog, merge_changes
from recipes.waiting import until


async def eventually(condition):
    while not condition():
        await asyncio.sleep(0.005)


def run(test):
    asyncio.run(asyncio.wait_for(test, 60))


@pytest.mark.parametrize("kind", ["mapping", "ring"])
def test_slow_coroutine_ends_before_the_next_change_is_reported(one_node, kind):
    async def test():
        async with await quorate.aio.connect(url_of(one_node)) as whole:
            client = whole.namespace(f"ordered {kind}/")
            live = await (client.mapping("live/") if kind == "mapping" else client.ring("live"))
            events, may_end = [], asyncio.Event()

            async def on_change(old, new, *moves):
                events.append(("begin", len(new)))
                if len(new) == 1:
                    await may_end.wait()
                events.append(("end", len(new)))

            live.on_change(on_change)
            for count, name in enumerate("ab", 1):
                await (client.put(f"live/{name}", b"1") if kind == "mapping" else client.group("live").join(name))
                await eventually(lambda: len(live) == count and events)  # noqa: B023
            await client.get("another round trip")
            may_end.set()
            await eventually(lambda: len(events) == 4)
            assert events == [("begin", 1), ("end", 1), ("begin", 2), ("end", 2)]

    run(test())


def test_calls_go_on_after_an_error_a_cancellation_and_a_task_that_never_ends(caplog):
    async def fail():
        raise ValueError("a mistake")

    async def be_canceled():
        raise asyncio.CancelledError

    async def test():
        runner, done = TaskRunner(), asyncio.Event()
        runner.attach()
        notify = runner.in_order()
        for callback in (fail, be_canceled, lambda: asyncio.create_task(asyncio.Event().wait()), done.set):
            notify(callback)
        await done.wait()

    run(test())
    assert "a mistake" in caplog.text


def test_calls_go_on_in_the_next_event_loop():
    runner, calls = TaskRunner(), []
    notify = runner.in_order()

    async def call(callback, *arguments):
        runner.attach()
        notify(callback, *arguments)
        await eventually(lambda: calls)

    async def never_end():
        calls.append("first")
        await asyncio.Event().wait()

    run(call(never_end))
    calls.clear()
    run(call(calls.append, "second"))
    assert calls == ["second"]


def test_full_backlog_merges_changes_without_a_gap():
    changes, may_go_on = [], threading.Event()

    def on_change(old, new):
        may_go_on.wait(60)
        changes.append((old, new))

    backlog = Backlog(ThreadRunner().in_order(), on_change, merge_changes)
    for number in range(5000):
        backlog(number, number + 1)
    may_go_on.set()
    until(lambda: changes and changes[-1][1] == 5000)
    assert BACKLOG_MAX <= len(changes) <= BACKLOG_MAX + 1
    assert [old for old, _ in changes] == [0, *(new for _, new in changes[:-1])]
