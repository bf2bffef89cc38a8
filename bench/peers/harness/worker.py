"""The process of one client. It reads commands and writes replies as lines of JSON, until its input ends."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from common.workloads import TIMEOUT, VALUE, Samples, key, repeat_for
from peers.harness.contract import LEASE_SECONDS, Client, Layout, Lock
from peers.systems import PEERS

WARM_KEYS = 64
"""The warm-up writes this many keys, and the reads use them."""


class Worker:
    """The commands of a client's process. A command names a method and its arguments."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def warm(self, seconds: float) -> None:
        self.put(seconds / 4)
        self.client.flood(WARM_KEYS, seconds)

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
        return self.client.contend(f"contended-{contenders}", contenders, seconds)

    def leader(self) -> int | None:
        return self.client.leader()

    def hold(self, name: str) -> None:
        """Acquire a lock and keep it until this process is killed."""
        lock = self.client.lock(name)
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

    def signal_leader(self, leader: int, pid: int, signal_number: int) -> Samples:
        """Send a signal to the leader, and time how long it takes until a put is acknowledged."""
        self.put(0.2)
        with contextlib.suppress(NotImplementedError):
            if self.client.leader() != leader:
                raise RuntimeError("the leader changed before the signal")
        start = time.perf_counter()
        os.kill(pid, signal_number)
        while True:
            try:
                self.client.put("after", VALUE)
                return Samples([time.perf_counter() - start])
            except Exception:  # noqa: PERF203
                if time.perf_counter() > start + 2 * TIMEOUT:
                    raise
                time.sleep(0.001)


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
        peer = next(peer for peer in PEERS if peer.name == setup["peer"])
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
