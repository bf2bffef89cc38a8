"""Code without a patch never takes the other branch for a run that has taken the new one."""

import asyncio

import msgspec
import pytest

from app.support.event_loop import in_event_loop
from app.support.manual_run import ManualRun
from quorate.app.core.records.runs import PatchAnchor


def versions(script):
    """Return the code before a patch, with it, and after its condition has been removed."""
    return (
        lambda self: script(self, lambda: False),
        lambda self: script(self, lambda: self.patched("fix")),
        lambda self: script(self, lambda: True),
    )


async def in_one_task(self, is_new):
    await self.do("first")
    await self.do("new" if is_new() else "old")


async def in_a_new_task(self, is_new):
    await self.do("first")
    await asyncio.gather(self.do("new" if is_new() else "old"))


async def in_a_timeout(self, is_new):
    await self.do("first")
    await asyncio.wait_for(self.do("new" if is_new() else "old"), 5)


async def through_a_queue(self, is_new):
    async def work():
        await self.do(await queue.get())

    queue = asyncio.Queue()
    worker = asyncio.create_task(work())
    await self.do("first")
    queue.put_nowait("new" if is_new() else "old")
    await worker


async def from_a_task_that_ends(self, is_new):
    async def choose():
        return "new" if is_new() else "old"

    await self.do("first")
    await self.do(*await asyncio.gather(choose()))


@pytest.mark.parametrize("script", [in_one_task, in_a_new_task, in_a_timeout, through_a_queue, from_a_task_that_ends])
@in_event_loop
async def test_old_code_is_stuck_until_the_step_behind_the_patch_has_an_outcome(script):
    old, new, cleaned = versions(script)
    with ManualRun(new) as run:
        run.finish("first")
        assert (run.record.patches, run.record.patch_marks) == (("fix",), {"fix": PatchAnchor(1, "do#2")})
        for code in (old, cleaned):
            run.reload(code)
            assert "does not call self.patched('fix')" in run.replay.fault.reason
        run.reload(new)
        run.finish("new")
        run.reload(cleaned)
        assert run.outcome is None
        run.reload(old)
        assert "different arguments" in run.replay.fault.reason


@in_event_loop
async def test_step_of_an_unrelated_task_is_not_behind_the_patch():
    async def script(self, is_new):
        async def pay():
            name = "new" if is_new() else "old"
            await ready.wait()
            await self.do(name)

        async def other():
            await self.do("other")
            ready.set()

        ready = asyncio.Event()
        await asyncio.gather(pay(), other())

    old, new, _ = versions(script)
    with ManualRun(new) as run:
        assert run.record.patch_marks == {"fix": PatchAnchor(0, "")}
        run.reload(old)
        assert run.outcome == "stuck"
        run.reload(new)
        run.finish("other")
        assert run.record.patch_marks == {"fix": PatchAnchor(0, "do#2")}
        run.reload(old)
        assert run.outcome == "stuck"


@pytest.mark.parametrize("sleep", [lambda self: self.sleep(5), lambda self: asyncio.sleep(5)])
@in_event_loop
async def test_condition_may_be_removed_while_the_run_waits_behind_it(sleep):
    async def script(self, is_new):
        await (sleep(self) if is_new() else self.do("old"))
        await self.do("last")

    old, new, cleaned = versions(script)
    with ManualRun(new) as run:
        run.reload(old)
        assert run.outcome == "stuck"
        run.reload(cleaned)
        assert run.outcome == "running"
        run.reload(new)
        run.fire()
        run.reload(cleaned)
        assert run.finish_all() == ["last"]


@in_event_loop
async def test_patch_without_a_step_behind_it_counts_only_until_the_run_has_ended():
    async def script(self, is_new):
        await self.do("first")
        return is_new()

    old, new, cleaned = versions(script)
    with ManualRun(new) as run:
        run.finish("first")
        run.reload(old)
        assert run.outcome == "stuck"
        run.record = msgspec.structs.replace(run.record, ended=run.now)
        run.reload(cleaned)
        assert run.outcome is True


@in_event_loop
async def test_patch_of_the_former_release_has_no_anchor():
    _, new, cleaned = versions(in_one_task)
    with ManualRun(new) as run:
        run.finish("first")
        run.record = msgspec.structs.replace(run.record, patch_marks={})
        for code in (new, cleaned):
            run.reload(code)
            assert (list(run.open), run.record.patch_marks) == (["new"], {})
