"""A scope swallows its own cancellation, and no other."""

import asyncio

import pytest

from app.support.event_loop import in_event_loop
from quorate.app.core.cancel_scope import CancelScope


@pytest.mark.parametrize(
    ("canceled", "goes_on"),
    [("scope", True), ("scope scope", True), ("task", False), ("scope task", False)],
)
@in_event_loop
async def test_task_goes_on_only_if_the_scope_was_canceled(canceled, goes_on):
    async def wait():
        with scope:
            await asyncio.Future()
        scope.cancel()  # has no effect outside of the block
        with scope:
            await asyncio.sleep(0)
            return "done"

    scope, task = CancelScope(), asyncio.ensure_future(wait())
    await asyncio.sleep(0)
    for name in canceled.split():
        {"scope": scope, "task": task}[name].cancel()
    await asyncio.wait([task])
    assert task.result() == "done" if goes_on else task.cancelled()
