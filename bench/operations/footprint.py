"""Memory and written bytes of one server, next to etcd and Redis: `python -m bench footprint`.

Each server is loaded, each key is overwritten three times in random order, and then nine tenths of the keys are deleted
by ranges. Memory is the resident size above that of the empty server. Written bytes are those that Linux charges to
the process and its children. All servers sync their log before they answer.

Quorate gets single puts. etcd gets transactions of 128 puts, and is compacted after each pass and after the deletion.
Its memory includes the pages of its database file that it has mapped. Redis gets 128 keys in each MSET, and has no
ranges, so its keys are unlinked by name. The child that rewrites its log is not counted in its memory.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import quorate
from common.nodes import free_addresses, serve_command, url_of
from common.output import machine, table
from common.private_network import isolate_network
from common.processes import TIMEOUT, resident_bytes, stop
from peers.harness.contract import Layout, Peer
from peers.systems.etcd import Etcd
from peers.systems.redis import Redis
from quorate.node.memory import MIB, MemoryBudget

STORES = {"small": (1_000_000, 100), "large": (50_000, 4096)}
"""The number of keys, and the bytes of a value."""
KEY_BYTES = 16
OVERWRITES = 3
BATCH_KEYS = 10_000
TRANSACTION_PUTS = 128
SETTLE_SECONDS = 15


def key_of(number: int) -> bytes:
    return b"key/%012d" % number


class Server(ABC):
    """A process with a client. It is ready when the constructor returns."""

    process: subprocess.Popen[bytes]

    @abstractmethod
    def put(self, numbers: Sequence[int], value: bytes) -> None: ...

    @abstractmethod
    def delete(self, numbers: range) -> None: ...

    def compact(self) -> None:  # noqa: B027
        """Drop old versions, if the server keeps them until it is told."""

    def restart(self) -> float | None:
        """Kill the server, and return the seconds until a new one has all keys. None if that is not measured."""
        return None

    def read_counter(self, file: str, name: str) -> int:
        text = Path(f"/proc/{self.process.pid}/{file}").read_text(encoding="utf-8")
        return int(re.findall(rf"(?m)^{name}:\s+(\d+)", text)[0])


class QuorateServer(Server):
    def __init__(self, stack: ExitStack, folder: str, python: str = sys.executable) -> None:
        addresses = free_addresses(1)
        self.stack, self.url = stack, url_of(addresses)
        self.command = [python, *serve_command("a", addresses, folder, "error")]
        self.start()
        self.client.set_limits(keys=1 << 32, store_bytes=1 << 40, client_bytes=1 << 40)

    def start(self) -> None:
        self.process = subprocess.Popen(self.command)
        self.stack.callback(stop, self.process)
        self.client = self.stack.enter_context(quorate.connect(self.url, timeout=10 * TIMEOUT))
        self.client.get(key_of(0))

    def put(self, numbers: Sequence[int], value: bytes) -> None:
        self.client.put_many([(key_of(number), value) for number in numbers])

    def delete(self, numbers: range) -> None:
        self.client.delete_range(start=key_of(numbers.start), end=key_of(numbers.stop))

    def restart(self) -> float:
        self.client.close()
        self.process.kill()
        self.process.wait()
        started = time.perf_counter()
        self.start()
        return time.perf_counter() - started


def start_peer(
    stack: ExitStack, peer: Peer, folder: str, options: Sequence[str] = ()
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a single member of another system. Return its process and the port for clients."""
    ports = [int(address.rpartition(":")[2]) for address in free_addresses(2).values()]
    layout = Layout(Path(folder).resolve(), [ports])  # Redis changes its working directory
    process = subprocess.Popen([*peer.command(layout, 0), *options])
    stack.callback(stop, process)
    deadline = time.monotonic() + TIMEOUT
    while peer.leader(layout) is None:
        if time.monotonic() > deadline:
            raise SystemExit(f"{peer.title} did not start: see its output above")
        time.sleep(0.05)
    return process, ports[0]


class EtcdServer(Server):
    def __init__(self, stack: ExitStack, folder: str) -> None:
        import grpc
        from aetcd import rpc

        self.process, port = start_peer(stack, Etcd(), folder, [f"--quota-backend-bytes={8 << 30}"])
        self.rpc, self.keys = rpc, rpc.KVStub(stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}")))

    def put(self, numbers: Sequence[int], value: bytes) -> None:
        rpc, count = self.rpc, TRANSACTION_PUTS
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key_of(number), value=value)) for number in numbers]
        transactions = [rpc.TxnRequest(success=puts[start : start + count]) for start in range(0, len(puts), count)]
        for answer in [self.keys.Txn.future(transaction) for transaction in transactions]:
            answer.result()

    def delete(self, numbers: range) -> None:
        self.keys.DeleteRange(self.rpc.DeleteRangeRequest(key=key_of(numbers.start), range_end=key_of(numbers.stop)))

    def compact(self) -> None:
        revision = self.keys.Range(self.rpc.RangeRequest(key=key_of(0))).header.revision
        self.keys.Compact(self.rpc.CompactionRequest(revision=revision, physical=True))


class RedisServer(Server):
    def __init__(self, stack: ExitStack, folder: str) -> None:
        import redis

        self.process, port = start_peer(stack, Redis(), folder)
        self.client = stack.enter_context(redis.Redis(host="127.0.0.1", port=port))

    def put(self, numbers: Sequence[int], value: bytes) -> None:
        pipeline = self.client.pipeline(transaction=False)
        for start in range(0, len(numbers), TRANSACTION_PUTS):
            pipeline.mset({key_of(number): value for number in numbers[start : start + TRANSACTION_PUTS]})
        pipeline.execute()

    def delete(self, numbers: range) -> None:
        self.client.unlink(*map(key_of, numbers))


class Footprint(NamedTuple):
    """Bytes, apart from the rate and the restart."""

    data: int
    peak: int
    remaining: int
    written: int
    puts_per_second: float
    restart_seconds: float | None


def measure(start_server: Callable[[ExitStack, str], Server], keys: int, value_bytes: int, parent: str) -> Footprint:
    draw = random.Random(1)
    numbers, value = list(range(keys)), draw.randbytes(value_bytes)
    with tempfile.TemporaryDirectory(prefix="bench-footprint-", dir=parent) as folder, ExitStack() as stack:
        server = start_server(stack, folder)
        time.sleep(1)  # it prepares its log
        empty, written_before = resident_bytes(server.process.pid), server.read_counter("io", "write_bytes")
        seconds = 0.0
        for _ in range(1 + OVERWRITES):
            started = time.perf_counter()
            for first in range(0, keys, BATCH_KEYS):
                server.put(numbers[first : first + BATCH_KEYS], value)
            seconds += time.perf_counter() - started
            server.compact()
            draw.shuffle(numbers)
        written = server.read_counter("io", "write_bytes") - written_before
        deleted = range(keys * 9 // 10)
        for first in deleted[::BATCH_KEYS]:
            server.delete(deleted[first : first + BATCH_KEYS])
        server.compact()
        time.sleep(SETTLE_SECONDS)
        peak, remaining = 1024 * server.read_counter("status", "VmHWM"), resident_bytes(server.process.pid)
        rate = (1 + OVERWRITES) * keys / seconds
        return Footprint(
            keys * (KEY_BYTES + value_bytes), peak - empty, remaining - empty, written, rate, server.restart()
        )


def describe_size(result: Footprint) -> dict[str, str]:
    """Return the cells of one server and one store, by the titles of their rows."""
    return {
        "peak memory": f"{result.peak / MIB:,.0f} MiB ({result.peak / result.data:.1f} times the data)",
        "memory after deleting nine tenths": f"{result.remaining / MIB:,.0f} MiB",
        "bytes written for each byte of the puts": f"{result.written / result.data / (1 + OVERWRITES):.1f}",
    }


def describe_speed(result: Footprint) -> dict[str, str]:
    restart = "–" if result.restart_seconds is None else f"{result.restart_seconds:.1f} s"
    return {"puts a second": f"{result.puts_per_second:,.0f}", "a restart after a crash": restart}


def tabulate(
    heading: str, results: dict[str, dict[str, Footprint]], describe: Callable[[Footprint], dict[str, str]]
) -> str:
    """Return a table with a column for each server. The results are by store, and then by server."""
    rows = []
    for store, by_server in results.items():
        columns = [describe(result) for result in by_server.values()]
        for number, title in enumerate(columns[0]):
            rows.append([store if number == 0 else "", title, *(column[title] for column in columns)])
    return table([heading, "measure", *next(iter(results.values()))], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1, help="so many times the keys; 10 needs 8 GiB of memory")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--peers", nargs="*", choices=["etcd", "redis"], default=["etcd", "redis"])
    parser.add_argument("--before", metavar="PYTHON", help="also measure the build of Quorate in that Python")
    parser.add_argument("--dir", default=".", help="where the servers write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    servers: dict[str, Callable[[ExitStack, str], Server]] = {"Quorate": QuorateServer}
    if options.before:
        servers["before"] = lambda stack, folder: QuorateServer(stack, folder, options.before)
    for peer, server_class in (Etcd(), EtcdServer), (Redis(), RedisServer):
        if peer.name in options.peers:
            if missing := peer.missing():
                raise SystemExit(f"cannot measure {peer.name}: install {'; '.join(missing)}, or omit it from --peers")
            isolate_network()
            servers[peer.title] = server_class
    description = machine(options.dir)
    results: dict[str, dict[str, Footprint]] = {}
    records = []
    for store in options.stores:
        keys, value_bytes = round(options.scale * STORES[store][0]), STORES[store][1]
        title = f"{keys:,} values of {value_bytes:,} bytes ({keys * (KEY_BYTES + value_bytes) / MIB:,.0f} MiB)"
        for name, start_server in servers.items():
            result = measure(start_server, keys, value_bytes, options.dir)
            results.setdefault(title, {})[name] = result
            records.append({"server": name, "keys": keys, "value_bytes": value_bytes, **result._asdict()})
    capacity = MemoryBudget(1024 * MIB).capacity
    if options.json:
        print(json.dumps({"machine": description, "results": records, "capacity_of_1_gib": capacity}))
        return
    print(description, tabulate("data", results, describe_size), tabulate("speed", results, describe_speed), sep="\n\n")
    print(f"\nA memory limit of 1 GiB allows Quorate a store of {capacity / MIB:.0f} MiB.")
