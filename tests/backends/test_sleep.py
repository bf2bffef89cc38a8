"""A holder whose machine has slept for longer than its lease believes nothing, on every service."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable

import pytest

import quorate
from backends.servers import PATIENCE
from backends.test_app import Greeter, app
from polling import until
from quorate.backends.link import Link

LEASE = 40.0
"""The longest lease that all services accept. No test waits for its end."""


@pytest.fixture
def sleep(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that does to this process's clocks what a sleep does: ``time.monotonic()`` misses it."""
    read, slept = time.clock_gettime, [3 * LEASE]  # the machine has slept before, so the two clocks differ
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + sum(slept))
    return slept.append


def test_lock_and_session_are_lost_after_a_sleep(plain_url: str, sleep: Callable[[float], None]) -> None:
    with quorate.connect(plain_url, timeout=PATIENCE) as client:
        lost = threading.Event()
        lock, session = client.lock("x", lease=LEASE, on_lost=lambda *_: lost.set()), client.session(ttl=LEASE)
        assert lock.acquire(PATIENCE)
        assert lock.held
        assert 0 < lock.remaining < LEASE
        sleep(LEASE)
        assert (lock.held, lock.remaining, session.alive, session.remaining) == (False, 0, False, 0)
        assert lost.wait(LEASE / 2)  # a timer for the deadline would be late by the whole sleep
        assert client.lock("y", lease=LEASE).acquire(PATIENCE)


def test_limit_counts_sleep_and_a_later_one_revives_nothing(plain_url: str, sleep: Callable[[float], None]) -> None:
    with quorate.connect(plain_url, timeout=PATIENCE) as client:
        session = client.session(ttl=LEASE)
        session.limit(LEASE / 4)
        sleep(LEASE / 4)
        session.limit(LEASE / 4)
        assert not session.alive


def test_limits_leave_no_timers_behind(plain_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.connect(plain_url, timeout=PATIENCE) as client, client.session(ttl=LEASE) as session:
        timers: list[Callable[[], None]] = []
        thread, at = threading.current_thread(), Link.at
        monkeypatch.setattr(
            Link, "at", lambda *call: timers.append(call[2]) if threading.current_thread() is thread else at(*call)
        )
        session.limit(LEASE / 2)
        timers.pop()()
        assert not timers


def test_worker_serves_no_slot_after_a_sleep_until_it_has_joined_again(
    plain_url: str, sleep: Callable[[float], None]
) -> None:
    async def main() -> None:
        async with app.run(plain_url) as running:
            assert await Greeter.at("anna", timeout=PATIENCE).greet() == "hello anna"
            sleep(LEASE)
            assert not running.host.is_alive()
            await asyncio.to_thread(until, running.host.is_alive, 2 * PATIENCE)
            assert await Greeter.at("anna", timeout=PATIENCE).greet() == "hello anna"

    asyncio.run(main())
