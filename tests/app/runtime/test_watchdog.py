"""The warning about a blocked event loop names the program's own line, or says that there is none."""

import asyncio
import ctypes
import inspect
import logging
import re
import sys
import threading
import time

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, rigged, until
from quorate._process.system import USES_LINUX
from quorate.app.runtime import watchdog

pytestmark = pytest.mark.portable


class BlockLog(logging.Handler):
    def __init__(self):
        super().__init__()
        self.text, self.logged = "", threading.Event()

    def emit(self, record):
        if record.module == "watchdog" and "threading.py" in record.getMessage() and not self.text:
            self.text = record.getMessage().partition("\n")[0]
            self.logged.set()


@pytest.fixture
def warning(monkeypatch):
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.3)
    logging.getLogger("quorate.app").addHandler(handler := BlockLog())
    yield handler
    logging.getLogger("quorate.app").removeHandler(handler)


@rigged
async def test_task_of_the_program_is_named_and_not_the_library_in_which_it_blocks(rig, warning):
    async def refresh():
        warning.logged.wait(PATIENCE)
        return inspect.currentframe().f_lineno - 1

    rig.app.sharded(slots=1)(type("Cell", (Counter,), {}))
    await rig.start()
    line = await asyncio.create_task(refresh())
    assert warning.text.startswith("refresh() has blocked")
    assert f"{__file__}:{line}," in warning.text


@rigged
async def test_no_line_is_blamed_and_no_thread_advised_if_the_program_is_not_running(rig, warning):
    rig.app.sharded(slots=1)(type("Cell", (Counter,), {}))
    await rig.start()
    asyncio.get_running_loop().call_soon(warning.logged.wait, PATIENCE)
    await asyncio.sleep(0)
    assert "runs none of the program's code" in warning.text
    assert ".py" not in warning.text
    assert "to_thread" not in warning.text


@rigged
async def test_run_of_a_workflow_is_advised_to_use_a_step(rig, warning):
    @rig.app.workflow()
    class Flow(q.Workflow[None, None]):
        async def run(self, input: None) -> None:
            warning.logged.wait(PATIENCE)

    await rig.start()
    await Flow.at("a", timeout=PATIENCE).start(None)
    await Flow.at("a").result(timeout=PATIENCE)
    assert warning.text.startswith("Flow.run() has blocked the event loop for ")
    assert __file__ in warning.text
    assert warning.text.endswith("move the work to a plain `def` @q.step")


@pytest.mark.skipif(not sys._is_gil_enabled(), reason="there is no GIL")
@pytest.mark.parametrize("computes", [True, False])
@rigged
async def test_task_that_has_held_the_gil_is_named_although_it_has_returned(rig, warning, caplog, computes):
    began, released = threading.Event(), threading.Event()

    @rig.app.task
    def neighbor() -> None:
        began.set()
        released.wait(PATIENCE)

    @rig.app.task
    def parse() -> None:
        length, seconds = 16, 0.0
        while seconds < 0.5:
            start = time.monotonic()
            if computes:
                re.match("(a+)+b", "a" * length)
            else:
                ctypes.PyDLL(None).usleep(600_000)
            length, seconds = length + 1, time.monotonic() - start

    def reports():
        return [text for text in caplog.messages if "was frozen for" in text and "parse 'culprit'" in text]

    await rig.start()
    try:
        await neighbor.at("innocent", timeout=PATIENCE).start()
        await until(began.is_set)
        await parse.at("culprit", timeout=PATIENCE).start()
        await parse.at("culprit").result(timeout=PATIENCE)
        await until(lambda: bool(reports()))
    finally:
        released.set()
    report = reports()[-1]
    assert f"neighbor 'innocent', now at {__file__}:" in report
    if computes and USES_LINUX:
        assert report.index("culprit") < report.index("innocent")
