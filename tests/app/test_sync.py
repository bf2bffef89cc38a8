"""`app.connect_sync()`: what threads see when the connection is closed under them."""

import _thread
import asyncio
import os
import signal
import threading
from concurrent.futures import Future

import pytest

import quorate.app as q
from cli.running import PATIENCE
from quorate import ConfigError, Indeterminate, Unreachable
from quorate.app import sync
from quorate.cli.processes.signals import handling

app = q.App("threads")


def in_daemon_thread(function):
    """A thread of a pool that hangs would keep the test run from ending."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def test_close_ends_the_calls_of_other_threads(url):
    started, unwound = threading.Event(), threading.Event()

    async def poll():
        started.set()
        try:
            await asyncio.Future()
        finally:
            await asyncio.sleep(0)
            unwound.set()

    with app.connect_sync(url) as running:
        outcome = in_daemon_thread(lambda: running.call(poll()))
        assert started.wait(PATIENCE)
    assert unwound.is_set()
    with pytest.raises(Indeterminate, match="was closed"):
        outcome.result(PATIENCE)


def test_call_that_loses_the_race_with_close_is_refused(url):
    with app.connect_sync(url) as running:
        connection = running._current()  # as another thread has just done
    with pytest.raises(ConfigError, match="not connected"):
        connection.run(asyncio.sleep(0))


def test_call_notices_a_signal_that_does_not_wake_its_thread(url):
    outlasted = []

    async def interrupt():
        await asyncio.sleep(0.05)  # the caller probably sleeps by then
        _thread.interrupt_main()
        outlasted.append(await asyncio.sleep(PATIENCE))

    with app.connect_sync(url) as running, pytest.raises(KeyboardInterrupt):
        running.call(interrupt())
    assert not outlasted


def test_call_passes_on_the_timeout_that_a_signal_handler_raises(url):
    def time_out(*_):
        raise TimeoutError("by the handler")

    async def signal_the_caller():
        await asyncio.sleep(0.05)  # the caller probably sleeps by then
        os.kill(os.getpid(), signal.SIGUSR1)
        await asyncio.sleep(PATIENCE)

    with handling([signal.SIGUSR1], time_out), app.connect_sync(url) as running, pytest.raises(TimeoutError):
        running.call(signal_the_caller())


def test_wait_for_a_thread_that_connects_is_bounded(url, monkeypatch):
    def connect():  # as a log handler may, this waits for another thread that uses the connection
        errors.append(in_daemon_thread(running.open).exception(PATIENCE))
        return app.connect(url)

    monkeypatch.setattr(sync, "OTHER_THREAD_SECONDS", 0.01)
    errors, running = [], sync.SyncRunning(connect)
    with running:
        assert isinstance(errors[0], Unreachable)
