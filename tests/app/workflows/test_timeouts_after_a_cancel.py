"""``asyncio.timeout`` tells its own cancel from others in a run."""

import asyncio
import contextlib

import pytest

from app.support.event_loop import in_event_loop
from app.support.manual_run import ManualRun


async def relative(self):
    async with asyncio.timeout(5):
        await self.go.wait()


async def absolute(self):
    async with asyncio.timeout_at(asyncio.get_running_loop().time() + 5):
        await self.go.wait()


async def already_expired(self):
    async with asyncio.timeout(0):
        await self.go.wait()


async def rescheduled(self):
    async with asyncio.timeout(None) as timeout:
        timeout.reschedule(asyncio.get_running_loop().time() + 5)
        await self.go.wait()


async def nested(self):
    async with asyncio.timeout(5), asyncio.timeout(9):
        await self.go.wait()


def finish(run):
    """Let timers fire and steps succeed until the run ends, and check its replay. Return the names of the steps."""
    names = run.finish_all()
    while run.outcome == "running":
        run.fire()
        names += run.finish_all()
    outcome = run.outcome
    run.reload()
    assert run.outcome == outcome
    return names


@pytest.mark.parametrize("wait", [relative, absolute, already_expired, rescheduled, nested])
@pytest.mark.parametrize("cause", ["cancel", "outer timeout"])
@pytest.mark.parametrize("is_main_task", [True, False])
@in_event_loop
async def test_timeout_in_a_clean_up_raises_timeout_error(wait, cause, is_main_task):
    async def work(self):
        try:
            await self.paid.wait()
        finally:
            with contextlib.suppress(TimeoutError):
                await wait(self)
            await self.do("release")

    async def script(self):
        try:
            async with asyncio.timeout(100):
                await (work(self) if is_main_task else asyncio.create_task(work(self)))
        except TimeoutError:
            return "late"

    with ManualRun(script) as run:
        run.cancel() if cause == "cancel" else run.fire()
        assert finish(run) == ["release"]
        assert run.outcome == ("Canceled" if cause == "cancel" else "late")


@in_event_loop
async def test_timeout_in_a_clean_up_does_not_swallow_a_further_cancel():
    async def work(self):
        try:
            await self.paid.wait()
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
                    await self.go.wait()
            await self.do("release")

    async def script(self):
        task = asyncio.create_task(work(self))
        await self.do("first")
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    with ManualRun(script) as run:
        assert finish(run) == ["first"]
        assert run.outcome is True
