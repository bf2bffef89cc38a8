"""Completions: one wake-up of an event loop delivers many answers, and no resources are left behind."""

from __future__ import annotations

import asyncio
import gc
import os
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from node.clusters import Cluster, completions_of, until
from quorate._process.system import wait_readable
from quorate.engine._engine import Completions, Cork, PendingReply
from quorate.errors import InvalidArgument, NodeFailed, RequestTimeout
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Result


def alone() -> NativeNode:
    return NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None)


def drain(completions: Completions, count: int) -> list[tuple[object, object, Exception | None]]:
    """Take ``count`` completions as an event loop does: only when the descriptor is readable."""
    completed: list[tuple[object, object, Exception | None]] = []
    while len(completed) < count:
        assert wait_readable([completions.fd], 10.0), "the descriptor did not become readable"
        completed += completions.drain()
    return completed


def test_every_answer_is_delivered_once_with_its_object() -> None:
    with alone() as node, Completions() as completions:
        node.wait_ready()
        for number in range(500):
            node.propose(commands.increment("n")).attach(completions, number)
        completed = drain(completions, 500)
        assert [attached for attached, _, _ in completed] == list(range(500))
        values = [Result.decode(value[1]).number for _, value, _ in completed]  # type: ignore[index]
        assert values == list(range(1, 501))
        assert all(error is None for _, _, error in completed)
        assert completions.waiting == 0
        assert completions.drain() == []


def test_request_that_was_answered_earlier_completes_at_once() -> None:
    with alone() as node, Completions() as completions:
        node.wait_ready()
        pending = node.propose(commands.put("a", "1"))
        index, _ = pending.wait()
        assert pending.done
        pending.attach(completions, "late")
        ((attached, value, error),) = drain(completions, 1)
        assert (attached, value[0], error) == ("late", index, None)  # type: ignore[index]
        # The reply can still be waited for, but not attached again.
        assert pending.wait()[0] == index
        with pytest.raises(InvalidArgument):
            pending.attach(completions, "again")


def test_stopping_node_completes_requests_with_its_error() -> None:
    with Completions() as completions:
        with Cluster() as cluster:
            leader = cluster.leader()
            for node in cluster.nodes.values():
                if node is not leader:
                    node.stop()
            leader.propose(commands.put("a", "1"), timeout=30.0).attach(completions, "pending")
            leader.stop()
            ((attached, value, error),) = drain(completions, 1)
        assert (attached, value) == ("pending", None)
        assert isinstance(error, NodeFailed)


def test_thousands_of_tasks_await_answers_in_one_thread() -> None:
    async def body(node: NativeNode) -> list[int]:
        loop = asyncio.get_running_loop()
        with completions_of(loop) as completions:

            async def count() -> list[int]:
                seen = []
                for _ in range(10):
                    future = loop.create_future()
                    node.propose(commands.increment("n"), timeout=30.0).attach(completions, future)
                    seen.append(Result.decode((await future)[1]).number)
                return seen

            results = await asyncio.gather(*(count() for _ in range(1000)))
        assert all(result == sorted(result) for result in results)
        return [number for result in results for number in result]

    with alone() as node:
        node.wait_ready()
        assert sorted(asyncio.run(body(node))) == list(range(1, 10_001))


def test_cancelled_future_does_not_affect_other_futures() -> None:
    async def body(node: NativeNode) -> None:
        loop = asyncio.get_running_loop()
        with completions_of(loop) as completions:
            futures = [loop.create_future() for _ in range(3)]
            futures[0].cancel()
            for future in futures:
                node.propose(commands.put("a", "1")).attach(completions, future)
            await asyncio.wait(futures, timeout=10.0)
            assert 0 < futures[1].result()[0] < futures[2].result()[0]

    with alone() as node:
        node.wait_ready()
        asyncio.run(body(node))


def test_dropped_completions_leave_no_objects_or_descriptors() -> None:
    class Attached:
        pass

    def descriptors() -> int:
        return len(os.listdir("/proc/self/fd")) if os.path.isdir("/proc/self/fd") else 0

    with alone() as node:
        node.wait_ready()
        gc.collect()  # do not count what earlier tests left
        inside = descriptors()
        seen = []
        for _ in range(20):
            completions, thing = Completions(), Attached()
            seen.append(weakref.ref(thing))
            for _ in range(10):
                node.propose(commands.put("a", "1")).attach(completions, (completions, thing))
            del completions, thing
        gc.collect()
        assert all(reference() is None for reference in seen)
        node.barrier()
        until(lambda: descriptors() <= inside)


def test_closed_completions_accept_nothing() -> None:
    with alone() as node:
        node.wait_ready()
        completions = Completions()
        pending = node.propose(commands.put("a", "1"))
        completions.close()
        assert completions.fd == -1
        assert completions.drain() == []
        with pytest.raises(InvalidArgument):
            pending.attach(completions, None)
        assert pending.wait()[0] > 0


def test_held_back_wake_up_is_sent_by_the_flush() -> None:
    cork = Cork()
    with alone() as node:
        node.wait_ready()

        def held_back() -> bool:
            """Return whether the loop slept when the request came; it does not always."""
            cork.begin()
            try:
                pending.append(node.propose(commands.increment("n")))
            finally:
                was_held_back = cork.end()
            assert not cork.end(), "the wake-up is reported only once"
            cork.flush()
            return was_held_back

        pending: list[PendingReply] = []
        until(held_back)
        values = [Result.decode(reply.wait(20.0)[1] or b"").number for reply in pending]
        assert values == list(range(1, len(pending) + 1))
        assert not cork.end()


def test_cork_holds_back_wake_ups_only_of_its_thread_and_before_its_end() -> None:
    cork = Cork()
    with alone() as node:
        node.wait_ready()
        cork.begin()
        with ThreadPoolExecutor(1) as other:
            assert other.submit(lambda: node.execute(commands.put("a", "1"))).result(20.0).revision
        assert not cork.end()
        for _ in range(100):
            node.propose(commands.put("a", "2")).wait(20.0)
        assert not cork.end(), "nothing is held back after the end"


def test_expired_reply_completes_once_although_the_loop_answers_later() -> None:
    with alone() as node, Completions() as completions:
        node.wait_ready()
        for number in range(500):
            pending = node.propose(commands.increment("n"))
            pending.attach(completions, number)
            pending.expire()
            pending.expire()
        completed = drain(completions, 500)
        assert sorted(attached for attached, _, _ in completed) == list(range(500))
        assert all(isinstance(error, RequestTimeout) == (value is None) for _, value, error in completed)
        answered = node.propose(commands.increment("n"))
        answer = answered.wait()
        answered.expire()
        assert answered.wait() == answer
        assert completions.drain() == []
