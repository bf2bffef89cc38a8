"""The process of one client. It reads commands and writes replies as lines of JSON, until its input ends."""

from __future__ import annotations

import contextlib
import functools
import gc
import json
import os
import queue
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from common.workloads import TIMEOUT, VALUE, Samples, contend_with_threads, key, repeat_for
from peers.harness.contract import ASK_SECONDS, LEASE_SECONDS, Client, Layout, Lock
from peers.systems import CONFIGURATIONS

WARM_KEYS = 64
"""The warm-up writes this many keys, and the reads use them."""


class Worker:
    """The commands of a client's process. A command names a method and its arguments."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def warm(self, seconds: float) -> None:
        self.client.create_keys()
        self.put(seconds / 4)
        self.client.flood(WARM_KEYS, seconds)
        self.lock(seconds / 4)

    def put(self, seconds: float, size: int = len(VALUE)) -> Samples:
        value = bytes(size)
        return repeat_for(lambda number: self.client.put(key(number), value), seconds)

    def flood(self, window: int, seconds: float) -> Samples:
        return self.client.flood(window, seconds)

    def read(self, seconds: float) -> Samples:
        return repeat_for(lambda number: self.client.read(key(number % WARM_KEYS)), seconds)

    def read_local(self, seconds: float) -> Samples:
        return repeat_for(lambda number: self.client.read_local(key(number % WARM_KEYS)), seconds)

    def lock(self, seconds: float) -> Samples:
        return _use_uncontended(self.client.lock("threads"), seconds)

    def background_lock(self, seconds: float) -> Samples:
        return _use_uncontended(self.client.background_lock("background"), seconds)

    def lock_in_asyncio(self, seconds: float) -> Samples:
        return self.client.lock_in_asyncio("asyncio", seconds)

    def flood_locks(self, tasks: int, seconds: float) -> Samples:
        return self.client.flood_locks(tasks, seconds)

    def contend(self, contenders: int, seconds: float) -> Samples:
        return contend_with_threads(lambda: self.client.lock(f"contended-{contenders}"), contenders, seconds)

    def leader(self) -> int | None:
        return self.client.leader()

    def hold(self, name: str) -> None:
        """Acquire a lock and keep it until this process is killed."""
        lock = self.client.expiring_lock(name)
        lock.acquire()

        def refresh() -> None:
            while True:
                time.sleep(LEASE_SECONDS / 3)
                lock.refresh()

        threading.Thread(target=refresh, daemon=True).start()

    def kill_holder(self, name: str, pid: int, delay: float) -> Samples:
        """Wait for a lock, kill its holder after ``delay`` seconds, and time the rest of the wait."""
        lock = self.client.lock(name)

        def wait() -> float:
            lock.acquire()
            acquired_at = time.perf_counter()
            lock.release()
            return acquired_at

        waiter = ThreadPoolExecutor(1).submit(wait)
        time.sleep(delay)
        if waiter.done():
            waiter.result()  # raises the error of the waiter, if it had one
            raise RuntimeError("the lock was granted while another process held it")
        start = time.perf_counter()
        os.kill(pid, signal.SIGKILL)
        return Samples([waiter.result(2 * TIMEOUT) - start])

    def signal_leader(self, survivor: int, pid: int, signal_number: int) -> Samples:
        """Send a signal to the leader, and time how long it takes until another member acknowledges a put."""
        with self.client.put_at(survivor) as put:
            write = functools.partial(put, key(0), VALUE)
            repeat_for(lambda _: write(), random.uniform(0.1, 0.2))  # ends anywhere between two ticks of the members
            start = time.perf_counter()
            os.kill(pid, signal_number)
            while signal_number == signal.SIGSTOP and not _is_stopped(pid):  # until then, it could still commit
                time.sleep(0.001)
            return Samples([first_success(write) - start])


def first_success(write: Callable[[], object]) -> float:
    """Start a write every ASK_SECONDS, and return the time at which the first one succeeds.

    A member may forward a write to the failed leader, and never answer it. So no write waits for an earlier one, and
    none is given up: either would put a timeout of this client into the figure.
    """
    successes: queue.SimpleQueue[float] = queue.SimpleQueue()
    errors: list[Exception] = []

    def attempt() -> None:
        try:
            write()
        except Exception as error:
            errors.append(error)
        else:
            successes.put(time.perf_counter())

    for _ in range(round(2 * TIMEOUT / ASK_SECONDS)):
        threading.Thread(target=attempt, daemon=True).start()
        with contextlib.suppress(queue.Empty):
            return successes.get(timeout=ASK_SECONDS)
    raise TimeoutError(f"no write succeeded within {2 * TIMEOUT:g} s; the last errors were {errors[-3:]}")


def _is_stopped(pid: int) -> bool:
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text("utf-8")


def _use_uncontended(lock: Lock, seconds: float) -> Samples:
    lock.enter_and_exit()  # opens a session, if the library has one
    return repeat_for(lambda _: lock.enter_and_exit(), seconds)


def _execute(worker: Worker, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    if "seconds" in arguments:
        gc.collect()  # a measurement pays for its own garbage, but not for that of the previous one
    try:
        result = getattr(worker, name)(**arguments)
    except NotImplementedError:
        return {"result": None}
    except Exception as error:
        traceback.print_exc()
        return {"error": f"{type(error).__name__}: {error}"}
    return {"result": vars(result) if isinstance(result, Samples) else result}


def main() -> None:
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # libraries may print, and that must not end up among the replies
    try:
        setup = json.loads(sys.stdin.readline())
        peer = CONFIGURATIONS[setup["peer"]]
        worker = Worker(peer.client(Layout(Path(setup["folder"]), setup["ports"], setup["leader"], setup["member"])))
        print(json.dumps({"result": None}), file=replies, flush=True)
        for line in sys.stdin:
            print(json.dumps(_execute(worker, *json.loads(line))), file=replies, flush=True)
    except Exception as error:
        traceback.print_exc()
        print(json.dumps({"error": f"{type(error).__name__}: {error}"}), file=replies, flush=True)
    finally:
        os._exit(0)  # some libraries leave threads behind that would keep the process alive


if __name__ == "__main__":
    main()
