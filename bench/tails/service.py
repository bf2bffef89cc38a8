"""The service whose latency is measured: a process that begins operations on a schedule, whether or not earlier ones
have returned, and times each from the moment it was due."""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import selectors
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any, NamedTuple

import quorate
from common.nodes import asyncio_client
from common.processes import TIMEOUT

TICK = 0.002
"""A put is due with every tick, a local read with every fifth, and a lock with every tenth."""
RETRY_SECONDS = 0.01
NAMES = 256
VALUE = bytes(100)

Operation = Callable[[int], Awaitable[Any]]
Samples = dict[str, list[tuple[float, float]]]
"""For each operation, and for the event loop: when it was due since the scene began, and how long it took."""


class Operations(NamedTuple):
    put: Operation
    read: Operation
    lock: Operation


@asynccontextmanager
async def of_quorate(settings: dict[str, Any]) -> AsyncIterator[Operations]:
    with ExitStack() as stack:
        target = settings["url"]
        if "node" in settings:
            target = stack.enter_context(quorate.Node(**settings["node"]))
            target.wait_ready(TIMEOUT)
        async with asyncio_client(target) as client:

            async def lock(number: int) -> None:
                async with client.lock(f"lock/{number}"):
                    pass

            yield Operations(
                lambda number: client.put(f"service/{number}", VALUE),
                lambda number: client.get(f"service/{number}", consistency="local"),
                lock,
            )


@asynccontextmanager
async def of_etcd(settings: dict[str, Any]) -> AsyncIterator[Operations]:
    import grpc
    from aetcd import rpc

    from peers.systems.etcd import STANDING_LEASE_SECONDS, LockService

    async with grpc.aio.insecure_channel(f"ipv4:{settings['hosts']}") as channel:
        keys, locks = rpc.KVStub(channel), LockService(channel)
        lease = (await rpc.LeaseStub(channel).LeaseGrant(rpc.LeaseGrantRequest(TTL=STANDING_LEASE_SECONDS))).ID

        async def lock(number: int) -> None:
            await locks.unlock((await locks.lock(f"lock/{number}", lease)).key)

        yield Operations(
            lambda number: keys.Put(rpc.PutRequest(key=b"service/%d" % number, value=VALUE)),
            lambda number: keys.Range(rpc.RangeRequest(key=b"service/%d" % number, serializable=True)),
            lock,
        )


@asynccontextmanager
async def of_zookeeper(settings: dict[str, Any]) -> AsyncIterator[Operations]:
    from kazoo.client import KazooClient
    from kazoo.exceptions import ConnectionLoss

    loop = asyncio.get_running_loop()
    kazoo = KazooClient(settings["hosts"], timeout=TIMEOUT, randomize_hosts=False)
    kazoo.start(TIMEOUT)
    for number in range(NAMES):
        kazoo.ensure_path(f"/service/{number}")

    async def answer(result: Any) -> None:
        done = loop.create_future()
        result.rawlink(lambda _: loop.call_soon_threadsafe(done.set_result, None))
        await done
        result.get()

    def lock(number: int) -> None:
        contender = kazoo.Lock(f"/service/{number}")
        contender.assured_path = True  # saves the request that a lock in regular use would not make either
        contender.acquire(timeout=TIMEOUT)
        while contender.is_acquired:  # kazoo does not repeat a release whose connection was lost
            with suppress(ConnectionLoss):
                contender.release()

    with ThreadPoolExecutor(32) as threads:  # kazoo has no lock for asyncio
        yield Operations(
            lambda number: answer(kazoo.set_async(f"/service/{number}", VALUE)),
            lambda number: answer(kazoo.get_async(f"/service/{number}")),
            lambda number: loop.run_in_executor(threads, lock, number),
        )
    kazoo.stop()


async def measure(operations: Operations, ended: asyncio.Future[float]) -> Samples:
    """Run the schedule up to the time in ``ended``. An operation that fails is repeated, and its time goes on."""
    samples: Samples = {"put": [], "lock": [], "read": [], "loop": []}
    running: set[asyncio.Task[None]] = set()
    began = time.perf_counter()

    async def timed(name: str, number: int, due: float) -> None:
        while True:
            try:
                await getattr(operations, name)(number % NAMES)
                break
            except Exception:
                if time.perf_counter() > due + TIMEOUT:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
        samples[name].append((due - began, time.perf_counter() - due))

    def forget(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is None:  # a failure is raised at the end
            running.discard(task)

    for tick in itertools.count():
        due = began + tick * TICK
        await asyncio.sleep(due - time.perf_counter())
        if ended.done() and due > ended.result():
            break
        samples["loop"].append((due - began, time.perf_counter() - due))
        for name, every, offset in (("put", 1, 0), ("read", 5, 1), ("lock", 10, 3)):
            if tick % every == offset:
                task = asyncio.create_task(timed(name, tick // every, due))
                running.add(task)
                task.add_done_callback(forget)
    await asyncio.gather(*running)
    return samples


def time_of_next_line() -> float:
    sys.stdin.readline()
    return time.perf_counter()


async def serve(settings: dict[str, Any]) -> None:
    """Measure from each line of the input until the next one, and print the samples."""
    loop = asyncio.get_running_loop()
    connect = {"quorate": of_quorate, "etcd": of_etcd, "zookeeper": of_zookeeper}[settings["client"]]
    async with connect(settings) as operations:
        print(json.dumps("ready"), flush=True)
        while await loop.run_in_executor(None, sys.stdin.readline):
            gc.disable()  # the samples would cause full collections, which are no fault of the cluster
            samples = await measure(operations, loop.run_in_executor(None, time_of_next_line))
            gc.collect()
            print(json.dumps(samples), flush=True)


def run(settings: dict[str, Any]) -> None:
    # With epoll, asyncio would round each wait up to a whole millisecond.
    asyncio.SelectorEventLoop(selectors.SelectSelector()).run_until_complete(serve(settings))
