"""A plain function that returns after its ``timeout``, with and without ``keep_late=True``."""

import asyncio
import threading

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import ConfigError
from quorate.testing import run_app

ADVICE = "to keep the result of a plain function that returns late, set keep_late=True"


class Slow:
    """An app whose task and step block until the test lets them return."""

    def __init__(self, **options):
        self.app = app = q.App("slow")
        self.may_return, self.attempts = threading.Event(), []
        options = {"timeout": 0.2, "retry": q.Retry(attempts=1)} | options

        def work(error: str) -> str:
            self.attempts.append(q.attempt())
            self.may_return.wait(PATIENCE)
            if error:
                raise OSError(error)
            return "done"

        @app.workflow(slots=1)
        class Flow(q.Workflow[str, str]):
            async def run(self, error: str) -> str:
                return await self.perform(error)

            @q.step(**options)
            def perform(self, error: str) -> str:
                return work(error)

        self.targets = {"task": app.task(queue=app.queue("slow", **options))(work), "step": Flow}

    async def start_and_overrun(self, rig, kind, error=""):
        """Return a run whose function has begun, and is past its timeout."""
        for number in range(100):  # on a busy machine, the timeout may pass before the thread begins
            await (run := self.targets[kind].at(str(number), timeout=PATIENCE)).start(error)
            while not (rig.running.runtime.threads.overdue() or (await run.status()).ended):
                await asyncio.sleep(0.01)
            if rig.running.runtime.threads.overdue():
                return run
        raise AssertionError("the function has never begun")


@pytest.mark.parametrize("options", [{"keep_late": True}, {"retry": q.Retry()}], ids=["by request", "before a retry"])
@pytest.mark.parametrize("kind", ["task", "step"])
@in_event_loop
async def test_late_result_is_kept(kind, options, caplog):
    slow = Slow(**options)
    async with run_app(slow.app) as rig:
        run = await slow.start_and_overrun(rig, kind)
        slow.may_return.set()
        assert (await run.result(timeout=PATIENCE), slow.attempts) == ("done", [1])
    assert "was late: it ran past its limit of 0.2 s" in caplog.text
    assert ADVICE not in caplog.text


@pytest.mark.parametrize("kind", ["task", "step"])
@in_event_loop
async def test_last_attempt_times_out_and_names_the_option(kind, caplog):
    slow = Slow()
    async with run_app(slow.app) as rig:
        run = await slow.start_and_overrun(rig, kind)
        assert ADVICE in caplog.text
        slow.may_return.set()
        with pytest.raises(q.StepFailed, match=f"TimeoutError: it took longer than 0.2 s; {ADVICE}"):
            await run.result(timeout=PATIENCE)


@in_event_loop
async def test_late_error_is_kept():
    slow = Slow(keep_late=True)
    async with run_app(slow.app) as rig:
        run = await slow.start_and_overrun(rig, "task", "no space")
        slow.may_return.set()
        with pytest.raises(q.StepFailed, match="OSError: no space"):
            await run.result(timeout=PATIENCE)


@in_event_loop
async def test_cancel_discards_a_late_result():
    slow = Slow(keep_late=True)
    async with run_app(slow.app) as rig:
        run = await slow.start_and_overrun(rig, "step")
        await run.cancel()
        await until(lambda: has_seen_cancel(run), True)
        slow.may_return.set()
        with pytest.raises(q.Canceled):
            await run.result(timeout=PATIENCE)


async def has_seen_cancel(run):
    return (await run.status()).is_canceling


@in_event_loop
async def test_async_task_of_a_queue_that_keeps_late_results_is_interrupted():
    app = q.App("slow")

    @app.task(queue=app.queue("slow", keep_late=True, timeout=0.01, retry=q.Retry(attempts=1)))
    async def wait() -> None:
        await asyncio.to_thread(int)
        await asyncio.Event().wait()

    async with run_app(app):
        with pytest.raises(q.StepFailed, match=r"it took longer than 0.01 s$"):
            await wait.execute()


def test_bad_options_are_refused():
    app = q.App("slow")
    with pytest.raises(ConfigError, match="keep_late=True excludes transaction="):
        app.task(queue=app.queue("slow", keep_late=True), transaction=app.database("shop"))
    with pytest.raises(ConfigError, match="invalid keep_late='yes'"):
        q.step(keep_late="yes")
