"""A process that makes the calls of one column. It takes its orders as lines of JSON, and answers each."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import GeneratorType
from typing import Any

import quorate
import quorate.aio
from common.nodes import url_of
from common.processes import TIMEOUT
from everyday.calls import CALLS, Setup
from quorate.api.aio_node import client_of

CONFIG = quorate.RaftConfig(election_timeout_min_ms=1000, election_timeout_max_ms=2000, move_slow_leader=False)
"""The leader must stay where it is, also while the callers keep all cores busy."""
WARM_UP = 3
"""Calls that are not measured, because they open a session or define a name."""


def finish(result: Any) -> Any:
    """Return the result of a call in a thread."""
    if type(result) is not GeneratorType:
        return result
    value = None
    try:
        while True:
            value = result.send(value)
    except StopIteration as end:
        return end.value


async def finish_in_task(result: Any) -> Any:
    """Return the result of a call in a task."""
    if type(result) is not GeneratorType:
        return await result
    value = None
    try:
        while True:
            value = await result.send(value)
    except StopIteration as end:
        return end.value


class Caller:
    """Prepares a call for its callers, and then repeats it in each turn."""

    def __init__(self, connect: Callable[[], Any], connect_in_loop: Callable[[], Any]) -> None:
        self.connect, self.connect_in_loop = connect, connect_in_loop
        self.names = (f"{os.getpid()}-{number}" for number in itertools.count())
        self.threads = ThreadPoolExecutor(32)
        self.loop = asyncio.Runner()
        self.client: Any = None
        self.is_async = False
        self.functions: list[Callable[[], Any]] = []

    def prepare(self, setup: Setup, value: bytes, callers: int, is_async: bool) -> None:
        """Each call gets a new client, so that the watches and sessions of earlier ones have ended."""
        self.is_async = is_async
        self.client = self.loop.run(self.connect_in_loop()) if is_async else self.connect()
        self.functions = [self.run(lambda: setup(self.client, next(self.names), value)) for _ in range(callers)]
        for function in self.functions * WARM_UP:
            self.run(function)

    def run(self, function: Callable[[], Any]) -> Any:
        async def in_task() -> Any:
            return await finish_in_task(function())

        return self.loop.run(in_task()) if self.is_async else finish(function())

    def end(self) -> None:
        self.functions = []
        self.run(getattr(self.client, "aclose", self.client.close))

    def turn(self, seconds: float) -> dict[str, float]:
        """Let all callers repeat their call for a while."""
        times: list[float] = []
        together = threading.Barrier(len(self.functions))

        def repeat(function: Callable[[], Any]) -> None:
            together.wait()
            before = time.perf_counter()
            end = before + seconds
            while before < end:
                finish(function())
                times.append((now := time.perf_counter()) - before)
                before = now

        async def repeat_in_task(function: Callable[[], Any]) -> None:
            before = time.perf_counter()
            end = before + seconds
            while before < end:
                await finish_in_task(function())
                times.append((now := time.perf_counter()) - before)
                before = now

        async def repeat_in_tasks() -> None:
            await asyncio.gather(*map(repeat_in_task, self.functions))

        began = time.perf_counter()
        if self.is_async:
            self.loop.run(repeat_in_tasks())
        else:
            list(self.threads.map(repeat, self.functions))
        return {"calls": len(times), "seconds": time.perf_counter() - began, "median": statistics.median(times)}


@contextmanager
def caller_of(place: dict[str, Any]) -> Iterator[Caller]:
    """Start the node of a column, if it has one."""
    if "port" in place:
        import redis.asyncio

        async def open_redis() -> Any:
            return redis.asyncio.Redis(host="127.0.0.1", port=place["port"])

        yield Caller(lambda: redis.Redis("127.0.0.1", place["port"]), open_redis)
    elif "name" in place:
        name = place["name"]
        options: dict[str, Any] = {"config": CONFIG, "shared": name == "c"}
        with quorate.Node(name, members=place["members"], data_dir=f"{place['folder']}/{name}", **options) as node:

            async def open_embedded() -> Any:
                return client_of(node)

            node.wait_ready(TIMEOUT)
            yield Caller(node.client, open_embedded)
    else:

        async def open_remote() -> Any:
            return await quorate.aio.connect(url_of(place["members"]))

        yield Caller(lambda: quorate.connect(url_of(place["members"])), open_remote)


def serve(place: dict[str, Any]) -> None:
    """Answer orders until the standard input ends."""
    with ExitStack() as stack:
        caller = stack.enter_context(caller_of(place))
        stack.enter_context(caller.loop)
        print("null", flush=True)
        for order in map(json.loads, sys.stdin):
            answer = None
            if "call" in order:
                call = CALLS[order["call"]]
                setup = call.redis if "port" in place else call.quorate
                assert setup is not None, "a call that Redis lacks is not sent to it"
                caller.prepare(setup, os.urandom(call.value_bytes), order["callers"], order["face"] == "asyncio")
            elif "seconds" in order:
                answer = caller.turn(order["seconds"])
            else:
                caller.end()
            print(json.dumps(answer), flush=True)
