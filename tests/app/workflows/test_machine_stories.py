"""Transcripts of a run's machine. Each line has an event, the phase after it, and what the machine has decided."""

import asyncio

import quorate.app as q
from app.support.machine_story import Story, encode, in_loop
from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.workflows.journal.commit import NO_ROWS
from quorate.app.workflows.machine import events
from quorate.errors import Indeterminate

app, bugs = q.App("stories"), set()
gate = app.limit("gate", concurrency=1)


class Shop(q.Workflow[None, str]):
    paid = q.Signal(None)

    async def run(self, input: None) -> str:
        self.on_failure(self.release)
        await self.reserve()
        assert self.id not in bugs
        await self.paid.wait()
        return await self.ship()

    @q.step
    async def reserve(self) -> str: ...
    @q.step
    async def release(self) -> str: ...
    @q.step
    async def ship(self) -> str: ...


@app.workflow
class Order(Shop):
    pass


@app.workflow(limit=gate)
class LimitedOrder(Shop):
    pass


@app.workflow
class Pair(Shop):
    async def run(self, input: None) -> str:
        return "".join(await asyncio.gather(self.reserve(), self.ship()))


def begun(workflow=Order):
    story = Story(workflow)
    story.start()
    story.lines.clear()
    return story


@in_loop
def test_run_works_waits_and_ends():
    story = Story(Order)
    story.start()
    story.finish("reserve#1")
    story.send(events.SignalRequest("paid", encode(None), is_message=False))
    story.finish("ship#1")
    story.assert_reads("""
        Start: starting; commit record (running), input
        Committed: running; StartAttempt reserve#1
        AttemptsEnded: running; commit reserve#1
        Turn: resting; commit record (running)
        Committed: asleep
        SignalRequest: loading; commit record (running)
        Loaded: resuming
        Turn: running; commit record (running), signal paid#1
        Committed: running; StartAttempt ship#1
        Turn: ended; commit record (completed), ship#1, end; Unload
    """)
    assert not story.holds.is_active


@in_loop
def test_cancel_ends_a_queued_run_without_its_code():
    story = Story(LimitedOrder)
    story.start()
    token = story.record.token
    story.send(events.CancelRequest())
    story.send(events.Admit(token, must_confirm=False))
    story.assert_reads("""
        Start: queued; commit record (queued), input, message enqueue
        CancelRequest: ended; commit record (canceled, cancel raised), end, message leave
        Admit: ended
    """)


@in_loop
def test_admitted_run_begins_without_a_replay_and_returns_a_permit_that_it_has_not_asked_for():
    story = Story(LimitedOrder)
    story.start()
    story.send(events.Admit("earlier", False, "gate"))
    story.send(events.Admit(story.record.token, False, "gate", story.journal["input"]))
    story.send(events.Admit(story.record.token, False, "gate"))
    story.assert_reads("""
        Start: queued; commit record (queued), input, message enqueue
        Admit: queued; commit message leave
        Admit: starting; commit record (running)
        Committed: running; StartAttempt reserve#1
        Admit: running
    """)


@in_loop
def test_cancel_interrupts_a_step_and_then_compensates():
    story = begun()
    story.send(events.CancelRequest())
    story.finish("reserve#1")
    story.finish("release#1")
    story.assert_reads("""
        CancelRequest: running; commit record (running, cancel requested)
        Turn: running; commit record (running, cancel raised), cancel
        Committed: running; AbandonAttempt reserve#1
        AttemptsEnded: running; commit reserve#1
        Committed: running; StartAttempt release#1
        Turn: ended; commit record (canceled), release#1, end; Unload
    """)


@in_loop
def test_stuck_run_gets_its_cancel_when_it_is_resumed():
    story = begun()
    bugs.add("run")
    story.finish("reserve#1")
    bugs.clear()
    story.send(events.CancelRequest())
    story.send(events.Resume(None, 0))
    story.finish("release#1")
    story.assert_reads("""
        AttemptsEnded: running; commit reserve#1
        Turn: settling; commit record (stuck); LogStuck; Unload
        Committed: stuck
        CancelRequest: stuck; commit record (stuck, cancel requested)
        Resume: loading; commit record (running)
        Loaded: resuming
        Turn: running; commit record (running, cancel raised), cancel
        Committed: running; StartAttempt release#1
        Turn: ended; commit record (canceled), release#1, end; Unload
    """)


@in_loop
def test_moving_run_hands_its_step_over_and_leaves_the_cancel_to_the_next_owner():
    story = begun()
    story.send(events.Close(executing=["reserve#1"], hands_over=True))
    story.send(events.CancelRequest())
    entry = JournalEntry("step", "reserve", 0.0, runner=AttemptToken("former", 1, "token"))
    story.send(events.Detached({"reserve#1": entry}))
    story.new_owner()
    story.send(events.CancelRequest())
    story.finish("reserve#1")
    story.assert_reads("""
        Close: closing; Detach
        CancelRequest: refused with Moved
        Detached: closing; commit reserve#1
        Committed: closed; DeliverReminder; Unload
        -- a new owner --
        Remind: loading
        Loaded: resuming; CollectAttempt reserve#1
        Turn: running; commit record (running)
        CancelRequest: running; commit record (running, cancel requested)
        Turn: running; commit record (running, cancel raised), cancel
        Committed: running; AbandonAttempt reserve#1
        AttemptsEnded: running; commit reserve#1
        Committed: running; ForgetAttempt; StartAttempt release#1
    """)
    story.finish("release#1")
    assert story.record.status == "canceled"


@in_loop
def test_deadline_that_passes_in_a_move_is_stored_before_the_next_outcome():
    story = Story(Order)
    story.start(deadline=5.0)
    story.lines.clear()
    story.send(events.Close(executing=["reserve#1"], hands_over=False))
    story.now = 6.0
    story.finish("reserve#1", fails=True)
    story.assert_reads("""
        Close: closing; Detach
        Turn: closing; commit record (running, cancel raised), cancel
        Committed: closing; commit reserve#1
        Committed: closed; DeliverReminder; Unload
    """)


@in_loop
def test_nothing_follows_from_a_commit_in_doubt():
    story = begun(Pair)
    story.holds_commits = True
    story.finish("reserve#1")
    story.send(events.Abort(Indeterminate("no answer")))
    story.assert_reads("""
        AttemptsEnded: running; commit reserve#1
        Abort: asleep; KeepAttempts; DropAttempts; DeliverReminder; Unload
    """)
    assert (story.holds.is_active, list(story.holds.permits)) == (False, [])


@in_loop
def test_failed_run_is_repaired():
    story = begun(Pair)
    story.finish("ship#1")
    story.finish("reserve#1", fails=True)
    story.send(events.Resume(None, position=2))
    story.finish("reserve#1")
    story.assert_reads("""
        AttemptsEnded: running; commit ship#1
        Turn: failed; commit record (failed), reserve#1, end; Unload
        Resume: repairing; commit record (running), no end
        Turn: repairing; commit reserve#1
        Turn: repairing; commit record (running)
        Committed: loading
        Loaded: resuming
        Turn: running; commit record (running)
        Committed: running; StartAttempt reserve#1
        Turn: ended; commit record (completed), reserve#1, end; Unload
    """)


@in_loop
def test_machine_retries_a_failed_attempt_and_then_gives_the_step_up():
    story = begun()
    story.fail("reserve#1")
    assert (story.journal["reserve#1"].until, story.record.timer) == (1.0, 1.0)
    story.now = 1.0
    story.send(events.Remind(NO_ROWS))
    story.fail("reserve#1")
    assert story.journal["reserve#1"].error.message == "reserve failed after 2 attempts: OSError: no space"
    story.assert_reads("""
        Turn: resting; commit record (running), reserve#1
        Committed: asleep
        Remind: loading
        Loaded: resuming
        Turn: running; commit record (running)
        Committed: running; StartAttempt reserve#1
        AttemptsEnded: running; commit reserve#1
        Committed: running; StartAttempt release#1
    """)


@in_loop
def test_machine_makes_the_run_stuck_after_the_last_attempt():
    story = begun()
    story.fail("reserve#1", is_last=True, may_fail=False)
    assert story.record.reason.startswith("reserve failed after 1 attempt: OSError")
    story.assert_reads("""
        Turn: settling; commit record (stuck); LogStuck; Unload
        Committed: settling; commit reserve#1
        Committed: stuck
    """)


@in_loop
def test_error_of_a_transaction_is_confirmed_at_once_or_stored_first():
    story = begun()
    story.fail("reserve#1", is_last=True, mark=("shop", "id"))
    story.assert_reads("""
        AttemptsEnded: running; StartAttempt reserve#1
    """)
    story = begun()
    story.send(events.Close({"reserve#1"}, False))
    story.fail("reserve#1", is_last=True, mark=("shop", "id"))
    entry = story.journal["reserve#1"]
    assert (entry.error.kind, entry.position) == ("StepFailed", 0)
    story.assert_reads("""
        Close: closing; Detach
        AttemptsEnded: closing; commit reserve#1
        Committed: closed; DeliverReminder; Unload
    """)


@app.workflow
class Chain(Shop):
    async def run(self, input: None) -> str:
        return await self.reserve() + await self.ship()
