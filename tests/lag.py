"""Make rare races likely: with ``pytest --lag=0.1``, asyncio's loops notice some sockets up to 0.1 s late.

On a busy machine, a node, a database or a thread is sometimes late while everything else goes on. Load alone seldom
causes that at the moment that matters. The option applies only to the process of the test, and not to uvloop.
"""

from __future__ import annotations

import random
import time
from asyncio.selector_events import BaseSelectorEventLoop

import pytest

LATE_SHARE = 0.03


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--lag", type=float, default=0.0, metavar="SECONDS", help="delay some sockets by up to this long")


def pytest_configure(config: pytest.Config) -> None:
    if not (seconds := config.option.lag):
        return
    process_events, chance = BaseSelectorEventLoop._process_events, random.Random()
    monotonic, sleep = time.monotonic, time.sleep  # tests may replace both

    def choose_delay():
        return seconds * chance.random() ** 2 if chance.random() < LATE_SHARE else 0.0

    def process_due_events(loop, events):
        now, late = monotonic(), getattr(loop, "late_sockets", {})
        times = {key.fd: late.get(key.fd) or now + choose_delay() for key, _ in events}
        loop.late_sockets = {descriptor: due for descriptor, due in times.items() if due > now}
        process_events(loop, [(key, mask) for key, mask in events if key.fd not in loop.late_sockets])
        if loop.late_sockets and not loop._ready:
            sleep(0.001)  # the selector reports a late socket again at once

    monkeypatch = pytest.MonkeyPatch()
    monkeypatch.setattr(BaseSelectorEventLoop, "_process_events", process_due_events)
    config.add_cleanup(monkeypatch.undo)
