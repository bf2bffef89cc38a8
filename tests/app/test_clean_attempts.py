"""However code runs, it inherits nothing from earlier code, leaves nothing, and cannot stop or hang its worker."""

import asyncio
import contextlib
import gc
import logging
import os
import signal

import pytest
import sentry_sdk

import quorate.app as q
from app.support.apps import ways_app
from app.support.apps.ways_app import THREADS, WAYS, app, notes, perform
from app.support.event_loop import LONGEST_WAIT, in_event_loop
from app.support.fault_rig import until
from app.support.paths import APPS
from cli.running import Command
from quorate.app.values.exceptions import free_locals
from quorate.errors import CallFailed
from quorate.testing import run_app


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("WAYS_FOLDER", str(tmp_path))


@contextlib.asynccontextmanager
async def worker_process(url, *options):
    with Command("app", "run", "ways_app:app", f"--url={url}", *options, cwd=APPS) as worker:
        await asyncio.to_thread(worker.line, "worker started")
        yield worker


@pytest.mark.parametrize("way", WAYS)
@in_event_loop
async def test_context_variables_and_scopes_of_sentry_start_clean(way, monkeypatch):
    monkeypatch.setenv("WAYS_SENTRY", "1")
    with sentry_sdk.isolation_scope(), contextlib.ExitStack() as stack:
        stack.callback(sentry_sdk.get_global_scope().set_client, None)
        ways_app.start_sentry()
        async with run_app(app):
            for _ in range(2):
                await perform(way, ways_app.switch_tenant)
    assert notes() == 2 * ["nobody None {'service': 'shop'}"]


@pytest.mark.parametrize("way", WAYS)
@in_event_loop
async def test_what_failed_code_has_held_is_freed_without_the_garbage_collector(way, request, caplog):
    caplog.set_level(logging.ERROR, "quorate")  # pytest would keep the errors of the log
    request.addfinalizer(gc.enable)
    ways_app.held.clear()
    async with run_app(app):
        for _ in range(3):
            with contextlib.suppress(CallFailed, q.StepFailed):
                await perform(way, ways_app.hold_and_fail)
    assert notes() == ["0", "0", "0"]


def test_freeing_an_error_does_not_close_a_generator_that_has_caught_it():
    def catch():
        try:
            raise OSError
        except OSError as error:
            yield error
        yield "goes on"

    free_locals(next(generator := catch()))
    assert next(generator) == "goes on"


@in_event_loop
async def test_freeing_an_error_does_not_close_a_coroutine_that_has_caught_it():
    async def catch():
        try:
            raise OSError
        except OSError as error:
            caught.set_result(error)
        return await gate

    caught, gate = asyncio.Future(), asyncio.Future()
    task = asyncio.create_task(catch())
    free_locals(await caught)
    gate.set_result("goes on")
    assert await task == "goes on"


@in_event_loop
async def test_signals_for_a_fork_end_that_fork_and_not_the_worker(url):
    async with worker_process(url) as worker, app.connect(url):
        for way in WAYS:
            await perform(way, ways_app.fork_and_terminate)
        assert notes() == len(WAYS) * ["SIGTERM"]
        assert worker.process.poll() is None
        assert worker.end() == 0


@in_event_loop
async def test_code_that_hangs_does_not_keep_a_stopped_worker_alive(url):
    async with worker_process(url, "--stop-seconds=1") as worker, app.connect(url):
        calls = [asyncio.ensure_future(perform(way, ways_app.hang)) for way in (*THREADS, "child")]
        await until(lambda: len(notes()), len(calls))
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)
        assert worker.end() == 0
        worker.line("exiting although code of the app still runs")


@pytest.mark.parametrize("way", ["plain task", "child"])
@in_event_loop
async def test_stop_signal_that_reaches_all_processes_uses_up_no_attempt(url, way):
    async with app.connect(url):
        async with worker_process(url) as worker:
            result = asyncio.ensure_future(perform(way, ways_app.run_program))
            await until(lambda: len(notes()), 1)
            parent, program = map(int, notes()[0].split())
            for process in dict.fromkeys((program, parent, worker.process.pid)):  # the worker learns of it last
                os.kill(process, signal.SIGTERM)
            assert worker.process.wait(LONGEST_WAIT) == 0
        async with app.run(url):
            await result
    assert notes()[1:] == ["attempt 1"]
