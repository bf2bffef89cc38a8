"""Programs that fork or die, for test_faults.py: ``python -m replicated.programs NAME URL``."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate.replicated import storage
from replicated.objects import HOME, Stock, compact, hooks, latest, stored


def in_child(function: Callable[..., object], *arguments: Any) -> int:
    """Call a function in a forked child, and return the exit code."""
    if (pid := os.fork()) == 0:
        signal.alarm(90)
        try:
            function(*arguments)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def kill_the_writer_at_each_step(url: str) -> None:
    def write_snapshot(client: quorate.Client, last: int) -> None:
        storage.CHUNK_BYTES, storage.PAGE_ENTRIES = 16, 2
        backend, writes = client._core.backend, itertools.count(1)

        def dying(write: Any) -> Any:
            def write_and_die(*arguments: Any) -> Any:
                result = yield from write(*arguments)
                if next(writes) == last:
                    os.kill(os.getpid(), signal.SIGKILL)
                return result

            return write_and_die

        backend.write, backend.write_many = dying(backend.write), dying(backend.write_many)
        compact(client)

    def note(client: quorate.Client, texts: str) -> None:
        with client.replicated("stock", Stock) as replica:
            for text in texts:
                replica.call(Stock.note, text)

    with quorate.connect(url, timeout=60) as whole:
        for step in itertools.count(1):
            client = whole.namespace(f"killed-{os.getpid()}-{step}/")
            note(client, "ab")
            compact(client)
            note(client, "cdef")
            if (code := in_child(write_snapshot, client, step)) == 0:
                break
            assert code == -signal.SIGKILL
            assert stored(client).notes == list("abcdef")
            note(client, "ghij")  # the log doubles, so that the claim is replaced
            compact(client)
            assert (stored(client).notes, client.count(prefix=f"{HOME}data/")) == (list("abcdefghij"), 1)
    assert step > 8  # the claim, three chunks, the snapshot, and the trim in three parts


def fork_with_an_open_replica(url: str) -> None:
    with quorate.connect(url, timeout=60) as client, client.replicated(f"forked-{os.getpid()}", Stock) as replica:
        assert replica.call(Stock.add, "pen") == 1
        assert in_child(replica.call, Stock.add, "pen") == 0
        assert replica.call(Stock.add, "pen") == 3

        parent, has_begun, may_end = os.getpid(), threading.Event(), threading.Event()
        hooks["hold"] = lambda: os.getpid() != parent or has_begun.set() or may_end.wait(90)
        pending = replica.submit(Stock.run, "hold")
        assert has_begun.wait(60)

        def use_after_half_a_command() -> None:
            with replica.read() as stock:
                assert stock.counts == {"pen": 3, "begun": 1, "ended": 1}
            with pytest.raises(quorate.Indeterminate, match="before a fork"):
                pending.result()
            assert replica.submit(Stock.add, "pen").result() == 4
            replica.close()

        assert in_child(use_after_half_a_command) == 0
        may_end.set()
        assert latest(replica).counts == {"pen": 4, "begun": 1, "ended": 1}

    def use_without_the_node() -> None:
        assert embedded.stale
        with pytest.raises(quorate.NodeFailed):
            embedded.call(Stock.add, "pen")

    with quorate.local() as client, client.replicated("stock", Stock) as embedded:
        assert in_child(use_without_the_node) == 0
        assert embedded.call(Stock.add, "pen") == 1

    async def fork_in_event_loop() -> None:
        async with quorate.aio.local() as client, client.replicated("stock", Stock) as replica:
            assert in_child(pytest.raises, quorate.ReplicaStopped, replica.read().__enter__) == 0
            assert await replica.call(Stock.add, "pen") == 1

    asyncio.run(fork_in_event_loop())


def interrupt_calls(url: str) -> None:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    with quorate.connect(url, timeout=30) as client, client.replicated(f"interrupted-{os.getpid()}", Stock) as replica:
        replica.submit(Stock.add, "check", 0).result()
        for number in range(1, 300):
            try:
                signal.setitimer(signal.ITIMER_REAL, number * 1e-6)
                for _ in range(100):  # a finalizer may swallow the interrupt
                    replica.call(Stock.add, "pen")
            except KeyboardInterrupt:
                pass
            assert replica.call(Stock.add, "check") == number


def call_in_signal_handlers(url: str) -> None:
    with quorate.connect(url, timeout=30) as client, client.replicated(f"handled-{os.getpid()}", Stock) as replica:
        totals = [replica.submit(Stock.add, "handler", 0).result()]
        signal.signal(signal.SIGALRM, lambda *_: totals.append(replica.call(Stock.add, "handler")))
        for number in range(1, 300):
            signal.setitimer(signal.ITIMER_REAL, number * 1e-6)
            while totals[-1] < number:
                replica.call(Stock.add, "pen")
        assert totals == list(range(300))


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
