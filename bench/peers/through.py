"""Other services through Quorate, next to the best Python client of each, on the same servers.

    python -m bench through zookeeper-3.8 etcd-3.5 consul-1.8

Starts the servers with `tests/backends/servers.py run`, and needs kazoo, aetcd or py-consul. The clients take turns, so
that other load affects all of them. Each client uses the lock of its library. aetcd takes a lease for each attempt, and
py-consul has no lock, so it follows Consul's documentation. ZooKeeper clients pick a random member, which may or may
not be the leader, so compare them with `--members 1`.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import statistics
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

import quorate
from common.output import machine
from common.services import isolate_services, running_service

VALUE = b"x" * 100
HOLDER = """
import sys, time, quorate
with quorate.connect(sys.argv[1]) as client, client.lock("inherited", lease=float(sys.argv[2])):
    print("held", flush=True)
    time.sleep(60)
"""


class Cluster(NamedTuple):
    url: str

    @property
    def addresses(self) -> list[str]:
        return self.url.partition("://")[2].split(",")

    @property
    def first_port(self) -> int:
        return int(self.addresses[0].rpartition(":")[2])


class Client(ABC):
    """One contender with a connection of its own. Only one thread uses it."""

    def __init__(self, cluster: Cluster) -> None:
        raise NotImplementedError

    @abstractmethod
    def put(self, key: str) -> None: ...

    @abstractmethod
    def acquire(self, name: str) -> None: ...

    @abstractmethod
    def release(self) -> None: ...

    @abstractmethod
    def follow(self, key: str, ready: Callable[[], object]) -> None:
        """Watch a key, call ``ready``, and return at the next change."""

    @abstractmethod
    def close(self) -> None: ...


class Quorate(Client):
    name = "Quorate"

    def __init__(self, cluster: Cluster) -> None:
        self.client = quorate.connect(f"{cluster.url}/bench/?timeout=30")

    def put(self, key: str) -> None:
        self.client.put(key, VALUE)

    def acquire(self, name: str) -> None:
        self.lock = self.client.lock(name)
        self.lock.acquire()

    def release(self) -> None:
        self.lock.release()

    def follow(self, key: str, ready: Callable[[], object]) -> None:
        with self.client.watch(key) as watch:
            ready()
            watch.next()

    def close(self) -> None:
        self.client.close()


class Aetcd(Client):
    name = "aetcd"

    def __init__(self, cluster: Cluster) -> None:
        import aetcd

        self.loop = asyncio.new_event_loop()
        self.client = aetcd.Client("127.0.0.1", cluster.first_port)

    def run(self, work: Any) -> Any:
        return self.loop.run_until_complete(work)

    def put(self, key: str) -> None:
        self.run(self.client.put(f"aetcd/{key}".encode(), VALUE))

    def acquire(self, name: str) -> None:
        self.lock = self.client.lock(f"aetcd/{name}".encode(), ttl=10)
        assert self.run(self.lock.acquire(timeout=30))

    def release(self) -> None:
        assert self.run(self.lock.release())

    def follow(self, key: str, ready: Callable[[], object]) -> None:
        async def follow() -> None:
            watch = await self.client.watch(f"aetcd/{key}".encode())
            ready()
            async for _ in watch:
                break
            await watch.cancel()

        self.run(follow())

    def close(self) -> None:
        self.run(self.client.close())
        self.loop.close()


class PyConsul(Client):
    name = "py-consul"

    def __init__(self, cluster: Cluster) -> None:
        import consul

        self.client = consul.Consul(host="127.0.0.1", port=cluster.first_port)
        self.numbers = itertools.count()
        self.session = self.client.session.create(ttl=60, behavior="delete", lock_delay=0)

    def put(self, key: str) -> None:
        # Consul ignores a put that does not change the value, and notifies no watcher.
        self.client.kv.put(f"py/{key}", b"%0100d" % next(self.numbers))

    def acquire(self, name: str) -> None:
        self.lock = f"py/{name}"
        while not self.client.kv.put(self.lock, b"", acquire=self.session):
            index, row = self.client.kv.get(self.lock)
            if row is not None and row.get("Session"):
                self.client.kv.get(self.lock, index=index, wait="30s")

    def release(self) -> None:
        self.client.kv.put(self.lock, b"", release=self.session)

    def follow(self, key: str, ready: Callable[[], object]) -> None:
        index, _ = self.client.kv.get(f"py/{key}")
        ready()
        self.client.kv.get(f"py/{key}", index=index, wait="30s")

    def close(self) -> None:
        self.client.session.destroy(self.session)


class Kazoo(Client):
    name = "kazoo"

    def __init__(self, cluster: Cluster) -> None:
        from kazoo.client import KazooClient

        self.client = KazooClient(",".join(cluster.addresses))
        self.client.start(30)
        for key in ("put", "watched"):
            self.client.ensure_path(f"/kazoo/{key}")

    def put(self, key: str) -> None:
        self.client.set(f"/kazoo/{key}", VALUE)

    def acquire(self, name: str) -> None:
        self.lock = self.client.Lock(f"/kazoo/{name}", "me")
        assert self.lock.acquire(timeout=30)

    def release(self) -> None:
        self.lock.release()

    def follow(self, key: str, ready: Callable[[], object]) -> None:
        changed = threading.Event()
        self.client.get(f"/kazoo/{key}", watch=lambda _: changed.set())
        ready()
        changed.wait()
        self.client.get(f"/kazoo/{key}")  # the event does not include the value

    def close(self) -> None:
        self.client.stop()
        self.client.close()


PEERS: dict[str, type[Client]] = {"zookeeper": Kazoo, "etcd": Aetcd, "consul": PyConsul}


def timed(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def puts(first: Client, second: Client) -> float:
    return timed(lambda: first.put("put"))


def locks(first: Client, second: Client) -> float:
    def lock() -> None:
        first.acquire("alone")
        first.release()

    return timed(lock)


def hand_over(first: Client, second: Client) -> float:
    """Return the seconds from a release until a waiting client has the lock."""
    acquired_at = 0.0

    def wait() -> None:
        nonlocal acquired_at
        second.acquire("shared")
        acquired_at = time.perf_counter()

    first.acquire("shared")
    waiter = threading.Thread(target=wait)
    waiter.start()
    time.sleep(0.05)  # lets the waiter queue up
    start = time.perf_counter()
    first.release()
    waiter.join()
    second.release()
    return acquired_at - start


def watches(first: Client, second: Client) -> float:
    """Return the seconds from a put until a watching client sees it."""
    ready = threading.Event()
    seen_at = 0.0

    def follow() -> None:
        nonlocal seen_at
        second.follow("watched", ready.set)
        seen_at = time.perf_counter()

    watcher = threading.Thread(target=follow)
    watcher.start()
    ready.wait()
    time.sleep(0.02)  # lets the watch reach the server
    start = time.perf_counter()
    first.put("watched")
    watcher.join()
    return seen_at - start


MEASURES = {"put": puts, "lock and release": locks, "hand-over": hand_over, "put until a watcher sees it": watches}


def kill_holder(cluster: Cluster, lease: float) -> float:
    """Return the seconds from killing a holder until the next client has its lock."""
    url = f"{cluster.url}/bench/"
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, url, str(lease)], stdout=subprocess.PIPE)
    assert holder.stdout is not None
    holder.stdout.readline()
    with quorate.connect(url) as client:
        lock = client.lock("inherited", lease=lease)
        assert not lock.acquire(timeout=0)
        holder.kill()
        took = timed(lambda: lock.acquire(timeout=60))
        lock.release()
    holder.wait()
    holder.stdout.close()
    return took


def compare(name: str, rounds: int, members: int) -> None:
    with running_service(name, members) as url:
        cluster = Cluster(url)
        kinds: list[Any] = [Quorate, PEERS[name.partition("-")[0]]]
        clients = {kind: (kind(cluster), kind(cluster)) for kind in kinds}
        print(f"\n| {name} | {' | '.join(kind.name for kind in kinds)} | ratio |\n|---|---|---|---|")
        for title, measure in MEASURES.items():
            times: dict[Any, list[float]] = {kind: [] for kind in kinds}
            for turn in range(rounds + 2):
                for kind in kinds:
                    took = measure(*clients[kind])
                    if turn >= 2:
                        times[kind].append(took * 1000)
            ours, theirs = (statistics.median(times[kind]) for kind in kinds)
            print(f"| {title} | {ours:.2f} ms | {theirs:.2f} ms | {ours / theirs:.2f} |", flush=True)
        for pair in clients.values():
            for client in pair:
                client.close()
        lease = 10.0 if name.startswith("consul") else 2.0
        print(f"| holder killed, lease of {lease:g} s | {kill_holder(cluster, lease):.1f} s | | |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench through", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", default=["zookeeper-3.8", "etcd-3.5", "consul-1.8"])
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--members", type=int, default=3)
    options = parser.parse_args()
    isolate_services(options.names)
    print(f"Medians of {options.rounds} rounds with {options.members} members.")
    print(machine())
    for name in options.names:
        compare(name, options.rounds, options.members)
    print(f"\nLoad at the end: {os.getloadavg()[0]:.1f}")
