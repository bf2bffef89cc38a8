"""Runs that Quorate 0.10.0 has stored keep its rules for a cancel, and new runs of the same code do not."""

import asyncio

import pytest

from app.admin.conftest import shell
from app.support.apps.old_cancel_app import FILE, Catching, Child, Impatient, Parent, app, steps
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import RunCanceled

__all__ = ["shell"]


async def release(workflow, id):
    await (run := workflow.at(id, timeout=PATIENCE)).signal(workflow.go, None)
    return await run.result(timeout=PATIENCE)


@in_event_loop
async def test_stored_runs_catch_a_cancel_and_leave_their_children_running(shell):
    await asyncio.to_thread(shell.run, f"import old {FILE}")
    async with app.run(shell.url, ttl=PATIENCE):
        for workflow in Catching, Parent:
            await workflow.at("after", timeout=PATIENCE).cancel()
        await until(lambda: sorted(steps), ["after: clean up", "after: go on"])
        for id in "before", "after":
            assert await release(Catching, id) == "completed"
            with pytest.raises(RunCanceled):
                await release(Parent, id)
            assert await release(Child, id) == "charge"
            assert steps[-2:] == [f"{id}: refund", f"{id}: charge"]
        await release(Child, "impatient")
        assert await Impatient.at("impatient").result(timeout=PATIENCE) == "charge"

        for workflow in Catching, Impatient:
            await (run := workflow.at("new", timeout=PATIENCE)).start(None)
            if workflow is Catching:
                await run.cancel()
            with pytest.raises(RunCanceled):
                await run.result(timeout=PATIENCE)
