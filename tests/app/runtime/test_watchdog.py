"""The warning about a blocked event loop names the program's own line, or says that there is none."""

import asyncio
import inspect
import logging
import threading

import pytest

import quorate.app as q
from app.support.fault_rig import PATIENCE, Counter, rigged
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
