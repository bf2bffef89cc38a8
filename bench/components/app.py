"""Calls of components between two processes, and the pauses when slots move: `python -m bench app`.

These take turns with the calls: a bare asyncio echo that batches its writes as the framework does, plain durable puts,
xoscar and grpc.aio if they are installed, and Ray with --ray. Three nodes on this machine store the state. The ratios
need a quiet machine. On a busy one, look at the processor time, which is that of the caller and the worker together.

With --distance 0.06, only moves are measured, and each request to the cluster takes 60 ms longer. The pauses then
depend on the number of consecutive requests, and hardly on the processor.

With --before PYTHON, only calls are measured, in turns with the build of Quorate in that Python.

Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib.util
import json
import os
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Final

import quorate.app as q
from common.output import machine, spread, table
from common.private_network import isolate_network
from common.processes import MAIN, child, processor_seconds, receive, resident_bytes, send
from common.pythons import comparable_python
from quorate.client.runner import AsyncRunner
from quorate.testing import ProcessCluster

COMMAND = (MAIN, "app")
PAYLOAD = b"x" * 100
OUTSTANDING = 256
FRAME_MESSAGES_MAX = 64
"""As in the framework, except for its first two frames of a pass."""
SLOTS = (256, 1024)
CALM_SECONDS = 0.5
"""About as long as a worker needs to join. The longest call in this time without a move is the baseline."""
DISTANCE: Final = "BENCH_DISTANCE"
"""The environment variable with the seconds that are added to each request. Workers inherit it."""
Call = Callable[[], Awaitable[Any]]


def make_app(slots: int, encrypt: bool = False) -> tuple[q.App, Any]:
    """Return the app of this benchmark and its component."""
    app = q.App(f"bench-{slots}{'-encrypted' * encrypt}", encrypt=encrypt)

    class Bench(q.Component[str]):
        total: int | None = None

        @q.read
        async def echo(self, data: bytes) -> bytes:
            return data

        @q.call
        async def add(self) -> int:
            if self.total is None:
                self.total = await self.state.get(int, default=0)
            await self.state.put(self.total + 1)
            self.total += 1
            return self.total

        @q.call(idempotent=True)
        async def add_once(self) -> None:
            await self.state.put(await self.state.get(int, default=0) + 1)

    return app, app.sharded(slots=slots, max_active=1_000_000)(Bench)


def add_distance(seconds: float) -> None:
    """Delay each request of this process to the cluster: half of the time before it, and half after."""
    run, write = AsyncRunner.run, AsyncRunner.write

    async def delayed(request: Callable[[], Awaitable[Any]]) -> Any:
        await asyncio.sleep(seconds / 2)
        try:
            return await request()
        finally:
            await asyncio.sleep(seconds / 2)

    changed: Any = AsyncRunner
    changed.run = lambda runner, flow: delayed(lambda: run(runner, flow))
    changed.write = lambda runner, *command: delayed(lambda: write(runner, *command))


async def serve(url: str, name: str, slots: int, encrypt: bool) -> None:
    """Run a worker. It reports its start, joins on a line of input, and reports when all slots have owners."""
    app, _ = make_app(slots, encrypt)
    print("null", flush=True)
    sys.stdin.readline()
    start = time.perf_counter()
    async with app.run(url, name=name, ttl=2.0) as running:
        while len(running.watcher.table.claims.get("Bench", {})) < slots:
            await running.watcher.change(1.0)
        print(json.dumps({"seconds": time.perf_counter() - start}), flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


# The echo


class Echo(asyncio.Protocol):
    """Length-prefixed frames. As in the framework, writes wait until the event loop is idle or a batch is full."""

    def __init__(self, received: Callable[[Echo, bytes], None]) -> None:
        self.received = received
        self.buffer = bytearray()
        self.out: list[bytes] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        at = 0
        while len(self.buffer) - at >= 4:
            (size,) = struct.unpack_from("<I", self.buffer, at)
            if len(self.buffer) - at - 4 < size:
                break
            self.received(self, bytes(self.buffer[at + 4 : at + 4 + size]))
            at += 4 + size
        del self.buffer[:at]

    def send(self, message: bytes) -> None:
        if not self.out:
            asyncio.get_running_loop().call_soon(self.flush)
        self.out += (struct.pack("<I", len(message)), message)
        if len(self.out) >= 2 * FRAME_MESSAGES_MAX:
            self.flush()

    def flush(self) -> None:
        if self.out:
            self.transport.write(b"".join(self.out))
            self.out.clear()


async def serve_echo() -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: Echo(Echo.send), "127.0.0.1", 0)
    print(json.dumps(server.sockets[0].getsockname()[1]), flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


async def echo_caller(port: int) -> Call:
    loop = asyncio.get_running_loop()
    waiting: dict[bytes, asyncio.Future[bytes]] = {}
    _, link = await loop.create_connection(
        lambda: Echo(lambda _, message: waiting.pop(message[:4]).set_result(message)), "127.0.0.1", port
    )
    number = 0

    async def call() -> bytes:
        nonlocal number
        number += 1
        key = struct.pack("<I", number)
        future: asyncio.Future[bytes] = loop.create_future()
        waiting[key] = future
        link.send(key + PAYLOAD)
        return await future

    return call


# Peers


async def serve_grpc() -> None:
    import grpc

    async def echo(request: bytes, context: Any) -> bytes:
        return request

    server = grpc.aio.server()
    handlers = {"echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(json.dumps(port), flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await server.stop(None)


@contextlib.asynccontextmanager
async def grpc_caller(port: int) -> AsyncIterator[Call]:
    import grpc

    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        method = channel.unary_unary("/bench/echo")
        yield lambda: method(PAYLOAD)


async def serve_xoscar() -> None:
    import xoscar

    class Bench(xoscar.Actor):  # type: ignore[misc]
        def echo(self, data: bytes) -> bytes:
            return data

    pool = await xoscar.create_actor_pool("127.0.0.1", n_process=0)
    await xoscar.create_actor(Bench, address=pool.external_address, uid="bench")
    print(json.dumps(pool.external_address), flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await pool.stop()


async def xoscar_caller(address: str) -> Call:
    import xoscar

    actor = await xoscar.actor_ref(address=address, uid="bench")
    return lambda: actor.echo(PAYLOAD)


@contextlib.contextmanager
def ray_caller() -> Iterator[tuple[Call, int]]:
    """Start Ray and an actor. Only call this in a private network, because Ray listens on all addresses."""
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    ray = importlib.import_module("ray")

    class Bench:
        def echo(self, data: bytes) -> bytes:
            return data

        def pid(self) -> int:
            return os.getpid()

    with tempfile.TemporaryDirectory() as folder:
        ray.init(
            num_cpus=1, include_dashboard=False, logging_level="ERROR", object_store_memory=100 << 20,
            _node_ip_address="127.0.0.1", _temp_dir=folder,
        )  # fmt: skip
        try:
            actor = ray.remote(Bench).remote()
            yield (lambda: actor.echo.remote(PAYLOAD)), ray.get(actor.pid.remote())
        finally:
            ray.shutdown()


# Measurements


def worker(
    url: str, name: str, slots: int, encrypt: bool = False
) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    """Start the process of a worker."""
    return child([*COMMAND, "--worker", url, name, slots, int(encrypt)])


def join(process: subprocess.Popen[str]) -> float:
    """Let a worker join, and return how many seconds it took until all slots had owners."""
    receive(process)
    send(process, None)
    seconds: float = receive(process)["seconds"]
    return seconds


async def latency(call: Call, count: int) -> float:
    """Return the p50 of single calls, in µs."""
    times = []
    for _ in range(count):
        start = time.perf_counter()
        await call()
        times.append(time.perf_counter() - start)
    return statistics.median(times) * 1e6


async def in_turns(first: Call, second: Call, count: int) -> tuple[float, float]:
    """Return the p50 of two calls that take turns, in µs."""
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for call, samples in zip((first, second), times, strict=True):
            samples.append(await latency(call, 1))
    return statistics.median(times[0]), statistics.median(times[1])


async def throughput(call: Call, count: int) -> float:
    """Return the calls per second with many outstanding."""

    async def many() -> None:
        for _ in range(count // OUTSTANDING):
            await call()

    start = time.perf_counter()
    await asyncio.gather(*(many() for _ in range(OUTSTANDING)))
    return count / (time.perf_counter() - start)


async def measure_calls(call: Call, server: int, count: int) -> dict[str, float]:
    """Measure the latency, the rate and the processor time of calls to the process ``server``."""

    def used() -> float:
        return processor_seconds(os.getpid()) + processor_seconds(server)

    await latency(call, count // 250)
    p50 = await latency(call, count // 25)
    before = used()
    per_second = await throughput(call, count)
    return {"p50_us": p50, "per_second": per_second, "used_us": (used() - before) / count * 1e6}


async def calls(url: str, rounds: int, with_ray: bool) -> dict[str, list[dict[str, float]]]:
    """Measure each kind of call. They take turns, so that a busy moment affects all of them."""
    app, Bench = make_app(SLOTS[0])
    results: dict[str, list[dict[str, float]]] = {}
    async with contextlib.AsyncExitStack() as stack:
        process = stack.enter_context(worker(url, "w1", SLOTS[0]))
        echo = stack.enter_context(child([*COMMAND, "--echo"]))
        join(process)
        running = await stack.enter_async_context(app.connect(url))
        reference = Bench.at("key", timeout=60.0)
        kinds: dict[str, tuple[Call, int]] = {
            "echo": (await echo_caller(receive(echo)), echo.pid),
            "quorate.app": (lambda: reference.echo(PAYLOAD), process.pid),
        }
        if importlib.util.find_spec("cryptography") is not None:
            encrypted, EncryptedBench = make_app(SLOTS[0], encrypt=True)
            process = stack.enter_context(worker(url, "w1", SLOTS[0], encrypt=True))
            join(process)
            await stack.enter_async_context(encrypted.connect(url))
            over_tls = EncryptedBench.at("key", timeout=60.0)
            kinds["encrypted"] = (lambda: over_tls.echo(PAYLOAD)), process.pid
        if importlib.util.find_spec("xoscar") is not None:
            server = stack.enter_context(child([*COMMAND, "--xoscar"]))
            kinds["xoscar"] = await xoscar_caller(receive(server)), server.pid
        if importlib.util.find_spec("grpc") is not None:
            server = stack.enter_context(child([*COMMAND, "--grpc"]))
            kinds["grpc.aio"] = await stack.enter_async_context(grpc_caller(receive(server))), server.pid
        if with_ray:
            kinds["Ray"] = stack.enter_context(ray_caller())
        for _ in range(rounds):
            for name, (call, pid) in kinds.items():
                count = 25_600 if name in ("echo", "quorate.app", "encrypted") else 2_560  # the others are slower
                results.setdefault(name, []).append(await measure_calls(call, pid, count))
            put, add = await in_turns(lambda: running.client.put("bench", PAYLOAD), reference.add, 300)
            results.setdefault("state", []).append({"put_us": put, "add_us": add})
    return results


async def take_turns(url: str) -> None:
    """Measure the calls of this build once for each line of input."""
    app, Bench = make_app(SLOTS[0])
    with worker(url, "w1", SLOTS[0]) as process:
        join(process)
        async with app.connect(url):
            plain, once = Bench.at("plain", timeout=60.0), Bench.at("once", timeout=60.0)
            while await asyncio.to_thread(sys.stdin.readline):
                echo = await measure_calls(lambda: plain.echo(PAYLOAD), process.pid, 12_800)
                add, add_once = await in_turns(plain.add, once.add_once, 100)
                times = {
                    "call, p50": echo["p50_us"], f"call, {OUTSTANDING} outstanding": 1e6 / echo["per_second"],
                    "its processor time": echo["used_us"], "stored increment, p50": add,
                    "idempotent one, p50": add_once,
                }  # fmt: skip
                print(json.dumps(times), flush=True)


def compare(python: str, rounds: int) -> str:
    """Return a table of the calls of another build and of this one."""
    before: list[dict[str, float]] = []
    after: list[dict[str, float]] = []
    with (
        ProcessCluster(3) as cluster,
        child([*COMMAND, "--turns", f"{cluster.url}/before"], python=python) as other,
        child([*COMMAND, "--turns", f"{cluster.url}/after"]) as this,
    ):
        for process, turns in [(other, before), (this, after)] * rounds:
            send(process, None)
            turns.append(receive(process))
    rows = [
        [
            name,
            *(f"{statistics.median(turn[name] for turn in turns):.1f}" for turns in (before, after)),
            ratio(after, name, before),
        ]
        for name in before[0]
    ]
    return f"{machine()}\n\n{table(['µs', 'before', 'after', 'ratio'], rows)}"


async def moves(url: str, slots: int) -> dict[str, float]:
    """Measure the longest calls when a worker joins, and when it is killed."""
    app, Bench = make_app(slots)
    async with contextlib.AsyncExitStack() as stack:
        claimed = join(stack.enter_context(worker(url, "w1", slots)))
        second = stack.enter_context(worker(url, "w2", slots))
        running = await stack.enter_async_context(app.connect(url))
        client, table = running.client, running.watcher.table
        start = time.perf_counter()
        await asyncio.gather(*(client.put(f"plain/{slot}", b"w1") for slot in range(slots)))
        results = {"claim_s": claimed, "puts_s": time.perf_counter() - start}
        results["put_us"] = await latency(lambda: client.put("bench", PAYLOAD), 20 if DISTANCE in os.environ else 300)
        longest: dict[str, float] = {}
        is_over = False

        async def watch(key: str) -> None:
            while not is_over:
                start = time.perf_counter()
                await Bench.at(key, timeout=60.0).echo(b"")
                longest[key] = max(longest.get(key, 0.0), time.perf_counter() - start)
                await asyncio.sleep(0.001)

        keys = [f"key-{number}" for number in range(16)]
        watching = [asyncio.create_task(watch(key)) for key in keys]

        def owner(key: str) -> str:
            claim = table.claim("Bench", app.definitions["Bench"].slot_of(key.encode()))
            return "" if claim is None else claim.worker

        await asyncio.sleep(CALM_SECONDS)
        results["calm_gap_us"] = statistics.median(longest.values()) * 1e6
        longest.clear()
        joining = asyncio.get_running_loop().run_in_executor(None, join, second)
        while sum(claim.worker == "w2" for claim in table.claims["Bench"].values()) < slots // 2:
            await running.watcher.change(0.1)
        await joining
        moved = [key for key in keys if owner(key) == "w2"]
        results["moved_gap_us"] = statistics.median(longest[key] for key in moved) * 1e6
        results["unmoved_gap_us"] = statistics.median(longest[key] for key in keys if key not in moved) * 1e6
        longest.clear()
        second.kill()
        while any(claim.worker == "w2" for claim in table.claims["Bench"].values()) or len(
            table.claims["Bench"]
        ) < slots:  # fmt: skip
            await running.watcher.change(0.1)
        for _ in range(10):
            await asyncio.gather(*(Bench.at(key).echo(b"") for key in keys))
        is_over = True
        await asyncio.gather(*watching)
        results["killed_gap_us"] = statistics.median(longest[key] for key in moved) * 1e6
    return results


async def restart(url: str) -> dict[str, float]:
    """Measure calls during a rolling restart of twelve workers, four at a time."""
    app, Bench = make_app(SLOTS[0])
    loop = asyncio.get_running_loop()

    def start(at: int) -> contextlib.ExitStack:
        with contextlib.ExitStack() as stack:
            started = [stack.enter_context(worker(url, f"h{at}-{number}", SLOTS[0])) for number in range(4)]
            for process in started:
                join(process)
            return stack.pop_all()

    machines = [await loop.run_in_executor(None, start, at) for at in range(3)]
    times: list[float] = []
    is_over = False

    async def ask(key: str) -> None:
        while not is_over:
            start = time.perf_counter()
            await Bench.at(key, timeout=60.0).echo(b"")  # an error ends the benchmark
            times.append(time.perf_counter() - start)
            await asyncio.sleep(0.001)

    try:
        async with app.connect(url) as running:
            put = await latency(lambda: running.client.put("bench", PAYLOAD), 300)
            asking = [asyncio.create_task(ask(f"key-{number}")) for number in range(16)]
            for at in range(3):
                await loop.run_in_executor(None, machines[at].close)
                machines[at] = await loop.run_in_executor(None, start, at)
            is_over = True
            await asyncio.gather(*asking)
    finally:
        for stack in machines:
            stack.close()
    return {"put_us": put, "calls": len(times), "p999_us": statistics.quantiles(times, n=1000)[-1] * 1e6}


async def memory(url: str, keys: int) -> dict[str, float]:
    """Measure the memory of active keys in a worker."""
    app, Bench = make_app(64)
    with worker(url, "w1", 64) as process:
        join(process)
        async with app.connect(url):
            await Bench.at("first").echo(b"")
            before = resident_bytes(process.pid)
            for at in range(0, keys, 1000):
                await asyncio.gather(*(Bench.at(str(key), timeout=60.0).echo(b"") for key in range(at, at + 1000)))
            return {"keys": keys, "bytes_per_key": (resident_bytes(process.pid) - before) / keys}


def ratio(rows: list[dict[str, float]], name: str, others: list[dict[str, float]]) -> str:
    """Return the median of the ratios of the rounds."""
    return f"{statistics.median(row[name] / peer[name] for row, peer in zip(rows, others, strict=True)):.2f}×"


def report_moves(moves: dict[int, dict[str, float]]) -> Iterator[str]:
    """Yield a paragraph for each number of slots."""
    for slots, move in moves.items():
        put = move["put_us"]
        yield (
            f"{slots} slots: claimed in {move['claim_s'] / move['puts_s']:.1f}× the time of as many plain puts. The "
            f"longest call takes {move['moved_gap_us'] / put:.1f}× a put for a key that moves, "
            f"{move['unmoved_gap_us'] / put:.1f}× for the others, and {move['killed_gap_us'] / put:.1f}× when the "
            f"owner is killed; without a move, {move['calm_gap_us'] / put:.1f}×."
        )


def report_calls(calls: dict[str, list[dict[str, float]]]) -> list[str]:
    forms = {"p50_us": ",.0f", "per_second": ",.0f", "used_us": ".1f"}
    rows = [
        [name, *(spread((one[figure] for one in rounds), form) for figure, form in forms.items())]
        for name, rounds in calls.items()
        if name != "state"
    ]
    stored = spread((one["add_us"] / one["put_us"] for one in calls["state"]), ".1f")
    return [
        table(["call", "p50, µs", f"calls/s, {OUTSTANDING} outstanding", "processor time, µs"], rows),
        f"A stored increment takes {stored} times as long as a durable put (p50).",
    ]


def report(results: dict[str, Any]) -> str:
    """Return the results in Markdown."""
    lines = report_calls(results["calls"])
    lines += report_moves(results["moves"])
    rolling = results["restart"]
    lines.append(
        f"While 3 × 4 workers are restarted, no call of {rolling['calls']} fails, and p99.9 is "
        f"{rolling['p999_us'] / rolling['put_us']:.0f}× a put."
    )
    lines.append(
        f"An active key takes {results['memory']['bytes_per_key']:.0f} bytes ({results['memory']['keys']} keys)."
    )
    return "\n\n".join([results["machine"], *lines])


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, Any] = {"machine": machine()}
    with tempfile.TemporaryDirectory() as folder, ProcessCluster(3, directory=folder) as cluster:
        if DISTANCE in os.environ:
            results["moves"] = {slots: await moves(f"{cluster.url}/moves", slots) for slots in SLOTS}
            return results
        results["calls"] = await calls(cluster.url, options.rounds, options.ray)
        if options.only_calls:
            return results
        results["moves"] = {slots: await moves(f"{cluster.url}/moves", slots) for slots in SLOTS}
        results["restart"] = await restart(f"{cluster.url}/restart")
        results["memory"] = await memory(f"{cluster.url}/memory", options.keys)
    return results


def main() -> None:
    if DISTANCE in os.environ:
        add_distance(float(os.environ[DISTANCE]))
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(serve(sys.argv[2], sys.argv[3], int(sys.argv[4]), sys.argv[5] == "1"))
    elif sys.argv[1:2] == ["--turns"]:
        asyncio.run(take_turns(sys.argv[2]))
    elif sys.argv[1:2] == ["--echo"]:
        asyncio.run(serve_echo())
    elif sys.argv[1:2] == ["--xoscar"]:
        asyncio.run(serve_xoscar())
    elif sys.argv[1:2] == ["--grpc"]:
        asyncio.run(serve_grpc())
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("--rounds", type=int, default=5)
        parser.add_argument("--keys", type=int, default=100_000, help="active keys when measuring memory")
        parser.add_argument("--distance", type=float, help="only measure moves, and add these seconds to each request")
        parser.add_argument("--only-calls", action="store_true", help="skip moves, restarts and memory")
        parser.add_argument("--json", action="store_true")
        parser.add_argument(
            "--before", type=comparable_python, metavar="PYTHON", help="only measure calls, next to another build"
        )
        parser.add_argument(
            "--ray", action="store_true", help="also measure Ray's actors; all runs in a private network"
        )
        options = parser.parse_args()
        if options.ray:
            isolate_network()
        if options.before:
            print(compare(options.before, options.rounds))
            return
        if options.distance is not None:
            os.environ[DISTANCE] = str(options.distance)
            add_distance(options.distance)
        results = asyncio.run(measure(options))
        if options.json:
            print(json.dumps(results))
        elif options.distance is not None:
            print("\n\n".join([results["machine"], *report_moves(results["moves"])]))
        elif options.only_calls:
            print("\n\n".join([results["machine"], *report_calls(results["calls"])]))
        else:
            print(report(results))
