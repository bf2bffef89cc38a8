"""The cost of reading a setting and of picking a service instance: `python -m bench services`.

Also measures whether many registered services slow down a client that does not use them.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
import timeit
from collections.abc import Callable
from typing import Any

import msgspec

import quorate
from common.processes import resident_bytes
from common.workloads import time_calls
from quorate.services.instance import Instance, encoded, prefix_of
from quorate.testing import ProcessCluster

KEYS_PER_SESSION = 5_000


class Settings(msgspec.Struct):
    rate: int = 0


def nanoseconds(statement: str, **names: Any) -> float:
    """Return the processor time of one execution, from the best of many short rounds."""
    count = 10_000
    return min(timeit.repeat(statement, globals=names, number=count, repeat=100, timer=time.thread_time)) / count * 1e9


def measure_settings(client: quorate.Client) -> None:
    """Compare reading a setting with a dictionary look-up."""
    client.put("config/rate", b"100")
    with client.mapping("config/") as plain, client.mapping("config/", type=Settings) as typed:
        lookup = nanoseconds("d['rate']", d={"rate": 100})
        print(f"one dict look-up: {lookup:.1f} ns")
        for statement in ("typed.value.rate", "plain.value['rate']", "plain['rate']"):
            took = nanoseconds(statement, plain=plain, typed=typed)
            print(f"{statement}: {took:.1f} ns, {took / lookup:.1f} look-ups")


def median_us(call: Callable[[], object], count: int = 1000) -> float:
    return statistics.median(time_calls(lambda _: call(), count)) * 1e6


def compare_calls(full: quorate.Client, empty: quorate.Client) -> None:
    """Compare plain calls in a cluster with services and in one without. They take turns, so both see the same load.

    The figure is the first quartile, because other programs can only make a call slower.
    """
    calls: dict[str, Callable[[quorate.Client], object]] = {
        "put": lambda client: client.put("k", b"v"),
        "get": lambda client: client.get("k"),
    }
    for name, call in calls.items():
        times: dict[quorate.Client, list[float]] = {full: [], empty: []}
        for number in range(4000):
            for client in (full, empty) if number % 2 else (empty, full):
                start = time.perf_counter()
                call(client)
                times[client].append(time.perf_counter() - start)
        with_them, without = (statistics.quantiles(seconds, n=4)[0] * 1e6 for seconds in times.values())
        print(f"  {name}: {with_them:.0f} µs with them, {without:.0f} µs without, ratio {with_them / without:.2f}")


def fill(cluster: ProcessCluster, services: int, instances: int) -> list[quorate.Session]:
    """Register instances as separate processes would, but in a few sessions."""
    pairs = []
    for number in range(instances):
        name = f"service-{number % services}"
        instance = Instance(name, f"10.0.{number >> 8}.{number & 255}", 8000)
        pairs.append((f"{prefix_of(name)}{instance}/{number:016x}", encoded(instance)))
    registrar = cluster.client()
    sessions = []
    for start in range(0, len(pairs), KEYS_PER_SESSION):
        sessions.append(registrar.session(60.0))
        registrar.put_many(pairs[start : start + KEYS_PER_SESSION], session=sessions[-1], timeout=60.0)
    return sessions


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--services", type=int, default=1_000)
    parser.add_argument("--instances", type=int, default=10_000)
    options = parser.parse_args()
    with (
        ProcessCluster(1, durability="memory") as cluster,
        ProcessCluster(1, durability="memory") as other,
        cluster.client() as client,
        other.client() as empty,
    ):
        measure_settings(client)
        sessions = fill(cluster, options.services, options.instances)
        memory = resident_bytes(os.getpid())
        print(f"{options.instances:,} instances of {options.services:,} services, for a client that asks for none:")
        compare_calls(client, empty)
        print(f"  memory: {(resident_bytes(os.getpid()) - memory) / 2**20:.1f} MiB more")
        client.services.pick("service-0")  # the first pick also imports modules
        start = time.perf_counter()
        client.services.pick("service-1")
        print(f"first pick of a service: {(time.perf_counter() - start) * 1e3:.1f} ms")
        for arguments in ("", ", strategy='least_outstanding'", ", key='user:42'"):
            took = nanoseconds(f"pick('service-1'{arguments})", pick=client.services.pick)
            print(f"pick(name{arguments}): {took / 1e3:.2f} µs")
        print(f"discover(name): {median_us(lambda: client.services.discover('service-1')):.0f} µs")
        print(f"discover(), all of them: {median_us(client.services.discover, 5) / 1e3:.0f} ms")
        for session in sessions:
            session.close()
