"""A signal that only newer workers declare waits for one of them, whether a run sends it or a message."""

import contextlib
import time

import pytest

import quorate.app as q
from app.support.apps.new_signal_app import build
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.stored_rows import kinds
from quorate.app.delivery import outbox, scheduler
from quorate.app.model.clock import Clock
from quorate.app.placement.signals import GRACE_SECONDS
from quorate.app.stats.problems import read_problems
from quorate.app.workflows.machine import steps


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    """One failure sets a message aside, and pauses are short."""
    monkeypatch.setattr(outbox, "RETRY", q.Retry(attempts=1, pause=0.01))
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(scheduler, "RETRY_SECONDS_MAX", 0.05)
    monkeypatch.setattr(steps, "PREVENTED_ATTEMPT_BACKOFF_SECONDS_MAX", 0.05)


class AheadClock(Clock):
    seconds = 0.0

    def now(self):
        return time.time() + self.seconds


def worker(code, url, *labels, clock=None):
    running = code.app.run(url, labels=labels, ttl=PATIENCE, store="cluster")
    running.clock = clock or running.clock
    return running


async def refusals(running):
    """Return how often the message has been refused in a row in this worker."""
    problems = (await read_problems(running.client)).get(running.name, ())
    return max((problem.failures for problem in problems if "unknown signal 'hint'" in problem.error), default=0)


async def keeps_waiting(running):
    goal = await refusals(running) + 3

    async def has_tried_again():
        assert "failed" not in await kinds(running)
        return await refusals(running) >= goal

    await until(has_tried_again)


async def prevented_attempts(run):
    with contextlib.suppress(q.NoSuchRun):
        page = await run._call("entries", None)
        assert page.record.status == "running"
        return max(entry.prevented for entry in (page.entries | page.open).values())


@pytest.mark.parametrize("way", ["call", "compensation", "message"])
@in_event_loop
async def test_signal_waits_until_a_newer_worker_has_its_run(url, way):
    new = build(has_signal=True)
    old_worker = worker(build(has_signal=False), url, "children")
    async with contextlib.AsyncExitStack() as stack:
        async with old_worker:
            sender = await stack.enter_async_context(worker(new, url, "senders"))
            child, parent = new.Child.at("1", timeout=PATIENCE), new.Parent.at("1", timeout=PATIENCE)
            await child.start(None)
            if way == "message":
                await new.Sender.at("a", timeout=PATIENCE).send_hint("1")
                await keeps_waiting(sender)
            else:
                await parent.start(way)

                async def has_tried_twice():
                    return await prevented_attempts(parent) >= 2

                await until(has_tried_twice)
        async with worker(new, url, "children"):
            await child.signal(new.Child.done, "hint")
            assert await child.result(timeout=PATIENCE) == way


@in_event_loop
async def test_waiting_signal_holds_up_no_other_sender_and_no_cancel(url):
    new = build(has_signal=True)
    async with worker(build(has_signal=False), url, "children"), worker(new, url, "senders") as sender:
        child, parent = new.Child.at("1", timeout=PATIENCE), new.Parent.at("1", timeout=PATIENCE)
        await child.start(None)
        await parent.start("call")
        await new.Sender.at("a", timeout=PATIENCE).send_hint("1")
        await keeps_waiting(sender)
        await parent.cancel()
        with pytest.raises(q.Canceled):
            await parent.result(timeout=PATIENCE)
        await new.Sender.at("b", timeout=PATIENCE).send_done("1")
        assert await child.result(timeout=PATIENCE) == "message"


@pytest.mark.parametrize("has_seen_it", [True, False])
@in_event_loop
async def test_message_waits_for_ten_minutes_after_a_rollback(url, has_seen_it):
    old, new, clock = build(has_signal=False), build(has_signal=True), AheadClock()
    async with worker(old, url, "children"), contextlib.AsyncExitStack() as stack:
        heir = worker(old, url, "senders", clock=clock)
        async with worker(new, url, "senders") as sender:
            await new.Child.at("1", timeout=PATIENCE).start(None)
            await new.Sender.at("a", timeout=PATIENCE).send_hint("1")
            await keeps_waiting(sender)
            if has_seen_it:
                await stack.enter_async_context(heir)
                clock.seconds = 2 * GRACE_SECONDS  # only the departure counts, not the start of the heir
        if not has_seen_it:
            await stack.enter_async_context(heir)
        await until(lambda: len(heir.watcher.table.workers), 2)
        clock.seconds += GRACE_SECONDS / 2
        await keeps_waiting(heir)
        clock.seconds += GRACE_SECONDS / 2

        async def is_set_aside():
            return "failed" in await kinds(heir)

        await until(is_set_aside)
