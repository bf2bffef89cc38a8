"""The background loop of a client: flows and timers in their own thread, until the client is closed."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from unittest.mock import Mock

import pytest

from quorate.client.background import BackgroundLoop
from quorate.client.flow import Flow, Pause
from quorate.errors import NodeFailed, Rejected


def test_flow_runs_in_the_thread_of_the_loop() -> None:
    loop = BackgroundLoop()
    where: list[threading.Thread] = []
    ended = threading.Event()

    def flow() -> Flow[None]:
        yield Pause(0.001)
        where.append(threading.current_thread())
        ended.set()

    task = loop.start(flow())
    assert ended.wait(20)
    assert where == [loop.thread]
    loop.close()
    assert task.done
    assert not where[0].is_alive()


def test_cancelled_flow_can_clean_up() -> None:
    loop = BackgroundLoop()
    results: list[type[BaseException]] = []
    ended = threading.Event()

    def flow() -> Flow[None]:
        try:
            yield Pause(600.0)
        except BaseException as error:
            results.append(type(error))
            ended.set()
            raise

    loop.start(flow()).cancel()
    assert ended.wait(20)
    loop.start(flow())
    loop.close()
    assert results == [asyncio.CancelledError] * 2


def test_flow_error_is_logged_unless_the_client_is_closed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    loop = BackgroundLoop()

    def flow(error: Exception) -> Flow[None]:
        yield Pause(0.0)
        raise error

    for error in (NodeFailed("the client is closed"), ValueError("a mistake")):
        task = loop.start(flow(error))
        deadline = time.monotonic() + 20
        while not task.done and time.monotonic() < deadline:
            time.sleep(0.001)
    loop.close()
    assert [str(record.exc_info[1]) for record in caplog.records if record.exc_info] == ["a mistake"]


def test_timers_run_in_order_unless_they_are_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    loop = BackgroundLoop()
    called: list[str] = []
    last = threading.Event()

    def set_timers() -> None:
        now = time.monotonic()
        loop.at(now + 0.04, last.set)
        loop.at(now + 0.03, lambda: called.append("second"))
        loop.at(now + 0.01, lambda: called.append("first"))
        loop.at(now + 0.02, lambda: called.append("never")).cancel()
        loop.at(now + 0.02, lambda: 1 // 0)

    loop.call(set_timers)  # in the loop, so that no timer runs before all are set
    assert last.wait(20)
    assert called == ["first", "second"]
    assert "a background call of the client failed" in caplog.text
    loop.close()


def test_cancelled_timers_are_removed() -> None:
    loop = BackgroundLoop()
    far = time.monotonic() + 600
    for _ in range(5000):
        loop.at(far, lambda: None).cancel()
    assert len(loop._timers) + len(loop._fresh) < 1000
    loop.close()


def test_closed_loop_accepts_no_calls() -> None:
    loop = BackgroundLoop()
    loop.close()
    with pytest.raises(Rejected, match="closed"):
        loop.call(print)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
def test_forked_child_cannot_use_the_loop() -> None:
    loop = BackgroundLoop()
    done = threading.Event()
    loop.call(done.set)
    assert done.wait(20)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            loop.call(print)
        except NodeFailed:
            loop.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    loop.close()


def test_timer_that_sets_itself_again_does_not_wake_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, ended = BackgroundLoop(), threading.Event()
    soon = Mock(wraps=loop._soon)
    monkeypatch.setattr(loop, "_soon", soon)

    def tick(left: int) -> None:
        loop.at(time.monotonic() + 0.001, (lambda: tick(left - 1)) if left else ended.set)

    tick(10)
    assert ended.wait(20)
    loop.close()
    assert soon.call_count == 1


def test_second_close_does_not_cut_the_clean_up_short() -> None:
    loop, cleaned = BackgroundLoop(), []

    def flow() -> Flow[None]:
        try:
            yield Pause(600.0)
        finally:
            loop.close()  # as another thread or a signal handler may
            yield Pause(0.01)
            cleaned.append(True)

    loop.start(flow())
    loop.close()
    assert cleaned
